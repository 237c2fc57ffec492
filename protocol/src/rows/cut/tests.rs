//! Pieces of uneven rows keep every value, stay within their limit, and are not needlessly small.

use bytes::Bytes;
use proptest::{collection::vec, prelude::*};

use super::*;
use crate::{
    id::{FieldId, Version},
    point::{MAX_KEY_LEN, MAX_STRING_LEN},
    rows::Presence,
};

/// Rows with a single value. Fields with odd ids hold strings of `length` bytes.
fn write(time: i64, version: u64, field: u32, name_padding: usize, length: usize) -> Rows {
    let values = match field % 2 {
        0 => Values::Integer(vec![length as i64]),
        _ => Values::String(vec![vec![b'x'; length].into()]),
    };
    let name = Bytes::from(format!("{field}{}", "n".repeat(name_padding)));
    let column = Column { field: FieldId(field), name, present: Presence::all(1), values };
    Rows { times: vec![time], versions: vec![Version(version)], columns: vec![column] }
}

/// Mostly short values, a few long ones, and times with several versions.
fn uneven() -> impl Strategy<Value = Rows> {
    let length = prop_oneof![9 => 0_usize..8, 1 => 100_usize..900];
    let time = prop_oneof![3 => 0_i64..30, 1 => Just(7)];
    vec((time, 1_u64..6, 1_u32..9, length), 0..80).prop_map(|writes| {
        let one = |(time, version, field, length)| {
            write(time, version, field, if field > 6 { 150 } else { 0 }, length)
        };
        Rows::merge(writes.into_iter().map(one).collect())
    })
}

fn limit() -> impl Strategy<Value = Size> {
    let part = |most: usize| prop_oneof![1..most, Just(usize::MAX)];
    (part(12), part(60), part(3_000)).prop_map(|(rows, cells, bytes)| Size { rows, cells, bytes })
}

fn values(rows: &Rows) -> usize {
    rows.columns.iter().map(|column| column.present.count()).sum()
}

proptest! {
    #[test]
    fn cuts_fill_their_limit_and_keep_times_together(rows in uneven(), limit in limit(), skip in 0_i64..9) {
        let first = rows.times.partition_point(|time| *time < skip);
        let rows = rows.borrowed();
        let cuts = rows.cuts(first..rows.times.len(), limit);
        prop_assert!(cuts.iter().cloned().flatten().eq(first..rows.times.len()));
        for cut in &cuts {
            prop_assert!(rows.size(cut.clone()).fits(limit) || rows.times[cut.start] == rows.times[cut.end - 1]);
            let Some(next) = rows.times.get(cut.end) else { continue };
            prop_assert!(rows.times[cut.end - 1] < *next);
            prop_assert!(!rows.size(cut.start..rows.times.partition_point(|time| time <= next)).fits(limit));
        }
    }

    #[test]
    fn split_rows_have_each_value_once_and_only_a_single_value_is_too_large(rows in uneven(), limit in limit()) {
        let mut pieces = Vec::new();
        rows.for_each_piece(limit, |piece| pieces.push(piece.clone()));
        prop_assert!(pieces.is_sorted_by_key(|piece| piece.times.first().copied()));
        for piece in &pieces {
            let size = piece.borrowed().size(0..piece.len());
            prop_assert!(size.fits(limit) || values(piece) == 1);
            let names: usize = piece.columns.iter().map(head_bytes).sum();
            prop_assert!(piece.columns.len() <= 1 || size.bytes + names <= limit.bytes.saturating_add(limit.bytes / 4));
            let mut block = Vec::new();
            piece.encode(&mut block);
            prop_assert!(block.len() <= 64 + size.bytes * 6 / 5 + names);
            prop_assert_eq!(&Rows::decode(&block).unwrap(), piece);
        }
        prop_assert_eq!(pieces.iter().map(values).sum::<usize>(), values(&rows));
        prop_assert_eq!(Rows::merge(pieces), rows);
    }
}

#[test]
fn long_strings_and_long_names_fit_into_frames() {
    let shapes: [Vec<Rows>; 4] = [
        (0..2_000).map(|n| write(n, 1, 1, 0, if n < 9 { MAX_STRING_LEN } else { 5 })).collect(),
        (0..6).map(|n| write(0, 1, 2 * n + 1, 0, MAX_STRING_LEN)).collect(),
        (0..6).map(|n| write(0, n.into(), 2 * n + 1, 0, MAX_STRING_LEN)).collect(),
        (0..240).map(|n| write((n / 80).into(), 1, n % 80, MAX_KEY_LEN - 2, 1)).collect(),
    ];
    for rows in shapes.map(Rows::merge) {
        let pieces = rows.split(Size::FRAME).unwrap();
        for piece in &pieces {
            let mut block = Vec::new();
            piece.encode(&mut block);
            assert!(block.len() < MAX_PAYLOAD * 3 / 4);
        }
        assert!(pieces.len() < 12 && Rows::merge(pieces) == rows);
    }
}
