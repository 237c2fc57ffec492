//! A selection over a store answers like the evaluator over all rows of each series, and reads no
//! more than it needs.

use std::{collections::BTreeMap, ops::Range};

use bytes::Bytes;
use metrics_exporter_prometheus::PrometheusBuilder;
use proptest::prelude::*;
use quorate_protocol::{
    batch::EncodedBatch,
    point::Value,
    rows::Rows,
    select::EncodedAnswer,
    select::{
        Comparison, Condition, Content, Evaluator, Grid, Grouping, Output, Pick, Reducer,
        Selection, Selector, SeriesAnswer,
    },
};

use super::{
    naive::{self, cells, event, once, small_blocks},
    support::{Journal, SHARD, batch, cell, fold, open, scratch, tiny},
};
use crate::{Config, ScanError, Selecting, ShardStore, TimeSlice};

pub(super) type Model = BTreeMap<Bytes, Rows>;

fn model(batches: impl Iterator<Item = EncodedBatch>) -> Model {
    let mut parts: BTreeMap<Bytes, Vec<Rows>> = BTreeMap::new();
    for (key, _, rows) in batches.flat_map(|batch| batch.decode().unwrap().into_rows()) {
        parts.entry(key).or_default().push(rows);
    }
    parts.into_iter().map(|(key, parts)| (key, Rows::merge(parts))).collect()
}

pub(super) fn model_of(journal: &Journal) -> Model {
    model(journal.records.iter().map(|(_, batch)| batch.clone()))
}

pub(super) fn expected(model: &Model, evaluator: &Evaluator) -> Vec<SeriesAnswer> {
    let answer = |(key, rows): (&Bytes, &Rows)| {
        let mut series = evaluator.begin(key.clone())?;
        series.push(rows.clone());
        series.finish()
    };
    model.iter().filter_map(answer).collect()
}

/// The answers in an entry, which may be a pack.
pub(super) fn unpack(entry: &Bytes) -> Vec<SeriesAnswer> {
    let mut answers = Vec::new();
    EncodedAnswer::parse_each(entry, |answer| answers.push(answer.decode().unwrap())).unwrap();
    answers
}

/// The pages of a selection.
fn pages(
    store: &ShardStore,
    evaluator: &Evaluator,
    after: Option<Bytes>,
) -> Vec<Vec<Result<SeriesAnswer, ScanError>>> {
    let mut selecting =
        Selecting::begin(store.access(SHARD).unwrap(), (evaluator.clone(), None), after, 4096);
    let mut pages = Vec::new();
    while !selecting.is_over() {
        let mut page = Vec::new();
        for entry in selecting.page(TimeSlice::default()) {
            match entry {
                Ok(entry) => page.extend(unpack(&entry).into_iter().map(Ok)),
                Err(error) => page.push(Err(error)),
            }
        }
        pages.push(page);
    }
    pages
}

pub(super) fn answers(
    store: &ShardStore,
    evaluator: &Evaluator,
    after: Option<Bytes>,
) -> Vec<SeriesAnswer> {
    pages(store, evaluator, after).into_iter().flatten().map(Result::unwrap).collect()
}

/// The number of values in the first field of each series, as a selection aggregates them.
pub(super) fn counts(store: &ShardStore) -> Vec<u64> {
    let selection = Selection { output: Output::Windows(Grid::WHOLE), ..Selection::default() };
    let count = |answer: SeriesAnswer| match answer.content {
        Content::Windows(fields) => fields[0].windows[0].1.count,
        Content::Rows(_) => panic!("windows were asked for"),
    };
    answers(store, &Evaluator::new(selection).unwrap(), None).into_iter().map(count).collect()
}

/// The answers of a selection that pauses wherever it can, and the number of its time slices.
fn in_spent_time_slices(store: &ShardStore, evaluator: &Evaluator) -> (Vec<SeriesAnswer>, usize) {
    let access = store.access(SHARD).unwrap();
    let mut selecting = Selecting::begin(access, (evaluator.clone(), None), None, 4096);
    let mut answers = Vec::new();
    let mut time_slices = 0;
    while !selecting.is_over() {
        let page = selecting.page(TimeSlice::spent()).into_iter();
        answers.extend(page.flat_map(|entry| unpack(&entry.unwrap())));
        time_slices += 1;
    }
    (answers, time_slices)
}

/// The entries of a selection by group, as the store gives them in such turns.
pub(super) fn tables(
    store: &ShardStore,
    evaluator: &Evaluator,
    time_slice: fn() -> TimeSlice,
) -> Vec<Bytes> {
    let access = store.access(SHARD).unwrap();
    let mut selecting = Selecting::begin(access, (evaluator.clone(), None), None, 4096);
    let mut entries = Vec::new();
    while !selecting.is_over() {
        entries.extend(selecting.page(time_slice()).into_iter().map(Result::unwrap));
    }
    entries
}

pub(super) fn expected_tables(model: &Model, evaluator: &Evaluator) -> Vec<u8> {
    let mut reducer = Reducer::new(evaluator).unwrap();
    let mut entries = Vec::new();
    for (key, rows) in model {
        reducer.begin(key.clone());
        reducer.push(rows.clone());
        reducer.end(&mut entries);
    }
    reducer.finish(&mut entries);
    entries
}

fn is(key: &'static str, values: &[&'static str]) -> Condition {
    let values = values.iter().map(|value| Bytes::from(*value)).collect();
    Condition::TagIn { key: key.into(), values }
}

fn above(value: i64) -> Condition {
    let comparison = Comparison::Greater;
    let value = Value::Integer(value);
    Condition::Field { name: "f0".into(), comparison, value }
}

pub(super) fn end(selector: Selector) -> Output {
    Output::Picked(Pick { selector, fields: vec!["f0".into()], grid: Grid::WHOLE })
}

/// Conditions on the tags and fields of [`naive::Cell`].
fn condition() -> impl Strategy<Value = Condition> {
    let matches = |key: &'static str, pattern: &str| Condition::TagMatches {
        key: key.into(),
        pattern: pattern.into(),
    };
    let tests = vec![
        Condition::default(),
        is("host", &["2", "3", "a b,1", "a b,6"]),
        is("host", &["9"]),
        is("rack", &["r1", "r2"]),
        is("rack", &["", "r3"]),
        matches("host", "[05-7]$"),
        matches("rack", "^$|0"),
        Condition::TagsEqual("rack".into(), "none".into()),
        above(-1),
    ];
    prop::sample::select(tests).prop_recursive(2, 6, 3, |inner| {
        prop_oneof![
            prop::collection::vec(inner.clone(), 1..3).prop_map(Condition::All),
            prop::collection::vec(inner.clone(), 1..4).prop_map(Condition::Any),
            inner.prop_map(|inner| Condition::Not(Box::new(inner))),
        ]
    })
}

fn fields() -> impl Strategy<Value = Vec<Bytes>> {
    prop::collection::vec((0..6).prop_map(|field| Bytes::from(format!("f{field}"))), 0..3)
}

fn output() -> impl Strategy<Value = Output> {
    let grid = || {
        (prop_oneof![Just(0), 1_u64..12], 0_i64..5)
            .prop_map(|(every, offset)| Grid::new(every, offset))
    };
    let selector = vec![Selector::Min, Selector::Max, Selector::First, Selector::Last];
    let rows = || (any::<bool>(), 0_u64..4);
    prop_oneof![
        rows().prop_map(|(newest_first, limit)| Output::Rows { newest_first, limit }),
        rows().prop_map(|(newest_first, limit)| Output::Versions { newest_first, limit }),
        grid().prop_map(Output::Windows),
        (prop::sample::select(selector), fields(), grid())
            .prop_map(|(selector, fields, grid)| Output::Picked(Pick { selector, fields, grid })),
    ]
}

fn selection() -> impl Strategy<Value = Selection> {
    let measurement = prop::sample::select(vec![None, Some("cpu"), Some("cpu load")]);
    let keys = vec!["cpu,host=2", "cpu,host=77", r"cpu,host=a\ b\,6,rack=r2", r"cpu\ load,host=7"];
    let series = prop_oneof![4 => Just(Vec::new()), 1 => prop::sample::subsequence(keys, 1..4)];
    let times = prop_oneof![Just((i64::MIN, i64::MAX)), (-10_i64..3, -2_i64..10)];
    (measurement, series, condition(), fields(), times, output()).prop_map(
        |(measurement, series, condition, fields, (from, to), output)| Selection {
            grouping: None,
            measurement: measurement.map(Bytes::from),
            series: series.into_iter().map(Bytes::from).collect(),
            condition,
            fields,
            from,
            to,
            output,
        },
    )
}

/// Settings with packed or solo blocks, and with room for all, some or no fresh batches in their
/// index and in a read.
pub(super) fn config() -> impl Strategy<Value = Config> {
    let room = prop::sample::select(vec![0, 20_000, 1 << 30]);
    let kept = prop::sample::select(vec![3_000, 1 << 30]);
    (any::<bool>(), room, kept, 0_usize..8).prop_map(
        |(is_small, fresh_bytes, scan_fresh_bytes, scan_series)| Config {
            fresh_bytes,
            scan_fresh_bytes,
            scan_series,
            ..if is_small { small_blocks() } else { naive::tiny() }
        },
    )
}

proptest! {
    #![proptest_config(naive::cases(48))]
    #[test]
    #[ignore = "slow"]
    fn selections_equal_the_evaluation_of_whole_series(
        writes in prop::collection::vec((1_u64..6, cells()), 1..16),
        events in prop::collection::vec(event(), 1..12),
        deletions in naive::deletions(),
        config in config(),
        reads in prop::collection::vec((selection(), any::<Option<u64>>(), 1_usize..400), 24),
    ) {
        let dir = scratch();
        let writes: Vec<_> = writes.into_iter().map(|(v, cells)| (v, once(cells))).collect();
        let store = naive::deleting_store(config, dir.path(), &writes, &events, &deletions);
        let writes = naive::surviving(&writes, &deletions);
        let model = model(writes.iter().map(|(version, cells)| naive::batch(*version, cells)));
        for (selection, seed, cut) in reads {
            let grouping = match &selection.output {
                Output::Windows(grid) => Some((grid, Vec::new())),
                Output::Picked(pick) => Some((&pick.grid, vec![pick.selector])),
                _ => None,
            };
            if let Some((grid, selectors)) = grouping {
                let tags = ["rack", "host"][..cut % 3].iter().map(|tag| Bytes::from(*tag));
                let bytes = 30 * cut as u32;
                let grouping = Grouping { grid: grid.clone(), tags: tags.collect(), sums: true, selectors, has_times: true, bytes, only_digests: cut % 5 == 0, only_ends: cut % 4 > 0, deviations: false, areas: false };
                let by_group = selection.clone().grouped(grouping);
                let evaluator = Evaluator::new(by_group).unwrap().with_digest(seed);
                let expected = expected_tables(&model, &evaluator);
                for time_slice in [TimeSlice::default, TimeSlice::spent] {
                    prop_assert_eq!(&tables(&store, &evaluator, time_slice).concat(), &expected, "{:?}", evaluator);
                }
            }
            // Statistics cut an answer at the start of a window, and rows at its first time.
            let is_summed = seed.is_none() && matches!(selection.output, Output::Windows(_));
            let evaluator = Evaluator::new(selection).unwrap().with_digest(seed);
            let evaluator = evaluator.cut_after(if is_summed { usize::MAX } else { cut });
            let mut expected = expected(&model, &evaluator);
            prop_assert_eq!(&answers(&store, &evaluator, None), &expected, "{:?}", evaluator);
            prop_assert_eq!(&in_spent_time_slices(&store, &evaluator).0, &expected, "{:?}", evaluator);
            if !expected.is_empty() {
                let after = expected.drain(..=cut % expected.len()).next_back().map(|answer| answer.key);
                prop_assert_eq!(answers(&store, &evaluator, after), expected);
            }
        }
    }
}

/// Asserts that each series of a damaged store has the right answer, or is reported before its
/// answer.
pub(super) fn assert_right_or_reported(store: &ShardStore, journal: &Journal) {
    let model = model_of(journal);
    let newest = Output::Rows { newest_first: true, limit: 300 };
    for output in [end(Selector::First), end(Selector::Last), newest, Output::Windows(Grid::WHOLE)]
    {
        let evaluator = Evaluator::new(Selection { output, ..Selection::default() }).unwrap();
        let mut found = Vec::new();
        let mut reported = Vec::new();
        for item in pages(store, &evaluator, None).into_iter().flatten() {
            match item {
                Ok(answer) if reported.contains(&answer.key) => {}
                Ok(answer) => found.push(answer),
                Err(ScanError::Damaged { key, .. }) => reported.push(key),
                Err(other) => panic!("{other}"),
            }
        }
        let mut expected = expected(&model, &evaluator);
        expected.retain(|answer| !reported.contains(&answer.key));
        assert!(found == expected, "{:?}", evaluator.selection().output);
    }
}

/// Writes rows of the hosts 2 and 4, whose values are their times.
pub(super) fn write(store: &ShardStore, journal: &mut Journal, times: Range<i64>) {
    let rows = |series| times.clone().map(move |time| cell(series, time, 0, time));
    let cells: Vec<_> = rows(2).chain(rows(4)).collect();
    journal.append(store, SHARD, batch(SHARD, 1, &cells));
}

/// A store in which each host has four runs of six blocks.
fn long(dir: &std::path::Path) -> (ShardStore, Journal) {
    let config = Config { block_rows: 250, merge_runs: 100, ..tiny() };
    let store = open(config, dir);
    let mut journal = Journal::default();
    for run in 0..4 {
        write(&store, &mut journal, run * 1500..(run + 1) * 1500);
        fold(&store, SHARD).unwrap();
    }
    (store, journal)
}

pub(super) fn of_cpu(condition: Condition, output: Output) -> Evaluator {
    let measurement = Some("cpu".into());
    Evaluator::new(Selection { measurement, condition, output, ..Selection::default() }).unwrap()
}

#[test]
fn a_selection_decodes_only_the_blocks_that_it_needs() {
    let dir = scratch();
    let (store, mut journal) = long(dir.path());
    let decoded = |journal: &Journal, evaluator: Evaluator| {
        let recorder = PrometheusBuilder::new().build_recorder();
        let found = metrics::with_local_recorder(&recorder, || answers(&store, &evaluator, None));
        assert!(!found.is_empty() && found == expected(&model_of(journal), &evaluator));
        let text = recorder.handle().render();
        let count =
            text.lines().find_map(|line| line.strip_prefix("quorate_shard_decoded_blocks_total "));
        count.unwrap().parse::<u32>().unwrap()
    };
    let all = Condition::default;
    let sums = || Output::Windows(Grid::WHOLE);
    let newest = |limit| Output::Rows { newest_first: true, limit };
    assert_eq!(decoded(&journal, of_cpu(all(), newest(0))), 48);
    assert_eq!(decoded(&journal, of_cpu(!is("host", &["2"]), newest(0))), 24);
    assert_eq!(decoded(&journal, of_cpu(all(), newest(300))), 4);
    assert_eq!(decoded(&journal, of_cpu(all(), end(Selector::Last))), 0);
    assert_eq!(decoded(&journal, of_cpu(all(), end(Selector::First))), 0);
    assert_eq!(decoded(&journal, of_cpu(above(600), end(Selector::First))), 6);
    assert_eq!(decoded(&journal, of_cpu(all(), sums())), 0);
    assert_eq!(decoded(&journal, of_cpu(above(600), sums())), 48);
    assert_eq!(decoded(&journal, of_cpu(all(), sums()).with_digest(Some(1))), 48);
    write(&store, &mut journal, 6000..6002);
    assert_eq!(decoded(&journal, of_cpu(all(), end(Selector::Last))), 0);
}

#[test]
fn a_selection_that_finds_nothing_still_returns_pages() {
    let dir = scratch();
    let (store, _) = long(dir.path());
    let output = Output::Rows { newest_first: false, limit: 0 };
    let pages = pages(&store, &of_cpu(above(6000), output), None);
    assert!(pages.len() > 1 && pages.iter().all(Vec::is_empty), "{} pages", pages.len());
}

#[test]
fn a_large_condition_pauses_within_a_block() {
    let dir = scratch();
    let store = open(Config::default(), dir.path());
    let mut journal = Journal::default();
    write(&store, &mut journal, 0..1000);
    let condition = Condition::Any((500..3700).map(above).collect());
    for (newest_first, is_folded) in [(false, false), (true, true)] {
        if is_folded {
            fold(&store, SHARD).unwrap();
        }
        let output = Output::Rows { newest_first, limit: 0 };
        let simple = of_cpu(above(500), output.clone());
        let (found, time_slices) = in_spent_time_slices(&store, &of_cpu(condition.clone(), output));
        assert!(found.len() == 2 && found == expected(&model_of(&journal), &simple));
        assert!(time_slices > in_spent_time_slices(&store, &simple).1, "{time_slices} time slices");
    }
}

/// Writes a row for each of some series of `cpu`.
fn write_series(store: &ShardStore, journal: &mut Journal, series: Range<u16>) {
    let cells: Vec<_> = series.map(|series| cell(2 * series, 1, 0, 1)).collect();
    journal.append(store, SHARD, batch(SHARD, 1, &cells));
}

#[test]
fn a_search_that_finds_nothing_pauses_between_series() {
    let dir = scratch();
    let store = open(Config::default(), dir.path());
    let mut journal = Journal::default();
    write_series(&store, &mut journal, 0..3000);
    let output = Output::Rows { newest_first: false, limit: 0 };
    let all = of_cpu(Condition::default(), output.clone());
    let none = of_cpu(Condition::TagsEqual("host".into(), "rack".into()), output);
    for is_folded in [false, true] {
        if is_folded {
            fold(&store, SHARD).unwrap();
        }
        let (found, time_slices) = in_spent_time_slices(&store, &none);
        assert!(found.is_empty() && time_slices > 40, "{time_slices} time slices");
        assert!(answers(&store, &all, None) == expected(&model_of(&journal), &all));
    }
}

#[test]
fn the_pages_of_a_read_select_from_the_index_once_until_a_fold_adds_series() {
    let dir = scratch();
    let store = open(Config::default(), dir.path());
    let mut journal = Journal::default();

    let condition = Condition::TagMatches { key: "host".into(), pattern: "[24]".into() };
    let evaluator = of_cpu(condition, Output::Rows { newest_first: false, limit: 0 });
    let recorder = PrometheusBuilder::new().build_recorder();

    for folds in 1..=2 {
        write_series(&store, &mut journal, 500 * folds..500 * folds + 500);
        fold(&store, SHARD).unwrap();

        let mut found = Vec::<SeriesAnswer>::new();
        let mut pages = 0;
        loop {
            let access = store.access(SHARD).unwrap();
            let after = found.last().map(|answer| answer.key.clone());
            let mut selecting =
                Selecting::begin(access, (evaluator.clone(), Some("c".into())), after, 1000);
            let page =
                metrics::with_local_recorder(&recorder, || selecting.page(TimeSlice::default()));
            found.extend(page.into_iter().flat_map(|entry| unpack(&entry.unwrap())));
            pages += 1;
            if selecting.is_over() {
                break;
            }
        }

        assert!(pages > 5 && found == expected(&model_of(&journal), &evaluator), "{pages} pages");
        let count = format!("quorate_shard_index_selections_total {folds}\n");
        assert!(recorder.handle().render().contains(&count), "{}", recorder.handle().render());
    }
}
