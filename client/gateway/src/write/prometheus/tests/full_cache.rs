//! Tests the cache of series at its size limit.

use std::ops::Range;

use super::*;
use crate::store::series_index::CacheLookups;

const CACHE_BYTES: usize = 1 << 20;
/// The number of series in a request.
const REQUEST_SERIES: usize = 250;

/// Writes a sample of each host through the cache, and checks the points against a run without it.
fn write_hosts(cache: &KnownSeries, hosts: &[usize]) -> CacheLookups {
    let one = |host: &usize| {
        let name = format!("metric_{}", host % 10);
        let instance = format!("host{:05}.example.org:9100", host / 10);
        series(&[("__name__", &name), ("instance", &instance)], &[(*host as f64, 1)])
    };
    let timeseries = hosts.iter().map(one).collect();
    let body = Request1 { timeseries, metadata: Vec::new() }.encode_to_vec();

    let mut mapping = RemoteWriteMapping::new(
        RemoteWriteMessage::read(RemoteWriteVersion::V1, &body),
        cache.take(),
    );
    assert_eq!(read(&mut mapping), map(RemoteWriteVersion::V1, &body));

    let cached = mapping.intake.take_cached();
    assert!(cached.series_index.bytes() <= CACHE_BYTES);
    cache.keep(cached);
    mapping.intake.lookups
}

/// Writes every host once, and returns the number of hits. With a `stride` of 1 they come in order.
fn cycle(cache: &KnownSeries, hosts: Range<usize>, stride: usize) -> u64 {
    let count = hosts.len();
    let order: Vec<usize> = (0..count).map(|at| hosts.start + at * stride % count).collect();

    let mut hits = 0;
    for request in order.chunks(REQUEST_SERIES) {
        let lookups = write_hosts(cache, request);
        assert_eq!(lookups.hits + lookups.learned + lookups.bypassed, request.len() as u64);
        hits += lookups.hits;
    }
    hits
}

#[test]
fn a_full_cache_keeps_its_series_in_whatever_order_they_come() {
    let cache = KnownSeries::new(CACHE_BYTES, 1);
    assert_eq!(cycle(&cache, 0..6_000, 1), 0);
    let capacity = cycle(&cache, 0..6_000, 1);
    assert!((3_000..6_000).contains(&capacity), "{capacity}");

    // These cycles pass a check for ended series.
    for stride in [7, 1, 11, 13, 1, 17] {
        assert_eq!(cycle(&cache, 0..6_000, stride), capacity, "stride {stride}");
    }
}

#[test]
fn a_cache_that_is_full_of_ended_series_recovers() {
    let cache = KnownSeries::new(CACHE_BYTES, 1);
    cycle(&cache, 0..6_000, 1);

    let recovered = (0..40).position(|_| cycle(&cache, 10_000..12_500, 1) == 2_500);
    assert!(recovered.is_some_and(|cycles| cycles > 0), "{recovered:?}");
}

#[tokio::test(start_paused = true)]
async fn the_copies_of_many_cores_give_way_to_more_series() {
    let cache = KnownSeries::with_copies(CACHE_BYTES, 1, 4);
    let free_copies = async || {
        let mut permits = Vec::new();
        while let Some(permit) = cache.permit(1 << 20, Duration::ZERO).await {
            permits.push(permit);
        }
        permits.len()
    };

    for (hosts, copies) in [(500, 4), (1_500, 2), (3_000, 1)] {
        cycle(&cache, 0..hosts, 1);
        cycle(&cache, 0..hosts, 1);
        assert_eq!(cycle(&cache, 0..hosts, 1), hosts as u64);
        assert_eq!(free_copies().await, copies);
    }

    tokio::time::sleep(UNUSED_FOR).await;
    cache.free_unused();
    assert_eq!(free_copies().await, 4);
}
