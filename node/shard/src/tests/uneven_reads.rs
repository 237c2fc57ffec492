//! Reads of uneven rows give items that fit into frames, and the answers that the joined rows give.

use std::ops::Range;

use quorate_protocol::{
    batch::{Batch, EncodedBatch, PartHeader, Selection as Parts, encode_part},
    frame::MAX_PAYLOAD,
    id::{FieldId, Version},
    point::{MAX_STRING_LEN, Point},
    select::{self, Evaluator, Grid, Grouping, Output, Pick, Selection, Selector},
};

use super::{
    select::{answers, expected, expected_tables, model_of, tables},
    support::{
        Content, Journal, SHARD, add_rows, assert_content, batch, cell, fold, open, scratch,
    },
};
use crate::{Config, ScanFilter, TimeSlice};

/// A string for each time, field and length.
fn texts(version: u64, values: impl IntoIterator<Item = (i64, u32, usize)>) -> EncodedBatch {
    let mut batch = Batch::new();
    for (time, field, length) in values {
        let point = Point::builder("app").field(format!("f{field}"), "x".repeat(length));
        batch.push(&point.at(time).unwrap());
    }
    let header = PartHeader { shard: SHARD, version: Version(version), ..PartHeader::default() };
    let id = |_: &[u8], field: &[u8], _| {
        Some(FieldId(std::str::from_utf8(&field[1..]).ok()?.parse::<u32>().ok()? + 1))
    };
    EncodedBatch::parse(encode_part(&batch, &header, Parts::All, &id).unwrap()).unwrap()
}

#[test]
fn long_strings_among_short_ones_are_read_in_items_that_fit_into_frames() {
    for fields in [1, 100] {
        let dir = scratch();
        // Large blocks stand for those that earlier versions have cut by the average row.
        let config = Config { block_bytes: 16 << 20, ..Config::default() };
        let store = open(config, dir.path());
        let mut journal = Journal::default();

        let short = (0..1_000).map(|n| (10 * i64::from(n), n % fields, 5));
        journal.append(&store, SHARD, texts(1, short));
        for n in 1..6 {
            journal.append(&store, SHARD, texts(2, [(5_000 + i64::from(n), 0, MAX_STRING_LEN)]));
        }

        for _ in ["fresh", "stored"] {
            for takes_bundles in [false, true] {
                let filter = ScanFilter { takes_bundles, ..ScanFilter::default() };
                let mut found = Content::new();
                for item in store.scan(SHARD, filter).unwrap().map(Result::unwrap) {
                    let mut block = Vec::new();
                    item.rows.encode(&mut block);
                    assert!(block.len() < MAX_PAYLOAD * 3 / 4);
                    add_rows(&mut found, &item.key, &item.rows);
                }
                assert_content(&found, &journal.content(SHARD));
            }

            // An answer that was cut names the times that remain.
            let mut rest = Some(i64::MIN..i64::MAX);
            let mut windows = 0;
            while let Some(Range { start: from, end: to }) = rest {
                let output = Output::Windows(Grid::new(1, 0));
                let selection = Selection { output, from, to, ..Selection::default() };
                let answer = answers(&store, &Evaluator::new(selection).unwrap(), None).remove(0);
                let mut entry = Vec::new();
                answer.encode(&mut entry);
                assert!(entry.len() < MAX_PAYLOAD);

                let select::Content::Windows(fields) = answer.content else { panic!("rows") };
                windows += fields.iter().map(|field| field.windows.len()).sum::<usize>();
                rest = answer.rest;
            }
            assert_eq!(windows, 1_005);

            fold(&store, SHARD).unwrap();
        }
    }
}

#[test]
fn sparse_fields_are_reduced_alike_in_fresh_rows_and_in_runs() {
    let dir = scratch();
    let config = Config { block_rows: 32, ..Config::default() };
    let store = open(config, dir.path());
    let mut journal = Journal::default();

    let selections = [Grid::WHOLE, Grid::new(70, 3)].into_iter().flat_map(|grid| {
        let named: Vec<_> = (0..60).map(|n| format!("f{n}").into()).collect();
        let picks =
            [(Selector::Last, named), (Selector::Max, Vec::new())].map(|(selector, fields)| {
                Output::Picked(Pick { selector, fields, grid: grid.clone() })
            });
        let outputs = picks.into_iter().chain([Output::Windows(grid.clone())]);
        let by_series =
            outputs.map(|output| Selection { output, from: 20, ..Selection::default() });
        let grouping = Grouping { sums: true, ..Grouping::new(grid, Vec::new()) };
        by_series.chain([Selection::default().grouped(grouping)])
    });
    let evaluators = selections
        .map(|selection| Evaluator::new(selection).unwrap().with_digest(Some(5)))
        .collect::<Vec<_>>();

    for version in 1..5_i64 {
        // Each write overlaps the earlier ones, shares some times with them, and replaces some of
        // their values.
        let one =
            |n: i64| cell((n % 2) as u16, n * version % 401, (n / 2 * 7 % 60) as u8, n + version);
        let cells: Vec<_> = (0..300).map(one).collect();
        journal.append(&store, SHARD, batch(SHARD, version.cast_unsigned(), &cells));
        if version % 2 == 0 {
            fold(&store, SHARD).unwrap();
        }

        let model = model_of(&journal);
        for evaluator in &evaluators {
            if evaluator.selection().grouping.is_some() {
                let found = tables(&store, evaluator, TimeSlice::default).concat();
                assert!(found == expected_tables(&model, evaluator), "{evaluator:?}");
            } else {
                assert!(
                    answers(&store, evaluator, None) == expected(&model, evaluator),
                    "{evaluator:?}"
                );
            }
        }
    }
}
