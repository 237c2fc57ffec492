//! Series are found by key, by id and in order, whether or not some of them are packed.

use proptest::prelude::*;
use quorate_test_support::spec::{unhex, vectors};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::*;
use crate::{
    format::tables::{ShardEnv, TABLE_NAMES},
    lmdb::{EnvError, EnvLimits, Environment, Table},
};

fn key() -> impl Strategy<Value = Vec<u8>> {
    let short = prop::collection::vec(prop_oneof![Just(0), Just(1), Just(255), Just(b'a')], 1..6);
    let long = (470_usize..490, prop::collection::vec(prop_oneof![Just(0), Just(b'b')], 0..4));
    // These keys have beginnings of many lengths in common, and are long enough for short entries.
    let piece = (prop::sample::select(vec![b'a', b'a', b'b', 1, 0]), 1_usize..40);
    let branching = (prop::collection::vec(piece, 0..4), prop_oneof![0_usize..100, 470_usize..490]);
    prop_oneof![
        3 => branching.prop_map(|(pieces, tail)| {
            let start = pieces.into_iter().flat_map(|(byte, len)| vec![byte; len]);
            "a".bytes().chain(start).chain(vec![b'a'; tail]).collect()
        }),
        1 => short,
        1 => long.prop_map(|(len, tail)| [vec![b'a'; len], tail].concat()),
        1 => (230_usize..250, 0_u8..3).prop_map(|(len, tail)| [vec![0; len], vec![tail]].concat()),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(96))]
    #[test]
    fn keys_come_in_order_and_keep_their_ids(
        keys in prop::collection::btree_set(key(), 1..60), hashes in 1_u64..4, from in key(),
        is_packed: bool, is_format_2 in prop::bool::weighted(0.8), seed: u64,
    ) {
        let dir = tempfile::tempdir().unwrap();
        let limits = EnvLimits { map_bytes: 1 << 20, max_map_bytes: 1 << 30, readers: 8 };
        let env = ShardEnv::new(Environment::open(dir.path(), limits, TABLE_NAMES).unwrap());
        // There are few hashes, so that keys collide.
        let hash = |key: &[u8]| key.len() as u64 % hashes;
        // The keys come in four parts, so that ids do not follow their order.
        let part_of = |key: &[u8]| xxh3_64_with_seed(key, seed) % 4;
        let mut keys = Vec::from_iter(keys);
        keys.sort_by_key(|key| part_of(key));
        let ids: Vec<(Vec<u8>, u64)> = keys.into_iter().zip(1..).collect();
        let new: Vec<NewSeries> = ids
            .iter()
            .map(|(key, id)| NewSeries { hash: hash(key), key: key.clone().into(), id: *id })
            .collect();
        for (at, part) in new.chunk_by(|a, b| part_of(&a.key) == part_of(&b.key)).enumerate() {
            let is_packed = is_packed && at == 0;
            let mut by_hash: Vec<_> = part.iter().map(|new| (new.hash, new.id)).collect();
            by_hash.sort_unstable();
            env.write(|txn, tables| {
                insert_hashes(txn, tables, by_hash.iter().copied())?;
                if !is_packed {
                    return insert_keys(txn, tables, part, is_format_2 || at > 1);
                }
                let mut packer = KeyPacker::default();
                // Pages of three series make the searches cross pages.
                for some in part.chunks(3) {
                    for new in some {
                        packer.add(new.id, &new.key);
                    }
                    for (table, key, value) in std::iter::from_fn(|| packer.take(true)).flatten() {
                        tables.get(table).put(txn, &key, &value)?;
                    }
                }
                take_ids(txn, tables, part.len() as u64)
            }).unwrap();
        }
        // A crash between the two steps leaves a hash without a key.
        env.write(|txn, tables| {
            insert_hashes(txn, tables, [(0, ids.len() as u64 + 1)].into_iter())
        }).unwrap();
        for bound in [
            Bound::Unbounded, Bound::Included(&from[..]), Bound::Excluded(&from[..]),
            Bound::Excluded(&ids[0].0[..]), Bound::Included(&ids[0].0[..]),
        ] {
            let mut expected: Vec<_> = ids.clone();
            expected.retain(|(key, _)| match bound {
                Bound::Unbounded => true,
                Bound::Included(from) => key.as_slice() >= from,
                Bound::Excluded(from) => key.as_slice() > from,
            });
            expected.sort();
            let found = env.read(|txn, tables| -> Result<_, EnvError> {
                let mut all = Vec::new();
                let mut cursor = InOrder::new(txn, tables, bound).unwrap();
                while let Some((key, id)) = cursor.next().unwrap() {
                    all.push((key.into_owned(), id));
                }
                Ok(all)
            }).unwrap();
            prop_assert_eq!(found, expected);
        }
        let mut lookups: Vec<SeriesLookup<'_>> = ids
            .iter()
            .map(|(key, _)| SeriesLookup { hash: hash(key), key, id: 0 })
            .chain([SeriesLookup { hash: 0, key: b"lost", id: 0 }])
            .collect();
        env.read(|txn, tables| -> Result<_, EnvError> {
            find(txn, tables, &mut lookups).unwrap();
            assert_eq!(next_id(txn, tables).unwrap(), ids.len() as u64 + 1);
            assert_eq!(count(txn, tables).unwrap(), ids.len() as u64);
            for (key, id) in &ids {
                let found = key_of(txn, tables, *id).unwrap().unwrap();
                assert!(*found == **key && is_in_order(txn, tables, &found, *id).unwrap());
                let next = InOrder::new(txn, tables, Bound::Included(key)).unwrap().next();
                assert_eq!(next.unwrap(), Some((found, *id)));
            }
            Ok(())
        }).unwrap();
        let found: Vec<_> = lookups.iter().map(|lookup| lookup.id).collect();
        let expected: Vec<_> = ids.iter().map(|(_, id)| *id).chain([0]).collect();
        prop_assert_eq!(found, expected);
    }
}

/// Runs `check` on tables of format 2 that have got these keys one after the other.
fn with_keys(keys: &[&[u8]], check: impl Fn(&mut RwTxn<'_>, &ShardTables)) {
    let dir = tempfile::tempdir().unwrap();
    let limits = EnvLimits { map_bytes: 64 << 20, max_map_bytes: 1 << 30, readers: 8 };
    let env = ShardEnv::new(Environment::open(dir.path(), limits, TABLE_NAMES).unwrap());
    let written = env.write(|txn, tables| {
        for (key, id) in keys.iter().zip(1..) {
            let new = NewSeries { hash: 0, key: Bytes::copy_from_slice(key), id };
            insert_keys(txn, tables, &[new], true)?;
        }
        check(txn, tables);
        Ok(())
    });
    written.unwrap();
}

fn only_entry(txn: &RoTxn<'_>, table: &Table) -> (Vec<u8>, Vec<u8>) {
    assert_eq!(table.len(txn).unwrap(), 1);
    table.first(txn).unwrap().map(|(key, value)| (key.to_vec(), value.to_vec())).unwrap()
}

#[test]
fn short_entries_match_their_vector() {
    for vector in vectors("shard-short-key") {
        with_keys(&[vector.one("key").as_bytes()], |txn, tables| {
            let (key, value) = only_entry(txn, &tables.keys);
            assert_eq!((&key[..], value), (&vector.bytes[..], unhex(vector.one("value"))));
            assert!(has_format_2(txn, tables).unwrap());
        });
    }
    with_keys(&[b"cpu,host=a"], |txn, tables| assert!(!has_format_2(txn, tables).unwrap()));
}

#[test]
fn every_flipped_bit_of_a_short_entry_and_of_its_key_is_noticed() {
    let key = [b'k'; 90];
    with_keys(&[&key], |txn, tables| {
        for table in [&tables.ids, &tables.keys] {
            let (stored, value) = only_entry(txn, table);
            for bit in 0..8 * (stored.len() + value.len()) {
                let mut flipped = [&stored[..], &value].concat();
                flipped[bit / 8] ^= 1 << (bit % 8);
                table.clear(txn).unwrap();
                table.put(txn, &flipped[..stored.len()], &flipped[stored.len()..]).unwrap();
                let first = InOrder::new(txn, tables, Bound::Unbounded)
                    .and_then(|mut in_order| in_order.next());
                assert!(first.is_err(), "bit {bit} gives {first:?}");
            }
            table.clear(txn).unwrap();
            table.put(txn, &stored, &value).unwrap();
        }
    });
}
