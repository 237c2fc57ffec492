//! Tests of plans for schemas that do not fit Quorate.

use quorate_influxql::mixed_types::MixedTypes;
use quorate_protocol::{
    id::{DatabaseId, FieldId, PolicyId},
    point::Value,
    schema::FieldType::{self, Boolean, Float, Integer, Unsigned},
};

use super::*;
use crate::{influx::MsgpackToken, reader::MeasurementReader};

const DAY: u64 = 86_400_000_000_000;

/// A policy for 30 days whose measurement `m` has these fields.
fn policy(name: &str, fields: &[(&'static str, &[FieldType])]) -> catalog::CatalogPolicy {
    let fields = fields.iter().map(|(name, kinds)| (Bytes::from(*name), kinds.to_vec()));
    let name = name.to_owned();
    let duration = 30 * DAY;
    catalog::CatalogPolicy {
        spec: PolicySpec { name, duration, group_duration: DAY, replication: 0 },
        measurements: [("m".into(), measurement(fields.collect()))].into(),
    }
}

fn measurement(fields: catalog::TypesByField) -> catalog::CatalogMeasurement {
    let origin = MeasurementOrigin::Server(MeasurementReader::of([].into_iter(), &[]));
    catalog::CatalogMeasurement { fields, spans: Arc::new([]), origin }
}

fn database(name: &str, policies: Vec<catalog::CatalogPolicy>) -> catalog::CatalogDatabase {
    catalog::CatalogDatabase { name: name.to_owned(), policies, tags: BTreeMap::new() }
}

/// A cluster whose database `db` has the policy `autogen` and the field `f` of `m`.
fn cluster(kind: FieldType, duration: u64) -> ClusterMap {
    let policy = map::Policy {
        id: PolicyId(1),
        name: "autogen".to_owned(),
        duration,
        group_duration: DAY,
        replication: 3,
        groups: Vec::new(),
        deleted: Vec::new(),
    };
    let fields = vec![map::Field { id: FieldId(1), name: "f".into(), kind }];
    let database = map::Database {
        id: DatabaseId(1),
        name: "db".to_owned(),
        default_policy: policy.id,
        policies: vec![Arc::new(policy)],
        measurements: vec![Arc::new(map::Measurement { name: "m".into(), fields })],
    };
    ClusterMap { databases: vec![Arc::new(database)], ..ClusterMap::default() }
}

fn remedies(plan: &ImportPlan) -> Vec<&'static str> {
    plan.problems.iter().map(|problem| problem.remedy).collect()
}

/// The field and the value that a cell of the first field becomes.
fn place(plan: &ImportPlan, cell: MsgpackToken) -> Option<(&str, Value)> {
    let field = &plan.tables[0].fields[0];
    field.place(&cell).map(|(target, value)| (field.targets.all[target].1.as_str(), value))
}

#[test]
fn a_field_of_several_types_loses_no_value() {
    let policies = vec![
        policy("raw", &[("f", &[Integer, Boolean, Float]), ("f_float", &[Unsigned])]),
        policy("means", &[("f", &[Float])]),
    ];
    let source = [database("db", policies)];
    let with = |options: ImportOptions| plan(&source, &ClusterMap::default(), &options);
    assert_eq!(remedies(&with(ImportOptions::default())), [MIXED_TYPES]);

    let split = with(ImportOptions::default().mixed_types(MixedTypes::Split));
    assert_eq!((split.problems.len(), split.warnings.len()), (0, 1));
    assert_eq!(place(&split, MsgpackToken::Integer(2)), Some(("f", Value::Integer(2))));
    assert_eq!(place(&split, MsgpackToken::Float(2.0)), Some(("f_float_", Value::Float(2.0))));
    assert_eq!(
        place(&split, MsgpackToken::Boolean(true)),
        Some(("f_boolean", Value::Boolean(true)))
    );
    assert_eq!(place(&split, MsgpackToken::Text("new".into())), None);
    assert_eq!(
        split.tables[0].fields[1].place(&MsgpackToken::Integer(2)),
        Some((0, Value::Unsigned(2)))
    );

    assert_eq!(split.tables[1].fields[0].targets.all, [(Float, "f".to_owned())]);

    let float = with(ImportOptions::default().mixed_types(MixedTypes::Float));
    assert_eq!(place(&float, MsgpackToken::Integer(2)), Some(("f", Value::Float(2.0))));
    for large in [(1 << 53) + 1, i64::MAX] {
        let placed = place(&float, MsgpackToken::Integer(large.into()));
        assert_eq!(placed, Some(("f_integer", Value::Integer(large))));
    }
    assert!(float.schemas[0].policies[0].fields.iter().all(|new| new.field != "f_integer"));
}

#[test]
fn what_the_cluster_has_already_decides() {
    let source = [database("db", vec![policy("autogen", &[("f", &[Float])])])];
    let options = ImportOptions::default;
    let same = plan(&source, &cluster(Float, 30 * DAY), &options());
    assert_eq!((same.problems.len(), same.warnings.len()), (0, 0));
    let longer = plan(&source, &cluster(Float, 0), &options());
    assert_eq!((longer.problems.len(), longer.warnings.len()), (0, 1));

    let other = cluster(Integer, DAY);
    assert_eq!(remedies(&plan(&source, &other, &options())), [RETENTION_ADVICE, MIXED_TYPES]);
    let solved = plan(&source, &other, &options().mixed_types(MixedTypes::Float).from(0));
    assert_eq!((solved.problems.len(), solved.tables[0].retention), (0, DAY));
    assert_eq!(place(&solved, MsgpackToken::Float(1.5)), Some(("f_float", Value::Float(1.5))));
}

#[test]
fn fixed_names_merge_nothing() {
    let policies = vec![policy("a/b", &[]), policy("a_b", &[("x\\", &[Float])])];
    let source = [database("my/db", policies), database("my_db", vec![])];
    let map = ClusterMap::default();
    assert_eq!(remedies(&plan(&source, &map, &ImportOptions::default())), [FIX_NAMES; 3]);
    let fixed = plan(&source, &map, &ImportOptions::default().fix_names(true));
    assert_eq!((fixed.problems.len(), fixed.warnings.len()), (0, 3));
    let DatabaseSchema { name, policies, .. } = &fixed.schemas[0];
    assert_eq!([name, &policies[0].spec.name, &policies[1].spec.name], ["my_db_", "a_b_", "a_b"]);
    assert_eq!(policies[1].fields[0].field, "x_");
}

#[test]
fn a_name_that_no_query_can_read_is_a_problem() {
    let source = [database("db", vec![policy("p", &[("a\rb", &[Float]), ("_name", &[Float])])])];
    let plan = plan(&source, &ClusterMap::default(), &ImportOptions::default().fix_names(true));
    assert_eq!(remedies(&plan), [UNREADABLE_NAME_ADVICE; 2]);
}

#[test]
fn limits_are_problems_that_count_what_the_cluster_has() {
    let names = |count: usize| (0..count).map(|number| Bytes::from(format!("n{number:05}")));
    let check = |fields: usize, measurements: usize, policies: usize| {
        let mut first = policy("autogen", &[]);
        first.measurements.extend(
            names(measurements).map(|name| (name, measurement([("f".into(), vec![Float])].into()))),
        );
        first.measurements.insert(
            "m".into(),
            measurement(names(fields).map(|name| (name, vec![Float])).collect()),
        );
        let others = (0..policies).map(|number| policy(&format!("p{number}"), &[]));
        let source = [database("db", [first].into_iter().chain(others).collect())];
        plan(&source, &cluster(Float, 30 * DAY), &ImportOptions::default())
    };
    assert_eq!(check(16_383, 99_999, 99).problems, []);
    let over = check(16_384, 100_000, 100);
    assert_eq!(
        remedies(&over),
        [limits::EXCLUDE_ADVICE, limits::EXCLUDE_ADVICE, limits::TOO_MANY_POLICIES_ADVICE]
    );
    for (problem, name) in over.problems.iter().zip(["\"m\"", "\"n99999\"", "\"p99\""]) {
        assert!(problem.text.contains(name), "{}", problem.text);
    }
}

#[test]
fn points_that_may_stay_longer_than_in_influxdb_are_announced() {
    let said = |map: &ClusterMap, grows, days: u64, group_days: u64| {
        let duration = days * DAY;
        let group_duration = group_days * DAY;
        let spec =
            PolicySpec { name: "autogen".to_owned(), duration, group_duration, replication: 0 };
        crate::create::retention_overrun_note(map, &[(PolicyId(1), grows)].into(), "db", &spec)
    };
    let empty = ClusterMap::default();
    let known = cluster(Float, 365 * DAY);
    let text = said(&empty, false, 730, 7).unwrap();
    assert!(text.contains("10 weeks") && text.contains("db autogen --shard-duration 7d"), "{text}");
    for (days, group_days) in [(0, 7), (730, 14), (179, 7), (30, 1)] {
        assert_eq!(said(&empty, false, days, group_days), None);
    }
    assert!(said(&known, true, 365, 7).unwrap().contains("5 weeks"));
    assert_eq!([said(&known, false, 365, 7), said(&known, true, 365, 35)], [None, None]);
}

#[test]
fn a_new_policy_gets_three_copies_instead_of_two() {
    let planned = |replication, map: &ClusterMap| {
        let mut policy = policy("autogen", &[]);
        policy.spec.replication = replication;
        let plan = plan(&[database("db", vec![policy])], map, &ImportOptions::default());
        (plan.schemas[0].policies[0].spec.replication, plan.warnings)
    };

    let (copies, warnings) = planned(2, &ClusterMap::default());
    assert_eq!(copies, 3);
    assert!(warnings[0].contains("REPLICATION 2 in InfluxDB, and gets three"), "{warnings:?}");
    assert_eq!(planned(4, &ClusterMap::default()), (4, Vec::new()));

    let (_, warnings) = planned(2, &cluster(Float, 30 * DAY));
    assert!(warnings.is_empty(), "an existing policy stays as it is: {warnings:?}");
}
