//! Encodes one measurement of a part: its name, series, times and field values.
//!
//! Invariant: a series, tag, tag value or field is written only if a row of the part uses it.

use super::{plan::EncodingPlan, tags};
use crate::{
    batch::{
        FieldColumn, MeasurementBuilder, Presence, Values,
        codec::{
            column::{self, ColumnHeader},
            packed, put_bytes, put_varint, times,
        },
    },
    id::FieldId,
};

/// A scratch table that is indexed by series or by tag value. A reused batch has far more series
/// and tag values than one part uses, so clearing the whole table would be slow. Instead, each
/// caller clears only the entries that it has set.
#[derive(Default)]
pub(super) struct ScratchIndex(Vec<u32>);

impl ScratchIndex {
    /// Returns at least `len` zeros. The caller must reset every entry that it changes.
    pub(super) fn zeros(&mut self, len: usize) -> &mut [u32] {
        if self.0.len() < len {
            self.0 = vec![0; len + len / 8];
        }
        &mut self.0
    }
}

/// Buffers that are reused.
#[derive(Default)]
pub(super) struct EncodeScratch {
    pub(super) integers: Vec<i64>,
    pub(super) places: ScratchIndex,
    pub(super) dictionary: Vec<u32>,
    /// For each row of the batch, the position of its value in the current column plus 1, or 0 if
    /// it has none. All entries are 0 between uses.
    positions: Vec<u32>,
    fields: Vec<u8>,
    column: column::ColumnScratch,
}

pub(super) fn block(
    out: &mut Vec<u8>,
    measurement: &MeasurementBuilder,
    plan: &EncodingPlan,
    columns: &[(FieldId, &FieldColumn)],
    scratch: &mut EncodeScratch,
) {
    put_bytes(out, measurement.escaped_name());
    tags::write(out, measurement, &plan.series, scratch);
    packed::encode(out, &plan.counts);
    times::encode(out, &plan.times, &plan.counts, &mut scratch.integers);
    fields(out, measurement, plan, columns, scratch);
}

fn fields(
    out: &mut Vec<u8>,
    measurement: &MeasurementBuilder,
    plan: &EncodingPlan,
    columns: &[(FieldId, &FieldColumn)],
    scratch: &mut EncodeScratch,
) {
    let mut count = 0;
    scratch.fields.clear();
    scratch.positions.resize(measurement.len(), 0);
    for (field, column) in columns {
        let (present, values) = gather(column, plan, &mut scratch.positions);
        if values.is_empty() {
            continue;
        }
        count += 1;
        let head = ColumnHeader { field: *field, name: column.name(), present: &present };
        column::encode(&mut scratch.fields, &head, &values, &mut scratch.column);
    }
    put_varint(out, count);
    out.extend_from_slice(&scratch.fields);
}

/// Collects a column's values in the order of the part's rows. Returns which rows have a value, and
/// those values.
fn gather(column: &FieldColumn, plan: &EncodingPlan, positions: &mut [u32]) -> (Presence, Values) {
    let store = &column.store;
    let rows = plan.times.len();
    if store.rows().is_none() && plan.starts.is_none() {
        let filled = store.values().len();
        let present = |row: &&u32| (**row as usize) < filled;
        if filled == positions.len() || plan.order.iter().all(|row| present(&row)) {
            let each = plan.order.iter().map(|row| *row as usize);
            return (Presence::all(rows), pick(store.values(), each, rows));
        }
    }

    match store.rows() {
        None => {
            (1_u32..).zip(&mut *positions).take(store.values().len()).for_each(|(at, p)| *p = at)
        }
        Some(named) => (1_u32..).zip(named).for_each(|(at, row)| positions[*row as usize] = at),
    }

    let mut present = Presence::all(0);
    let mut picked = Vec::with_capacity(rows);
    for row in 0..rows {
        let sources = match &plan.starts {
            None => row..row + 1,
            Some(starts) => starts[row] as usize..starts[row + 1] as usize,
        };
        let sources = plan.order[sources].iter().rev();
        let found = sources.map(|row| positions[*row as usize]).find(|position| *position != 0);
        present.push(found.is_some());
        picked.extend(found.map(|position| position as usize - 1));
    }

    match store.rows() {
        None => positions[..store.values().len()].fill(0),
        Some(named) => named.iter().for_each(|row| positions[*row as usize] = 0),
    }
    let count = picked.len();
    (present, pick(store.values(), picked.into_iter(), count))
}

/// The values at these positions, all of which exist.
fn pick(values: &Values, at: impl Iterator<Item = usize>, count: usize) -> Values {
    fn each<T: Clone>(values: &[T], at: impl Iterator<Item = usize>, count: usize) -> Vec<T> {
        let mut out = Vec::with_capacity(count);
        out.extend(at.map(|at| values[at].clone()));
        out
    }
    match values {
        Values::Float(values) => Values::Float(each(values, at, count)),
        Values::Integer(values) => Values::Integer(each(values, at, count)),
        Values::Unsigned(values) => Values::Unsigned(each(values, at, count)),
        Values::Boolean(values) => Values::Boolean(each(values, at, count)),
        Values::String(values) => Values::String(each(values, at, count)),
    }
}
