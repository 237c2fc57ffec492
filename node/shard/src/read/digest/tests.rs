//! Digests equal those of a naive model, and those of a store that got the same data in another
//! way.

use proptest::prelude::*;
use quorate_protocol::{
    batch::{Column, Presence, Values},
    id::FieldId,
    point::Value,
};

use super::*;
use crate::tests::naive::{self, SHARD, Winners, cells, event, once, small_blocks, tiny};

/// Computes digests exactly as the specification says, without the store's code.
fn expected(winners: &Winners, filter: &DigestFilter) -> Vec<BucketDigest> {
    let mut buckets: BTreeMap<i64, BucketDigest> = BTreeMap::new();
    for ((key, field, time), (version, value)) in winners {
        if !(filter.from..filter.to).contains(time) || *version > filter.up_to.0 {
            continue;
        }

        let (kind, value) = match value {
            Value::Float(value) => (0_u8, value.to_bits().to_le_bytes().to_vec()),
            Value::Integer(value) => (1, value.to_le_bytes().to_vec()),
            Value::Unsigned(value) => (2, value.to_le_bytes().to_vec()),
            Value::Boolean(value) => (3, vec![u8::from(*value)]),
            Value::String(value) => (4, value.to_vec()),
        };
        let cell = [
            &xxh3_128(key).to_le_bytes()[..],
            &time.to_le_bytes(),
            &version.to_le_bytes(),
            &field.to_le_bytes(),
            &[kind],
            &value,
        ]
        .concat();

        let start = filter.buckets.bounds(*time).0;
        let bucket =
            buckets.entry(start).or_insert(BucketDigest { part: 0, start, cells: 0, digest: 0 });
        bucket.cells += 1;
        bucket.digest = bucket.digest.wrapping_add(xxh3_128(&cell));
    }

    buckets.into_values().collect()
}

proptest! {
    #![proptest_config(naive::cases(32))]
    #[test]
    #[ignore = "slow"]
    fn digests_equal_a_naive_model_and_those_of_another_replica(
        writes in prop::collection::vec((1_u64..6, cells()), 1..10),
        events in prop::collection::vec(event(), 1..10),
        others in prop::collection::vec(event(), 1..30),
        deletions in naive::deletions(),
        every in 0_u64..12, from in -10_i64..10, len in 0_i64..20, up_to in 0_u64..7, seed: u64,
    ) {
        let writes: Vec<_> = writes.into_iter().map(|(v, cells)| (v, once(cells))).collect();
        let winners = naive::winners(&naive::surviving(&writes, &deletions));
        // The other replica gets everything in small pieces, in another order, some of it twice.
        let pieces = writes.iter().flat_map(|(version, cells)| {
            cells.chunks(5).map(|cells| (*version, cells.to_vec()))
        });
        let mut pieces: Vec<_> = pieces.collect();
        let len_of = pieces.len();
        for at in 0..len_of {
            pieces.swap(at, (seed.rotate_left(at as u32) % len_of as u64) as usize);
        }
        pieces.extend(pieces.first().cloned());
        let one = tempfile::tempdir().unwrap();
        let two = tempfile::tempdir().unwrap();
        let a = naive::deleting_store(tiny(), one.path(), &writes, &events, &deletions);
        let b = naive::deleting_store(small_blocks(), two.path(), &pieces, &others, &deletions);
        let part = DigestFilter {
            from, to: from + len, buckets: Windows::new(every), up_to: Version(up_to),
            ..DigestFilter::default()
        };
        for filter in [part, DigestFilter::default()] {
            let expected = expected(&winners, &filter);
            prop_assert_eq!(&a.digest(SHARD, filter).unwrap(), &expected);
            prop_assert_eq!(&b.digest(SHARD, filter).unwrap(), &expected);
        }
    }
}

#[test]
fn any_difference_shows() {
    use crate::tests::naive::Cell;
    let digest = |version: u64, cells: &[Cell]| {
        let dir = tempfile::tempdir().unwrap();
        let store = naive::store(tiny(), dir.path(), &[(version, cells.to_vec())], &[]);
        store.digest(SHARD, DigestFilter::default()).unwrap()
    };
    let cell = Cell { series: 2, time: 5, field: 0, value: 7 };
    let same = digest(3, std::slice::from_ref(&cell));
    assert_eq!(digest(3, std::slice::from_ref(&cell)), same);
    assert_ne!(digest(4, std::slice::from_ref(&cell)), same);
    for other in [
        Cell { series: 4, ..cell.clone() },
        Cell { time: 6, ..cell.clone() },
        Cell { field: 5, ..cell.clone() },
        Cell { value: 8, ..cell.clone() },
    ] {
        assert_ne!(digest(3, &[other]), same);
    }
}

#[test]
fn too_many_buckets_are_refused() {
    let dir = tempfile::tempdir().unwrap();
    let cells = (0..20).map(|time| naive::Cell { series: 1, time, field: 0, value: 1 }).collect();
    let config = crate::Config { digest_buckets: 10, ..tiny() };
    let store = naive::store(config, dir.path(), &[(1, cells)], &[]);
    let filter = |every| DigestFilter { buckets: Windows::new(every), ..DigestFilter::default() };
    let error = store.digest(SHARD, filter(1)).unwrap_err();
    assert!(matches!(error, ScanError::Shard(ShardError::TooManyBuckets { limit: 10 })), "{error}");
    assert_eq!(store.digest(SHARD, filter(2)).unwrap().len(), 10);
}

#[test]
fn the_specification_s_cells() {
    for vector in quorate_test_support::spec::vectors("digest-cell") {
        let (kind, text) = vector.one("value").split_once(' ').unwrap();
        let values = match kind {
            "float" => Values::Float(vec![text.parse().unwrap()]),
            "unsigned" => Values::Unsigned(vec![text.parse().unwrap()]),
            "boolean" => Values::Boolean(vec![text.parse().unwrap()]),
            _ => Values::String(vec![text.to_owned().into()]),
        };
        let field = FieldId(vector.number("field"));
        let up_to = Version(vector.number("version"));
        let columns = vec![Column { field, name: "v".into(), present: Presence::all(1), values }];
        let rows = Rows { times: vec![vector.number("time")], versions: vec![up_to], columns };
        let series = xxh3_128(vector.one("key").as_bytes());
        let digest = xxh3_128(&vector.bytes);
        assert_eq!(sum(series, &rows, 0..1, up_to), Sum { values: 1, digest }, "{}", vector.name);
        assert_eq!(format!("{digest:032x}"), vector.one("digest"), "{}", vector.name);
    }
}

fn sum(series: u128, rows: &Rows, range: Range<usize>, up_to: Version) -> Sum {
    let Rows { times, versions, columns } = rows;
    Hasher::default().sum(Cells { series, times, versions, columns, up_to }, range)
}

proptest! {
    #![proptest_config(naive::cases(32))]
    #[test]
    fn numbers_are_hashed_as_the_library_hashes_their_cells(
        series: u128, field: u32, up_to: u64, rows in prop::collection::vec(any::<(i64, u64, u64)>(), 1..1200),
    ) {
        let mut expected = Sum::default();
        for (time, version, value) in rows.iter().skip(1).filter(|row| row.1 <= up_to) {
            let time = time.to_le_bytes();
            let version = version.to_le_bytes();
            let value = value.to_le_bytes();
            let cell = [&series.to_le_bytes()[..], &time, &version, &field.to_le_bytes(), &[2], &value];
            expected = expected.plus(Sum { values: 1, digest: xxh3_128(&cell.concat()) });
        }
        let values = Values::Unsigned(rows.iter().map(|row| row.2).collect());
        let present = Presence::all(rows.len());
        let rows = Rows {
            times: rows.iter().map(|row| row.0).collect(),
            versions: rows.iter().map(|row| Version(row.1)).collect(),
            columns: vec![Column { field: FieldId(field), name: "v".into(), present, values }],
        };
        prop_assert_eq!(sum(series, &rows, 1..rows.len(), Version(up_to)), expected);
    }
}
