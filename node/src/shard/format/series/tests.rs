//! Series are found by key, by id and in order, whether or not some of them are packed.

use proptest::prelude::*;

use super::*;
use crate::{
    lmdb::{EnvError, EnvLimits, Environment},
    shard::store::handle::NAMES,
};

fn key() -> impl Strategy<Value = Vec<u8>> {
    let short = prop::collection::vec(prop_oneof![Just(0), Just(1), Just(255), Just(b'a')], 1..6);
    let long = (470_usize..490, prop::collection::vec(prop_oneof![Just(0), Just(b'b')], 0..4));
    prop_oneof![
        short,
        long.prop_map(|(len, tail)| [vec![b'a'; len], tail].concat()),
        (230_usize..250, 0_u8..3).prop_map(|(len, tail)| [vec![0; len], vec![tail]].concat()),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(48))]
    #[test]
    fn keys_come_in_order_and_keep_their_ids(
        keys in prop::collection::btree_set(key(), 1..60), hashes in 1_u64..4, from in key(),
        is_packed: bool,
    ) {
        let dir = tempfile::tempdir().unwrap();
        let limits = EnvLimits { map_bytes: 1 << 20, max_map_bytes: 1 << 30, readers: 8 };
        let env = Environment::open(dir.path(), limits, NAMES).unwrap();
        // There are few hashes, so that keys collide.
        let hash = |key: &[u8]| key.len() as u64 % hashes;
        // Every second key is added first, so that ids do not follow the order of keys.
        let (first, second): (Vec<_>, Vec<_>) =
            keys.into_iter().enumerate().partition(|(at, _)| at % 2 == 0);
        let ids: Vec<(Vec<u8>, u64)> =
            first.iter().chain(&second).map(|(_, key)| key.clone()).zip(1..).collect();
        let new: Vec<NewSeries> = ids
            .iter()
            .map(|(key, id)| NewSeries { hash: hash(key), key: key.clone().into(), id: *id })
            .collect();
        let (first, second) = new.split_at(first.len());
        for (part, is_packed) in [(first, is_packed), (second, false)] {
            let mut by_hash: Vec<_> = part.iter().map(|new| (new.hash, new.id)).collect();
            by_hash.sort_unstable();
            env.write(|txn, tables| {
                insert_hashes(txn, tables, by_hash.iter().copied())?;
                if !is_packed {
                    return insert_keys(txn, tables, part);
                }
                let mut packer = KeyPacker::default();
                // Pages of three series make the searches cross pages.
                for some in part.chunks(3) {
                    some.iter().for_each(|new| packer.add(new.id, &new.key));
                    for (table, key, value) in std::iter::from_fn(|| packer.take(true)).flatten() {
                        tables[table as usize].put(txn, &key, &value)?;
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
        let mut lookups: Vec<Lookup<'_>> = ids
            .iter()
            .map(|(key, _)| Lookup { hash: hash(key), key, id: 0 })
            .chain([Lookup { hash: 0, key: b"lost", id: 0 }])
            .collect();
        env.read(|txn, tables| -> Result<_, EnvError> {
            find(txn, tables, &mut lookups).unwrap();
            assert_eq!(next_id(txn, tables).unwrap(), ids.len() as u64 + 1);
            assert_eq!(count(txn, tables).unwrap(), ids.len() as u64);
            for (key, id) in &ids {
                assert_eq!(key_of(txn, tables, *id).unwrap().as_deref(), Some(&key[..]));
            }
            Ok(())
        }).unwrap();
        let found: Vec<_> = lookups.iter().map(|lookup| lookup.id).collect();
        let expected: Vec<_> = ids.iter().map(|(_, id)| *id).chain([0]).collect();
        prop_assert_eq!(found, expected);
    }
}
