//! Blocks decode to the groups that they were made of, and damaged blocks give errors.

use bytes::Bytes;
use proptest::prelude::*;
use quorate_protocol::{
    batch::{Column, Presence, Values},
    id::{FieldId, Version},
    point::{MAX_TIME, MIN_TIME, Value},
    schema::FieldType,
};

use super::*;

mod damage;
mod groups;
mod summaries;
mod vectors;

use groups::*;

fn encoded(group: &RowGroup, table: Option<&VersionTable>, density: EncodingDensity) -> Vec<u8> {
    let mut out = b"before".to_vec();
    let versions = table.map(|table| table as &dyn VersionIndex);
    let options = EncodeOptions { density, is_format_2: false, versions, lists: None };
    encode(std::slice::from_ref(group), options, &mut out, &mut BlockScratch::default());
    out.split_off(6)
}

fn density(dense: bool) -> EncodingDensity {
    if dense { EncodingDensity::Dense } else { EncodingDensity::Cheap }
}

fn everything(_: &ColumnHead) -> bool {
    true
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn an_excerpt_has_the_wanted_rows_of_the_whole_block(
        (mut group, dense) in (group(), any::<bool>()),
        (from, len, column) in (0..40_i64, 0..400_i64, any::<prop::sample::Index>()),
        series in prop::option::of(any::<u64>()),
        only in prop::option::of(prop_oneof![Just(SeriesEnd::Oldest), Just(SeriesEnd::Newest)]),
    ) {
        group.times = group.spans.iter().flat_map(|span| 0..span.rows.len() as i64).collect();
        let block = encoded(&group, None, density(dense));
        let column = group.columns.swap_remove(column.index(group.columns.len()));
        let is_wanted = |head: &ColumnHead| (head.field, head.kind) == (column.field, column.kind());
        let ids = group.spans.iter().map(|span| span.series).enumerate();
        let series = series.map(|bits| ids.filter(|(at, _)| bits >> (at % 64) & 1 == 1).map(|(_, id)| id).collect());
        let wanted = WantedRows { series, times: from..from + len, only };
        let view = BlockView::parse(&block).unwrap();
        let excerpt = view.decode_for(&mut LastTimes::default(), Some(&wanted), None, &is_wanted).unwrap();
        for span in &group.spans {
            let is_listed = wanted.series.as_ref().is_none_or(|ids| ids.contains(&span.series));
            let rows = span.range().filter(|_| is_listed);
            let rows = rows.filter(|row| wanted.times.contains(&group.times[*row]));
            let mut rows: Vec<_> = rows.map(|row| (group.times[row], column.get(row))).collect();
            match only.filter(|_| column.present.is_all()) {
                Some(SeriesEnd::Oldest) => rows.truncate(1),
                Some(SeriesEnd::Newest) => rows = Vec::from_iter(rows.pop()),
                None => {}
            }
            let found = excerpt.span_of(span.series).into_iter().flatten();
            let found = found.map(|row| (excerpt.times[row], excerpt.columns.first().and_then(|column| column.get(row))));
            prop_assert_eq!(found.collect::<Vec<_>>(), rows);
        }
    }

    #[test]
    fn groups_come_back_as_they_were(
        group in group(),
        dense in any::<bool>(),
        shared in any::<bool>(),
    ) {
        let table = VersionTable::new(group.versions.clone());
        let table = shared.then_some(&table);
        let block = encoded(&group, table, density(dense));
        let view = BlockView::parse(&block).unwrap();
        prop_assert_eq!(view.spans(), &group.spans[..]);
        prop_assert_eq!(view.rows(), group.times.len());
        let (first, last) = view.time_range();
        prop_assert_eq!(Some(&first), group.times.iter().min());
        prop_assert_eq!(Some(&last), group.times.iter().max());
        prop_assert_eq!(view.decode(table, &everything).unwrap(), group.clone());
        // Columns that are not wanted are left out.
        let some = view.decode(table, &|head| head.field.0 % 2 == 0).unwrap();
        let even: Vec<Column> =
            group.columns.iter().filter(|column| column.field.0 % 2 == 0).cloned().collect();
        prop_assert_eq!(some, RowGroup { columns: even, ..group });
    }

    #[test]
    fn tables_come_back_as_they_were(
        (first, gaps) in (any::<u64>(), prop::collection::vec(0_u64..5_000_000_000, 1..300)),
        dense in any::<bool>(),
    ) {
        let mut version = first;
        let versions = gaps.iter().map(|gap| {
            version = version.wrapping_add(*gap);
            Version(version)
        });
        let table = VersionTable::new(versions.collect());
        prop_assert!(table.versions().is_sorted_by(|a, b| a < b));
        let mut bytes = Vec::new();
        table.encode(density(dense), &mut bytes);
        prop_assert_eq!(VersionTable::decode(&bytes), Ok(table));
        bytes[first as usize % (gaps.len() + 8).min(10)] ^= 1;
        prop_assert!(VersionTable::decode(&bytes).is_err());
    }
}

#[test]
fn a_version_that_is_not_in_the_table_makes_the_block_bring_its_own() {
    let mut group = solo(vec![1.0, 2.0]);
    group.versions = vec![Version(3), Version(9)];
    let table = VersionTable::new(vec![Version(3), Version(4)]);
    let block = encoded(&group, Some(&table), EncodingDensity::Cheap);
    assert_eq!(BlockView::parse(&block).unwrap().versions(None).unwrap(), group.versions);
}

#[test]
fn a_block_with_shared_versions_needs_the_table_it_was_made_with() {
    let group = solo(vec![1.0, 2.0]);
    let table = VersionTable::new((0..3).map(Version).collect());
    let block = encoded(&group, Some(&table), EncodingDensity::Cheap);
    let view = BlockView::parse(&block).unwrap();
    assert_eq!(view.versions(Some(&table)).unwrap(), group.versions);
    assert_eq!(view.versions(None), Err(InvalidBlock::NoVersionTable));
    let short = VersionTable::new(vec![Version(0)]);
    assert!(matches!(view.versions(Some(&short)), Err(InvalidBlock::Invalid(_))));
}

#[test]
fn spans_are_found_and_cut_out() {
    let mut group = solo(vec![1.0, 2.0, 3.0]);
    group.spans = vec![SeriesSpan { series: 4, rows: 0..1 }, SeriesSpan { series: 7, rows: 1..3 }];
    let mut column = Column::new(FieldId(2), Bytes::from_static(b"w"), FieldType::Boolean);
    column.push_absent();
    column.push_absent();
    column.present.push(true);
    assert!(column.values.push(Value::Boolean(true)));
    group.columns.push(column);
    assert_eq!(group.span_of(5), None);
    assert_eq!(group.span_of(7), Some(1..3));
    let rows = group.rows_of(1..3);
    assert_eq!((rows.times.len(), rows.columns.len()), (2, 2));
    assert_eq!(group.rows_of(0..1).columns.len(), 1);
}

/// Checks the sizes for which the format was chosen, with one day of one series.
#[test]
fn dense_random_walks_are_small() {
    let mut state = 0x9e37_79b9_7f4a_7c15_u64;
    let mut level = 50_i32;
    let walk: Vec<f64> = (0..8640)
        .map(|_| {
            // The sum of four dice is roughly normally distributed.
            let mut step = 0;
            for _ in 0..4 {
                state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
                step += (state >> 33) as i32 % 10;
            }
            level = (level * 10 + (step - 18) * 3).clamp(0, 1000) / 10;
            f64::from(level)
        })
        .collect();
    let len = walk.len();
    let group = solo(walk);
    let bytes = |density| encoded(&group, None, density).len();
    let cheap = bytes(EncodingDensity::Cheap);
    let dense = bytes(EncodingDensity::Dense);
    assert!(dense * 100 < len * 45, "{dense} bytes for {len} rows");
    assert!(cheap * 100 < len * 90, "{cheap} bytes for {len} rows");
}
