//! Tests of OTLP's deltas and staleness markers.
//!
//! Invariant: the marks are spelled out here, because stored data has them and they must never change.

use super::*;

const DELTA: &str = r#"otel_temporality="delta""#;
const ENDED: &str = r#"otel_flags="no_recorded_value""#;

#[test]
fn only_the_sums_counts_and_buckets_of_marked_points_become_running_totals() {
    let memory = lines(format!(
        "orders,shop=a gauge=3,start_time_unix_nano=7i,{DELTA} 1000000\n\
         orders,shop=a gauge=4,start_time_unix_nano=8i,{DELTA} 2000000\n\
         orders,shop=b gauge=5 1000000\n\
         orders,shop=b gauge=1 2000000\n\
         took count=3,sum=6,min=1,max=4,2.5=1,+Inf=3,{DELTA} 1000000\n\
         took count=2,sum=5,min=2,max=3,2.5=1,+Inf=2,{DELTA} 2000000"
    ));
    let expected = [
        "orders shop=a: 3 7",
        "orders shop=b: 5 1",
        "orders_start_time_unix_nano shop=a: 7 8",
        "took_bucket le=+Inf: 3 5",
        "took_bucket le=2.5: 1 2",
        "took_count: 3 5",
        "took_max: 4 3",
        "took_min: 1 2",
        "took_sum: 6 11",
    ];
    assert_eq!(shown(&memory, &[], Reader::Current), expected);
}

#[test]
fn a_total_begins_with_the_read_and_has_every_delta_once() {
    // The deltas arrive newest first, and two of them share each millisecond. One export is repeated.
    let export = |half: i64| format!("m gauge=1i,{DELTA} {}", half * 500_000);
    let memory = lines(Vec::from_iter((0..3_000).rev().map(export)).join("\n"));
    let mut again = Batch::new();
    line::parse_into(&mut again, export(700).as_bytes(), Options::default());
    memory.write("db", "default", Level::Quorum, &again).now_or_never().unwrap().unwrap();
    let found = read_all(&memory, vec![ReadQuery { start: 100, ..query(&[]) }], Reader::Current);
    let total = |ms: i64| (ms, (2.0 * (ms - 99) as f64).to_bits());
    assert_eq!(found[0][0].1, Vec::from_iter((100..1_500).map(total)));
}

#[test]
fn a_total_continues_from_unmarked_values_and_spans_series_with_the_same_labels() {
    let memory = lines(format!(
        "merged.a gauge=1,{DELTA} 1000000\n\
         merged_a gauge=2,{DELTA} 2000000\n\
         merged.a gauge=4,{DELTA} 3000000\n\
         switched counter=100 1000000\n\
         switched gauge=5,{DELTA} 2000000\n\
         switched counter=2 3000000\n\
         upgraded gauge=9 1000000\n\
         upgraded gauge=8 2000000\n\
         upgraded gauge=10,{DELTA} 3000000"
    ));
    let expected = ["merged_a: 1 3 7", "switched: 100 105 2", "upgraded: 9 8 18"];
    assert_eq!(shown(&memory, &[], Reader::Current), expected);
}

#[test]
fn a_staleness_marker_ends_the_metrics_that_its_series_has() {
    let memory = lines(format!(
        "m,pod=a gauge=7,{DELTA} 1000000\n\
         m,pod=a {ENDED} 2000000\n\
         m,pod=a gauge=1,{DELTA} 3000000\n\
         m,pod=b counter=2 1000000\n\
         m,pod=b counter=3,{ENDED} 2000000\n\
         took,pod=a count=1,+Inf=1 1000000\n\
         took,pod=a {ENDED} 2000000\n\
         took,pod=b count=2,5=1,+Inf=2 1000000"
    ));
    let expected = [
        "m pod=a: 7 NaN 8",
        "m pod=b: 2 3",
        "took_bucket le=+Inf pod=a: 1 NaN",
        "took_bucket le=+Inf pod=b: 2",
        "took_bucket le=5 pod=b: 1",
        "took_count pod=a: 1 NaN",
        "took_count pod=b: 2",
    ];
    assert_eq!(shown(&memory, &[], Reader::Current), expected);
    assert_eq!(read(&memory, &[], Reader::Current)[0].1[1], (2, STALE));
}

#[test]
fn each_delta_counts_as_one_row() {
    let export = |ms: i64| format!("m gauge=1,{DELTA} {ms}000000");
    let memory = lines(Vec::from_iter((1..=100).map(export)).join("\n"));
    let request = ReadRequest { queries: vec![query(&[])], accepted: vec![SAMPLES] };
    for (max_rows, is_answered) in [(99, false), (100, true)] {
        let limits = Limits { max_rows, ..Limits::default() };
        assert_eq!(ask(&memory, &request, Reader::Current, limits).is_ok(), is_answered);
    }
}
