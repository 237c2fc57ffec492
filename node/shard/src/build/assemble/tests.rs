//! For any batches, the row groups have the winning values in order, and are cut by the rules.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use proptest::prelude::*;
use quorate_protocol::{
    batch::{Batch, Column, EncodedBatch, PartHeader, Presence, Selection, Values, encode_part},
    id::{FieldId, Version},
    point::Point,
    rows::Rows,
};

use super::*;
use crate::{
    format::block::{self, BlockScratch, BlockView, EncodeOptions, EncodingDensity},
    store::series_cache::SeriesCache,
    tests::support::{Cell, Content, SHARD, add_batch, add_rows, batch, cell},
    write::{
        identify::SeriesIdResolver,
        sort_by_series::{self, UnsortedRows},
    },
};

#[derive(Default)]
struct Collected(Vec<RowGroup>);

impl RowGroupSink for Collected {
    fn put(&mut self, group: RowGroup) -> Result<(), ShardError> {
        self.0.push(group);
        Ok(())
    }

    fn takes_bundles(&self) -> bool {
        false
    }

    fn put_bundles(&mut self, _: Vec<RowGroup>) -> Result<(), ShardError> {
        unreachable!("this sink takes none")
    }

    fn put_encoded(&mut self, _: EncodedGroup) -> Result<(), ShardError> {
        unreachable!("nothing here is encoded")
    }
}

fn cells() -> impl Strategy<Value = Vec<Cell>> {
    let parts = (0_u16..30, -9_i64..9, 0_u8..5, -3_i64..3);
    let cell = parts.prop_map(|(series, time, field, value)| cell(series, time, field, value));
    prop::collection::vec(cell, 1..60)
}

/// The row groups of some batches, and the keys by id.
fn assemble(
    batches: &[(u64, Vec<Cell>)],
    limits: RowGroupLimits,
) -> (Vec<RowGroup>, Vec<Bytes>, Content) {
    let batches: Vec<_> =
        batches.iter().map(|(version, cells)| batch(SHARD, *version, cells)).collect();
    assemble_encoded(&batches, limits)
}

fn assemble_encoded(
    batches: &[EncodedBatch],
    limits: RowGroupLimits,
) -> (Vec<RowGroup>, Vec<Bytes>, Content) {
    let mut unsorted = UnsortedRows::default();
    let mut model = Content::new();
    let cache = SeriesCache::new(0, &quorate_memory::Counter::new(0), true);
    let stripped = std::sync::OnceLock::new();
    let resolver = SeriesIdResolver::new(&cache, u64::MAX);
    for batch in batches {
        add_batch(&mut model, batch);
        unsorted.add_batch(
            batch.header().part.version,
            sort_by_series::read(batch, None, &stripped, &resolver).unwrap().unwrap(),
        );
    }
    let names = resolver.into_unknown();
    // The ids do not follow the order of arrival.
    let count = names.len() as u64;
    let ids: Vec<SeriesId> = (0..count).map(|number| count - number).collect();
    let sorted = unsorted.sort(&ids, 1, &|| ()).unwrap();
    let assemble =
        |range| sorted.assemble(range, RowGroupAssembler::new(Collected::default(), limits));
    let groups =
        sorted.ranges(1).into_iter().flat_map(|range| assemble(range).unwrap().0).collect();
    (groups, names.into_iter().rev().map(|series| series.key).collect(), model)
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(128))]
    #[test]
    fn row_groups_hold_exactly_the_winners(
        batches in prop::collection::vec((1_u64..6, cells()), 1..8),
        rows in 1_usize..9, bytes in 1_usize..3000,
    ) {
        let (groups, keys, model) = assemble(&batches, RowGroupLimits { rows, bytes });
        let mut found = Content::new();
        let mut values = 0;
        let mut last = (0, i64::MIN);
        let mut groups_of: BTreeMap<SeriesId, Vec<usize>> = BTreeMap::new();
        for group in &groups {
            let mut encoded = Vec::new();
            let options = EncodeOptions { density: EncodingDensity::Cheap, is_format_2: false, versions: None, lists: None };
            block::encode(std::slice::from_ref(group), options, &mut encoded, &mut BlockScratch::default());
            let view = BlockView::parse(&encoded).unwrap();
            prop_assert_eq!(&view.decode(None, &|_| true).unwrap(), group);
            for span in &group.spans {
                let part: Rows = group.rows_of(span.range());
                let (first, end) = part.time_range().unwrap();
                prop_assert!((span.series, first) > last, "a time was split, or order was lost");
                last = (span.series, end);
                groups_of.entry(span.series).or_default().push(group.spans.len());
                values += part.columns.iter().map(|c| c.present.count()).sum::<usize>();
                add_rows(&mut found, &keys[span.series as usize - 1], &part);
            }
        }
        prop_assert_eq!(values, found.len());
        prop_assert_eq!(found, model);
        for spans in groups_of.values().filter(|spans| spans.len() > 1) {
            prop_assert!(spans.iter().all(|count| *count == 1), "a packed series was split");
        }
    }
}

#[test]
fn small_series_share_groups_and_large_ones_have_their_own() {
    let limits = RowGroupLimits { rows: 3000, bytes: 1 << 20 };
    let mut batches = Vec::new();
    for part in 0..10 {
        let mut cells = Vec::new();
        for time in part * 700..(part + 1) * 700 {
            cells.push(cell(2, time, 0, time));
            let early = time % 700;
            if part < 3 && early < 400 {
                cells.extend([cell(1, early, 0, 1), cell(3, early, 1, 1)]);
            }
        }
        batches.push((1 + part as u64, cells));
    }
    let (groups, keys, model) = assemble(&batches, limits);
    let shapes: Vec<Vec<usize>> = groups
        .iter()
        .map(|group| group.spans.iter().map(|span| span.rows.len()).collect())
        .collect();
    let solo = shapes.iter().filter(|spans| spans.len() == 1 && spans[0] >= SOLO_ROWS);
    assert_eq!(solo.clone().map(|spans| spans[0]).sum::<usize>(), 7000, "{shapes:?}");
    assert!(solo.clone().all(|spans| spans[0] <= 3000), "{shapes:?}");
    let small: BTreeSet<usize> =
        shapes.iter().flatten().copied().filter(|rows| *rows < SOLO_ROWS).collect();
    assert_eq!(small, BTreeSet::from([400]), "{shapes:?}");
    let rows: usize = shapes.iter().flatten().sum();
    assert_eq!((keys.len(), rows), (3, 7800));
    assert_eq!(model.len(), 7800);
}

#[test]
fn long_strings_beside_many_short_ones_keep_their_groups_small() {
    let part = |series: &str, rows: i64, length: usize| {
        let mut batch = Batch::new();
        for time in 0..rows {
            let point = Point::builder("log").tag("of", series).field("text", "x".repeat(length));
            batch.push(&point.at(time).unwrap());
        }
        let id = |_: &[u8], _: &[u8], _| Some(FieldId(1));
        EncodedBatch::parse(
            encode_part(&batch, &PartHeader::default(), Selection::All, &id).unwrap(),
        )
        .unwrap()
    };
    let limits = RowGroupLimits { rows: 8192, bytes: 64 << 10 };
    let (groups, ..) =
        assemble_encoded(&[part("short", 5_000, 1), part("long", 100, 8_000)], limits);
    let bytes = |group: &RowGroup| group.rows_of(0..group.times.len()).approximate_bytes();
    assert!(groups.iter().all(|group| bytes(group) <= 2 * limits.bytes));
}

#[test]
fn series_from_two_blocks_of_many_measurements_still_share_their_groups() {
    const SERIES: u32 = 200;
    // Each series has one row in each block, and a field of its own. The blocks have no field in
    // common.
    let block = |time: u32| {
        let column = |series: u32| {
            let mut present = Presence::all(0);
            (0..SERIES).for_each(|row| present.push(row == series));
            let values = Values::Integer(vec![series.into(); SERIES as usize]);
            Column { field: FieldId(time * SERIES + series), name: "v".into(), present, values }
        };
        let times = vec![time.into(); SERIES as usize];
        let versions = vec![Version(1); SERIES as usize];
        RowSource::of_rows(Rows { times, versions, columns: (0..SERIES).map(column).collect() })
    };
    let mut sources = RowSourceTable::default();
    let blocks = [0, 1].map(|time| sources.add(block(time)));
    let mut assembler =
        RowGroupAssembler::new(Collected::default(), RowGroupLimits::of(&Config::default()));
    for series in 0..SERIES {
        assembler.begin(&mut sources, SeriesId::from(series) + 1).unwrap();
        for block in blocks {
            assembler.add(&mut sources, block, series..series + 1).unwrap();
        }
    }
    let groups = assembler.finish(&mut sources).unwrap().0;
    assert_eq!(groups.iter().map(|group| group.spans.len()).collect::<Vec<_>>(), [128, 72]);
    let values =
        groups.iter().flat_map(|group| &group.columns).map(|column| column.present.count());
    assert_eq!(values.sum::<usize>(), 400);
}

#[test]
fn a_packed_group_ends_when_it_becomes_sparse() {
    // 100 series of 20 rows each have the fields that `field_of` gives them.
    let rows_of_groups = |field_of: fn(u32) -> u32| {
        let mut sources = RowSourceTable::default();
        let mut assembler =
            RowGroupAssembler::new(Collected::default(), RowGroupLimits::of(&Config::default()));
        for series in 0..100 {
            let times: Vec<i64> = (0..20).collect();
            let column = Column {
                field: FieldId(field_of(series)),
                name: "v".into(),
                present: Presence::all(20),
                values: Values::Integer(times.clone()),
            };
            let rows = Rows { times, versions: vec![Version(1); 20], columns: vec![column] };
            let source = sources.add(RowSource::of_rows(rows));
            assembler.begin(&mut sources, SeriesId::from(series) + 1).unwrap();
            assembler.add(&mut sources, source, 0..20).unwrap();
        }
        let groups = assembler.finish(&mut sources).unwrap().0;
        groups.iter().map(|group| group.times.len()).collect::<Vec<_>>()
    };

    assert_eq!(rows_of_groups(|series| series), [260, 260, 260, 260, 260, 260, 260, 180]);
    assert_eq!(rows_of_groups(|series| series / 10), [1_600, 400]);
    assert_eq!(rows_of_groups(|series| series % 4), [2_000]);
}

#[test]
fn a_long_series_is_cut_at_the_ends_of_weeks_into_groups_of_a_thousand_rows_or_more() {
    let lengths = |weekly: u32, weeks: u32| {
        let monday = group_bounds(0, WEEK).1;
        let rows = (weekly * weeks) as usize;
        let step = WEEK.cast_signed() / i64::from(weekly);
        let times: Vec<_> = (0..).take(rows).map(|row| monday + row * step).collect();
        let present = Presence::all(rows);
        let values = Values::Integer(times.clone());
        let columns = vec![Column { field: FieldId(1), name: "v".into(), present, values }];
        let mut sources = RowSourceTable::default();
        let source = sources.add(RowSource::of_rows(Rows {
            times,
            versions: vec![Version(1); rows],
            columns,
        }));
        let limits = RowGroupLimits::dense(&Config::default());
        let mut assembler = RowGroupAssembler::new(Collected::default(), limits).by_weeks(true);
        assembler.begin(&mut sources, 1).unwrap();
        for piece in [0..700, 700..weekly * weeks] {
            assembler.add(&mut sources, source, piece).unwrap();
        }
        let groups = assembler.finish(&mut sources).unwrap().0;
        groups.iter().map(|group| group.times.len()).collect::<Vec<_>>()
    };
    assert_eq!(lengths(504, 5), [1_008, 1_008, 504]);
    assert_eq!(lengths(100, 12), [1_200], "the rest would be tiny");
    assert_eq!(lengths(4_000, 13), [4_000; 13]);
    assert_eq!(lengths(20_000, 1), [10_000; 2]);
}
