//! Requests that share a cache of series, against the same requests without it.

use proptest::prelude::*;

use super::*;
use crate::store::{known_series::KnownSeries, series_index::CacheLookups};

/// Few short texts, so that series recur, and so that different parts join to the same bytes.
fn text() -> impl Strategy<Value = &'static str> {
    prop::sample::select(&["", "a", "b", "ab", "time"][..])
}

fn attributes() -> impl Strategy<Value = Vec<KeyValue>> {
    prop::collection::vec((text(), text()).prop_map(|(key, value)| attribute(key, value)), 0..3)
}

fn metric() -> impl Strategy<Value = Metric> {
    (text(), attributes(), 0..6_u8).prop_map(|(name, attributes, kind)| {
        let point = NumberPoint { attributes: attributes.clone(), ..number(1.5) };
        let buckets = HistogramPoint {
            attributes,
            time: 5,
            count: 3,
            bucket_counts: vec![1, 2],
            explicit_bounds: vec![0.5],
            ..Default::default()
        };

        match kind {
            0 => histogram(name, buckets),
            1 => gauge(name, NumberPoint { flags: 1, ..point }),
            2 => gauge(name, NumberPoint { time: u64::MAX, ..point }),
            3 => gauge(name, NumberPoint { as_double: None, as_int: Some(i64::MAX), ..point }),
            _ => gauge(name, point),
        }
    })
}

/// A request with several resources, which is the concatenation of their requests.
fn body() -> impl Strategy<Value = Vec<u8>> {
    let metrics = prop::collection::vec(metric(), 0..4);
    let resource = (attributes(), text(), metrics).prop_map(|(resource, scope, metrics)| {
        let scope = Scope { name: scope.to_owned(), ..Scope::default() };
        request(&resource, scope, metrics).encode_to_vec()
    });
    prop::collection::vec(resource, 1..4).prop_map(|resources| resources.concat())
}

fn map_cached(cache: &KnownSeries, body: &[u8]) -> (Outcome, CacheLookups) {
    let (outcome, mut intake) = map_into(cache.take(), body).unwrap();
    cache.keep(intake.take_cached());
    (outcome, intake.lookups)
}

proptest! {
    #[test]
    fn the_cache_changes_no_point_and_no_refusal(
        bodies in prop::collection::vec(body(), 1..12),
        cache_bytes in prop::sample::select(&[8_usize << 10, 1 << 20][..]),
    ) {
        let cache = KnownSeries::new(cache_bytes, 1);
        for body in bodies.iter().chain(&bodies) {
            let (outcome, _) = map_cached(&cache, body);
            prop_assert_eq!(outcome, map(body).unwrap());
        }
    }
}

#[test]
fn each_program_finds_its_own_series_again() {
    let cache = KnownSeries::new(1 << 20, 1);
    let report = |host: &str| {
        let metrics = vec![gauge("a", number(1.0)), gauge("b", number(2.0))];
        let body = request(&[attribute("host", host)], Scope::default(), metrics).encode_to_vec();
        let (_, lookups) = map_cached(&cache, &body);
        (lookups.hits, lookups.learned)
    };

    assert_eq!(["h1", "h2", "h1", "h2"].map(report), [(0, 2), (0, 2), (2, 0), (2, 0)]);
}

#[test]
fn the_series_of_refused_points_stay_within_the_cache() {
    let cache = KnownSeries::new(64 << 10, 1);
    for host in 0..500 {
        let metrics = vec![gauge("a", NumberPoint { time: u64::MAX, ..number(1.0) })];
        let resource = [attribute("host", &*format!("{host:01000}"))];
        let (outcome, _) =
            map_cached(&cache, &request(&resource, Scope::default(), metrics).encode_to_vec());
        assert_eq!(outcome.refused, 1);
    }

    let bytes = cache.take().batch.approximate_bytes();
    assert!(bytes <= 64 << 10, "{bytes}");
}
