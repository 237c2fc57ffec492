//! Creates in the cluster the databases, policies and fields that an import of InfluxDB has
//! planned.
//!
//! Invariant: only missing objects are created, so a client without the role `admin` can import
//! into existing policies.

use std::collections::BTreeMap;

use quorate_client::Client;
use quorate_protocol::{
    change::{Change, NewField, Outcome, PolicySpec},
    code::Code,
    growth::{WEEK, is_left_to_grow, most_weeks},
    id::PolicyId,
    map::{self, ClusterMap},
    placement::default_group_duration,
    shell,
};

use crate::{
    error::Error,
    plan::{DatabaseSchema, PlannedPolicy},
};

/// Creates one database with its policies and fields, as far as they are missing.
pub(crate) async fn create(client: &Client, schema: &DatabaseSchema) -> Result<(), Error> {
    let name = &schema.name;
    for policy in &schema.policies {
        let map = client.map();
        let policy = without_default_duration(&policy.spec);
        let change = match map.database_named(name) {
            None => Change::CreateDatabase { name: name.clone(), policy },
            Some(known) if known.policy_named(Some(&policy.name)).is_some() => continue,
            Some(_) => Change::CreatePolicy { database: name.clone(), policy, default: false },
        };
        client.admin().change_metadata(change).await?;
    }
    // A database of InfluxDB may have no policy at all.
    client.admin().create_database(name).await?;
    for policy in &schema.policies {
        register(client, name, policy).await?;
    }
    Ok(())
}

/// Leaves the shard duration unset if it equals the default, because InfluxDB does not say whether
/// a user chose it. An unset duration stays the same or grows.
fn without_default_duration(spec: &PolicySpec) -> PolicySpec {
    let is_default = spec.group_duration == default_group_duration(spec.duration);
    PolicySpec { group_duration: if is_default { 0 } else { spec.group_duration }, ..spec.clone() }
}

/// Returns a note if growing shard groups let points outlive the retention of a policy for longer
/// than in InfluxDB.
pub(crate) fn retention_overrun_note(
    map: &ClusterMap,
    growth: &BTreeMap<PolicyId, bool>,
    database: &str,
    spec: &PolicySpec,
) -> Option<String> {
    let new = map::Policy {
        id: PolicyId::default(),
        name: String::new(),
        duration: spec.duration,
        group_duration: spec.group_duration,
        replication: spec.replication,
        groups: Vec::new(),
        deleted: Vec::new(),
    };

    // `first` is the extra step in the advice if the policy does not exist yet.
    let (policy, grows, first) = match map
        .database_named(database)
        .and_then(|database| database.policy_named(Some(&spec.name)))
    {
        Some(known) => (known, growth.get(&known.id) == Some(&true), ""),
        None => (
            &new,
            is_left_to_grow(&without_default_duration(spec)),
            "import with --schema-only, and ",
        ),
    };

    let weeks = most_weeks(policy);
    (grows && policy.duration > 0 && weeks * WEEK > spec.group_duration.max(WEEK)).then(|| {
        format!(
            "in database {database:?}, points of policy {:?} may outlive its retention by up to \
             {weeks} weeks, which is longer than in InfluxDB, because small shard groups grow. To \
             limit that to one week, {first}run 'quorate rp alter {}' before the points are copied",
            spec.name,
            shell::arguments(&[database, &spec.name], "--shard-duration 7d")
        )
    })
}

/// Registers the fields of a policy that the cluster's schema lacks.
async fn register(client: &Client, name: &str, policy: &PlannedPolicy) -> Result<(), Error> {
    let map = client.map();
    let database = map.database_named(name);
    let stored_policy =
        database.and_then(|database| database.policy_named(Some(&policy.spec.name)));
    let Some((database, own)) = database.zip(stored_policy) else {
        return Err(quorate_client::Error::refused(Code::DatabaseNotFound, name).into());
    };

    let is_missing = |map: &ClusterMap, new: &NewField| {
        let known = map.schema_named(name, Some(&own.name)).unwrap_or_default();
        known.field(&new.measurement, &new.field).is_none()
    };

    for fields in
        NewField::in_commands(policy.fields.iter().filter(|new| is_missing(&map, new)).cloned())
    {
        let change = Change::register_fields(&map, database.id, own.id, fields);
        if let Outcome::Partly { detail, .. } = client.admin().change_metadata(change).await? {
            // The check has passed, so senders have added fields since.
            let map = client.map();
            let first = policy.fields.iter().find(|new| is_missing(&map, new));
            let first =
                first.map(|new| String::from_utf8_lossy(&new.measurement)).unwrap_or_default();
            return Err(Error::Limit(format!(
                "in database {name:?}, measurement {first:?} cannot get {detail}"
            )));
        }
    }
    Ok(())
}
