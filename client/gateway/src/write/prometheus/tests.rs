//! Tests that requests of both versions give the expected points. The encoder shares no code with
//! the parser.

use std::time::Duration;

use proptest::prelude::*;
use prost::Message as _;
use quorate_client::Point;
use tokio::time::Instant;

use super::{mapping::RemoteWriteMapping, message::RemoteWriteMessage, *};
use crate::store::{
    known_series::{CachedBatch, KnownSeries},
    series_cache_memory::UNUSED_FOR,
};
use crate::{encoding::protobuf::MalformedBody, write::batching::BatchSource};

mod full_cache;
mod messages;
mod symbols;

use messages::{Pair, Request1, Request2, Sent, Series1, Series2, series, translated};

/// What Prometheus sends when a series has ended.
const STALE: f64 = f64::from_bits(0x7ff0_0000_0000_0002);

/// The points and the refusals that a request gives.
#[derive(Debug, PartialEq)]
struct Outcome {
    /// Sorted.
    lines: Vec<String>,
    batches: Vec<usize>,
    refused: usize,
    histograms: usize,
    reasons: String,
}

fn line(point: &Point) -> String {
    String::from_utf8_lossy(&point.to_line()).into_owned()
}

fn map(version: RemoteWriteVersion, body: &[u8]) -> Result<Outcome, MalformedBody> {
    let mut mapping =
        RemoteWriteMapping::new(RemoteWriteMessage::read(version, body), CachedBatch::default());
    read(&mut mapping)
}

/// Reads everything, as if each batch were written.
fn read(mapping: &mut RemoteWriteMapping<'_>) -> Result<Outcome, MalformedBody> {
    let mut lines = Vec::new();
    let mut batches = Vec::new();
    while let Some(batch) = mapping.next_batch()? {
        batches.push(batch.rows());
        lines.extend(batch.rows_iter().map(|(at, row, ..)| line(&batch.point(at, row).unwrap())));
        mapping.intake.give_back(batch);
    }
    lines.sort();
    let RemoteWriteMapping { histograms, intake, .. } = mapping;
    let refused = intake.rejected.points;
    let reasons = intake.rejected.reasons();
    Ok(Outcome { lines, batches, refused, histograms: *histograms, reasons })
}

/// The result of a request, which must be the same in both versions.
fn outcome(request: &Request1) -> Outcome {
    let first = map(RemoteWriteVersion::V1, &request.encode_to_vec()).unwrap();
    assert_eq!(map(RemoteWriteVersion::V2, &translated(request).encode_to_vec()).unwrap(), first);
    first
}

/// What Prometheus 2.42 sends for a target that it scrapes.
#[test]
fn a_scrape_becomes_the_points_of_influxdb() {
    let time = 1_797_552_490_293;
    let of = |name, value| {
        let labels = [("__name__", name), ("instance", "127.0.0.1:8098"), ("job", "self")];
        series(&labels, &[(value, time)])
    };
    let timeseries = vec![
        of("go_goroutines", 37.0),
        of("process_cpu_seconds_total", 0.18),
        of("up", 1.0),
        of("scrape_duration_seconds", 0.004_063_195),
        of("scrape_series_added", 0.0),
    ];
    let help = Pair { name: "up".into(), value: "about".into() };
    let outcome = outcome(&Request1 { timeseries, metadata: vec![help] });

    let line = |name: &str, value: &str| {
        format!(
            "{name},__name__={name},instance=127.0.0.1:8098,job=self value={value} 1797552490293000000"
        )
    };
    assert_eq!(
        outcome.lines,
        [
            line("go_goroutines", "37"),
            line("process_cpu_seconds_total", "0.18"),
            line("scrape_duration_seconds", "0.004063195"),
            line("scrape_series_added", "0"),
            line("up", "1"),
        ]
    );
    assert_eq!((outcome.refused, outcome.batches), (0, vec![5]));
}

/// Prometheus sorts labels, but some other senders do not.
#[test]
fn the_order_of_labels_makes_no_difference() {
    let labels = [("zone", "b"), ("__name__", "up"), ("host", "a")];
    let timeseries = vec![series(&labels, &[(1.0, 0)])];
    let outcome = outcome(&Request1 { timeseries, metadata: Vec::new() });
    assert_eq!(outcome.lines, ["up,__name__=up,host=a,zone=b value=1 0"]);
}

#[test]
fn a_series_that_cannot_be_stored_is_named_and_costs_no_other() {
    let long = "x".repeat(65_530);
    let name = ("__name__", "bad");
    let cases: [(&[(&str, &str)], &str); 6] = [
        (&[name, ("a", "1"), ("b", "1"), ("a", "2")], "duplicate tag a"),
        (&[name, ("a", "1"), ("a", "2")], "bad{a=\"1\",a=\"2\"}: it has a label twice"),
        (&[("", "1"), name], "bad{=\"1\"}: empty tag key"),
        (&[name, ("a", long.as_str())], "bad: its labels take more than 65535 bytes"),
        // The labels fit, but not together with the measurement.
        (&[("__name__", &long[..40_000])], "series key and field name take 80014 bytes"),
        (&[("__name__", "#bad")], "a measurement must not begin with a number sign"),
    ];
    for (labels, reason) in cases {
        let good = |name| series(&[("__name__", name)], &[(1.0, 0)]);
        let bad = series(labels, &[(1.0, 1), (2.0, 2)]);
        let timeseries = vec![good("before"), bad, good("behind")];
        let outcome = outcome(&Request1 { timeseries, metadata: Vec::new() });
        assert_eq!(
            outcome.lines,
            ["before,__name__=before value=1 0", "behind,__name__=behind value=1 0"]
        );
        assert_eq!(outcome.refused, 2, "{reason}");
        assert!(outcome.reasons.contains(reason), "{} for {reason}", outcome.reasons);
        assert!(outcome.reasons.len() < 1_000, "{reason}");
    }
}

/// Each series has two bytes. Such a request must take neither much memory nor much time.
#[test]
fn empty_series_are_read_a_batch_at_a_time() {
    let outcome = map(RemoteWriteVersion::V1, &b"\x0a\x00".repeat(100_000)).unwrap();
    assert_eq!((outcome.lines.len(), outcome.refused), (0, 0));
    assert!(outcome.batches.len() > 5, "{:?}", outcome.batches);
}

#[test]
fn what_is_told_of_many_refused_series_is_bounded() {
    let value = |at: usize| at.to_string();
    let timeseries = (0..1_000).map(|at| series(&[("", &value(at))], &[(1.0, 0)])).collect();
    let outcome = outcome(&Request1 { timeseries, metadata: Vec::new() });
    assert_eq!((outcome.refused, outcome.lines.len()), (1_000, 0));
    assert_eq!(outcome.reasons.lines().count(), 21);
    assert!(outcome.reasons.ends_with("and 980 more"), "{}", outcome.reasons);
}

#[test]
fn samples_without_a_number_are_kept_as_bits_and_bad_times_are_refused_one_by_one() {
    let samples = [
        (f64::NAN, 1),
        (1.0, 2),
        (STALE, 3),
        (f64::INFINITY, 4),
        (f64::NEG_INFINITY, 5),
        (2.0, i64::MAX),
        (3.0, -6),
        (4.0, i64::MIN),
    ];
    // The series has no name, and an empty label does not count.
    let timeseries = vec![series(&[("a", "1"), ("b", "")], &samples)];
    let outcome = outcome(&Request1 { timeseries, metadata: Vec::new() });
    assert_eq!(
        outcome.lines,
        [
            "prom_metric_not_specified,a=1 value=1 2000000",
            "prom_metric_not_specified,a=1 value=3 -6000000",
            "prom_metric_not_specified,a=1 value_bits=-4503599627370496i 5000000",
            "prom_metric_not_specified,a=1 value_bits=9218868437227405312i 4000000",
            "prom_metric_not_specified,a=1 value_bits=9218868437227405314i 3000000",
            "prom_metric_not_specified,a=1 value_bits=9221120237041090560i 1000000",
        ]
    );
    assert_eq!(outcome.refused, 2);
    assert!(outcome.reasons.contains("{a=\"1\"}: timestamp 9223372036854775807 ns is outside"));
}

#[test]
fn native_histograms_are_refused_by_name() {
    let mut with = series(&[("__name__", "latency")], &[]);
    with.histograms = vec![Sent::default(); 3];
    let timeseries = vec![with, series(&[("__name__", "up")], &[(1.0, 0)])];
    let outcome = outcome(&Request1 { timeseries, metadata: Vec::new() });
    assert_eq!((outcome.histograms, outcome.refused, outcome.lines.len()), (3, 0, 1));
    assert_eq!(outcome.reasons, "latency: native histograms are not stored");
}

#[test]
fn references_beyond_the_symbols_refuse_their_series_alone() {
    let symbols = ["", "__name__", "up"].map(str::to_owned).to_vec();
    let samples = vec![Sent { value: 1.0, timestamp: 0 }];
    let refs = [vec![1, 2], vec![1, 3], vec![1, 2, 1], vec![u32::MAX, 2], vec![1, 2]];
    let timeseries = refs.map(|labels_refs| Series2 {
        labels_refs,
        samples: samples.clone(),
        histograms: Vec::new(),
    });
    let request = Request2 { symbols, timeseries: timeseries.to_vec() };
    let outcome = map(RemoteWriteVersion::V2, &request.encode_to_vec()).unwrap();
    assert_eq!((outcome.lines.len(), outcome.refused), (2, 3));
    assert!(
        outcome.reasons.contains("its labels are not among the symbols"),
        "{}",
        outcome.reasons
    );
}

#[test]
fn a_long_request_is_cut_into_batches() {
    let samples: Vec<_> = (0..12_000).map(|at| (f64::from(at), i64::from(at))).collect();
    let timeseries =
        vec![series(&[("__name__", "a")], &samples), series(&[("__name__", "b")], &samples[..1])];
    let outcome = outcome(&Request1 { timeseries, metadata: Vec::new() });
    assert_eq!(outcome.batches, [5_000, 5_000, 2_001]);
    assert_eq!(outcome.lines.len(), 12_001);
}

/// Version 2.0 can refer to a long label with one byte, any number of times.
#[test]
fn a_label_that_is_repeated_takes_no_more_memory_than_a_batch_may() {
    let symbols = ["", "__name__", "up", "a", &"x".repeat(60_000), "b"].map(str::to_owned);
    let symbols = symbols.into_iter().chain((0..300).map(|at| at.to_string())).collect();
    let timeseries = (0..300).map(|at| Series2 {
        labels_refs: vec![1, 2, 3, 4, 5, 6 + at],
        samples: vec![Sent::default()],
        histograms: Vec::new(),
    });
    let body = Request2 { symbols, timeseries: timeseries.collect() }.encode_to_vec();
    assert!(body.len() < 70_000);
    let mut mapping = RemoteWriteMapping::new(
        RemoteWriteMessage::read(RemoteWriteVersion::V2, &body),
        CachedBatch::default(),
    );
    let mut rows = 0;
    while let Some(batch) = mapping.next_batch().unwrap() {
        rows += batch.rows();
        assert!(batch.approximate_bytes() < 10 << 20, "{}", batch.approximate_bytes());
        mapping.intake.give_back(batch);
    }
    assert_eq!(rows, 300);
}

/// Series of the same and of other measurements, some longer than a batch, some that are refused,
/// in two orders.
#[test]
fn series_that_were_learnt_become_the_same_points() {
    let of = |at: i64, samples: i64| {
        let name = format!("m{}", at % 7);
        let host = format!("host_{at}");
        let labels = [("__name__", name.as_str()), ("host", &host), ("site", "a")];
        let samples: Vec<_> = (0..samples).map(|time| (time as f64, 1_000 * at + time)).collect();
        // One in ten has nothing but its name, as others do.
        series(if at % 10 == 3 { &labels[..1] } else { &labels }, &samples)
    };
    let mut timeseries: Vec<_> = (0..1_500).map(|at| of(at, 1)).collect();
    timeseries.insert(700, of(9_000, 12_000));
    timeseries.insert(800, series(&[("a", "1"), ("a", "2")], &[(1.0, 0)]));
    timeseries.insert(900, series(&[("a", "1")], &[(f64::NAN, 0), (1.0, i64::MAX), (2.0, 1)]));
    let kept = KnownSeries::new(64 << 20, 4);
    for round in 0..3 {
        timeseries.reverse();
        let request = Request1 { timeseries: timeseries.clone(), metadata: Vec::new() };
        let body = request.encode_to_vec();
        let cached = kept.take();
        assert_eq!(cached.series_index.is_empty(), round == 0);
        let mut mapping = RemoteWriteMapping::new(
            RemoteWriteMessage::read(RemoteWriteVersion::V1, &body),
            cached,
        );
        assert_eq!(read(&mut mapping).unwrap(), map(RemoteWriteVersion::V1, &body).unwrap());
        kept.keep(mapping.intake.take_cached());
    }
}

#[test]
fn what_is_learnt_is_bounded() {
    let request = |from: usize, count: usize| {
        let name = |at: usize| format!("series_{:030}", from + at);
        let timeseries = (0..count).map(|at| series(&[("a", &name(at))], &[(1.0, 0)])).collect();
        Request1 { timeseries, metadata: Vec::new() }.encode_to_vec()
    };
    let kept = KnownSeries::new(4 << 20, 4);
    let mut forgotten = 0;
    for from in 0..30 {
        let body = request(2_000 * from, 2_000);
        let cached = kept.take();
        forgotten += usize::from(cached.series_index.is_empty());
        assert!(cached.batch.approximate_bytes() < 1 << 20);
        let mut mapping = RemoteWriteMapping::new(
            RemoteWriteMessage::read(RemoteWriteVersion::V1, &body),
            cached,
        );
        assert_eq!(read(&mut mapping).unwrap().lines.len(), 2_000);
        kept.keep(mapping.intake.take_cached());
    }
    assert_eq!(forgotten, 1, "a full cache is kept");
    // A long request does not keep all of its series either.
    let body = request(0, 60_000);
    let mut mapping = RemoteWriteMapping::new(
        RemoteWriteMessage::read(RemoteWriteVersion::V1, &body),
        kept.take(),
    );
    while let Some(batch) = mapping.next_batch().unwrap() {
        assert!(batch.approximate_bytes() < 3 << 20, "{}", batch.approximate_bytes());
        mapping.intake.give_back(batch);
    }
}

#[tokio::test(start_paused = true)]
async fn what_is_learnt_is_freed_when_nobody_uses_it() {
    let timeseries = vec![series(&[("a", "1")], &[(1.0, 0)])];
    let body = Request1 { timeseries, metadata: Vec::new() }.encode_to_vec();
    let kept = KnownSeries::new(4 << 20, 1);
    for (pause, is_freed) in [(UNUSED_FOR / 2, false), (UNUSED_FOR, true)] {
        let mut mapping = RemoteWriteMapping::new(
            RemoteWriteMessage::read(RemoteWriteVersion::V1, &body),
            kept.take(),
        );
        read(&mut mapping).unwrap();
        kept.keep(mapping.intake.take_cached());
        tokio::time::sleep(pause).await;
        kept.free_unused();
        assert_eq!(kept.take().series_index.is_empty(), is_freed);
    }
}

#[tokio::test(start_paused = true)]
async fn further_requests_wait_a_moment_for_what_is_learnt() {
    let kept = KnownSeries::new(4 << 20, 4);
    let wait = Duration::from_millis(50);
    // Tiny requests share batches with other requests, so they do not use the cache.
    assert!(kept.permit(1_000, wait).await.is_none());
    assert!(kept.permit(2_000, wait).await.is_some());
    let begun = Instant::now();
    let mut permits = Vec::new();
    while permits.len() < 10
        && let Some(permit) = kept.permit(1 << 20, wait).await
    {
        permits.push(permit);
    }
    assert!(kept.permit(2_000, wait).await.is_none(), "a small request does not wait");
    assert_eq!((permits.len(), begun.elapsed()), (4, wait));
    let answered = async {
        tokio::time::sleep(wait / 2).await;
        drop(permits.pop());
    };
    assert!(tokio::join!(kept.permit(1 << 20, wait), answered).0.is_some());
}

#[tokio::test]
async fn a_small_request_does_not_pay_for_thousands_of_other_measurements() {
    let kept = KnownSeries::new(64 << 20, 1);
    let mut cached = kept.take();
    for at in 0..3_000 {
        let measurement = cached.batch.measurement(format!("m{at}")).unwrap();
        measurement.column(FIELD, quorate_client::read::FieldType::Float).unwrap();
    }
    kept.keep(cached);
    assert!(kept.permit(2_000, Duration::ZERO).await.is_none());
    assert!(kept.permit(4_000, Duration::ZERO).await.is_some());
}

#[test]
fn headers_choose_the_message() {
    let cases = [
        ("", "", Ok(RemoteWriteVersion::V1)),
        ("snappy", "application/x-protobuf", Ok(RemoteWriteVersion::V1)),
        (
            "Snappy",
            "application/x-protobuf; proto=prometheus.WriteRequest",
            Ok(RemoteWriteVersion::V1),
        ),
        (
            "snappy",
            "application/x-protobuf;proto=io.prometheus.write.v2.Request",
            Ok(RemoteWriteVersion::V2),
        ),
        ("snappy", "application/x-protobuf;proto=other", Err(415)),
        ("snappy", "application/json", Err(415)),
        ("zstd", "application/x-protobuf", Err(415)),
        ("gzip", "application/x-protobuf", Err(415)),
    ];
    for (encoding, kind, expected) in cases {
        let mut headers = HeaderMap::new();
        headers.insert(CONTENT_ENCODING, HeaderValue::from_static(encoding));
        headers.insert(CONTENT_TYPE, HeaderValue::from_static(kind));
        let found = version(&headers).map_err(|refusal| refusal.status.as_u16());
        assert_eq!(found, expected, "{encoding} {kind}");
    }
    assert_eq!(version(&HeaderMap::new()), Ok(RemoteWriteVersion::V1));
}

#[test]
fn answers_say_what_is_stored() {
    let mut mapping = RemoteWriteMapping::new(
        RemoteWriteMessage::read(RemoteWriteVersion::V2, &[]),
        CachedBatch::default(),
    );
    mapping.intake.stored = 10;
    let written = |answer: &HttpAnswer| {
        answer.headers().get(SAMPLES_HEADER).map(|header| header.to_str().unwrap().to_owned())
    };
    let good = answer(&mapping, RemoteWriteVersion::V2, Ok(()));
    assert_eq!((good.status().as_u16(), written(&good).as_deref()), (204, Some("10")));
    assert_eq!(
        (good.headers()[HISTOGRAMS_HEADER].as_bytes(), good.headers()[EXEMPLARS_HEADER].as_bytes()),
        (&b"0"[..], &b"0"[..])
    );
    assert_eq!(written(&answer(&mapping, RemoteWriteVersion::V1, Ok(()))), None);
    mapping.intake.rejected.refuse(RefusalCause::Malformed, 3, || "up: why".to_owned());
    let partial = answer(&mapping, RemoteWriteVersion::V2, Ok(()));
    assert_eq!((partial.status().as_u16(), written(&partial).as_deref()), (400, Some("10")));
    let told = partial.headers()["x-influxdb-error"].to_str().unwrap();
    assert_eq!(
        told,
        "10 samples are stored; 3 samples and 0 native histograms are refused permanently: up: why"
    );
    let late = answer(&mapping, RemoteWriteVersion::V2, Err(HttpRefusal::temporary("late")));
    assert_eq!((late.status().as_u16(), written(&late).as_deref()), (503, Some("10")));
    let mut mapping = RemoteWriteMapping::new(
        RemoteWriteMessage::read(RemoteWriteVersion::V1, &[]),
        CachedBatch::default(),
    );
    mapping.histograms = 1;
    assert_eq!(answer(&mapping, RemoteWriteVersion::V1, Ok(())).status().as_u16(), 400);
}

/// If each refused sample read its series again, this would take hours.
#[test]
fn a_long_series_of_refused_samples_is_read_once() {
    const MANY: usize = 400_000;
    let (done, outcome) = std::sync::mpsc::channel();
    std::thread::spawn(move || {
        let timeseries = vec![series(&[("__name__", "up")], &vec![(1.0, i64::MAX); MANY])];
        let request = Request1 { timeseries, metadata: Vec::new() };
        let _ = done.send(map(RemoteWriteVersion::V1, &request.encode_to_vec()).unwrap());
    });
    let outcome = outcome.recv_timeout(Duration::from_secs(60)).expect("it hangs");
    assert_eq!((outcome.refused, outcome.lines.len()), (MANY, 0));
    assert_eq!(outcome.reasons.matches("up: ").count(), 1, "{}", outcome.reasons);
}

/// A reference model that computes the expected result of a series point by point.
fn model(series: &Series1) -> Option<Vec<String>> {
    let labels: Vec<_> = series.labels.iter().filter(|label| !label.value.is_empty()).collect();
    let name = labels.iter().find(|label| label.name == "__name__");
    let name = name.map_or("prom_metric_not_specified", |label| &label.value);
    let points = series.samples.iter().map(|sample| {
        let point = labels
            .iter()
            .fold(Point::builder(name), |point, label| point.tag(&label.name, &label.value));
        let point = if sample.value.is_finite() {
            point.field("value", sample.value)
        } else {
            point.field("value_bits", sample.value.to_bits().cast_signed())
        };
        point.at(sample.timestamp * 1_000_000).ok()
    });
    points.map(|point| point.as_ref().map(line)).collect()
}

prop_compose! {
    fn any_series()(
        // Mostly sorted, as senders do it.
        sorted in prop::bool::weighted(0.8),
        mut labels in prop::collection::vec(
            (prop::sample::select(vec!["__name__", "a", "b", "c d", "é", ""]),
             prop::sample::select(vec!["", "1", "x,y=z", "ü", "\\,"])),
            0..5,
        ),
        samples in prop::collection::vec(
            (prop_oneof![4 => any::<i32>().prop_map(f64::from), 1 => Just(f64::NAN), 1 => Just(STALE)], -9_i64..9),
            0..4,
        ),
    ) -> Series1 {
        if sorted {
            labels.sort_unstable();
            labels.dedup_by_key(|label| label.0);
        }
        series(&labels, &samples)
    }
}

proptest! {
    #[test]
    fn every_sample_is_stored_or_refused(timeseries in prop::collection::vec(any_series(), 0..8)) {
        let sent: usize = timeseries.iter().map(|series| series.samples.len()).sum();
        let mut expected: Vec<String> = timeseries.iter().filter_map(model).flatten().collect();
        expected.sort();
        let outcome = outcome(&Request1 { timeseries, metadata: Vec::new() });
        prop_assert_eq!(outcome.lines.len() + outcome.refused, sent);
        prop_assert_eq!(outcome.refused == 0, outcome.reasons.is_empty());
        prop_assert_eq!(outcome.lines, expected);
    }

    /// The labels of one series may be the beginning of those of another.
    #[test]
    fn series_that_are_expected_or_not_become_the_same(
        requests in prop::collection::vec(prop::collection::vec((0..5_usize, any::<bool>()), 0..9), 1..4),
    ) {
        let labels = [("__name__", "up"), ("a", "1"), ("b", "2"), ("c", "3")];
        let mut cached = KnownSeries::new(1 << 24, 4).take();
        for request in requests {
            let one = |(time, (count, is_late))| {
                series(&labels[..count], &[(1.0, if is_late { i64::MAX } else { time })])
            };
            let timeseries = (0..).zip(request).map(one).collect();
            let body = Request1 { timeseries, metadata: Vec::new() }.encode_to_vec();
            let mut mapping = RemoteWriteMapping::new(RemoteWriteMessage::read(RemoteWriteVersion::V1, &body), cached);
            prop_assert_eq!(read(&mut mapping), map(RemoteWriteVersion::V1, &body));
            cached = mapping.intake.take_cached();
        }
    }

    /// A cached series with one sample takes the fast path.
    #[test]
    fn any_bytes_behind_known_labels_mean_the_same(
        value in prop_oneof![Just(0.0), Just(STALE), any::<f64>()],
        time in prop_oneof![Just(0), 0..1_i64 << 42, any::<i64>()],
        change in prop::option::of((1..16_usize, prop_oneof![0..0x20_u8, any::<u8>()])),
    ) {
        let body = |sample| {
            let timeseries = vec![series(&[("a", "1")], &[(1.0, 1)]), series(&[("a", "2")], &[sample])];
            Request1 { timeseries, metadata: Vec::new() }.encode_to_vec()
        };
        let first = body((1.0, 1));
        let mut second = body((value, time));
        let cached = KnownSeries::new(1 << 24, 4).take();
        let mut mapping = RemoteWriteMapping::new(RemoteWriteMessage::read(RemoteWriteVersion::V1, &first), cached);
        read(&mut mapping).unwrap();
        if let Some((back, byte)) = change {
            let at = second.len() - back;
            second[at] = byte;
        }
        let mut mapping = RemoteWriteMapping::new(RemoteWriteMessage::read(RemoteWriteVersion::V1, &second), mapping.intake.take_cached());
        prop_assert_eq!(read(&mut mapping), map(RemoteWriteVersion::V1, &second));
    }

    /// A damaged body gives an error or other points, and never a panic.
    #[test]
    fn a_damaged_body_does_no_harm(
        timeseries in prop::collection::vec(any_series(), 1..4),
        at in any::<prop::sample::Index>(),
        byte in any::<u8>(),
        second in any::<bool>(),
    ) {
        let request = Request1 { timeseries, metadata: Vec::new() };
        let (version, mut body) = if second {
            (RemoteWriteVersion::V2, translated(&request).encode_to_vec())
        } else {
            (RemoteWriteVersion::V1, request.encode_to_vec())
        };
        let at = at.index(body.len());
        body[at] = byte;
        if let Ok(outcome) = map(version, &body) {
            prop_assert!(outcome.lines.len() <= body.len());
        }
        let _either = map(version, &body[..at]);
    }
}
