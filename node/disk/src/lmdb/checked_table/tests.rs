//! Checked searches agree with a sorted map, also while commits go on.

use std::{
    collections::BTreeMap,
    sync::atomic::{AtomicBool, Ordering},
    thread,
};

use proptest::prelude::*;

use super::*;
use crate::lmdb::{EnvError, EnvLimits, Environment};

const LIMITS: EnvLimits = EnvLimits { map_bytes: 1 << 20, max_map_bytes: 1 << 30, readers: 16 };

type Model = BTreeMap<Vec<u8>, Vec<u8>>;

/// Keys are long, so that a few hundred of them need three levels.
fn key(number: u16) -> Vec<u8> {
    number.to_be_bytes().repeat(200)
}

fn assert_searches(txn: &RoTxn<'_>, table: &Table, model: &Model, key: &[u8]) {
    use Bound::{Excluded, Included, Unbounded};
    let within = |from, to| model.range::<[u8], _>((from, to)).map(|(k, v)| (&k[..], &v[..]));

    assert_eq!(table.get(txn, key).unwrap(), model.get(key).map(Vec::as_slice));
    assert_eq!(table.get_greater_than(txn, key).unwrap(), within(Excluded(key), Unbounded).next());
    assert_eq!(
        table.get_greater_than_or_equal_to(txn, key).unwrap(),
        within(Included(key), Unbounded).next()
    );
    assert_eq!(
        table.get_lower_than(txn, key).unwrap(),
        within(Unbounded, Excluded(key)).next_back()
    );
    assert_eq!(
        table.get_lower_than_or_equal_to(txn, key).unwrap(),
        within(Unbounded, Included(key)).next_back()
    );

    let end = [key[0], 0xf0];
    if key < &end[..] {
        let found = table.range(txn, &(Included(key), Excluded(&end[..]))).unwrap();
        assert!(found.map(Result::unwrap).eq(within(Included(key), Excluded(&end[..]))));
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(12))]

    #[test]
    fn searches_agree_with_a_sorted_map(
        commits in prop::collection::vec(
            (0..400_u16, 0..250_u16, 1..4_usize, prop::option::weighted(0.6, 0..5000_usize)),
            1..7,
        ),
        covers_values: bool,
    ) {
        let dir = tempfile::tempdir().unwrap();
        let unchecked = if covers_values { "other" } else { "t" };
        let checksums = Arc::new(PageChecksums::without_values_of(unchecked));
        let env = Environment::open_audited(dir.path(), LIMITS, ["t"], checksums).unwrap();
        let mut model = Model::new();

        for (from, count, step, value_bytes) in commits {
            env.write(|txn, [table]| {
                for number in (from..from + count).step_by(step) {
                    if let Some(bytes) = value_bytes {
                        let value = vec![number as u8; bytes / (1 + usize::from(number % 3))];
                        table.put(txn, &key(number), &value)?;
                        model.insert(key(number), value);
                    } else {
                        table.delete(txn, &key(number))?;
                        model.remove(&key(number));
                    }
                }
                Ok(())
            }).unwrap();

            env.read(|txn, [table]| {
                let all = || model.iter().map(|(key, value)| (&key[..], &value[..]));
                assert!(table.iter(txn).unwrap().map(Result::unwrap).eq(all()));
                assert_eq!(table.first(txn).unwrap(), all().next());
                assert_eq!(table.last(txn).unwrap(), all().next_back());
                for number in (0..650).step_by(3) {
                    assert_searches(txn, table, &model, &key(number));
                }
                Ok::<_, EnvError>(())
            }).unwrap();
        }
    }
}

#[test]
fn readers_see_whole_commits_and_the_checksums_of_freed_pages_go() {
    const KEYS: u16 = 100;
    let dir = tempfile::tempdir().unwrap();
    let checksums = Arc::new(PageChecksums::default());
    let env = Environment::open_audited(dir.path(), LIMITS, ["t"], Arc::clone(&checksums)).unwrap();
    let write = |round: u8| {
        env.write(|txn, [table]| (0..KEYS).try_for_each(|at| table.put(txn, &key(at), &[round])))
            .unwrap();
    };
    let read = || {
        let values = env.read(|txn, [table]| -> Result<Vec<u8>, EnvError> {
            let value = |entry: heed::Result<Entry<'_>>| entry.unwrap().1[0];
            Ok(table.iter(txn).unwrap().map(value).collect())
        });
        let values = values.unwrap();
        assert_eq!(values, [values[0]; KEYS as usize]);
    };
    write(0);

    let is_over = AtomicBool::new(false);
    thread::scope(|threads| {
        threads.spawn(|| {
            while !is_over.load(Ordering::Relaxed) {
                read();
            }
        });
        let writers = [0, 1].map(|_| threads.spawn(|| (1..30).for_each(write)));
        let written = writers.map(|writer| writer.join());
        is_over.store(true, Ordering::Relaxed);
        assert!(written.iter().all(Result::is_ok));
    });

    // The last two commits have the table's pages and one page of names each.
    write(0);
    let table = env.read(|txn, [table]| table.stat(txn).map_err(|error| env.wrap(error))).unwrap();
    assert_eq!(checksums.len(), 2 * (table.branch_pages + table.leaf_pages + 1));
}
