//! A read of a short range passes over the series that are idle in it, and still misses neither a
//! row nor damage.

use std::path::Path;

use quorate_protocol::select::{
    Condition, Evaluator, Grid, Output, Selection, Selector, SeriesAnswer,
};

use super::{
    integrity::{entries, open_copy, replace, without_checksum},
    select::{answers, end, expected, model_of, of_cpu, unpack},
    support::{Journal, SHARD, batch, cell, fold, open, runs, scan_with, scratch, settle},
};
use crate::{Config, ScanError, ScanFilter, Selecting, ShardStore, TimeSlice};

const HOSTS: u16 = 800;
const ROWS: Output = Output::Rows { newest_first: false, limit: 0 };
/// A value whose bytes can be found in the file.
const MARK: i64 = 0x4123_4567_89ab_cdef;

/// All hosts of `cpu` have a row at time 0. Two small runs have later rows, at both ends of the
/// range of [`recent`].
fn filled(config: Config, dir: &Path) -> (ShardStore, Journal) {
    let store = open(config, dir);
    let mut journal = Journal::default();
    let old = (0..HOSTS).map(|host| cell(2 * host, 0, 0, 1)).collect();
    let first =
        vec![cell(10, 100, 0, 2), cell(7, 100, 0, 3), cell(992, 100, 0, 4), cell(84, 99, 0, 5)];
    let second = vec![cell(994, 199, 1, MARK), cell(9_998, 199, 0, 6), cell(88, 200, 0, 7)];
    for cells in [old, first, second] {
        journal.append(&store, SHARD, batch(SHARD, 1, &cells));
        fold(&store, SHARD).unwrap();
    }
    (store, journal)
}

fn recent(condition: Condition, output: Output) -> Evaluator {
    let all_times = of_cpu(condition, output).selection().clone();
    Evaluator::new(Selection { from: 100, to: 200, ..all_times }).unwrap()
}

/// Reads with a pause after each series, and calls `pause` with the number of steps so far.
fn stepwise(
    store: &ShardStore,
    evaluator: &Evaluator,
    mut pause: impl FnMut(u16),
) -> Vec<SeriesAnswer> {
    let condition = format!("{:?}", evaluator.selection().condition).into();
    let access = store.access(SHARD).unwrap();
    let mut read = Selecting::begin(access, (evaluator.clone(), Some(condition)), None, 4096);
    let mut found = Vec::new();
    let mut steps = 0;
    while !read.is_over() {
        let page = read.page(TimeSlice::spent()).into_iter();
        found.extend(page.flat_map(|entry| unpack(&entry.unwrap())));
        steps += 1;
        pause(steps);
    }
    found
}

#[test]
fn a_short_range_visits_few_of_the_idle_series() {
    // The tag index and the blocks each give a set or a list.
    for scan_series in [0, 100, 10_000] {
        let dir = scratch();
        let (store, mut journal) = filled(Config { scan_series, ..Config::default() }, dir.path());
        let fresh = [cell(982, 150, 0, 8), cell(992, 100, 0, 9), cell(9_992, 150, 0, 10)];
        journal.append(&store, SHARD, batch(SHARD, 2, &fresh));
        let model = model_of(&journal);
        for condition in [Condition::default(), !Condition::tag("host", "994")] {
            // The node remembers this selection, and the short ranges must not change it.
            let all_times = of_cpu(condition.clone(), ROWS);
            stepwise(&store, &all_times, drop);
            for output in
                [ROWS, end(Selector::First), end(Selector::Last), Output::Windows(Grid::WHOLE)]
            {
                let evaluator = recent(condition.clone(), output);
                let expected = expected(&model, &evaluator);
                let few_steps = |steps| assert!(steps < HOSTS / 4, "{evaluator:?}");
                assert_eq!(stepwise(&store, &evaluator, few_steps), expected);
                assert_eq!(
                    answers(&store, &evaluator, Some(expected[0].key.clone())),
                    expected[1..]
                );
            }
            assert!(stepwise(&store, &all_times, drop) == expected(&model, &all_times));
        }
    }
}

#[test]
fn a_fold_and_a_merge_during_a_short_range_lose_no_row() {
    let evaluator = recent(Condition::default(), ROWS);
    // These steps lie before, within and after the reading of blocks and of keys.
    for moment in [1, 96, 97, 98, 99, 110, 118, 120, 123] {
        let dir = scratch();
        let (store, mut journal) = filled(Config::default(), dir.path());
        journal.append(&store, SHARD, batch(SHARD, 2, &[cell(982, 150, 0, 8)]));
        let found = stepwise(&store, &evaluator, |steps| {
            if steps == moment {
                fold(&store, SHARD).unwrap();
                settle(&store, SHARD).unwrap();
            }
        });
        assert_eq!(runs(&store, SHARD), 1, "step {moment}");
        assert_eq!(found, expected(&model_of(&journal), &evaluator), "step {moment}");
        // The idle series now share their block with the others.
        assert_eq!(stepwise(&store, &evaluator, |steps| assert!(steps < HOSTS / 4)), found);
    }
}

#[test]
fn damage_does_not_make_a_series_look_idle() {
    let original = scratch();
    filled(Config::default(), original.path());
    without_checksum(original.path());
    let filter = ScanFilter { from: 100, to: 200, ..ScanFilter::default() };
    let (_dir, intact) = open_copy(original.path());
    assert_eq!(scan_with(&intact, SHARD, filter.clone()).unwrap().len(), 5);
    let id = entries(&intact, "ids").into_iter().find(|entry| entry.ends_with(b"=9998")).unwrap();
    for (what, bytes) in [("a block", MARK.to_le_bytes().to_vec()), ("an id", id)] {
        let (dir, store) = open_copy(original.path());
        replace(dir.path(), &bytes, 4, bytes[4] ^ 1);
        let mut items = store.scan(SHARD, filter.clone()).unwrap();
        let is_reported = items.any(|item| match item {
            Ok(_) => false,
            Err(ScanError::Damaged { key, .. }) => key == "cpu,host=9998",
            Err(_) => true,
        });
        assert!(is_reported, "{what}");
    }
}
