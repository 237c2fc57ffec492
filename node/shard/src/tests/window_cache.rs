//! The cache of windows changes no byte of an answer, hides no damage, and keeps what is asked
//! again.

use std::{fs, os::unix::fs::FileExt, path::Path, time::Duration};

use bytes::Bytes;
use metrics_exporter_prometheus::PrometheusBuilder;
use proptest::{collection::vec, prelude::*, sample::subsequence};
use quorate_protocol::select::{
    Comparison, Condition, Evaluator, Grid, Grouping, Selection, Selector,
};

use super::{
    naive,
    select::{expected_tables, model_of, tables, write},
    support::{Journal, SHARD, batch, cell, fold, now, open, scratch},
};
use crate::{Config, ScanError, Selecting, ShardStore, TimeSlice};

/// The entries of an answer, and the number of blocks that came from the cache.
fn ask(store: &ShardStore, evaluator: &Evaluator) -> (Vec<Bytes>, usize) {
    let recorder = PrometheusBuilder::new().build_recorder();
    let entries =
        metrics::with_local_recorder(&recorder, || tables(store, evaluator, TimeSlice::default));
    let text = recorder.handle().render();
    let hits =
        text.lines().find_map(|line| line.strip_prefix("quorate_shard_window_cache_hits_total "));
    (entries, hits.map_or(0, |count| count.parse().unwrap()))
}

fn sums(every: u64, seed: u64) -> Evaluator {
    let grouping = Grouping { sums: true, ..Grouping::new(Grid::new(every, 0), Vec::new()) };
    Evaluator::new(Selection::default().grouped(grouping)).unwrap().with_digest(Some(seed))
}

/// The bits of a float of full precision.
fn noise(time: i64) -> i64 {
    ((time as f64).sin() * 10_f64.powi(time as i32 % 20)).to_bits().cast_signed()
}

/// The same question about other fields, or under another condition.
fn varied(question: &Evaluator, fields: &[&'static str], condition: Condition) -> Evaluator {
    let fields = fields.iter().copied().map(Bytes::from).collect();
    Evaluator::new(Selection { fields, condition, ..question.selection().clone() }).unwrap()
}

/// Conditions that pass all, some or none of the rows of a block, and that the tags may decide for
/// a series.
fn conditions() -> Vec<Condition> {
    let below = |limit: f64| Condition::field("f1", Comparison::Less, limit);
    let positive = || Condition::field("f0", Comparison::Greater, 0_i64);
    vec![
        Condition::default(),
        below(f64::MAX),
        below(25_000.0),
        below(f64::MIN),
        !below(25_000.0),
        positive(),
        positive().and(below(25_000.0)),
        positive().or(below(25_000.0)),
        positive().and(Condition::tag("host", "2")),
        positive().and(!Condition::tag("host", "2")),
        positive().or(Condition::tag("host", "2")),
        positive().or(Condition::tag("host", "3")),
        Condition::FieldMatches { name: "f2".into(), pattern: "^$".into(), negated: true },
    ]
}

/// Questions with so few choices that many differ in only one.
fn question() -> impl Strategy<Value = Evaluator> {
    let grid = (prop::sample::select(vec![0, 13, 40]), 0_i64..2);
    let fields = subsequence(vec!["f1", "f0"], 0..=2);
    let selectors =
        subsequence(vec![Selector::Min, Selector::Max, Selector::First, Selector::Last], 0..=1);
    let sizes = (0_i64..300, prop_oneof![Just(1 << 20), 3_000_u32..30_000]);
    let condition = prop_oneof![Just(Condition::default()), prop::sample::select(conditions())];

    (grid, fields, condition, selectors, sizes, any::<[bool; 5]>(), prop::option::of(0_u64..2))
        .prop_map(
            |(
                (every, offset),
                fields,
                condition,
                selectors,
                (from, bytes),
                [sums, only_digests, by_host, deviations, areas],
                seed,
            )| {
                let plain = Grouping::new(
                    Grid::new(every, offset),
                    Vec::from_iter(by_host.then(|| "host".into())),
                );
                let grouping = Grouping {
                    sums,
                    selectors,
                    only_digests,
                    bytes,
                    deviations,
                    areas,
                    has_times: true,
                    ..plain
                };
                let fields = fields.into_iter().map(Bytes::from).collect();
                let selection =
                    Selection { fields, condition, from, to: from + 1_200, ..Selection::default() };
                Evaluator::new(selection.grouped(grouping)).unwrap().with_digest(seed)
            },
        )
}

proptest! {
    #![proptest_config(naive::cases(6))]
    #[test]
    fn answers_have_the_same_bytes_with_and_without_the_cache(
        mut questions in vec(question(), 24),
        digest in prop::option::of(0_u64..2),
        late in vec((0_u16..4, 0_i64..1_400), 0..4),
    ) {
        let dir = scratch();
        let config = Config { block_rows: 200, ..Config::default() };
        let store = open(config, dir.path());
        let mut journal = Journal::default();
        // Two series are whole, one has gaps in its fields, and one is sparse.
        let row = |time: i64| {
            let places = [(0, 0), (0, 1), (1, 1), (2, time % 5), (3, 1 + time % 40 * 5)];
            places.map(|(series, field)| cell(series, time, field as u8, noise(time + i64::from(series))))
        };
        journal.append(&store, SHARD, batch(SHARD, 1, &(0..1_400).flat_map(row).collect::<Vec<_>>()));
        fold(&store, SHARD).unwrap();
        for (series, time) in late {
            fold(&store, SHARD).unwrap();
            journal.append(&store, SHARD, batch(SHARD, 2, &[cell(series, time, 1, 7)]));
        }
        // These differ only in their condition, or in whether a tested field is also aggregated.
        for condition in conditions() {
            for fields in [&["f1"][..], &["f0", "f1"]] {
                questions.push(varied(&sums(40, 0), fields, condition.clone()).with_digest(digest));
            }
        }
        questions.push(sums(40, 0));
        let without: Vec<_> = questions.iter().map(|question| {
            store.inner.reads().windows.age(Duration::from_secs(7_200));
            ask(&store, question).0
        }).collect();
        for (question, expected) in questions.iter().zip(&without).cycle().take(3 * without.len()) {
            prop_assert!(ask(&store, question).0 == *expected, "{:?}", question);
        }
        prop_assert!(ask(&store, &sums(40, 0)).1 >= 14);
        for condition in conditions() {
            let question = varied(&sums(40, 0), &["f1"], condition).with_digest(digest);
            // Late points may overlap all blocks of a single host.
            let is_one_host = !question.selects(b"cpu,host=0");
            prop_assert!(is_one_host || ask(&store, &question).1 > 0, "{:?}", question);
        }
    }
}

#[test]
fn a_condition_that_pauses_within_a_block_neither_records_a_part_nor_replays_out_of_turn() {
    let dir = scratch();
    let store = open(Config::default(), dir.path());
    let mut journal = Journal::default();
    for times in [0..600, 600..1_200] {
        write(&store, &mut journal, times);
        fold(&store, SHARD).unwrap();
    }
    let equals = |value: i64| Condition::field("f0", Comparison::Equal, 2 * value);
    let condition = Condition::Any((0..2_000).map(equals).collect());
    // The range cuts the first block of each host, so the read is behind when it comes to the
    // second.
    let selection = Selection { from: 1, condition, ..sums(40, 0).selection().clone() };
    let question = Evaluator::new(selection).unwrap().with_digest(Some(0));
    let expected = expected_tables(&model_of(&journal), &question);
    for hits in [0, 2] {
        for _ in 0..2 {
            assert!(tables(&store, &question, TimeSlice::spent).concat() == expected);
        }
        let (entries, found_hits) = ask(&store, &question);
        assert!(entries.concat() == expected);
        assert_eq!(found_hits, hits);
    }
}

const BLOCKS: usize = 20;
const MEMORY: usize = 4 << 20;

/// One series of floats in [`BLOCKS`] blocks.
fn filled(dir: &Path) -> ShardStore {
    let store = open(Config { block_rows: 100, ..Config::default() }, dir);
    store.limit_reads(MEMORY);
    let cells: Vec<_> =
        (0..100 * BLOCKS as i64).map(|time| cell(2, time, 1, noise(time))).collect();
    Journal::default().append(&store, SHARD, batch(SHARD, 1, &cells));
    fold(&store, SHARD).unwrap();
    store
}

#[test]
fn a_full_cache_serves_what_is_asked_again_and_yields_its_memory() {
    let dir = scratch();
    let store = filled(dir.path());
    let minute = Duration::from_secs(60);
    let mut others = store.lease();
    others.hold(MEMORY - (128 << 10));
    let refresh = |panels: std::ops::Range<u64>| {
        store.inner.reads().windows.age(minute);
        panels.map(|seed| ask(&store, &sums(20, seed)).1).sum::<usize>()
    };
    assert_eq!([(); 3].map(|()| refresh(0..4)), [0, 0, 4 * BLOCKS]);
    // Such a query may go back to its blocks.
    (100..140).flat_map(|seed| [seed; 3]).for_each(|seed| _ = ask(&store, &sums(20, seed)));
    assert_eq!(refresh(0..4), 4 * BLOCKS, "seeds of one query have evicted others");

    let [.., too_large] = [(); 12].map(|()| refresh(10..19));
    assert!((3 * BLOCKS..9 * BLOCKS).contains(&too_large), "{too_large} hits");
    store.inner.reads().windows.age(70 * minute);
    assert_eq!([(); 3].map(|()| refresh(10..12)), [0, 0, 2 * BLOCKS]);
    others.hold(MEMORY);
    assert_eq!(refresh(10..12), 0);
}

#[test]
fn a_remembered_block_is_still_checked() {
    let dir = scratch();
    let store = filled(dir.path());
    assert_eq!([(); 3].map(|()| ask(&store, &sums(20, 0)).1), [0, 0, BLOCKS]);
    let path = dir.path().join(SHARD.to_string()).join("data.mdb");
    let at = fs::read(&path)
        .unwrap()
        .windows(8)
        .position(|bytes| bytes == noise(150).to_le_bytes())
        .unwrap();
    fs::File::options().write(true).open(path).unwrap().write_all_at(&[0; 8], at as u64).unwrap();
    let mut read =
        Selecting::begin(store.access(SHARD).unwrap(), (sums(20, 0), None), None, 1 << 20);
    let page = read.page(TimeSlice::default());
    assert!(matches!(page[0], Err(ScanError::Damaged { from: 100, .. })), "{page:?}");
}

#[test]
fn a_shard_that_is_closed_between_refreshes_keeps_its_windows() {
    let dir = scratch();
    let store = filled(dir.path());
    let hits = [(); 3].map(|()| {
        now(store.close_unwritten(SHARD)).unwrap();
        ask(&store, &sums(20, 0)).1
    });
    assert_eq!(hits, [0, 0, BLOCKS]);
}
