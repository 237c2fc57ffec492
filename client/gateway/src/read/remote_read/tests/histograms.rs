//! Tests of histograms that have exponential and explicit senders.
//!
//! Invariant: the points come through the mapping of OTLP, and are added up as PromQL does.

use std::{collections::BTreeMap, ops::RangeInclusive};

use serde_json::{Value, json};

use super::*;
use crate::write::otlp::fuzzing::{otlp_json, otlp_protobuf};

const DELTA: u8 = 1;
const CUMULATIVE: u8 = 2;
const BOUNDS: [f64; 6] = [0.0, 25.0, 50.0, 75.0, 100.0, 250.0];
const BUCKETS: DecodedRequest<'_> = ("__name__", "=", "took_bucket");

/// The buckets in which a sender counts its values.
#[derive(Clone, Copy)]
enum Layout<'a> {
    Explicit(&'a [f64]),
    Exponential { scale: i32 },
}

use Layout::{Explicit, Exponential};

/// A program that records the same values before each export.
#[derive(Clone, Copy)]
struct Sender<'a> {
    service: &'a str,
    layout: Layout<'a>,
    temporality: u8,
    values: &'a [f64],
}

const CART: Sender<'_> = Sender {
    service: "cart",
    layout: Explicit(&BOUNDS),
    temporality: CUMULATIVE,
    values: &[55.0, 60.0, 70.0, 80.0, 90.0],
};
const SEARCH: Sender<'_> = Sender { service: "search", layout: Exponential { scale: 3 }, ..CART };

impl Sender<'_> {
    fn export(self, memory: &Memory, seconds: RangeInclusive<u64>) {
        for second in seconds {
            let repeats = if self.temporality == DELTA { 1 } else { second };
            let (kind, mut point) = self.buckets(repeats);
            point["count"] = json!(repeats * self.values.len() as u64);
            point["timeUnixNano"] = json!(second * 1_000_000_000);
            point["attributes"] =
                json!([{ "key": "job", "value": { "stringValue": self.service } }]);
            let data = json!({ "aggregationTemporality": self.temporality, "dataPoints": [point] });
            let scope = json!({ "metrics": [{ "name": "took", kind: data }] });
            let text = json!({ "resourceMetrics": [{ "scopeMetrics": [scope] }] }).to_string();

            let mut write = |batch: &Batch| {
                memory
                    .write("db", "default", Level::Quorum, batch)
                    .now_or_never()
                    .unwrap()
                    .unwrap();
            };
            let body = otlp_json(text.as_bytes(), 1 << 20).unwrap();
            assert_eq!(otlp_protobuf(&body, &mut write), Some(0));
        }
    }

    fn buckets(self, repeats: u64) -> (&'static str, Value) {
        let index = |value: &f64| match self.layout {
            Explicit(bounds) => bounds.partition_point(|bound| bound < value),
            Exponential { scale } => (value.log2() * 2_f64.powi(scale)).ceil() as usize - 1,
        };
        let mut counts =
            vec![0; if let Explicit(bounds) = self.layout { bounds.len() + 1 } else { 160 }];
        for value in self.values {
            counts[index(value)] += repeats;
        }

        match self.layout {
            Explicit(bounds) => {
                ("histogram", json!({ "explicitBounds": bounds, "bucketCounts": counts }))
            }
            Exponential { scale } => {
                let positive = json!({ "bucketCounts": counts });
                ("exponentialHistogram", json!({ "scale": scale, "positive": positive }))
            }
        }
    }
}

fn exported(senders: &[Sender<'_>]) -> Memory {
    let memory = Memory::new("db", &["default"]);
    for sender in senders {
        sender.export(&memory, 1..=3);
    }
    memory
}

fn label<'a>(series: &'a Decoded, wanted: &str) -> &'a str {
    let (labels, _) = series;
    labels.iter().find(|(name, _)| name == wanted).map_or("", |(_, value)| value)
}

fn of_job(series: &[Decoded], job: &str) -> Vec<Decoded> {
    series.iter().filter(|series| label(series, "job") == job).cloned().collect()
}

fn counts(series: &Decoded) -> Vec<f64> {
    let (_, samples) = series;
    samples.iter().map(|(_, bits)| f64::from_bits(*bits)).collect()
}

/// Computes `histogram_quantile(rank, sum by (le) (increase(...)))`.
fn quantile(rank: f64, all: &[Decoded]) -> f64 {
    let mut sums = BTreeMap::<&str, f64>::new();
    for series in all {
        let counts = counts(series);
        assert!(counts.is_sorted(), "a reset in {series:?}");
        *sums.entry(label(series, "le")).or_default() += counts[counts.len() - 1] - counts[0];
    }
    let mut buckets: Vec<(f64, f64)> =
        sums.into_iter().map(|(bound, count)| (bound.parse().unwrap(), count)).collect();
    buckets.sort_by(|one, other| one.0.total_cmp(&other.0));
    assert!(buckets.is_sorted_by(|one, next| one.1 <= next.1 + 1e-9), "{buckets:?}");

    let wanted = rank * buckets[buckets.len() - 1].1;
    let at = buckets.partition_point(|(_, count)| *count < wanted);
    let (lower, below) = at.checked_sub(1).map_or((0.0, 0.0), |before| buckets[before]);
    let (upper, above) = buckets[at];
    if upper.is_infinite() {
        return lower;
    }
    lower + (upper - lower) * (wanted - below) / (above - below)
}

#[test]
fn a_quantile_of_both_kinds_lies_among_their_values_and_each_sender_keeps_its_own() {
    let slow = [20_000.0, 21_000.0, 24_000.0, 29_000.0, 30_000.0];
    // Powers of two add no field to those of the exponential sender.
    let powers = Explicit(&[32.0, 64.0, 128.0]);
    let cases = [
        (CART, SEARCH, 80.0..=100.0),
        (Sender { layout: powers, ..CART }, SEARCH, 80.0..=128.0),
        (CART, Sender { values: &slow, ..SEARCH }, 24_000.0..=32_768.0),
        (Sender { values: &slow, ..CART }, Sender { values: &slow, ..SEARCH }, 24_000.0..=32_768.0),
        (Sender { values: &slow, ..CART }, SEARCH, 250.0..=250.0),
        (CART, Sender { layout: Exponential { scale: 0 }, ..SEARCH }, 80.0..=128.0),
    ];
    for temporality in [CUMULATIVE, DELTA] {
        for (explicit, exponential, expected) in cases.clone() {
            let senders = [explicit, exponential].map(|sender| Sender { temporality, ..sender });
            let memory = exported(&senders);
            let both = read(&memory, &[BUCKETS], ReaderGeneration::Current);
            let found = quantile(0.9, &both);
            assert!(expected.contains(&found), "{found} is not in {expected:?}");

            for job in ["cart", "search"] {
                let alone = read(&memory, &[BUCKETS, ("job", "=", job)], ReaderGeneration::Current);
                for rank in [0.1, 0.5, 0.99] {
                    let ratio = quantile(rank, &of_job(&both, job)) / quantile(rank, &alone);
                    assert!((ratio - 1.0).abs() < 1e-9, "{job} at {rank}: {ratio}");
                }
            }
        }
    }
}

#[test]
fn a_read_that_finds_one_kind_returns_the_stored_buckets() {
    let memory = exported(&[CART, SEARCH]);
    for (sender, buckets) in [(CART, 7), (SEARCH, 243)] {
        let matchers = [BUCKETS, ("job", "=", sender.service)];
        let alone = read(&exported(&[sender]), &matchers, ReaderGeneration::Current);
        assert_eq!(alone.len(), buckets);
        assert_eq!(read(&memory, &matchers, ReaderGeneration::Current), alone);
    }

    // The explicit sender changes its setting.
    Sender { service: "cart", ..SEARCH }.export(&memory, 4..=6);
    let since = |start, job| {
        let asked = ReadQuery { start, ..query(&[BUCKETS, ("job", "=~", job)]) };
        read_all(&memory, vec![asked], ReaderGeneration::Current).remove(0)
    };
    assert_eq!(since(4_000, ".*").len(), 243);
    let across = since(0, "cart");
    assert!(across.len() < 20 && across.iter().all(|series| counts(series).len() == 6));
}

#[test]
fn a_selector_of_one_bound_gets_it_from_both_kinds() {
    let memory = exported(&[CART, SEARCH]);
    let at = |bound| shown(&memory, &[BUCKETS, ("le", "=", bound)], ReaderGeneration::Current);
    for bound in ["100", "1024"] {
        let expected =
            ["cart", "search"].map(|job| format!("took_bucket job={job} le={bound}: 5 10 15"));
        assert_eq!(at(bound), expected);
    }
}

#[test]
fn an_estimate_does_not_fall_when_its_sender_lowers_the_scale() {
    let memory = exported(&[CART]);
    for (second, scale) in (1..).zip([3, 2, 1, 0, 0, -1, -1]) {
        let layout = Exponential { scale };
        Sender { layout, values: &[65.0], ..SEARCH }.export(&memory, second..=second);
    }

    let search = of_job(&read(&memory, &[BUCKETS], ReaderGeneration::Current), "search");
    assert!(search.iter().all(|series| counts(series).len() == 7));
    assert!((64.0..=256.0).contains(&quantile(0.5, &search)));
}

#[test]
fn many_explicit_senders_at_most_double_the_answer() {
    let services: Vec<_> = (0..60).map(|number| format!("cart{number}")).collect();
    let mut senders: Vec<_> = services.iter().map(|service| Sender { service, ..CART }).collect();
    let wide: Vec<_> = (2..60).map(|step| 1.25_f64.powi(step)).collect();
    senders.push(Sender { values: &wide, ..SEARCH });

    let all = read(&exported(&senders), &[BUCKETS], ReaderGeneration::Current);
    assert!(all.len() <= 2 * (60 * 7 + 243), "{}", all.len());
    assert!((50.0..=75.0).contains(&quantile(0.5, &all)));
}

#[test]
fn a_read_that_is_too_large_to_prefetch_has_the_same_buckets() {
    let memory = Memory::new("db", &["default"]);
    for sender in [CART, SEARCH] {
        sender.export(&memory, 1..=100);
    }

    let request = ReadRequest { queries: vec![query(&[])], accepted: vec![STREAMED_XOR_CHUNKS] };
    let answer = |limits| ask(&memory, &request, ReaderGeneration::Current, limits).unwrap();
    let little = Limits { memory_bytes: 1 << 20, ..Limits::default() };
    assert_eq!(answer(little), answer(Limits::default()));
}
