//! Tests of routing, with a policy that has two groups of two shards each.

use std::sync::Arc;

use quorate_protocol::{
    id::{DatabaseId, FieldId, PolicyId},
    map::{Field, Measurement, Shard},
    point::{Point, Value},
    schema::FieldType,
};

use super::*;

const HOUR: i64 = 3_600_000_000_000;

fn database(duration: u64) -> Database {
    let shard = |id| Shard { id: ShardId(id), epoch: Epoch(1), owners: vec![NodeId(id)] };
    let group = |id: u64, start: i64| Group {
        id: GroupId(id),
        start,
        end: start + HOUR,
        shards: vec![shard(id * 10), shard(id * 10 + 1)],
        truncation: None,
    };
    Database {
        id: DatabaseId(1),
        name: "db".into(),
        default_policy: PolicyId(1),
        policies: vec![Arc::new(Policy {
            id: PolicyId(1),
            name: "default".into(),
            duration,
            group_duration: HOUR as u64,
            replication: 1,
            groups: vec![group(1, 0).into(), group(2, 2 * HOUR).into()],
            deleted: Vec::new(),
        })],
        measurements: vec![Arc::new(Measurement {
            name: "m".into(),
            fields: vec![Field { id: FieldId(1), name: "f".into(), kind: FieldType::Float }],
        })],
    }
}

fn batch(points: &[(&str, &str, Value, i64)]) -> Batch {
    let mut batch = Batch::new();
    for (host, field, value, time) in points {
        let point = Point::builder("m").tag("host", *host).field(*field, value.clone());
        batch.push(&point.at(*time).unwrap());
    }
    batch
}

fn strict(drops: &DroppedNames) -> FieldRules<'_> {
    FieldRules { drops, convert_integers: false }
}

fn run(database: &Database, batch: &Batch, now_ns: u64) -> RoutedRows {
    route(
        database,
        database.schema(),
        &database.policies[0],
        batch,
        now_ns,
        strict(&DroppedNames::default()),
        None,
    )
}

#[test]
fn rows_that_are_routed_at_once_go_where_each_would_go() {
    let mut database = database(HOUR as u64);
    let groups = &mut Arc::make_mut(&mut database.policies[0]).groups;
    Arc::make_mut(&mut groups[0]).shards.truncate(1);
    let times = [-1, 0, 9, 10, HOUR - 1, HOUR, 2 * HOUR, 2 * HOUR + 1];
    for (first, second) in times.iter().flat_map(|first| times.map(|second| (*first, second))) {
        let value = || Value::Float(1.0);
        let batch = batch(&[("a", "f", value(), first), ("b", "f", value(), second)]);
        let routed = |only: Option<&RowSelection>| {
            let now_ns = HOUR as u64 + 10;
            format!(
                "{:?}",
                route(
                    &database,
                    database.schema(),
                    &database.policies[0],
                    &batch,
                    now_ns,
                    strict(&DroppedNames::default()),
                    only
                )
            )
        };
        let each = vec![vec![0, 1]];
        assert_eq!(routed(None), routed(Some(&each)));
    }
}

#[test]
fn every_row_has_one_fate() {
    let database = database(0);
    let batch = batch(&[
        ("a", "f", Value::Float(1.0), 5),
        ("b", "f", Value::Integer(1), 5),
        ("c", "g", Value::Float(1.0), 5),
        ("d", "f", Value::Float(1.0), HOUR),
        ("e", "f", Value::Float(1.0), 2 * HOUR),
    ]);
    let routed = run(&database, &batch, 10);
    let sent: usize = routed.shards.iter().map(|s| s.selection[0].len()).sum();
    assert_eq!(sent, 2);
    assert_eq!(routed.waiting, vec![vec![2, 3]]);
    assert_eq!(routed.new_times, vec![HOUR]);
    assert_eq!(routed.new_fields.len(), 1);
    assert_eq!(routed.refused.len(), 1);
    assert_eq!(routed.refused[0].code, Code::TypeConflict);
    assert_eq!(routed.refused[0].rows, vec![RowId { measurement: 0, row: 1 }]);
    assert!(routed.dropped.is_none());
}

#[test]
fn a_row_that_is_refused_dropped_or_not_selected_asks_for_no_field() {
    let database = database(100);
    let mut batch = batch(&[("a", "g", Value::Integer(1), 49)]);
    let point = |value: Value| Point::builder("m").field("f", value);
    batch.push(&point(Value::Integer(1)).field("g", true).field("h", true).at(50).unwrap());
    batch.push(&point(Value::Float(1.0)).field("i", true).at(51).unwrap());
    batch.push(&point(Value::Float(1.0)).field("g", 1.0).at(52).unwrap());
    let only = vec![vec![0, 1, 3]];
    let routed = route(
        &database,
        database.schema(),
        &database.policies[0],
        &batch,
        150,
        strict(&DroppedNames::default()),
        Some(&only),
    );
    let new = NewField { measurement: "m".into(), field: "g".into(), kind: FieldType::Float };
    assert_eq!((routed.new_fields, routed.waiting), (vec![new], vec![vec![3]]));
}

#[test]
fn a_row_waits_for_a_refused_one_of_its_series_and_time() {
    let batch = batch(&[("a", "f", Value::Integer(1), 5), ("a", "f", Value::Float(1.0), 5)]);
    let routed = run(&database(0), &batch, 10);
    assert_eq!((routed.shards.len(), routed.waiting), (0, vec![vec![1]]));
}

#[test]
fn a_conflict_blames_the_sender_first_and_names_a_conversion_only_where_it_fits() {
    let mut database = database(0);
    let batch = batch(&[("a", "f", Value::from("unavailable"), 5)]);
    let text = format!("{:#}", run(&database, &batch, 1).refused[0].explanation());
    assert!(text.contains("; help: correct the sender") && !text.contains("quorate"), "{text}");

    database.name = "-db".to_owned();
    let field = Field { id: FieldId(1), name: "$(f)".into(), kind: FieldType::Integer };
    let conflict = TypeConflict {
        database: &database,
        policy: &database.policies[0],
        schema: database.schema(),
        measurement: b"m",
        field: &field,
        written_type: FieldType::Float,
    };
    let text = conflict.advice_for_sender(false);
    let conversion =
        "'quorate rewrite --as float --rp default --measurement m --field FIELD -- -db'";
    assert!(text.starts_with("correct the sender") && text.contains(conversion), "{text}");
    assert!(!conflict.advice_for_query(true).contains("drop-field"));
    let text = conflict.advice_for_query(false);
    assert!(text.contains("'quorate drop-field --rp default -- -db m FIELD'"), "{text}");

    database.policies.push(Arc::clone(&database.policies[0]));
    let text = format!("{:#}", run(&database, &batch, 1).refused[0].explanation());
    assert!(text.contains("upgrade") && !text.contains("quorate"), "{text}");
}

#[test]
fn each_gap_between_groups_needs_a_group_of_its_own() {
    let mut database = database(0);
    let policy = Arc::make_mut(&mut database.policies[0]);
    // Two groups remain from a time when groups were one hour long. They lie within one new day,
    // with a gap between them.
    policy.group_duration = 24 * HOUR as u64;
    let times = [HOUR, HOUR + 1, 5 * HOUR, 30 * HOUR, 2 * HOUR, 6 * HOUR];
    let points = times.map(|time| ("a", "f", Value::Float(1.0), time));
    let routed = run(&database, &batch(&points), 1);
    assert_eq!(routed.new_times, vec![HOUR, 5 * HOUR, 30 * HOUR]);
    assert_eq!(routed.waiting, vec![vec![0, 1, 2, 3, 5]]);
}

/// A group may extend beyond the latest accepted time. It is still created for the times before
/// that limit.
#[test]
fn a_missing_group_is_asked_for_by_its_earliest_row() {
    let times = [HOUR + 9, HOUR + 5, 3 * HOUR + 1, HOUR + 3, HOUR + 7];
    let points = times.map(|time| ("a", "f", Value::Float(1.0), time));
    assert_eq!(run(&database(0), &batch(&points), 1).new_times, vec![HOUR + 3, 3 * HOUR + 1]);
}

#[test]
fn a_series_lands_on_the_shard_of_its_hash() {
    let database = database(0);
    let hosts: Vec<String> = (0..50).map(|host| format!("h{host}")).collect();
    let points: Vec<_> =
        hosts.iter().map(|host| (host.as_str(), "f", Value::Float(0.0), 1)).collect();
    let batch = batch(&points);
    for shard in run(&database, &batch, 1).shards {
        for row in &shard.selection[0] {
            let (_, _, hash, _) = batch.rows_iter().nth(*row as usize).unwrap();
            assert_eq!(shard.shard, ShardId(10 + hash % 2));
        }
    }
}

#[test]
fn dropping_depends_on_the_times_and_the_policy_alone() {
    let database = database(100);
    let batch = batch(&[
        ("a", "f", Value::Float(1.0), 49),
        ("a", "f", Value::Float(1.0), 50),
        ("b", "f", Value::Float(1.0), 48),
    ]);
    let routed = run(&database, &batch, 150);
    let dropped = routed.dropped.unwrap();
    assert_eq!((dropped.points, dropped.min_time, dropped.max_time), (2, 48, 49));
    let sent: usize = routed.shards.iter().map(|s| s.selection[0].len()).sum();
    assert_eq!(sent, 1);
}

#[test]
fn a_second_pass_routes_only_what_waited() {
    let database = database(0);
    let batch = batch(&[
        ("a", "f", Value::Float(1.0), 5),
        ("b", "f", Value::Integer(1), 5),
        ("c", "f", Value::Float(1.0), 6),
    ]);
    let only = vec![vec![2]];
    let policy = &database.policies[0];
    let routed = route(
        &database,
        database.schema(),
        policy,
        &batch,
        1,
        strict(&DroppedNames::default()),
        Some(&only),
    );
    let sent: Vec<u32> = routed.shards.iter().flat_map(|s| s.selection[0].clone()).collect();
    assert_eq!(sent, vec![2]);
    assert!(routed.refused.is_empty(), "reported by the first pass");
}
