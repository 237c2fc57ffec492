//! Tests that version 2.0 finds its series in the cache, although each request numbers its symbols
//! anew.

use super::*;

#[test]
fn both_versions_find_the_series_that_either_has_left() {
    let long = "x".repeat(300);
    let timeseries = vec![series(&[("__name__", "up"), ("host", &long)], &[(1.0, 1)])];
    let request = Request1 { timeseries, metadata: Vec::new() };
    let plain = request.encode_to_vec();
    let mut wire = translated(&request).encode_to_vec();
    // Prometheus ends each series with its metadata, which is empty here.
    let length = translated(&request).timeseries[0].encoded_len();
    let at = wire.len() - length - 1;
    wire[at] += 2;
    wire.extend([0x2a, 0]);
    let cached = KnownSeries::new(1 << 24, 1).take();
    let mut mapping =
        RemoteWriteMapping::new(RemoteWriteMessage::read(RemoteWriteVersion::V2, &wire), cached);
    assert_eq!(read(&mut mapping), map(RemoteWriteVersion::V1, &plain));
    let series =
        RemoteWriteMessage::read(RemoteWriteVersion::V1, &plain).next_series().unwrap().unwrap();
    let (labels, _) = RemoteWriteMessage::split(series).unwrap();
    assert!(mapping.intake.take_cached().series_index.find(labels).is_some());
}

proptest! {
    /// The same references mean other labels in the next request, and series may be refused or have
    /// histograms.
    #[test]
    fn requests_of_either_version_become_the_same_with_the_cache(
        requests in prop::collection::vec(
            (prop::collection::vec((any_series(), prop::bool::weighted(0.1)), 0..6), any::<bool>()),
            1..4,
        ),
        damage in prop::option::of((any::<prop::sample::Index>(), any::<u8>())),
    ) {
        let mut cached = KnownSeries::new(1 << 24, 1).take();
        for (round, (all, is_second)) in requests.iter().chain(&requests).enumerate() {
            let one = |(series, has_histogram): &(Series1, bool)| Series1 {
                histograms: vec![Sent::default(); usize::from(*has_histogram)],
                ..series.clone()
            };
            let request = Request1 { timeseries: all.iter().map(one).collect(), metadata: Vec::new() };
            let (version, mut body) = if *is_second {
                (RemoteWriteVersion::V2, translated(&request).encode_to_vec())
            } else {
                (RemoteWriteVersion::V1, request.encode_to_vec())
            };
            let is_last = round + 1 == 2 * requests.len();
            if let Some((at, byte)) = damage.filter(|_| is_last && *is_second) {
                let at = at.index(body.len());
                body[at] = byte;
            }
            let mut mapping = RemoteWriteMapping::new(RemoteWriteMessage::read(version, &body), cached);
            prop_assert_eq!(read(&mut mapping), map(version, &body));
            cached = mapping.intake.take_cached();
        }
    }
}
