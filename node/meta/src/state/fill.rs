//! Reports the limits of the metadata that are nearly reached, and how an operator frees capacity.
//!
//! Invariant: every limit of the state machine that fills over time is checked here, and its usage
//! is counted in the same way as in the command that enforces it.

use quorate_protocol::{
    deletion::Deletion,
    grant::{MAX_CLIENTS, MAX_GRANTS},
    map::{ClusterMap, Database},
    schema::{MAX_FIELDS, MAX_MEASUREMENTS, MAX_NAME_BYTES},
    token::MAX_TOKENS,
};

use super::{
    definitions::{self, MAX_BYTES, MAX_CERTIFICATES, MAX_JOBS},
    deletions::{self, DeletionRules},
    policies::MAX_POLICIES,
    restore::MAX_NEXT_FIELD,
};

/// A limit is reported once this percentage of it is used.
const WARNING_PERCENT: u128 = 80;

const DROP_NAMES: &str = "remove those that you do not need with DROP MEASUREMENT";

/// The limits that are nearly reached. Each has the kind of its notice (a warning for operators),
/// the percentage that is used, and the message.
#[derive(Clone, Debug, Default)]
pub struct NearlyFull(pub Vec<(&'static str, u128, String)>);

impl NearlyFull {
    /// Measures all limits of a map, in time linear in its fields.
    pub fn of(map: &ClusterMap) -> Self {
        let mut found = Self::default();
        found.check_deletions(map);
        let fields = (MAX_FIELDS, "remove those that you do not need with 'quorate drop-field'");
        let measurements = (MAX_MEASUREMENTS, DROP_NAMES);
        for database in &map.databases {
            found.check_database(map, database, measurements, fields);
        }
        found.check("limit_names", map.name_bytes(), (MAX_NAME_BYTES, DROP_NAMES), || {
            let largest = map.databases.iter().max_by_key(|database| map.name_bytes_of(database));
            let largest = largest.map_or("", |database| &database.name);
            format!("bytes of names in the cluster, where database {largest:?} has the most")
        });
        for (kind, what, used, limit) in of_cluster(map) {
            found.check(kind, used, limit, || what.to_owned());
        }
        found
    }

    /// Records a limit if it is nearly reached, and fuller than the others of its kind. `most` is
    /// the limit, `way_out` is the advice for the operator, and `what` names the things that are
    /// counted.
    pub fn check(
        &mut self,
        kind: &'static str,
        used: usize,
        (most, way_out): (usize, &str),
        what: impl FnOnce() -> String,
    ) {
        let percent = used as u128 * 100 / most.max(1) as u128;
        if percent >= WARNING_PERCENT
            && !self
                .0
                .iter()
                .any(|&(noted, noted_percent, _)| noted == kind && noted_percent >= percent)
        {
            let text =
                format!("a limit is {percent} % full, with {used} of {most} {}; {way_out}", what());
            self.0.retain(|&(noted, ..)| noted != kind);
            self.0.push((kind, percent, text));
        }
    }

    fn check_deletions(&mut self, map: &ClusterMap) {
        let way_out = deletions::way_out(map);
        let heaviest = map.deletions.iter().map(|set| set.shared_weight()).max().unwrap_or(0);
        for (keeper, (used, most)) in [
            ("the cluster", deletions::cluster_weight(map, DeletionRules::Shared)),
            ("one database", (heaviest, Deletion::MAX_TOTAL_WEIGHT)),
        ] {
            self.check("limit_deletions", used, (most, way_out.as_str()), || {
                format!("bytes of deletions in {keeper}")
            });
        }
    }

    fn check_database(
        &mut self,
        map: &ClusterMap,
        database: &Database,
        measurements: (usize, &str),
        fields: (usize, &str),
    ) {
        let within = |what: &str| format!("{what} in database {:?}", database.name);
        let policies = (MAX_POLICIES, "remove some with 'quorate rp drop'");
        self.check("limit_policies", database.policies.len(), policies, || within("policies"));
        self.check("limit_measurements", database.measurements.len(), measurements, || {
            within("measurements")
        });
        let listed = database
            .policies
            .iter()
            .flat_map(|policy| map.schema(database, policy.id).measurements);
        if let Some(widest) = listed.max_by_key(|measurement| measurement.fields.len()) {
            self.check("limit_fields", widest.fields.len(), fields, || {
                within(&format!(
                    "fields of measurement {:?}",
                    String::from_utf8_lossy(&widest.name)
                ))
            });
        }
    }
}

/// The kind of a notice, the name of the counted things, their count, and the limit with the advice
/// for the operator.
type LimitUsageRow = (&'static str, &'static str, usize, (usize, &'static str));

/// The usage of the limits that apply to the whole cluster.
fn of_cluster(map: &ClusterMap) -> [LimitUsageRow; 10] {
    let users = || map.definitions.iter().filter_map(|definition| definition.as_user());
    let jobs = || map.definitions.iter().filter_map(|definition| definitions::job(definition));
    let certificates =
        map.definitions.iter().filter_map(|definition| definition.as_certificate()).count();
    let of_tokens = map.tokens.iter().map(|token| token.databases.len()).sum();
    let of_clients = map.grants.iter().map(|grants| grants.databases.len()).sum();
    let of_users = users().map(|user| user.rights.databases.len()).sum();
    let texts = jobs().map(|(_, bytes)| bytes).sum();
    let ids = map.next.field as usize;

    let revoke = "remove some tokens with 'quorate token revoke'";
    let forget =
        "remove the grants of revoked clients with 'quorate grant CLIENT --by-certificate'";
    let drop_user = "remove some users with DROP USER";
    let drop_job = "remove some with DROP CONTINUOUS QUERY or DROP SUBSCRIPTION";
    let by_list =
        "further certificates work without a record, and 'quorate certs revoke --dir' revokes them";
    let keep_ids = "beyond the limit, backups cannot be restored. Empty measurements with DELETE \
                    and a condition on time, because a dropped field that is written again takes \
                    a new id";

    [
        ("limit_tokens", "tokens", map.tokens.len(), (MAX_TOKENS, revoke)),
        ("limit_tokens", "grants of tokens", of_tokens, (MAX_GRANTS, revoke)),
        ("limit_grants", "clients with grants", map.grants.len(), (MAX_CLIENTS, forget)),
        ("limit_grants", "grants of clients", of_clients, (MAX_GRANTS, forget)),
        ("limit_users", "users", users().count(), (MAX_TOKENS, drop_user)),
        ("limit_users", "grants of users", of_users, (MAX_GRANTS, drop_user)),
        (
            "limit_jobs",
            "continuous queries and subscriptions",
            jobs().count(),
            (MAX_JOBS, drop_job),
        ),
        ("limit_jobs", "bytes of queries and destinations", texts, (MAX_BYTES.0, drop_job)),
        (
            "limit_certificates",
            "records of certificates",
            certificates,
            (MAX_CERTIFICATES, by_list),
        ),
        ("limit_field_ids", "field ids", ids, (MAX_NEXT_FIELD as usize, keep_ids)),
    ]
}
