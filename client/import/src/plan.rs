//! Decides which databases, policies and fields the cluster gets, and finds the data that cannot be
//! copied unchanged.
//!
//! This is the *check* of an import of InfluxDB. A `Problem` stops the import, and names its
//! remedy.
//!
//! Invariants: planning is pure. A plan changes nothing that the cluster has already. Every change
//! of a name or a type is either a problem or, if an option allows it, a warning.

mod field;
mod limits;
#[cfg(test)]
mod tests;

use std::{collections::BTreeMap, fmt, sync::Arc, time::Duration};

use bytes::Bytes;
use humantime::format_duration;
use quorate_influxql::{
    continuous,
    mixed_types::{REMEDY as MIXED_TYPES, conflict},
};
use quorate_protocol::{
    change::{NewField, PolicySpec},
    map::{self, ClusterMap},
    shell,
};

pub(crate) use self::{field::PlannedField, limits::cut_to_fit};
use crate::{
    catalog::{self, MeasurementOrigin},
    error::{Error, Problem},
    names::{TakenNames, fix_field, fix_label, fix_measurement, fix_tag, with_bytes_of},
    options::ImportOptions,
    quoting::{as_queryable, quote},
    span::TimeSpan,
};

const FIX_NAMES: &str = "--fix-names applies the replacement names shown; --database DB --as NAME \
    chooses the name of a database";
const UNREADABLE_NAME_ADVICE: &str = "--exclude MEASUREMENT leaves a measurement out; an import of \
    InfluxDB's directory or of a backup can copy it";
const RETENTION_ADVICE: &str = "'quorate rp alter DB POLICY --retention D' keeps points longer; \
                         --from T copies only the newer points";
/// InfluxDB refuses queries for measurements of these names.
const SYSTEM_MEASUREMENTS: [&str; 5] =
    ["_fieldKeys", "_measurements", "_series", "_tagKeys", "_tags"];
/// For fields of these names, InfluxDB's queries return information about the series.
const SYSTEM_FIELDS: [&str; 5] = ["_name", "_tagKey", "_tagValue", "_seriesKey", "_fieldKey"];

/// The names of a measurement in a policy. It is displayed as the source of a `SELECT` in its
/// database.
#[derive(Clone, Debug)]
pub(crate) struct MeasurementName {
    pub(crate) database: String,
    pub(crate) policy: String,
    pub(crate) measurement: String,
}

impl fmt::Display for MeasurementName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", quote(&self.policy), quote(&self.measurement))
    }
}

/// One measurement in one policy, with its names in InfluxDB and in Quorate. It may be divided into
/// several tables, each with some of its fields and times.
#[derive(Clone, Debug)]
pub(crate) struct PlannedTable {
    /// The position of this table in the plan.
    pub(crate) index: usize,
    pub(crate) source: MeasurementName,
    pub(crate) target: MeasurementName,
    /// The exact name of the measurement in Quorate. [`Self::target`] has it as text.
    pub(crate) measurement: Bytes,
    /// The fields, sorted by their names in InfluxDB.
    pub(crate) fields: Vec<PlannedField>,
    pub(crate) origin: MeasurementOrigin,
    /// The times at which InfluxDB may have points.
    pub(crate) spans: Arc<[TimeSpan]>,
    /// The length of InfluxDB's shard groups, in nanoseconds.
    pub(crate) group_duration: u64,
    /// How long the cluster keeps points, in nanoseconds; 0 for ever.
    pub(crate) retention: u64,
    /// The results of continuous queries in the cluster that the copied values may replace.
    pub(crate) superseded: Vec<SupersededResults>,
}

impl PlannedTable {
    /// The position of the field that has this name in InfluxDB.
    pub(crate) fn position_of(&self, key: &[u8]) -> Option<usize> {
        self.fields.binary_search_by(|field| field.key[..].cmp(key)).ok()
    }

    /// Adds this table to an error of InfluxDB about one of its queries.
    pub(crate) fn explain(&self, error: Error) -> Error {
        error.reading(&self.source.database, &self.source)
    }
}

/// The results of a continuous query in Quorate that the results of InfluxDB may replace.
#[derive(Clone, Debug)]
pub(crate) struct SupersededResults {
    pub(crate) query: Arc<continuous::Query>,
    /// Only results before this time may be replaced.
    pub(crate) replace_before: i64,
}

/// A database as the cluster needs it.
#[derive(Debug)]
pub(crate) struct DatabaseSchema {
    /// Its name in InfluxDB.
    pub(crate) source: String,
    pub(crate) name: String,
    /// The default policy comes first.
    pub(crate) policies: Vec<PlannedPolicy>,
}

/// A policy as the cluster needs it.
#[derive(Debug)]
pub(crate) struct PlannedPolicy {
    /// Its name in InfluxDB.
    pub(crate) source: String,
    pub(crate) spec: PolicySpec,
    /// How long the cluster keeps points, in nanoseconds; 0 for ever.
    pub(crate) retention: u64,
    pub(crate) fields: Vec<NewField>,
}

/// The schemas and tables that an import creates and copies. A plan with problems must not be
/// carried out.
#[derive(Debug, Default)]
pub(crate) struct ImportPlan {
    pub(crate) schemas: Vec<DatabaseSchema>,
    pub(crate) tables: Vec<Arc<PlannedTable>>,
    pub(crate) problems: Vec<Problem>,
    pub(crate) warnings: Vec<String>,
}

/// Plans the import of these databases into a cluster with this map.
pub(crate) fn plan(
    databases: &[catalog::CatalogDatabase],
    map: &ClusterMap,
    options: &ImportOptions,
) -> ImportPlan {
    let mut planner = ImportPlanner { options, plan: ImportPlan::default() };
    let mut names = TakenNames::new(databases.iter().map(|database| database.name.as_bytes()));
    for database in databases {
        let target = match &options.rename {
            Some(name) => name.clone(),
            None => planner.name(&mut names, &database.name, fix_label, "database"),
        };
        planner.database(database, target, map);
    }
    planner.plan
}

struct ImportPlanner<'a> {
    options: &'a ImportOptions,
    plan: ImportPlan,
}

impl ImportPlanner<'_> {
    fn database(&mut self, source: &catalog::CatalogDatabase, name: String, map: &ClusterMap) {
        let known = map.database_named(&name);
        let measurements = self.measurements(source);
        self.tags(source);

        let mut names =
            TakenNames::new(source.policies.iter().map(|policy| policy.spec.name.as_bytes()));
        let what = format!("in database {:?}, policy", source.name);
        let mut policies = Vec::new();
        for policy in &source.policies {
            let policy_name = self.name(&mut names, &policy.spec.name, fix_label, &what);
            let mut spec = PolicySpec { name: policy_name, ..policy.spec.clone() };
            spec.replication = self.replication_factor(&name, &spec, known);
            let retention = self.retention(&name, &spec, known);

            let present = map.schema_named(&name, Some(&spec.name)).unwrap_or_default();
            let mut new = Vec::new();
            for (key, found) in &policy.measurements {
                let Some((from, to)) = measurements.get(key) else { continue };
                let place = |database: &str, policy: &str, measurement: &str| MeasurementName {
                    database: database.to_owned(),
                    policy: policy.to_owned(),
                    measurement: measurement.to_owned(),
                };
                let what = format!("{what} {:?}, measurement {from:?}", policy.spec.name);
                let measurement = with_bytes_of(key, to);
                let present = present.measurement(&measurement);

                let table = PlannedTable {
                    index: self.plan.tables.len(),
                    source: place(&source.name, &policy.spec.name, from),
                    target: place(&name, &spec.name, to),
                    measurement,
                    fields: self.fields(found, present, &format!("{what}, field")),
                    origin: found.origin.clone(),
                    spans: Arc::clone(&found.spans),
                    group_duration: spec.group_duration,
                    retention,
                    superseded: Vec::new(),
                };

                self.plan.problems.extend(limits::fields(&what, &table, present));
                new.extend(table.new_fields());
                self.plan.tables.push(Arc::new(table));
            }
            policies.push(PlannedPolicy {
                source: policy.spec.name.clone(),
                spec,
                retention,
                fields: new,
            });
        }

        self.default_policy(known, policies.first().map(|policy| &policy.spec));
        let schema = DatabaseSchema { source: source.name.clone(), name, policies };
        self.plan.problems.extend(limits::database(&schema, measurements.values(), known));
        self.plan.schemas.push(schema);
    }

    /// The names of each measurement in InfluxDB and in Quorate, which are the same in all
    /// policies.
    fn measurements(
        &mut self,
        source: &catalog::CatalogDatabase,
    ) -> BTreeMap<Bytes, (String, String)> {
        let all: BTreeMap<_, _> =
            source.policies.iter().flat_map(|policy| &policy.measurements).collect();
        let mut names = TakenNames::new(all.keys().map(|name| &name[..]));
        let what = format!("in database {:?}, measurement", source.name);
        let mut planned = BTreeMap::new();
        for (key, found) in all {
            let Some(name) = self.readable_name(key, &found.origin, &SYSTEM_MEASUREMENTS, &what)
            else {
                continue;
            };
            let target = self.name(&mut names, &name, fix_measurement, &what);
            planned.insert(key.clone(), (name, target));
        }
        planned
    }

    /// Plans the fields of one measurement. `known` is that measurement in the cluster, and `what`
    /// begins each message.
    fn fields(
        &mut self,
        catalog::CatalogMeasurement { fields, origin, .. }: &catalog::CatalogMeasurement,
        known: Option<&map::Measurement>,
        what: &str,
    ) -> Vec<PlannedField> {
        let mut names = TakenNames::new(fields.keys().map(|name| &name[..]));
        let mut planned = Vec::new();
        for (key, kinds) in fields {
            let Some(name) = self.readable_name(key, origin, &SYSTEM_FIELDS, what) else {
                continue;
            };
            let target = self.name(&mut names, &name, fix_field, what);
            let known = known.and_then(|known| known.field(&with_bytes_of(key, &target)));
            let known = known.map(|field| field.kind);
            let way = self.options.mixed_types;
            let field = PlannedField::new(key, kinds, target, known, way, &mut names);
            if let Some(conflict) = conflict(kinds, "InfluxDB", known) {
                let text = format!("{what} {name:?} {conflict}");
                match way {
                    Some(_) => {
                        self.plan.warnings.push(format!("{text}; {}", field.targets.solution()))
                    }
                    None => self.plan.problems.push(Problem { text, remedy: MIXED_TYPES }),
                }
            }
            planned.push(field);
        }
        planned
    }

    /// Reports each tag key, and one value of each tag, that Quorate does not allow.
    fn tags(&mut self, source: &catalog::CatalogDatabase) {
        let lossy = |name: &[u8]| String::from_utf8_lossy(name).into_owned();
        let all =
            source.tags.iter().flat_map(|(name, tags)| tags.iter().map(move |tag| (name, tag)));
        for (measurement, (key, invalid_value)) in all {
            let of = format!("in database {:?}, measurement {:?}", source.name, lossy(measurement));
            let value = invalid_value
                .iter()
                .map(|value| (format!("{of}, tag {:?}, value", lossy(key)), value));
            for (what, name) in value.chain([(format!("{of}, tag"), key)]) {
                if *name != fix_tag(name) {
                    self.report_rename(&what, &lossy(name), &lossy(&fix_tag(name)));
                }
            }
        }
    }

    /// Returns the replication factor of a new policy. `REPLICATION 2` becomes three copies: a
    /// single InfluxDB ignores that setting, but in Quorate a quorum would need both copies.
    fn replication_factor(
        &mut self,
        name: &str,
        spec: &PolicySpec,
        known: Option<&map::Database>,
    ) -> u32 {
        let exists = known.is_some_and(|known| known.policy_named(Some(&spec.name)).is_some());
        if spec.replication != 2 || exists {
            return spec.replication;
        }

        self.plan.warnings.push(format!(
            "in database {name:?}, policy {:?} has REPLICATION 2 in InfluxDB, and gets three copies, \
             because with two copies its writes and reads would stop while one node is down",
            spec.name
        ));
        3
    }

    /// The retention of a policy in the cluster. An existing policy keeps its own.
    fn retention(&mut self, name: &str, spec: &PolicySpec, known: Option<&map::Database>) -> u64 {
        let known = known.and_then(|known| known.policy_named(Some(&spec.name)));
        let retention = known.map_or(spec.duration, |policy| policy.duration);
        let wanted = spec.duration;
        if retention != wanted {
            let say = |retention| match retention {
                0 => "ever".to_owned(),
                ns => format_duration(Duration::from_nanos(ns)).to_string(),
            };
            let policy = &spec.name;
            let here = say(retention);
            let there = say(wanted);
            let text = format!(
                "in database {name:?}, policy {policy:?} keeps points for {here} in Quorate, but \
                 for {there} in InfluxDB"
            );

            // A shorter retention would drop points, which is accepted only if the user gave
            // `--from`.
            let is_shorter = retention != 0 && (wanted == 0 || retention < wanted);
            if is_shorter && self.options.span.first == TimeSpan::ALL.first {
                self.plan.problems.push(Problem { text, remedy: RETENTION_ADVICE });
            } else {
                self.plan.warnings.push(text);
            }
        }
        retention
    }

    /// Warns if the two sides have different default policies. Senders and dashboards that name no
    /// policy would then not use the policy with the copied points.
    fn default_policy(&mut self, known: Option<&map::Database>, wanted: Option<&PolicySpec>) {
        if let Some((known, wanted)) = known.zip(wanted)
            && let Some(default) =
                known.policy_named(None).filter(|policy| policy.name != wanted.name)
        {
            let database = &known.name;
            let default = &default.name;
            let wanted = &wanted.name;
            self.plan.warnings.push(format!(
                "the default policy of database {database:?} is {default:?} in Quorate, but \
                 {wanted:?} in InfluxDB; 'quorate rp alter {}' changes it",
                shell::arguments(&[database, wanted], "--default")
            ));
        }
    }

    /// The name in Quorate for a name in InfluxDB.
    fn name(
        &mut self,
        names: &mut TakenNames,
        name: &str,
        fix: fn(&str) -> String,
        what: &str,
    ) -> String {
        let fixed = fix(name);
        if fixed == name {
            return fixed;
        }
        let fixed = names.claim_unique_name(fixed);
        self.report_rename(what, name, &fixed);
        fixed
    }

    /// Reports a name that must change: as a warning with `--fix-names`, and otherwise as a
    /// problem.
    fn report_rename(&mut self, what: &str, name: &str, fixed: &str) {
        let text = format!("{what} {name:?} is not allowed in Quorate");
        if self.options.fix_names {
            self.plan.warnings.push(format!("{text}, and becomes {fixed:?}"));
        } else {
            let text = format!("{text}, but {fixed:?} is");
            self.plan.problems.push(Problem { text, remedy: FIX_NAMES });
        }
    }

    /// Returns a name as text if its values can be read, and otherwise records a problem.
    /// InfluxDB's queries cannot read the `reserved` names, whereas files have no such limits.
    fn readable_name(
        &mut self,
        key: &[u8],
        origin: &MeasurementOrigin,
        reserved: &[&str],
        what: &str,
    ) -> Option<String> {
        let name = String::from_utf8_lossy(key).into_owned();
        let is_queryable = as_queryable(key).is_some_and(|name| !reserved.contains(&name));
        if is_queryable || matches!(origin, MeasurementOrigin::Files(_)) {
            return Some(name);
        }

        let text = format!("{what} {name:?} has a name that InfluxDB's queries cannot read");
        self.plan.problems.push(Problem { text, remedy: UNREADABLE_NAME_ADVICE });
        None
    }
}

impl PlannedTable {
    fn new_fields(&self) -> impl Iterator<Item = NewField> {
        let targets = self.fields.iter().flat_map(PlannedField::certain_targets);
        targets.map(|(field, kind)| NewField { measurement: self.measurement.clone(), field, kind })
    }
}
