//! What the planner pushes down, and what it refuses.

use std::sync::Arc;

use bytes::Bytes;
use quorate_protocol::{
    id::{DatabaseId, FieldId, GroupId, PolicyId},
    map::{Database, Field, Group, Measurement, Policy},
    schema::FieldType,
    select::{Comparison, Grid, Selector},
};

use super::{
    tree::{PlanNode, RegroupFeed, ScanNode, SelectStage},
    *,
};
use crate::{Bound, Governor, Limits, Statement, operator::ColumnExpression, parse};

const MINUTE: i64 = 60_000_000_000;
const DAY: i64 = 1_440 * MINUTE;
const NOW: i64 = 20_000 * DAY;

/// A database `db` with a week of the measurement `cpu`.
fn map() -> ClusterMap {
    let fields =
        [("idle", FieldType::Float), ("note", FieldType::String), ("usage", FieldType::Float)];
    let fields = fields.into_iter().zip(1..).map(|((name, kind), id)| Field {
        id: FieldId(id),
        name: name.into(),
        kind,
    });

    let group = Group {
        id: GroupId(1),
        start: NOW - 6 * DAY,
        end: NOW + DAY,
        shards: Vec::new(),
        truncation: None,
    };
    let policy = Policy {
        id: PolicyId(1),
        name: "week".into(),
        duration: 0,
        group_duration: 7 * DAY as u64,
        replication: 1,
        groups: vec![Arc::new(group)],
        deleted: Vec::new(),
    };

    let database = Database {
        id: DatabaseId(1),
        name: "db".into(),
        default_policy: policy.id,
        policies: vec![Arc::new(policy)],
        measurements: vec![Arc::new(Measurement { name: "cpu".into(), fields: fields.collect() })],
    };
    ClusterMap { databases: vec![Arc::new(database)], ..ClusterMap::default() }
}

fn planned(text: &str, keys: &mut PlannerLookups) -> Result<SelectPlan, Error> {
    let Statement::Select(select) = parse(text, &Bound::default()).unwrap().remove(0) else {
        panic!("{text}")
    };
    let map = &map();
    let budget = &Governor::new(Limits::default()).budget();
    SelectPlan::new(
        &select,
        PlanContext {
            map,
            database: Some("db"),
            policy: None,
            level: Level::Quorum,
            now: NOW,
            fill_floor: None,
            budget,
        },
        keys,
    )
}

fn tree(text: &str) -> Result<SelectStage, Error> {
    planned(text, &mut PlannerLookups::default())?.tree(&Bytes::from("cpu"))
}

fn scans(stage: SelectStage) -> Vec<ScanNode> {
    let of_feed = |feed| match feed {
        RegroupFeed::Scan(scan) => vec![*scan],
        RegroupFeed::Subquery(stage, _) => scans(*stage),
    };
    let of_node = |node| match node {
        PlanNode::Scan(scan) => vec![*scan],
        PlanNode::Regroup(gather) => gather.feeds.into_iter().flat_map(of_feed).collect(),
        PlanNode::Seeded(_) => panic!("the reads of seeds depend on the data"),
    };
    stage.branches.into_iter().flat_map(of_node).collect()
}

/// The only read of a statement.
fn scan(text: &str) -> ScanNode {
    let mut scans = scans(tree(text).unwrap());
    assert_eq!(scans.len(), 1, "{text}");
    scans.remove(0)
}

#[test]
fn a_panel_is_one_read_of_windows() {
    let scan = scan(
        "SELECT mean(usage), max(idle) * 2 FROM autogen.cpu WHERE host =~ /^(a|b\\.c)$/ AND usage > 1 + 1 \
         AND time > now() - 1h GROUP BY time(1m, 5s), host",
    );
    let hosts = Condition::TagIn { key: "host".into(), values: vec!["a".into(), "b.c".into()] };
    assert_eq!(
        scan.query.condition,
        Some(hosts.and(Condition::field("usage", Comparison::Greater, 2_i64)))
    );
    assert_eq!((scan.query.from, scan.query.to), (NOW - 60 * MINUTE + 1, NOW + 1));
    assert_eq!(scan.query.policy.as_deref(), Some("week"));
    assert_eq!(scan.query.fields, ["idle", "usage"]);
    assert_eq!(scan.partials, Some(Grid::new(MINUTE as u64, 5_000_000_000)));
}

#[test]
fn every_kind_of_tag_condition_is_pushed_down() {
    let either = Condition::TagIn { key: "a".into(), values: vec!["1".into(), "2".into()] };
    for (text, condition) in [
        ("a != ''", !Condition::tag("a", "")),
        ("'1' = a OR a = '2'", either),
        ("a !~ /^1|2$/", !Condition::tag_matches("a", "^1|2$")),
        ("a = b", Condition::TagsEqual("a".into(), "b".into())),
        ("usage::tag = '1'", Condition::tag("usage", "1")),
        (
            "a = '1' OR 5 >= idle",
            Condition::tag("a", "1").or(Condition::field("idle", Comparison::LessOrEqual, 5_i64)),
        ),
    ] {
        let scan = scan(&format!("SELECT usage FROM cpu WHERE {text}"));
        assert_eq!(
            (scan.query.condition, scan.shape.filter.is_some()),
            (Some(condition), false),
            "{text}"
        );
    }
}

#[test]
fn a_long_chain_of_numbers_is_a_few_tests() {
    let terms = (0..3_000).map(|n| format!("usage = {n} OR idle > {n}.5"));
    let scan =
        scan(&format!("SELECT usage FROM cpu WHERE {}", terms.collect::<Vec<_>>().join(" OR ")));
    let Some(ColumnExpression::All(all)) = scan.shape.filter else { panic!() };
    assert!(matches!(&all[..], [ColumnExpression::Any(tests)] if tests.len() == 2));
}

#[test]
fn selectors_pick_rows_and_limits_cut_them() {
    let selector = |text| scan(text).query.pick.map(|pick| pick.selector);
    assert_eq!(
        selector("SELECT last(usage), last(idle) FROM cpu GROUP BY host"),
        Some(Selector::Last)
    );
    assert_eq!(selector("SELECT max(usage) FROM cpu"), Some(Selector::Max));
    assert_eq!(selector("SELECT min(usage), note FROM cpu GROUP BY time(1h)"), Some(Selector::Min));
    assert_eq!(selector("SELECT last(usage), first(usage) FROM cpu"), None);
    let query = scan("SELECT usage FROM cpu ORDER BY time DESC LIMIT 3 OFFSET 2").query;
    assert_eq!((query.newest_first, query.limit_per_series), (true, Some(5)));
    assert_eq!(scan("SELECT difference(usage) FROM cpu LIMIT 3").query.limit_per_series, None);
}

#[test]
fn nodes_do_not_reduce_rows_that_are_filtered_or_converted_later() {
    for text in [
        "SELECT mean(usage) FROM cpu WHERE usage > idle",
        "SELECT last(usage) FROM cpu WHERE abs(usage) > 1",
        "SELECT usage FROM cpu WHERE usage > idle LIMIT 1",
        "SELECT sum(usage::integer) FROM cpu",
        "SELECT mean(usage), median(usage) FROM cpu",
    ] {
        let ScanNode { query, partials, .. } = scan(text);
        assert_eq!((partials, query.pick, query.limit_per_series), (None, None, None), "{text}");
    }
}

#[test]
fn a_subquery_gets_the_outer_range_windows_and_tags() {
    let scan = scan(
        "SELECT sum(d) FROM (SELECT derivative(max(usage)) AS d FROM cpu GROUP BY core) \
         WHERE time >= now() - 1h AND core = '0' AND d > 0 GROUP BY time(1m), host",
    );
    assert_eq!((scan.query.from, scan.query.to), (NOW - 61 * MINUTE, NOW + 1));
    assert_eq!(scan.query.condition, Some(Condition::tag("core", "0")));
    assert_eq!(scan.dimensions, ["host", "core"]);
    assert_eq!(scan.partials, Some(Grid::new(MINUTE as u64, 0)));
}

#[test]
fn only_wildcards_ask_for_tag_keys() {
    for (text, lists) in [
        ("SELECT mean(*) FROM cpu WHERE host = 'a' GROUP BY region", 0),
        ("SELECT *::field, host FROM cpu", 0),
        ("SELECT * FROM cpu GROUP BY /h/", 1),
    ] {
        let mut keys = PlannerLookups::default();
        planned(text, &mut keys).unwrap();
        assert_eq!(keys.open().len(), lists, "{text}");
    }
}

#[test]
fn columns_are_named_as_in_influxdb() {
    let names = |text| planned(text, &mut PlannerLookups::default()).unwrap().names;
    assert_eq!(
        names("SELECT idle, time, idle, usage AS idle_1, -idle / usage FROM cpu"),
        ["idle", "idle_2", "idle_1", "idle_usage"]
    );
    assert_eq!(
        names("SELECT mean(*), count(/note/) AS n FROM cpu"),
        ["mean_idle", "mean_usage", "n_note"]
    );
    assert_eq!(names("SELECT top(usage, host, 2), idle FROM cpu"), ["top", "host", "idle"]);
}

#[test]
fn a_missing_field_is_not_an_error() {
    for columns in ["last(none) * 2", "derivative(last(none))", "abs(mode(none))", "mean(none)"] {
        let stage = tree(&format!("SELECT {columns} FROM cpu GROUP BY time(1h)")).unwrap();
        assert!(scans(stage).is_empty(), "{columns}");
    }
}

#[test]
fn a_refusal_names_its_cause() {
    let stars =
        (0..6).fold("cpu".to_owned(), |from, _| format!("(SELECT *, *, *, *, *, * FROM {from})"));
    let forks = (0..12).fold("cpu".to_owned(), |from, _| {
        format!("(SELECT max(idle) + integral(idle) AS idle FROM {from})")
    });

    for (text, cause) in [
        (
            "SELECT mean(usage) FROM cpu WHERE time > 0 GROUP BY time(1ns)",
            "query.max_windows = 1000000",
        ),
        (
            "SELECT mean(usage) FROM nothing WHERE time > 0 GROUP BY time(1ns) fill(none)",
            "query.max_windows",
        ),
        ("SELECT usage FROM cpu WHERE time < 5 OR time > 9", "OR cannot join conditions on time"),
        ("SELECT usage FROM cpu WHERE time > '3000-01-01'", "outside the years"),
        ("SELECT usage FROM cpu WHERE time > now() + 9223372036854775807", "outside the years"),
        ("SELECT usage FROM cpu WHERE max(usage) > 1", "invalid function call in condition"),
        ("SELECT holt_winters(mean(usage), 1, 1) FROM cpu", "requires a GROUP BY interval"),
        ("SELECT holt_winters(usage, 1, 1) FROM cpu", "must use aggregate function"),
        ("SELECT holt_winters(max(usage), 2000000, 1) FROM cpu GROUP BY time(1h)", "max_windows"),
        ("SELECT relative_strength_index(usage, 2, -2) FROM cpu", "hold period must be greater"),
        ("SELECT count_hll(usage) FROM cpu", "count_hll() is not supported"),
        ("SELECT mean(note) FROM cpu", "mean() does not take a field of type string"),
        ("SELECT mean(usage), idle FROM cpu", "mixing aggregate and non-aggregate"),
        ("SELECT usage FROM year.cpu", "retention policy not found: year"),
        (&format!("SELECT * FROM {stars}"), "at most 20000 columns"),
        (&format!("SELECT * FROM {forks}"), "too large to plan"),
    ] {
        let error = tree(text).unwrap_err().to_string();
        assert!(error.contains(cause), "{text}: {error}");
    }

    assert!(tree("SELECT mean(usage) FROM cpu WHERE time > now() - 1h GROUP BY time(1s)").is_ok());
    assert!(
        tree("SELECT mean(usage) FROM cpu WHERE time > now() - 1d GROUP BY time(10ms) fill(none)")
            .is_ok()
    );
}
