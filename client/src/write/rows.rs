//! Selects and splits the rows of a batch.
//!
//! Invariant: two rows with the same series and time always stay in one part, because the later row
//! must win.

use std::{
    collections::{BTreeSet, HashSet},
    mem::take,
};

use quorate_protocol::batch::{Batch, MeasurementBuilder};

use crate::{error::RowId, write::route::RowSelection};

/// A part with at most this many fields of one measurement is never split because of its number of
/// fields.
const MAX_NARROW_FIELDS: usize = 256;
/// A part with more than `MAX_NARROW_FIELDS` fields may have at most this many cells (rows times
/// fields) per actual value.
const CELLS_PER_VALUE: usize = 8;

/// Splits a selection so that the rows of each piece have few fields in total, or mostly the same
/// fields.
///
/// A part has a cell for each of its rows and fields. If thousands of rows each have a field of
/// their own, a single part would cost the client and the nodes the square of that number.
pub(super) fn narrow(batch: &Batch, selection: RowSelection) -> Vec<RowSelection> {
    let mut pieces = vec![selection];
    for (index, measurement) in batch.measurements().iter().enumerate() {
        if pieces[0][index].is_empty() || !is_sparse(measurement) {
            continue;
        }
        let groups = by_fields(measurement, take(&mut pieces[0][index]));
        let count = pieces.len().max(groups.len());
        pieces.resize_with(count, || vec![Vec::new(); batch.measurements().len()]);
        pieces.iter_mut().zip(groups).for_each(|(piece, rows)| piece[index] = rows);
    }
    pieces
}

const fn is_too_wide(rows: usize, fields: usize, values: usize) -> bool {
    fields > MAX_NARROW_FIELDS && rows.saturating_mul(fields) > CELLS_PER_VALUE * values
}

fn is_sparse(measurement: &MeasurementBuilder) -> bool {
    let used =
        || measurement.columns().iter().map(|column| column.len()).filter(|values| *values > 0);
    measurement.columns().len() > MAX_NARROW_FIELDS
        && is_too_wide(measurement.len(), used().count(), used().sum())
}

/// Divides some rows of a measurement into sets that each have few fields in total, or mostly the
/// same fields.
fn by_fields(measurement: &MeasurementBuilder, mut rows: Vec<u32>) -> Vec<Vec<u32>> {
    let places: Vec<_> =
        measurement.rows().map(|(_, series, time)| (series.index() as usize, time)).collect();
    let mut fields = vec![Vec::new(); places.len()];
    let mut first_field = vec![usize::MAX; measurement.series_count()];
    for (field, column) in measurement.columns().iter().enumerate() {
        for row in column.rows() {
            fields[row].push(field);
            first_field[places[row].0] = field.min(first_field[places[row].0]);
        }
    }

    // Sort so that series with the same fields are adjacent. Each series stays in time order, so
    // its parts do not overlap.
    let place = |row: &u32| places[*row as usize];
    rows.sort_by_key(|row| (first_field[place(row).0], place(row)));

    let mut groups = Vec::new();
    let mut group = Vec::new();
    let mut taken = BTreeSet::<usize>::new();
    let mut points = 0;
    let mut values = 0;
    for point in rows.chunk_by(|a, b| place(a) == place(b)) {
        let own: BTreeSet<usize> =
            point.iter().flat_map(|row| &fields[*row as usize]).copied().collect();
        let width = taken.len() + own.iter().filter(|field| !taken.contains(*field)).count();
        if is_too_wide(points + 1, width, values + own.len()) {
            groups.push(take(&mut group));
            taken = BTreeSet::new();
            points = 0;
            values = 0;
        }

        group.extend_from_slice(point);
        points += 1;
        values += own.len();
        taken.extend(own);
    }

    groups.push(group);
    for rows in &mut groups {
        rows.sort_unstable();
    }
    groups
}

/// Cuts a selection into pieces of at most `limit` rows, but never between two rows of the same
/// series and time, since the later of those must win within one part.
pub(super) fn split(batch: &Batch, selection: RowSelection, limit: usize) -> Vec<RowSelection> {
    let total: usize = selection.iter().map(Vec::len).sum();
    if total <= limit {
        return vec![selection];
    }
    let empty = || vec![Vec::new(); selection.len()];
    let mut pieces = Vec::new();
    let mut piece = empty();
    let mut count = 0;
    for (index, rows) in selection.iter().enumerate() {
        let places: Vec<_> =
            batch.measurements()[index].rows().map(|(_, series, time)| (series, time)).collect();
        let mut rows = rows.clone();
        rows.sort_by_key(|row| (places[*row as usize], *row));
        for equal in rows.chunk_by(|a, b| places[*a as usize] == places[*b as usize]) {
            if count > 0 && count + equal.len() > limit {
                pieces.push(std::mem::replace(&mut piece, empty()));
                count = 0;
            }
            piece[index].extend_from_slice(equal);
            count += equal.len();
        }
    }
    pieces.push(piece);
    for piece in &mut pieces {
        for rows in piece {
            rows.sort_unstable();
        }
    }
    pieces
}

/// Returns these rows of a measurement, plus all rows with the same series and time as one of them,
/// ascending.
pub(super) fn with_duplicates(
    measurement: &MeasurementBuilder,
    rows: impl Iterator<Item = usize>,
) -> Vec<usize> {
    let mut rows = rows.peekable();
    if rows.peek().is_none() {
        return Vec::new();
    }
    let places: Vec<_> = measurement.rows().map(|(_, series, time)| (series, time)).collect();
    let wanted: HashSet<_> = rows.map(|row| places[row]).collect();
    (0..places.len()).filter(|row| wanted.contains(&places[*row])).collect()
}

/// Partitions a selection into the rows whose time passes a test, and the other rows.
pub(super) fn by_time(
    batch: &Batch,
    selection: &RowSelection,
    passes: impl Fn(i64) -> bool,
) -> (RowSelection, RowSelection) {
    let of = |(measurement, rows): (&MeasurementBuilder, &Vec<u32>)| -> (Vec<u32>, Vec<u32>) {
        let times: Vec<i64> = measurement.rows().map(|(_, _, time)| time).collect();
        rows.iter().copied().partition(|row| passes(times[*row as usize]))
    };
    batch.measurements().iter().zip(selection).map(of).unzip()
}

pub(super) fn row_ids(selection: &RowSelection) -> Vec<RowId> {
    let of = |(measurement, rows): (u32, &Vec<u32>)| {
        let rows = rows.clone();
        rows.into_iter().map(move |row| RowId { measurement, row })
    };
    (0u32..).zip(selection).flat_map(of).collect()
}

/// Builds a selection from these row ids.
pub(crate) fn selection<'r>(batch: &Batch, rows: impl Iterator<Item = &'r RowId>) -> RowSelection {
    let mut selection = vec![Vec::new(); batch.measurements().len()];
    for row in rows {
        if let Some(of) = selection.get_mut(row.measurement as usize) {
            of.push(row.row);
        }
    }
    for rows in &mut selection {
        rows.sort_unstable();
    }
    selection
}

pub(super) fn all_rows(batch: &Batch) -> Vec<RowId> {
    let rows = batch.rows_iter();
    rows.map(|(measurement, row, _, _)| RowId { measurement: measurement as u32, row }).collect()
}

#[cfg(test)]
mod tests {
    use quorate_protocol::point::{Point, Value};

    use super::*;

    fn batch(times: &[i64]) -> Batch {
        let mut batch = Batch::new();
        for time in times {
            let point = Point::builder("m").field("f", Value::Float(1.0)).at(*time);
            batch.push(&point.unwrap());
        }
        batch
    }

    #[test]
    fn pieces_hold_every_row_once_and_keep_equal_places_together() {
        let batch = batch(&[1, 2, 1, 3, 2, 1]);
        let pieces = split(&batch, vec![(0..6).collect()], 2);
        assert_eq!(pieces, vec![vec![vec![0, 2, 5]], vec![vec![1, 4]], vec![vec![3]]]);
    }

    #[test]
    fn rows_with_fields_of_their_own_go_into_narrow_pieces() {
        let pieces_of = |series: fn(usize) -> usize| {
            let mut batch = Batch::new();
            for n in 0..1_000 {
                let point = Point::builder("m").tag("id", series(n).to_string());
                batch.push(&point.field(format!("f{n}"), Value::Float(1.0)).at(1).unwrap());
            }
            narrow(&batch, vec![(0..1_000).collect()])
        };
        let pieces = pieces_of(|n| n);
        assert_eq!(
            pieces.iter().map(|piece| piece[0].len()).collect::<Vec<_>>(),
            [256, 256, 256, 232]
        );
        assert!(pieces.concat().concat().into_iter().eq(0..1_000));
        assert_eq!(pieces_of(|_| 0).len(), 1, "the rows of one point stay together");
    }

    #[test]
    fn rows_of_one_place_cannot_be_cut() {
        // A result of one piece shows the caller that the rows cannot be split further.
        assert_eq!(split(&batch(&[7, 7]), vec![vec![0, 1]], 1).len(), 1);
    }
}
