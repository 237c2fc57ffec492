//! The tables of a reducer equal the merged answers that the evaluator gives for single series.

use std::collections::BTreeMap;

use bytes::Bytes;
use proptest::{collection::vec, prelude::*};

use super::{FIELDS, Table as Series, condition, names, rows, table};
use crate::{
    aggregate::{Partial, Sum, value_cmp},
    point::Value,
    rows::RowsRef,
    select::{
        Condition, Content, EncodedAnswer, Evaluator, Grid, Grouping, Output, Pick, Reducer,
        Selection, Selector, Table, group::Grouper, table::SELECTORS,
    },
};

/// A group, the start of a window, and the id of a field.
type Place = (Vec<u8>, i64, u32);

fn key(number: usize) -> Bytes {
    let zone = ["", r",zone=a\ b", ",zone=\x01"][number % 3];
    format!("cpu,host=h{number},rack=r{}{zone}", number % 2).into()
}

/// The reducer's answer entries for some series, each of which is pushed in two pieces.
fn entries(evaluator: &Evaluator, all: &[Series], cut: i64) -> Vec<Bytes> {
    let mut reducer = Reducer::new(evaluator).unwrap();
    let mut entries = Vec::new();
    for (number, series) in all.iter().enumerate() {
        reducer.begin(key(number));
        let mut pieces =
            [rows(series, i64::MIN..cut, cut % 2 == 0), rows(series, cut..i64::MAX, false)];
        if evaluator.reads_newest_first() {
            pieces.reverse();
        }
        for piece in pieces {
            reducer.push(piece);
        }
        entries.push(Vec::new());
        reducer.end(entries.last_mut().unwrap());
    }
    entries.push(Vec::new());
    reducer.finish(entries.last_mut().unwrap());
    entries.into_iter().filter(|entry| !entry.is_empty()).map(Bytes::from).collect()
}

fn decoded(entry: &Bytes) -> (Bytes, Option<Table>) {
    let answer = EncodedAnswer::parse(entry).unwrap();
    (answer.key.clone(), answer.table().unwrap())
}

/// What the evaluator answers for one series.
fn answer(
    selection: &Selection,
    output: Output,
    number: usize,
    series: &Series,
) -> Option<Content> {
    let evaluator = Evaluator::new(Selection { output, ..selection.clone() }).unwrap();
    let mut evaluating = evaluator.begin(key(number))?;
    evaluating.push(rows(series, i64::MIN..i64::MAX, false));
    Some(evaluating.finish()?.content)
}

/// Merges the partials of two series. Of values with the same time, InfluxQL takes the largest as
/// the first and the last.
fn merge(known: &mut Partial, other: &Partial) {
    let ends = [(known.first.clone(), &other.first), (known.last.clone(), &other.last)];
    known.merge(other);
    for (end, (own, other)) in [&mut known.first, &mut known.last].into_iter().zip(ends) {
        if own.0 == other.0 {
            let is_larger = value_cmp(own.1.as_ref(), other.1.as_ref()).is_gt();
            *end = if is_larger { own } else { other.clone() };
        }
    }
}

pub(super) fn selection() -> impl Strategy<Value = (Selection, Grouping)> {
    let tags = prop::sample::subsequence(vec!["zone", "host", "rack"], 0..3);
    let selectors =
        prop_oneof![Just(Vec::new()), prop::sample::subsequence(SELECTORS.to_vec(), 1..5)];
    let grid = (prop_oneof![Just(0), 1_u64..20], -5_i64..5)
        .prop_map(|(every, offset)| Grid::new(every, offset));
    let bytes = prop_oneof![Just(1_u32 << 20), 500_u32..20_000];
    let grouping = (grid, tags, any::<bool>(), selectors, bytes).prop_map(
        |(grid, tags, sums, selectors, bytes)| {
            let tags = tags.into_iter().map(Bytes::from).collect();
            Grouping {
                grid,
                tags,
                sums,
                selectors,
                has_times: true,
                bytes,
                only_digests: false,
                only_ends: false,
                deviations: false,
                areas: false,
            }
        },
    );

    let condition = prop_oneof![Just(Condition::default()), condition()];
    let fields = prop_oneof![Just(vec![FIELDS[0].0.into(), FIELDS[1].0.into()]), names()];
    (condition, fields, -40_i64..0, 0_i64..40, grouping).prop_map(
        |(condition, fields, from, to, grouping)| {
            let selection = Selection { condition, fields, from, to, ..Selection::default() };
            (selection.grouped(grouping.clone()), grouping)
        },
    )
}

proptest! {
    #[test]
    fn tables_equal_the_merged_windows_of_their_series(
        all in vec(table(), 1..10),
        (selection, grouping) in selection(),
        seed in any::<Option<u64>>(),
        cut in -30_i64..30,
    ) {
        let evaluator = Evaluator::new(selection.clone()).unwrap().with_digest(seed);
        let found = entries(&evaluator, &all, cut);
        prop_assert_eq!(&found, &entries(&evaluator, &all, i64::MIN));
        let mut grouper = Grouper::new(&grouping.tags);
        let mut left = all.iter().enumerate().peekable();
        for (last, table) in found.iter().map(decoded) {
            let Some(table) = table else { return Ok(()) };
            prop_assert!(table.fits(&grouping) && table.bytes() <= 2 * grouping.bytes as usize);
            let mut expected = BTreeMap::<Place, Partial>::new();
            let mut series = 0;
            while let Some((number, rows)) = left.next_if(|(number, _)| key(*number) <= last) {
                let windows = answer(&selection, Output::Windows(grouping.grid.clone()), number, rows);
                let Some(Content::Windows(fields)) = windows else { continue };
                series += 1;
                for field in fields {
                    for (start, partial) in field.windows {
                        let place = (grouper.of(&key(number)).to_vec(), start, field.field.0);
                        expected.entry(place).and_modify(|known| merge(known, &partial)).or_insert(partial);
                    }
                }
            }
            prop_assert_eq!(table.series, series);
            for (group, cells) in table.groups() {
                for (cell, field) in cells.clone().flat_map(|cell| table.fields().iter().map(move |field| (cell, field))) {
                    let Some(partial) = expected.remove(&(group.to_vec(), table.starts()[cell], field.field.0)) else {
                        prop_assert_eq!(field.count(cell), 0);
                        continue;
                    };
                    prop_assert_eq!(field.count(cell), partial.count);
                    prop_assert_eq!(field.sum(cell), if grouping.sums { partial.sum } else { Sum::None });
                    for selector in &grouping.selectors {
                        let (time, value) = field.selected(*selector, cell).unwrap();
                        match selector {
                            Selector::Min => prop_assert_eq!(&value, &partial.min),
                            Selector::Max => prop_assert_eq!(&value, &partial.max),
                            Selector::First => prop_assert_eq!(&(time, value), &partial.first),
                            Selector::Last => prop_assert_eq!(&(time, value), &partial.last),
                        }
                    }
                }
            }
            prop_assert!(expected.is_empty(), "{:?}", expected);
        }
        for (number, rows) in left {
            prop_assert_eq!(answer(&selection, Output::Windows(Grid::WHOLE), number, rows), None);
        }
    }

    #[test]
    fn series_of_a_shared_block_give_the_same_table_in_place_as_copied(
        stored in table(),
        (selection, grouping) in selection(),
        only_ends: bool,
        step in 1_usize..9,
    ) {
        let selection = selection.grouped(Grouping { only_ends, ..grouping });
        let evaluator = Evaluator::new(selection).unwrap().with_digest(Some(7));
        let block = rows(&stored, i64::MIN..i64::MAX, false);
        let block = RowsRef { versions: &[], ..block.borrowed() };

        let [copied, in_place] = [false, true].map(|tries_in_place| {
            let mut reducer = Reducer::new(&evaluator).unwrap();
            let mut entries = Vec::new();
            for start in (0..block.times.len()).step_by(step) {
                let series = start..block.times.len().min(start + step);
                reducer.begin(key(start));
                if !(tries_in_place && reducer.push_in_place(block.trim_columns(&series), series.clone())) {
                    reducer.push(block.copy(series));
                }
                reducer.end(&mut entries);
            }
            reducer.finish(&mut entries);
            entries
        });
        prop_assert_eq!(in_place, copied);
    }

    #[test]
    fn digests_alone_confirm_the_tables_of_the_same_values(
        all in vec(table(), 1..10),
        (selection, grouping) in selection(),
        cut in -30_i64..30,
    ) {
        let [whole, digests, others] = [(false, 1), (true, 1), (true, 2)].map(|(only_digests, seed)| {
            let selection = selection.clone().grouped(Grouping { only_digests, ..grouping.clone() });
            let found = entries(&Evaluator::new(selection).unwrap().with_digest(Some(seed)), &all, cut);
            found.iter().map(|entry| EncodedAnswer::parse(entry).unwrap()).collect::<Vec<_>>()
        });
        prop_assert_eq!(whole.len(), digests.len());
        for ((whole, digests), other) in whole.iter().zip(&digests).zip(&others) {
            prop_assert_eq!(&whole.key, &digests.key);
            let Some(table) = whole.table().unwrap() else { continue };
            prop_assert!(!whole.has_only_digests() && digests.has_only_digests());
            prop_assert!(digests.confirms(&table, whole) && !other.confirms(&table, whole));
            let confirming = digests.table().unwrap().unwrap();
            prop_assert!(confirming.fields().is_empty() && table.differences(&confirming).is_empty());
        }
    }

    #[test]
    fn the_ends_of_series_give_the_first_and_last_values_of_all_rows(
        all in vec(table(), 1..10),
        (selection, grouping) in selection(),
        selector in prop::sample::select(vec![Selector::First, Selector::Last]),
        cut in -30_i64..30,
    ) {
        let read = |only_ends, cut| {
            let selectors = vec![selector];
            let grid = Grid::WHOLE;
            let bytes = 1 << 20;
            let grouping = Grouping { only_ends, selectors, grid, bytes, ..grouping.clone() };
            let selection = Selection { fields: vec!["f".into()], ..selection.clone() }.grouped(grouping);
            entries(&Evaluator::new(selection).unwrap().with_digest(Some(3)), &all, cut)
        };
        let values = |entries: Vec<Bytes>| {
            let mut found = Vec::new();
            for table in entries.iter().filter_map(|entry| decoded(entry).1) {
                for ((group, cells), field) in table.groups().iter().flat_map(|group| table.fields().iter().map(move |field| (group, field))) {
                    found.push((group.clone(), field.selected(selector, cells.start)));
                }
            }
            found
        };
        prop_assert_eq!(read(true, cut), read(true, i64::MIN));
        prop_assert_eq!(values(read(true, cut)), values(read(false, cut)));
    }

    #[test]
    fn an_extreme_has_the_time_of_the_picked_row(series in table(), selector in prop::sample::select(SELECTORS.to_vec())) {
        let grouping = Grouping { selectors: vec![selector], has_times: true, ..Grouping::new(Grid::WHOLE, Vec::new()) };
        let selection = Selection { fields: vec!["f".into()], ..Selection::default() }.grouped(grouping);
        let pick = Pick { selector, fields: Vec::new(), grid: Grid::WHOLE };
        let picked = answer(&selection, Output::Picked(pick), 0, &series).map(|content| match content {
            Content::Rows(rows) => rows.times[0],
            Content::Windows(_) => unreachable!(),
        });
        let found = entries(&Evaluator::new(selection).unwrap(), &[series], 0);
        let time = |entry| decoded(entry).1.unwrap().fields()[0].selected(selector, 0).unwrap().0;
        prop_assert_eq!(found.first().map(time), picked);
    }

    #[test]
    fn a_damaged_table_is_refused_or_can_be_read(
        all in vec(table(), 1..4),
        (selection, grouping) in selection(),
        (at, byte) in any::<(prop::sample::Index, u8)>(),
    ) {
        let grouping = Grouping { deviations: byte % 2 == 0, areas: byte % 3 == 0, ..grouping };
        let selection = selection.grouped(grouping.clone());
        for entry in entries(&Evaluator::new(selection).unwrap().with_digest(Some(1)), &all, 0) {
            let mut changed = entry.to_vec();
            let at = at.index(entry.len());
            changed[at] = byte;
            for bytes in [changed.into(), entry.slice(..at)] {
                let Ok(Ok(Some(mut table))) = EncodedAnswer::parse(&bytes).map(|answer| answer.table()) else { continue };
                let _ = (table.fits(&grouping), table.differences(&table));
                table.clear(&table.groups()[0].0.clone(), &(i64::MIN..i64::MAX));
            }
        }
    }
}

/// The table of the sums of `i` for these series, by rack and in windows of ten.
fn sums(all: &[&[(i64, i64)]], condition: Condition) -> Table {
    let series = |values: &&[(i64, i64)]| -> Series {
        values.iter().map(|(time, value)| (*time, [(1, Value::Integer(*value))].into())).collect()
    };
    let grouping = Grouping { sums: true, ..Grouping::new(Grid::new(10, 0), vec!["rack".into()]) };
    let selection = Selection { condition, ..Selection::default() }.grouped(grouping);
    let evaluator = Evaluator::new(selection).unwrap().with_digest(Some(7));
    decoded(&entries(&evaluator, &all.iter().map(series).collect::<Vec<_>>(), 0)[0]).1.unwrap()
}

#[test]
fn digests_tell_apart_what_aggregates_do_not() {
    let differences = |one: &Table, other: &Table| {
        one.differences(other)
            .into_iter()
            .map(|(start, group)| (start, group.to_vec()))
            .collect::<Vec<_>>()
    };
    let all = Condition::default;
    let table = sums(&[&[(1, 1), (11, 5)], &[(1, 9)], &[(1, 2)]], all());
    assert_eq!(differences(&table, &table), []);
    // Two series of a group swap their values.
    let swapped = sums(&[&[(1, 2), (11, 5)], &[(1, 9)], &[(1, 1)]], all());
    assert_eq!(table.fields(), swapped.fields());
    assert_eq!(differences(&table, &swapped), [(0, b"r0\0".to_vec())]);
    // These changes cancel out in any sum of times, values or their products, but the digest must
    // detect them.
    let [level, bent] =
        [[5, 5, 5], [6, 3, 6]].map(|[a, b, c]| sums(&[&[(1, a), (2, b), (3, c)]], all()));
    assert_eq!(differences(&level, &bent), [(0, b"r0\0".to_vec())]);
    // Each side has a window that the other lacks.
    let moved = sums(&[&[(1, 1)], &[(1, 9), (21, 5)], &[(1, 2)]], all());
    assert_eq!(differences(&table, &moved), [(10, b"r0\0".to_vec()), (20, b"r1\0".to_vec())]);
    // The condition rejects both values.
    let [one, other] = [1, 2].map(|value| {
        sums(&[&[(1, value)]], Condition::field("i", crate::select::Comparison::Less, 0_i64))
    });
    assert_eq!(differences(&one, &other), [(0, b"r0\0".to_vec())]);
}

#[test]
fn a_full_table_takes_further_series_of_its_groups() {
    let series: Series = (0..100).map(|time| (time, [(1, Value::Integer(1))].into())).collect();
    let tables = |tags| {
        let grouping = Grouping { bytes: 4_000, ..Grouping::new(Grid::new(1, 0), tags) };
        let selection = Selection::default().grouped(grouping);
        let found = entries(&Evaluator::new(selection).unwrap(), &vec![series.clone(); 6], 0);
        found.iter().map(|entry| decoded(entry).1.unwrap().series).collect::<Vec<_>>()
    };
    assert_eq!(tables(Vec::new()), [6]);
    assert_eq!(tables(vec!["host".into()]), [1; 6]);
}

#[test]
fn sums_of_integers_are_exact_beyond_their_type() {
    for value in [i64::MAX, i64::MIN] {
        let table = sums(&[&[(1, value), (2, value)], &[], &[(3, value)]], Condition::default());
        assert_eq!(table.fields()[0].sum(0), Sum::Integer(3 * i128::from(value)));
    }
}
