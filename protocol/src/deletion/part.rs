//! Removes deleted values from an encoded part (the rows of a batch for one shard), and reports
//! which rows had such values.
//!
//! Invariant: the filtered part keeps the header fields that its writer supplied, and has exactly
//! the values that no deletion covers. So it is stored like any other part, and every replica
//! computes the same result.

use std::iter;

use bytes::Bytes;

use super::{Deletions, Reach};
use crate::batch::{
    DecodeError, DecodedBatch, DecodedMeasurement, DecodedSeries, EncodeError, EncodedBatch,
};

/// A bitmap of the rows of a part that have a value which a deletion covers. It has one bit for
/// each row, in the order of the encoding, lowest bit first. A node returns it as the payload of
/// [`Written`](crate::message::Written).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CoveredRows(Vec<u8>);

impl CoveredRows {
    /// Whether no row is covered.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.iter().all(|byte| *byte == 0)
    }

    /// Whether the row at this position is covered.
    #[must_use]
    pub fn contains(&self, row: usize) -> bool {
        self.0.get(row / 8).is_some_and(|byte| byte & (1 << (row % 8)) != 0)
    }

    /// Adds the rows that an owner reports as deleted. `payload` is the bitmap from that owner's
    /// answer to the write.
    pub fn add(&mut self, payload: &[u8]) {
        self.0.resize(self.0.len().max(payload.len()), 0);
        iter::zip(&mut self.0, payload).for_each(|(own, other)| *own |= other);
    }

    fn insert(&mut self, row: usize) {
        self.0.resize(self.0.len().max(row / 8 + 1), 0);
        self.0[row / 8] |= 1 << (row % 8);
    }

    /// The series and the time of each covered row of the part.
    pub fn rows<'a>(
        &'a self,
        part: &'a DecodedBatch,
    ) -> impl Iterator<Item = (&'a DecodedSeries, i64)> {
        let rows = series_of(part).flat_map(|(measurement, series)| {
            series.rows.clone().map(move |row| (series, measurement.times[row as usize]))
        });
        rows.enumerate().filter(|(at, _)| self.contains(*at)).map(|(_, row)| row)
    }

    /// Encodes these rows as the payload of an answer. It is empty if no row is covered.
    #[must_use]
    pub fn into_payload(self) -> Bytes {
        self.0.into()
    }
}

/// The series of a part, in the order of its rows.
fn series_of(part: &DecodedBatch) -> impl Iterator<Item = (&DecodedMeasurement, &DecodedSeries)> {
    part.measurements
        .iter()
        .flat_map(|measurement| measurement.series.iter().map(move |series| (measurement, series)))
}

/// The result of removing the deleted values from a part.
#[derive(Clone, Debug)]
pub struct Stripped {
    /// The part with the remaining values, or `None` if all values were deleted.
    pub kept: Option<EncodedBatch>,
    /// The rows that have lost a value.
    pub covered: CoveredRows,
}

/// Why the deleted values cannot be removed from a part.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum StripError {
    /// The part breaks a rule of its format.
    #[error(transparent)]
    Decode(#[from] DecodeError),
    /// The remaining values cannot be encoded.
    #[error(transparent)]
    Encode(#[from] EncodeError),
}

impl Deletions {
    /// Removes the values that these deletions cover from a part. If no value is covered, the part
    /// is returned unchanged. The part is decoded only if a deletion may apply to one of its
    /// measurements.
    ///
    /// # Errors
    /// See [`StripError`].
    pub fn strip(&self, part: EncodedBatch) -> Result<Stripped, StripError> {
        let mut covered = CoveredRows::default();
        if !part.measurement_names()?.into_iter().any(|name| self.concern(name)) {
            return Ok(Stripped { kept: Some(part), covered });
        }
        let decoded = part.decode()?;
        self.find_covered(&decoded, &mut covered);
        let kept = if covered.is_empty() { Some(part) } else { self.encode_rest(&decoded)? };
        Ok(Stripped { kept, covered })
    }

    fn find_covered(&self, part: &DecodedBatch, covered: &mut CoveredRows) {
        let header = &part.header;
        let mut first = 0;
        let version = header.part.version;
        let reach = Reach::of(&(header.min_time..=header.max_time), version);
        for (measurement, series) in series_of(part) {
            let cover = self.cover_within(header.part.policy, &series.key, reach);
            let is_covered = |row: usize| {
                let mut columns =
                    measurement.columns.iter().filter(|column| column.present.get(row));
                columns.any(|column| {
                    cover.covers(column.field, &column.name, measurement.times[row], version)
                })
            };
            if !cover.is_empty() {
                let rows = (first..).zip(series.rows.clone());
                rows.filter(|(_, row)| is_covered(*row as usize))
                    .for_each(|(at, _)| covered.insert(at));
            }
            first += series.rows.len();
        }
    }

    fn encode_rest(&self, part: &DecodedBatch) -> Result<Option<EncodedBatch>, StripError> {
        let header = &part.header.part;
        let rest = part.encode_subset(|measurement, series| {
            let mut rows = measurement.rows(series, header.version);
            self.apply(header.policy, &series.key, &mut rows);
            Some(rows)
        })?;
        Ok(rest.map(EncodedBatch::parse).transpose()?)
    }
}
