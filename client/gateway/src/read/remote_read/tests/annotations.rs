//! Tests of OTLP's deltas and staleness markers.
//!
//! Invariant: the annotations are spelled out here, because stored data has them and they must
//! never change.

use super::*;

const DELTA: &str = r#"otel_temporality="delta""#;
const ENDED: &str = r#"otel_flags="no_recorded_value""#;

#[test]
fn only_the_sums_counts_and_buckets_of_annotated_points_become_running_totals() {
    let memory = lines(format!(
        "orders,shop=a gauge=3,start_time_unix_nano=7i,{DELTA} 1000000\n\
         orders,shop=a gauge=4,start_time_unix_nano=8i,{DELTA} 2000000\n\
         orders,shop=b gauge=5 1000000\n\
         orders,shop=b gauge=1 2000000\n\
         took count=3,sum=6,min=1,max=4,2.5=1,+Inf=3,{DELTA} 1000000\n\
         took count=2,sum=5,min=2,max=3,2.5=1,+Inf=2,{DELTA} 2000000"
    ));
    let expected = [
        "orders shop=a: 0 3 7",
        "orders shop=b: 5 1",
        "orders_start_time_unix_nano shop=a: 7 8",
        "took_bucket le=+Inf: 3 5",
        "took_bucket le=2.5: 1 2",
        "took_count: 3 5",
        "took_max: 4 3",
        "took_min: 1 2",
        "took_sum: 6 11",
    ];
    assert_eq!(shown(&memory, &[], ReaderGeneration::Current), expected);
}

#[test]
fn a_total_begins_with_the_read_and_has_every_delta_once() {
    // The deltas arrive newest first, and two of them share each millisecond. One export is
    // repeated.
    let export = |half: i64| format!("m gauge=1i,{DELTA} {}", half * 500_000);
    let memory = lines((0..3_000).rev().map(export).collect::<Vec<_>>().join("\n"));
    let mut again = Batch::new();
    line::parse_into(&mut again, export(700).as_bytes(), Options::default());
    memory.write("db", "default", Level::Quorum, &again).now_or_never().unwrap().unwrap();
    let found =
        read_all(&memory, vec![ReadQuery { start: 100, ..query(&[]) }], ReaderGeneration::Current);
    let total = |ms: i64| (ms, (2.0 * (ms - 99) as f64).to_bits());
    assert_eq!(found[0][0].1, (100..1_500).map(total).collect::<Vec<_>>());
}

#[test]
fn a_total_continues_from_unmarked_values_and_spans_series_with_the_same_labels() {
    let memory = lines(format!(
        "merged_a gauge=1,{DELTA} 1000000\n\
         merged.a gauge=2,{DELTA} 2000000\n\
         merged.a gauge=4,{DELTA} 3000000\n\
         switched counter=100 1000000\n\
         switched gauge=5,{DELTA} 2000000\n\
         switched counter=2 3000000\n\
         upgraded gauge=9 1000000\n\
         upgraded gauge=8 2000000\n\
         upgraded gauge=10,{DELTA} 3000000"
    ));
    let expected = ["merged_a: 1 3 7", "switched: 100 105 2", "upgraded: 9 8 18"];
    assert_eq!(shown(&memory, &[], ReaderGeneration::Current), expected);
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
    assert_eq!(shown(&memory, &[], ReaderGeneration::Current), expected);
    assert_eq!(read(&memory, &[], ReaderGeneration::Current)[0].1[1], (2, STALE));
}

#[test]
fn each_delta_counts_as_one_row() {
    let export = |ms: i64| format!("m gauge=1,{DELTA} {ms}000000");
    let memory = lines((1..=100).map(export).collect::<Vec<_>>().join("\n"));
    let request = ReadRequest { queries: vec![query(&[])], accepted: vec![SAMPLES] };
    for (max_rows, is_answered) in [(99, false), (100, true)] {
        let limits = Limits { max_rows, ..Limits::default() };
        assert_eq!(ask(&memory, &request, ReaderGeneration::Current, limits).is_ok(), is_answered);
    }
}

/// Deltas of `m`, each with its start, its time and its increase. Times are in seconds, and a start
/// of 0 is left out.
fn deltas(points: &[(i64, i64, u32)]) -> String {
    let line = |&(start, time, increase): &(i64, i64, u32)| {
        let start = if start == 0 {
            String::new()
        } else {
            format!(",start_time_unix_nano={start}000000000i")
        };
        format!("m gauge={increase},{DELTA}{start} {time}000000000")
    };
    points.iter().map(line).collect::<Vec<_>>().join("\n")
}

/// The seconds and values of `m` that a function gets for a selector with this range.
fn selected(text: &str, function: &str, range: i64, start: i64, end: i64) -> Vec<(i64, f64)> {
    let hints =
        ReadHints { function: function.into(), range: range * 1_000, ..ReadHints::default() };
    let asked = ReadQuery {
        start: start * 1_000,
        end: end * 1_000,
        hints: Some(hints),
        ..query(&[("__name__", "=", "m")])
    };
    let found =
        read_all(&lines(text), vec![asked], ReaderGeneration::Current).remove(0).remove(0).1;
    found.into_iter().map(|(ms, bits)| (ms / 1_000, f64::from_bits(bits))).collect()
}

fn seconds(samples: &[(i64, f64)]) -> Vec<i64> {
    samples.iter().map(|sample| sample.0).collect()
}

#[test]
fn rare_deltas_get_the_idle_exports_that_share_a_range_with_them() {
    let text = deltas(&[(100, 110, 2), (130, 140, 1), (140, 150, 4), (300, 310, 3)]);
    let plain =
        [(100, 0.0), (110, 2.0), (130, 2.0), (140, 3.0), (150, 7.0), (300, 7.0), (310, 10.0)];
    assert_eq!(selected(&text, "sum", 0, 0, 1_000), plain);
    let exports = [85..=170, 280..=325];
    let total = |time| {
        [110, 140, 150, 310]
            .into_iter()
            .zip([2.0, 1.0, 4.0, 3.0])
            .filter(|&(delta_time, _)| delta_time <= time)
            .map(|(_, increase)| increase)
            .sum::<f64>()
    };
    let times = exports.into_iter().flatten().filter(|time| time % 10 == 0);
    // The totals begin at twice their sum, so that Prometheus does not cut its extrapolation at
    // zero.
    let expected: Vec<_> = times.map(|time| (time, 20.0 + total(time))).collect();
    assert_eq!(selected(&text, "rate", 20, 85, 325), expected);
}

#[test]
fn idle_exports_keep_the_usual_interval_and_end_with_their_series() {
    // The first export and the flush at the end are short.
    let text = deltas(&[(99, 100, 1), (120, 130, 1), (130, 140, 1), (140, 150, 1), (170, 172, 1)]);
    let ended = format!("{text}\nm {ENDED} 192000000000");
    let expected = [79, 89, 99, 100, 110, 120, 130, 140, 150, 160, 170, 172, 182, 192];
    assert_eq!(seconds(&selected(&ended, "rate", 25, 0, 1_000)), expected);
    // Without start times, the least distance stands for the interval.
    let text = deltas(&[(0, 100, 1), (0, 110, 1), (0, 150, 1)]);
    assert_eq!(
        seconds(&selected(&text, "rate", 20, 90, 160)),
        (90..=160).step_by(10).collect::<Vec<_>>()
    );
}

#[test]
fn idle_exports_are_bounded_and_never_lie_in_the_future() {
    let month = 30 * 86_400;
    let found = selected(&deltas(&[(month, month + 1, 5)]), "increase", month, 0, 9 * month);
    assert_eq!(found.len(), 102);
    let now = crate::write::lines::now() / 1_000_000_000;
    for (age, idle) in [(1_800, 0), (9_000, 2)] {
        let start = now - age - 3_600;
        let time = now - age;
        let found = selected(&deltas(&[(start, time, 5)]), "rate", 36_000, start, now + month);
        assert_eq!(found.len(), 2 + idle, "{age}");
    }
}
