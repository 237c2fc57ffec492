//! Rows that are written again leave the large runs, and all other rows stay where they are.

use std::{
    iter::successors,
    ops::Range,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use proptest::prelude::*;

use super::support::*;
use crate::{
    Config, ShardStore,
    compact::prune,
    executor::Executor,
    fault::{Fault, Probe},
    format::{
        run::{self, BlockKey},
        state::SortedRun,
        tables::ShardTables,
    },
    memtable::MemtableBudget,
    store::{backlog, slot::ShardStateSlot},
};

const PARTS: i64 = 8;
const ROWS: i64 = 300;

/// Every fold makes a run that is too large to merge.
fn config() -> Config {
    Config { merge_limit_bytes: 1 << 10, block_rows: 40, map_bytes: 1 << 20, ..Config::default() }
}

/// Rows of two series, whose values do not compress.
fn part(first_series: u16, times: impl Iterator<Item = i64>, field: u8) -> Vec<Cell> {
    let noise = |time: i64| xxhash_rust::xxh3::xxh3_64(&time.to_le_bytes()).cast_signed();
    let row = |time| cell(first_series + (time % 2) as u16, time, field, noise(time));
    times.map(row).collect()
}

fn write(store: &ShardStore, journal: &mut Journal, cells: &[Cell]) {
    let version = journal.records.len() as u64 + 1;
    journal.append(store, SHARD, batch(SHARD, version, cells));
    fold(store, SHARD).unwrap();
}

fn bytes(store: &ShardStore) -> u64 {
    store.inner.slot(SHARD).unwrap().stored().bytes
}

#[test]
#[ignore = "slow"]
fn rows_that_are_written_again_and_again_do_not_pile_up() {
    // The parts of later rounds have other bounds, so most runs are replaced only in part.
    let in_order = |round: i64, at: i64| {
        let first = at * ROWS + round * 70;
        (first..first + ROWS).map(|time| time % (PARTS * ROWS)).collect()
    };
    let scattered = |round: i64, at: i64| {
        (at * ROWS..(at + 1) * ROWS)
            .map(|row| row * [1, 7, 11, 13][round as usize] % (PARTS * ROWS))
            .collect()
    };
    let orders: [&dyn Fn(i64, i64) -> Vec<i64>; 2] = [&in_order, &scattered];
    for times in orders {
        let dir = scratch();
        let store = open(config(), dir.path());
        let mut journal = Journal::default();
        let mut sizes = Vec::new();
        for (round, at) in (0..4).flat_map(|round| (0..PARTS).map(move |at| (round, at))) {
            write(&store, &mut journal, &part(2, times(round, at).into_iter(), 0));
            settle(&store, SHARD).unwrap();
            sizes.push(bytes(&store));
        }
        let once = sizes[PARTS as usize - 1];
        assert!(sizes.iter().all(|size| *size < 2 * once), "{sizes:?}");
        assert_content(&scan(&store, SHARD), &journal.content(SHARD));
        assert_whole(&store);
    }
}

/// The number of values in all runs, also those that are overwritten.
fn stored_values(store: &ShardStore) -> usize {
    let shard = store.inner.open.pin(SHARD).unwrap().unwrap();
    let mut values = 0;
    for run in shard.state().unwrap().runs {
        let versions = shard.versions(run.id).unwrap();
        let next = |after| {
            let find = |txn: &heed::RoTxn<'_>, tables: &ShardTables| {
                run::block_after(txn, &tables.runs, after).map_err(|error| shard.env.wrap(error))
            };
            shard.env.read(find).unwrap()
        };
        let blocks = successors(next(BlockKey::before_blocks(run.id)), |(key, _)| next(*key));
        for (key, bytes) in blocks {
            let groups = shard.decode(key, &bytes, versions.as_ref()).unwrap().unwrap();
            let columns = groups.iter().flat_map(|group| &group.columns);
            values += columns.map(|column| column.present.count()).sum::<usize>();
        }
    }
    values
}

/// Rows of one series, each with two of 100 fields.
fn sparse(times: impl Iterator<Item = i64>) -> Vec<Cell> {
    let row = |time: i64| [0, 50].map(|first| cell(2, time, first + (time * 7 % 50) as u8, time));
    times.flat_map(row).collect()
}

#[test]
fn overwritten_values_are_removed_whatever_rows_and_blocks_they_are_in() {
    let of_fields = |fields: Range<u8>| -> Vec<Cell> {
        let row = |time| fields.clone().map(move |field| cell(2, time, field, time));
        (0..100).flat_map(row).collect()
    };
    let second_fields = sparse(0..600).into_iter().filter(|cell| cell.field >= 50).collect();
    let most_times = of_fields(0..1).into_iter().filter(|cell| cell.time % 4 != 1).collect();
    let most_sparse_times = sparse((0..600).filter(|time| time % 4 != 1));
    let cases = [
        ("sparse by sparse", vec![sparse(0..600), sparse(0..600)]),
        ("a part of the sparse rows", vec![sparse(0..1200), sparse(300..900)]),
        ("a part of the sparse fields", vec![sparse(0..600), second_fields]),
        ("sparse by short writes", vec![sparse(0..600), sparse(0..20), sparse(20..400)]),
        ("dense, field by field", vec![of_fields(0..2), of_fields(0..1), of_fields(1..2)]),
        ("a part of the dense fields", vec![of_fields(0..4), of_fields(1..4)]),
        ("dense rows, except for some times", vec![of_fields(0..1), most_times]),
        ("sparse rows, except for some times", vec![sparse(0..600), most_sparse_times]),
    ];

    for (case, writes) in cases {
        let dir = scratch();
        let store = open(Config { merge_limit_bytes: 0, block_rows: 100, ..config() }, dir.path());
        let mut journal = Journal::default();
        for cells in writes {
            write(&store, &mut journal, &cells);
        }
        settle(&store, SHARD).unwrap();

        let content = journal.content(SHARD);
        assert_eq!(stored_values(&store), content.len(), "{case}");
        assert_content(&scan(&store, SHARD), &content);
        assert_whole(&store);
    }
}

#[test]
fn with_the_default_limits_pruning_is_overdue_after_two_mebibytes() {
    let slot = ShardStateSlot::new(SHARD, MemtableBudget::new(1));
    slot.backlog.is_overwritten.store(true, Ordering::Relaxed);
    slot.backlog.examined_bytes.store(1 << 20, Ordering::Relaxed);
    let delivery = |id| SortedRun {
        id,
        damaged: false,
        dense: false,
        is_format_2: true,
        blocks: 10,
        rows: 1000,
        bytes: 1 << 20,
        min_time: 0,
        max_time: 1000,
    };

    let runs = [1, 2, 3].map(delivery);
    assert!(!backlog::is_overdue(&Config::default(), &slot, &runs[..2]));
    assert!(backlog::is_overdue(&Config::default(), &slot, &runs));
}

#[test]
fn large_runs_are_not_rewritten_for_other_times_series_or_fields() {
    let loads: [&dyn Fn(i64) -> Vec<Cell>; 4] = [
        &|at| part(2, at * ROWS..(at + 1) * ROWS + 5, 0),
        &|at| part(2, (0..ROWS).map(|row| row * 4 + at), 0),
        &|at| part(2 + 5 * at as u16, 0..ROWS, 0),
        &|at| part(2, 0..ROWS, 5 * at as u8),
    ];
    for load in loads {
        let dir = scratch();
        let store = open(config(), dir.path());
        let mut journal = Journal::default();
        (0..4).for_each(|at| write(&store, &mut journal, &load(at)));
        let state = || store.inner.open.pin(SHARD).unwrap().unwrap().state().unwrap();
        let before = state();
        settle(&store, SHARD).unwrap();
        assert_eq!(state(), before);
    }
}

#[test]
fn overdue_pruning_never_stops_folds_and_needs_proof_of_overwrites() {
    let dir = scratch();
    let store = open(config(), dir.path());
    let mut journal = Journal::default();
    for at in 0..2 {
        write(&store, &mut journal, &part(2, at * ROWS..(at + 1) * ROWS, 0));
    }
    let is_overdue = || store.inner.slot(SHARD).unwrap().backlog.is_overdue.load(Ordering::Relaxed);
    // The second round overwrites for the first time. Its folds find that out, although no merge
    // runs meanwhile.
    for (first_series, folds, is_proved) in [(7, 2, false), (2, 12, true), (2, 2, true)] {
        settle(&store, SHARD).unwrap();
        assert!(!is_overdue());
        for at in (0..2).cycle().take(folds) {
            write(&store, &mut journal, &part(first_series, at * ROWS..(at + 1) * ROWS, 0));
        }
        assert!(store.has_room(SHARD));
        assert_eq!(is_overdue(), is_proved);
        let slot = store.inner.slot(SHARD).unwrap();
        let rest = |took| prune::rest_after_fold(&slot, Duration::from_millis(took)).as_millis();
        assert_eq!([rest(10), rest(60_000)], if is_proved { [100, 2_000] } else { [0, 0] });
    }
    settle(&store, SHARD).unwrap();
    assert_eq!((is_overdue(), runs(&store, SHARD)), (false, 4));
}

#[test]
fn a_row_stays_if_another_row_has_its_version_and_a_value_that_loses() {
    for winner in [0, 1] {
        let dir = scratch();
        let store = open(config(), dir.path());
        let mut journal = Journal::default();
        for run in [0, 1] {
            let mut cells = part(2, 0..ROWS, 0);
            if run == winner {
                for cell in &mut cells {
                    cell.value |= 1 << 20;
                }
            }
            journal.append(&store, SHARD, batch(SHARD, 1, &cells));
            fold(&store, SHARD).unwrap();
        }
        settle(&store, SHARD).unwrap();
        assert_content(&scan(&store, SHARD), &journal.content(SHARD));
    }
}

#[test]
fn pruning_does_not_drop_a_block_that_a_flipped_key_hides() {
    // The checksum of the page shows a flip in the file. If a commit has lost the block, only the
    // number of blocks shows that.
    for is_committed in [false, true] {
        let dir = scratch();
        // The run needs other blocks, in which a sample finds the replaced rows.
        let store = open(Config { block_bytes: 400, ..config() }, dir.path());
        let mut journal = Journal::default();
        write(&store, &mut journal, &part(2, 0..ROWS, 0));
        write(&store, &mut journal, &part(2, 0..ROWS * 3 / 4, 0));

        let keys = super::integrity::entries(&store, "runs");
        let last_of_first = keys.iter().rfind(|key| key.starts_with(&1_u32.to_be_bytes())).unwrap();
        if is_committed {
            let shard = store.inner.open.pin(SHARD).unwrap().unwrap();
            assert!(shard.write(|txn, tables| tables.runs.delete(txn, last_of_first)).unwrap());
        } else {
            // The block now seems to belong to the second run.
            super::integrity::replace(dir.path(), last_of_first, 3, 2);
        }
        assert!(settle(&store, SHARD).unwrap_err().is_damage());
    }
}

#[test]
fn a_row_stays_if_its_newer_row_lacks_a_field_that_other_rows_of_that_block_have() {
    let dir = scratch();
    let store = open(config(), dir.path());
    let mut journal = Journal::default();
    let mut old = part(2, 0..ROWS, 0);
    old.extend(part(2, 0..ROWS, 5));
    write(&store, &mut journal, &old);

    let mut new = part(2, 0..ROWS, 0);
    new.extend(part(2, (0..ROWS).filter(|time| time % 4 < 2), 5));
    write(&store, &mut journal, &new);
    settle(&store, SHARD).unwrap();
    assert_content(&scan(&store, SHARD), &journal.content(SHARD));
}

#[test]
fn a_crash_at_any_step_of_pruning_loses_nothing() {
    let config = Config { txn_bytes: 1 << 10, ..config() };
    for at in 0.. {
        let dir = scratch();
        let store = open(config, dir.path());
        let mut journal = Journal::default();
        write(&store, &mut journal, &part(2, 0..ROWS, 0));
        write(&store, &mut journal, &part(2, 0..ROWS / 2, 0));
        drop(store);
        let trap = Arc::new(Trap { at, fault: Some(Fault::Stop), ..Trap::default() });
        let probe: Arc<dyn Probe> = trap;
        let store = ShardStore::open_probed(config, dir.path(), Executor::Inline, probe).unwrap();
        let has_ended = settle(&store, SHARD).is_ok();
        drop(store);
        let store = open(config, dir.path());
        assert_content(&scan(&store, SHARD), &journal.content(SHARD));
        assert_whole(&store);
        if has_ended {
            assert!(at >= 4, "pruning had only {at} steps");
            break;
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(if soak() { 2_000 } else { 24 }))]

    /// The writes cover different times of a sparse series, and their versions come in any order.
    #[test]
    #[ignore = "slow"]
    fn pruning_of_sparse_rows_changes_no_answer(
        writes in prop::collection::vec((1_u64..5, 0_i64..300, 1_i64..900, 0_u8..70), 2..5),
        block_rows in prop_oneof![Just(30), Just(8192)],
    ) {
        let dir = scratch();
        let store = open(Config { merge_limit_bytes: 0, block_rows, ..config() }, dir.path());
        let mut journal = Journal::default();
        for (version, first, rows, first_field) in writes {
            let mut cells = sparse(first..first + rows);
            cells.retain(|cell| cell.field >= first_field || cell.time == first);
            journal.append(&store, SHARD, batch(SHARD, version, &cells));
            fold(&store, SHARD).unwrap();
            settle(&store, SHARD).unwrap();
        }
        assert_content(&scan(&store, SHARD), &journal.content(SHARD));
        assert_whole(&store);
    }

    /// Versions come in any order and repeat, and rows have any of the fields.
    #[test]
    fn pruning_changes_no_answer(
        writes in prop::collection::vec(
            (1_u64..6, prop::collection::btree_set((2_u16..4, 0_i64..4, 0_u8..2), 1..16), any::<u8>()),
            2..10,
        ),
        block_bytes in prop_oneof![Just(60), Just(1 << 20)],
    ) {
        let dir = scratch();
        let store = open(Config { merge_limit_bytes: 0, block_bytes, ..tiny() }, dir.path());
        let mut journal = Journal::default();
        for (version, cells, luck) in writes {
            let cells = cells.iter().map(|(series, time, field)| cell(*series, *time, *field, luck.into()));
            journal.append(&store, SHARD, batch(SHARD, version, &cells.collect::<Vec<_>>()));
            if luck % 3 > 0 {
                fold(&store, SHARD).unwrap();
                settle(&store, SHARD).unwrap();
            }
            if luck % 8 == 0 {
                now(store.densify(SHARD)).unwrap();
            }
            assert_content(&scan(&store, SHARD), &journal.content(SHARD));
        }
        assert_whole(&store);
    }
}
