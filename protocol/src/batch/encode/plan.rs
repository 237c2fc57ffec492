//! Plans the encoding of one measurement: which rows of the batch go into the part, and in which
//! order.
//!
//! Invariant: series are in order of first appearance, and times strictly ascend within a series.
//! Rows of the batch with the same series and time are combined into one *output row* of the part.
//! They stay in insertion order, so that the later value wins.

use super::{EncodeError, write::ScratchIndex};
use crate::{
    batch::{
        FieldColumn, MeasurementBuilder,
        measurement::{BatchRowKey, SeriesRef},
    },
    id::FieldId,
};

#[derive(Default)]
pub(super) struct EncodingPlan {
    /// The series of the part.
    pub(super) series: Vec<u32>,
    /// The number of output rows of each series.
    pub(super) counts: Vec<i64>,
    /// The time of each output row.
    pub(super) times: Vec<i64>,
    /// The rows of the batch, in output order.
    pub(super) order: Vec<u32>,
    /// The offset in `order` at which each output row begins, followed by the total length. It is
    /// `None` if each output row comes from exactly one row of the batch.
    pub(super) starts: Option<Vec<u32>>,
    /// The length of all keys.
    pub(super) key_bytes: usize,
    /// Scratch buffers: `rows` holds the selected rows in batch order, and `next` holds the next
    /// free position of each series in `order`.
    rows: Vec<u32>,
    next: Vec<usize>,
}

impl EncodingPlan {
    /// Plans which rows of `measurement` to encode and in which order, overwriting the previous
    /// plan. Returns false if there is no row to encode.
    pub(super) fn make(
        &mut self,
        measurement: &MeasurementBuilder,
        selected: Option<&[u32]>,
        columns: &[(FieldId, &FieldColumn)],
        places: &mut ScratchIndex,
    ) -> Result<bool, EncodeError> {
        select_rows(measurement, selected, columns, &mut self.rows)?;
        if self.rows.is_empty() {
            return Ok(false);
        }
        self.series.clear();
        self.counts.clear();
        self.times.clear();
        self.starts = None;
        self.group(measurement, places);
        self.key_bytes =
            self.series.iter().map(|series| measurement.series_key(SeriesRef(*series)).len()).sum();
        if !self.sort(&measurement.rows) {
            self.merge();
        }
        Ok(true)
    }

    /// Sorts the rows by series, and keeps their order otherwise.
    fn group(&mut self, measurement: &MeasurementBuilder, places: &mut ScratchIndex) {
        let Self { series, counts, order, rows, next, .. } = self;
        let series_of = |row: &u32| measurement.rows[*row as usize].series;
        // Fast path: each series has one row and they are already in order, as is typical when an
        // agent collects all its metrics once.
        if rows.is_sorted_by(|a, b| series_of(a) < series_of(b)) {
            series.extend(rows.iter().map(series_of));
            counts.resize(rows.len(), 1);
            return std::mem::swap(order, rows);
        }

        // For each series of the batch, this is its position in the part plus 1.
        let ordinal = places.zeros(measurement.table.len());
        for of in rows.iter().map(series_of) {
            let place = &mut ordinal[of as usize];
            if *place == 0 {
                series.push(of);
                *place = series.len() as u32;
                counts.push(0);
            }
            counts[*place as usize - 1] += 1;
        }

        next.clear();
        let mut sum = 0;
        for &count in counts.iter() {
            next.push(sum);
            sum += count as usize;
        }

        order.resize(rows.len(), 0);
        for row in rows.iter() {
            let at = &mut next[ordinal[series_of(row) as usize] as usize - 1];
            order[*at] = *row;
            *at += 1;
        }

        for of in series.iter() {
            ordinal[*of as usize] = 0;
        }
    }

    /// Sorts each series by time. Returns false if a time occurs twice.
    fn sort(&mut self, rows: &[BatchRowKey]) -> bool {
        let time = |row: &u32| rows[*row as usize].time;
        if self.counts.len() == self.order.len() {
            self.times.extend(self.order.iter().map(time));
            return true;
        }
        let mut start = 0;
        let mut once = true;
        self.times.reserve(self.order.len());
        for &count in &self.counts {
            let end = start + count as usize;
            let group = &mut self.order[start..end];
            if !group.is_sorted_by(|a, b| time(a) < time(b)) {
                // The sort must be stable, so that the later of two rows with the same time still
                // wins.
                group.sort_by_key(time);
                once &= group.is_sorted_by(|a, b| time(a) < time(b));
            }
            self.times.extend(group.iter().map(time));
            start = end;
        }
        once
    }

    /// Combines rows with the same series and time into one output row.
    fn merge(&mut self) {
        let times = std::mem::take(&mut self.times);
        let mut starts = Vec::with_capacity(times.len() + 1);
        let mut start = 0;
        for count in &mut self.counts {
            let end = start + *count as usize;
            let before = starts.len();
            for at in start..end {
                if at == start || times[at] != times[at - 1] {
                    // The cast is lossless, because rows are numbered with `u32`.
                    starts.push(at as u32);
                    self.times.push(times[at]);
                }
            }
            *count = (starts.len() - before) as i64;
            start = end;
        }
        starts.push(self.order.len() as u32);
        self.starts = Some(starts);
    }
}

/// Replaces `rows` with the selected rows that have a value in one of the columns.
fn select_rows(
    measurement: &MeasurementBuilder,
    selected: Option<&[u32]>,
    columns: &[(FieldId, &FieldColumn)],
    rows: &mut Vec<u32>,
) -> Result<(), EncodeError> {
    let len = measurement.rows.len();
    rows.clear();
    match selected {
        None => rows.extend(0..len as u32),
        Some(selected) => {
            let inside = selected.last().is_none_or(|last| (*last as usize) < len);
            if !inside || !selected.is_sorted_by(|a, b| a < b) {
                return Err(EncodeError::BadSelection);
            }
            rows.extend_from_slice(selected);
        }
    }
    if !columns.iter().any(|(_, column)| column.len() == len) {
        let mut has = vec![false; len];
        for (_, column) in columns {
            column.rows().for_each(|row| has[row] = true);
        }
        rows.retain(|row| has[*row as usize]);
    }
    Ok(())
}
