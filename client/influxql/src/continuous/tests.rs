use proptest::prelude::*;
use quorate_protocol::{
    deletion::Predicate,
    point::{Value, ValueRef, key::SeriesName},
    select::Condition,
};

use super::{
    rule::{ResultFacts, StoredValue, WriteRuleVerdict, decide_write, is_same_value},
    *,
};

fn query(select: &str) -> Query {
    Query::parse(&format!("CREATE CONTINUOUS QUERY c ON d BEGIN {select} END")).unwrap()
}

#[test]
fn only_queries_that_would_give_other_rows_are_not_repeated() {
    let repeats = |selects: &[&str]| {
        let queries: Vec<_> = selects.iter().map(|select| query(select)).collect();
        let relations = Relations::of(&queries.iter().collect::<Vec<_>>());
        relations.iter().map(|relation| relation.unrepeatable.is_none()).collect::<Vec<_>>()
    };
    for (select, expected) in [
        ("SELECT sum(v) AS v INTO n FROM m GROUP BY time(1m)", true),
        ("SELECT mean(v) INTO m FROM m GROUP BY time(1m)", true),
        ("SELECT count(distinct(v)) INTO n FROM m GROUP BY time(1m)", true),
        ("SELECT mean(*) INTO d.long.:MEASUREMENT FROM d.raw./.*/ GROUP BY time(1m)", true),
        ("SELECT sum(v) AS v INTO m FROM m GROUP BY time(1m)", false),
        ("SELECT mean(*) INTO :MEASUREMENT FROM /.*/ GROUP BY time(1m)", false),
        ("SELECT top(v, 2) INTO n FROM m GROUP BY time(1m)", false),
        ("SELECT sum(sample) INTO n FROM (SELECT sample(v, 2) FROM m) GROUP BY time(1m)", false),
        ("SELECT sum(v) INTO n FROM m GROUP BY time(1m, now())", false),
    ] {
        assert_eq!(repeats(&[select]), [expected], "{select}");
    }
    let circle = [
        "SELECT sum(v) AS v INTO b FROM a GROUP BY time(1m)",
        "SELECT sum(v) AS v INTO a FROM b GROUP BY time(1m)",
        "SELECT sum(v) AS v INTO c FROM b GROUP BY time(1m)",
    ];
    assert_eq!(repeats(&circle), [false, false, true]);
}

#[test]
fn a_deletion_touches_only_the_results_that_its_series_may_go_into() {
    let touches = |rest: &str, measurement: &str, host: &str, result: &str| {
        let lineage = query(&format!("SELECT sum(v) INTO :MEASUREMENT FROM /.*/ {rest}")).lineage;
        let predicate = Predicate {
            measurement: Some(measurement.to_owned().into()),
            tags: Condition::tag("host", host),
            ..Predicate::default()
        };
        let matcher = predicate.matcher().unwrap();
        lineage.is_touched(
            &lineage.origins[0],
            &predicate,
            &matcher,
            &SeriesName::parse(result.as_bytes()),
        )
    };
    assert!(touches("GROUP BY time(1m), *", "m", "a", "m,host=a"));
    assert!(!touches("GROUP BY time(1m), *", "m", "a", "m,host=b"));
    assert!(!touches("GROUP BY time(1m), *", "m", "a", "m"));
    assert!(!touches("GROUP BY time(1m), *", "other", "a", "m,host=a"));
    assert!(touches("GROUP BY time(1m), dc", "m", "a", "m,dc=x"));
    assert!(touches("WHERE host =~ /a/ GROUP BY time(1m)", "m", "a", "m"));
    assert!(!touches("WHERE host != 'a' AND v > 0 GROUP BY time(1m)", "m", "a", "m"));
}

#[test]
fn a_field_goes_only_into_the_results_that_are_computed_from_it() {
    let is_input = |columns: &str, field: &str, result: &str| {
        let lineage = query(&format!(
            "SELECT {columns} INTO n FROM m WHERE on_duty = true GROUP BY time(1m)"
        ))
        .lineage;
        lineage.is_input(&lineage.origins[0], field.as_bytes(), result.as_bytes())
    };
    assert!(is_input("mean(*)", "a", "mean_a") && !is_input("mean(*)", "b", "mean_a"));
    assert!(
        is_input("sum(a) AS x, sum(b) AS y", "b", "y")
            && !is_input("sum(a) AS x, sum(b) AS y", "b", "x")
    );
    assert!(is_input("sum(a) / sum(b)", "b", "sum_sum") && is_input("sum(a)", "on_duty", "sum"));

    // A selector chooses the point of the fields beside it.
    for columns in ["max(w) AS peak, volts", "max(w), abs(volts) AS volts", "max(w), *"] {
        assert!(is_input(columns, "w", "volts") && is_input(columns, "volts", "volts"));
    }
    assert!(!is_input("max(w) AS peak, min(volts) AS volts", "w", "volts"));
}

#[test]
fn the_last_bits_of_a_float_are_no_difference() {
    assert!(is_same_value(&Value::Float(0.1 + 0.2 + 0.3), ValueRef::Float(0.3 + 0.2 + 0.1)));
    assert!(!is_same_value(&Value::Float(1e12), ValueRef::Float(1e12 + 1.0)));
    assert!(!is_same_value(&Value::Float(1.0), ValueRef::Integer(1)));
}

proptest! {
    #[test]
    fn a_version_bears_the_mark_and_is_less_than_a_step_ahead(lowest in 0..u64::MAX / 2) {
        let query = query("SELECT sum(v) INTO n FROM m GROUP BY time(1m)");
        let version = query.version_from(lowest);
        prop_assert!(query.has_marked(version) && (lowest..lowest + (1 << MARK_BITS)).contains(&version.0));
    }

    #[test]
    fn no_purpose_but_overwriting_spoils_a_result(
        purpose in prop::sample::select(vec![Purpose::Punctual(1), Purpose::Missed, Purpose::Resumed, Purpose::Again, Purpose::Retry]),
        (time, stored) in (0..2_i64, any::<Option<[bool; 4]>>()),
        (is_source_incomplete, may_be_deleted, window) in any::<(bool, bool, Option<bool>)>(),
    ) {
        let stored = stored.map(|[equals_computed, is_from_this_query, is_rolled_back, may_be_from_later_run]| StoredValue { equals_computed, is_from_this_query, is_rolled_back, may_be_from_later_run });
        let overwrites_like_influxdb = purpose == Purpose::Punctual(1) && (time == 1 || !is_source_incomplete);
        match decide_write(purpose, ResultFacts { time, stored, is_source_incomplete, may_be_deleted, window_written_by_this_run: window }) {
            WriteRuleVerdict::Add => prop_assert!(stored.is_none() && (overwrites_like_influxdb || !may_be_deleted)),
            WriteRuleVerdict::Replace => {
                let replaced = stored.unwrap();
                prop_assert!(!replaced.is_rolled_back);
                prop_assert!(overwrites_like_influxdb || (replaced.is_from_this_query && !replaced.equals_computed && !is_source_incomplete));
            }
            _ if overwrites_like_influxdb => prop_assert!(stored.unwrap().is_rolled_back),
            _ => prop_assert!(stored.is_some() || may_be_deleted || window.is_some()),
        }
    }
}
