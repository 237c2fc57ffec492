//! Decides which databases, policies and fields the cluster gets, and finds what cannot be copied as it is.
//!
//! Invariants: planning is pure. A plan changes nothing that the cluster has already. Every change of a name or a type is
//! either a problem or, if an option allows it, a warning.

mod field;
mod limits;
mod names;
#[cfg(test)]
mod tests;

use std::{collections::BTreeMap, fmt, sync::Arc, time::Duration};

use bytes::Bytes;
use humantime::format_duration;
use quorate_protocol::{
    change::{NewField, PolicySpec},
    map::{self, ClusterMap},
};

use self::names::{Names, fix_field, fix_label, fix_measurement};
pub(crate) use self::{field::Field, names::fix_tag};
use crate::{
    catalog::{self, Fields},
    error::{Error, Problem},
    influx::{quote, sayable},
    options::ImportOptions,
    reader::Reader,
    span::Span,
};

const FIX_NAMES: &str = "--fix-names gives them the names shown; --database DB --as NAME chooses \
                         the name of a database";
const MIXED_TYPES: &str = "--mixed-types split keeps the values of each other type in a field of \
                           their own, such as usage_string; --mixed-types float does the same, \
                           but turns integers into floats where a field has both";
const UNREADABLE: &str = "--exclude MEASUREMENT leaves a measurement out; 'influx_inspect export' \
                          and 'quorate write --encoding bytes' can copy it";
const RETENTION: &str = "'quorate rp alter DB POLICY --retention D' keeps points longer; \
                         --from T copies only the newer points";
/// InfluxDB refuses queries for measurements of these names.
const SYSTEM_MEASUREMENTS: [&str; 5] =
    ["_fieldKeys", "_measurements", "_series", "_tagKeys", "_tags"];
/// For fields of these names, InfluxDB's queries return information about the series.
const SYSTEM_FIELDS: [&str; 5] = ["_name", "_tagKey", "_tagValue", "_seriesKey", "_fieldKey"];

/// The names of a measurement in a policy. It is displayed as the source of a `SELECT` in its database.
#[derive(Clone, Debug)]
pub(crate) struct Place {
    pub(crate) database: String,
    pub(crate) policy: String,
    pub(crate) measurement: String,
}

impl fmt::Display for Place {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", quote(&self.policy), quote(&self.measurement))
    }
}

/// One measurement in one policy, on both sides.
#[derive(Debug)]
pub(crate) struct Table {
    /// The position of this table in the plan.
    pub(crate) index: usize,
    pub(crate) source: Place,
    pub(crate) target: Place,
    pub(crate) fields: Vec<Field>,
    pub(crate) reader: Arc<Reader>,
    /// The times at which InfluxDB may have points.
    pub(crate) spans: Arc<[Span]>,
    /// The length of InfluxDB's shard groups, in nanoseconds.
    pub(crate) group_duration: u64,
    /// How long the cluster keeps points, in nanoseconds; 0 for ever.
    pub(crate) retention: u64,
}

impl Table {
    /// Adds this table to an error of InfluxDB about one of its queries.
    pub(crate) fn explain(&self, error: Error) -> Error {
        error.reading(&self.source.database, &self.source)
    }
}

/// A database as the cluster needs it.
#[derive(Debug)]
pub(crate) struct Schema {
    pub(crate) name: String,
    /// The default policy comes first.
    pub(crate) policies: Vec<PolicySpec>,
    pub(crate) fields: Vec<NewField>,
}

/// What an import does. It must not be carried out if it has problems.
#[derive(Debug, Default)]
pub(crate) struct Plan {
    pub(crate) schemas: Vec<Schema>,
    pub(crate) tables: Vec<Arc<Table>>,
    pub(crate) problems: Vec<Problem>,
    pub(crate) warnings: Vec<String>,
}

/// A measurement with its names in InfluxDB and in Quorate, and its fields by their names in InfluxDB.
struct Measurement {
    source: String,
    target: String,
    fields: BTreeMap<Bytes, Field>,
}

/// Plans the import of these databases into a cluster with this map.
pub(crate) fn plan(
    databases: &[catalog::Database],
    map: &ClusterMap,
    options: &ImportOptions,
) -> Plan {
    let mut planner = Planner { options, plan: Plan::default() };
    let mut names = Names::new(databases.iter().map(|database| database.name.as_bytes()));
    for database in databases {
        let target = match &options.rename {
            Some(name) => name.clone(),
            None => planner.name(&mut names, &database.name, fix_label, "database"),
        };
        planner.database(database, target.clone(), map.database_named(&target));
    }
    planner.plan
}

/// Whether Quorate allows this name for a database or a policy.
pub(crate) fn is_label(name: &str) -> bool {
    fix_label(name) == name
}

struct Planner<'a> {
    options: &'a ImportOptions,
    plan: Plan,
}

impl Planner<'_> {
    fn database(
        &mut self,
        source: &catalog::Database,
        name: String,
        known: Option<&map::Database>,
    ) {
        let measurements = self.measurements(source, known);
        self.tags(source);
        let mut names = Names::new(source.policies.iter().map(|it| it.spec.name.as_bytes()));
        let what = format!("in database {:?}, policy", source.name);
        let mut policies = Vec::new();
        for policy in &source.policies {
            let policy_name = self.name(&mut names, &policy.spec.name, fix_label, &what);
            let spec = PolicySpec { name: policy_name, ..policy.spec.clone() };
            let retention = self.retention(&name, &spec, known);
            let spans: Arc<[Span]> = policy.spans.as_slice().into();
            for (measurement, catalog::Measurement { fields, reader }) in &policy.measurements {
                let Some(measurement) = measurements.get(measurement) else { continue };
                let place = |database: &str, policy: &str, measurement: &str| Place {
                    database: database.to_owned(),
                    policy: policy.to_owned(),
                    measurement: measurement.to_owned(),
                };
                let fields = fields.keys().filter_map(|name| measurement.fields.get(name));
                self.plan.tables.push(Arc::new(Table {
                    index: self.plan.tables.len(),
                    source: place(&source.name, &policy.spec.name, &measurement.source),
                    target: place(&name, &spec.name, &measurement.target),
                    fields: fields.cloned().collect(),
                    reader: Arc::clone(reader),
                    spans: Arc::clone(&spans),
                    group_duration: spec.group_duration,
                    retention,
                }));
            }
            policies.push(spec);
        }
        self.default_policy(known, policies.first());
        let fields = measurements.values().flat_map(Measurement::new_fields).collect();
        let schema = Schema { name, policies, fields };
        let sources = measurements.values().map(|it| (it.target.as_bytes(), it.source.as_str()));
        self.plan.problems.extend(limits::check(&source.name, &schema, &sources.collect(), known));
        self.plan.schemas.push(schema);
    }

    /// Plans the measurements of all policies together, because a field has one type in a database of Quorate.
    fn measurements(
        &mut self,
        source: &catalog::Database,
        known: Option<&map::Database>,
    ) -> BTreeMap<Bytes, Measurement> {
        let all = merged_fields(source);
        let mut names = Names::new(all.keys().map(|name| &name[..]));
        let what = format!("in database {:?}, measurement", source.name);
        let mut planned = BTreeMap::new();
        for (key, fields) in &all {
            let name = sayable(key).filter(|name| !SYSTEM_MEASUREMENTS.contains(name));
            let Some(name) = self.readable(name, key, &what) else { continue };
            let target = self.name(&mut names, name, fix_measurement, &what);
            let known = known.and_then(|known| known.measurement(target.as_bytes()));
            let fields = self.fields(fields, known, &format!("{what} {name:?}, field"));
            planned.insert(key.clone(), Measurement { source: name.to_owned(), target, fields });
        }
        planned
    }

    fn fields(
        &mut self,
        fields: &Fields,
        known: Option<&map::Measurement>,
        what: &str,
    ) -> BTreeMap<Bytes, Field> {
        let mut names = Names::new(fields.keys().map(|name| &name[..]));
        let mut planned = BTreeMap::new();
        for (key, kinds) in fields {
            let name = sayable(key).filter(|name| !SYSTEM_FIELDS.contains(name));
            let Some(name) = self.readable(name, key, what) else { continue };
            let target = self.name(&mut names, name, fix_field, what);
            let known = known.and_then(|known| known.field(target.as_bytes())).map(|it| it.kind);
            let way = self.options.mixed_types;
            let field = Field::new(name, kinds, (target, known), way, &mut names);
            if let Some(conflict) = field.conflict(known) {
                let text = format!("{what} {name:?} {conflict}");
                match way {
                    Some(_) => self.plan.warnings.push(format!("{text}; {}", field.solution())),
                    None => self.plan.problems.push(Problem { text, remedy: MIXED_TYPES }),
                }
            }
            planned.insert(key.clone(), field);
        }
        planned
    }

    fn tags(&mut self, source: &catalog::Database) {
        let lossy = |name: &[u8]| String::from_utf8_lossy(name).into_owned();
        for catalog::Tag { measurement, key, odd_value } in &source.tags {
            let of = format!("in database {:?}, measurement {:?}", source.name, lossy(measurement));
            let value =
                odd_value.iter().map(|it| (format!("{of}, tag {:?}, value", lossy(key)), it));
            for (what, name) in value.chain([(format!("{of}, tag"), key)]) {
                if *name != fix_tag(name) {
                    self.renamed(&what, &lossy(name), &lossy(&fix_tag(name)));
                }
            }
        }
    }

    /// The retention of a policy in the cluster. An existing policy keeps its own.
    fn retention(&mut self, name: &str, spec: &PolicySpec, known: Option<&map::Database>) -> u64 {
        let known = known.and_then(|known| known.policy_named(Some(&spec.name)));
        let (retention, wanted) = (known.map_or(spec.duration, |it| it.duration), spec.duration);
        if retention != wanted {
            let say = |retention| match retention {
                0 => "ever".to_owned(),
                ns => format_duration(Duration::from_nanos(ns)).to_string(),
            };
            let (policy, here, there) = (&spec.name, say(retention), say(wanted));
            let text = format!(
                "in database {name:?}, policy {policy:?} keeps points for {here} in Quorate, but \
                 for {there} in InfluxDB"
            );
            let is_shorter = retention != 0 && (wanted == 0 || retention < wanted);
            if is_shorter && self.options.span.first == Span::ALL.first {
                self.plan.problems.push(Problem { text, remedy: RETENTION });
            } else {
                self.plan.warnings.push(text);
            }
        }
        retention
    }

    /// Warns if senders and dashboards that name no policy would not meet the copied points.
    fn default_policy(&mut self, known: Option<&map::Database>, wanted: Option<&PolicySpec>) {
        if let Some((known, wanted)) = known.zip(wanted)
            && let Some(default) = known.policy_named(None).filter(|it| it.name != wanted.name)
        {
            let (database, default, wanted) = (&known.name, &default.name, &wanted.name);
            self.plan.warnings.push(format!(
                "the default policy of database {database:?} is {default:?} in Quorate, but \
                 {wanted:?} in InfluxDB; 'quorate rp alter {database} {wanted} --default' changes it"
            ));
        }
    }

    /// The name in Quorate for a name in InfluxDB.
    fn name(
        &mut self,
        names: &mut Names,
        name: &str,
        fix: fn(&str) -> String,
        what: &str,
    ) -> String {
        let fixed = fix(name);
        if fixed == name {
            return fixed;
        }
        let fixed = names.unused(fixed);
        self.renamed(what, name, &fixed);
        fixed
    }

    fn renamed(&mut self, what: &str, name: &str, fixed: &str) {
        let text = format!("{what} {name:?} is not allowed in Quorate");
        if self.options.fix_names {
            self.plan.warnings.push(format!("{text}, and becomes {fixed:?}"));
        } else {
            let text = format!("{text}, but {fixed:?} is");
            self.plan.problems.push(Problem { text, remedy: FIX_NAMES });
        }
    }

    /// Passes on a name that queries can read, and records a problem for any other.
    fn readable<'n>(&mut self, name: Option<&'n str>, key: &[u8], what: &str) -> Option<&'n str> {
        if name.is_none() {
            let name = String::from_utf8_lossy(key);
            let text = format!("{what} {name:?} has a name that InfluxDB's queries cannot read");
            self.plan.problems.push(Problem { text, remedy: UNREADABLE });
        }
        name
    }
}

impl Measurement {
    fn new_fields(&self) -> Vec<NewField> {
        let targets = self.fields.values().flat_map(Field::certain_targets);
        let new = targets.map(|(kind, name)| NewField {
            measurement: self.target.clone().into(),
            field: name.clone().into(),
            kind: *kind,
        });
        new.collect()
    }
}

/// The fields of all policies. The newest type in the default policy comes first, because senders write that one.
fn merged_fields(source: &catalog::Database) -> BTreeMap<Bytes, Fields> {
    let mut all = BTreeMap::<Bytes, Fields>::new();
    for (measurement, known) in source.policies.iter().flat_map(|policy| &policy.measurements) {
        let merged = all.entry(measurement.clone()).or_default();
        for (field, kinds) in &known.fields {
            let merged = merged.entry(field.clone()).or_default();
            for kind in kinds {
                if !merged.contains(kind) {
                    merged.push(*kind);
                }
            }
        }
    }
    all
}
