//! Decodes one measurement of an encoded part: its name, series, times and columns.
//!
//! Invariant: every size is checked before memory is allocated for it. Rows and cells are limited
//! by [`DecodeBudget`], keys by [`MAX_KEY_BYTES`], and everything else by the length of the input.

use bytes::Bytes;

use super::{DecodedMeasurement, DecodedSeries, SeriesTags};
use crate::{
    batch::{
        Column, DecodeError, MAX_CELLS, MAX_KEY_BYTES,
        codec::{Reader, column, packed, times},
    },
    point::{MAX_TIME, MIN_TIME, key},
};

/// How many more rows, cells and key bytes the part may contain.
pub(super) struct DecodeBudget {
    rows: usize,
    cells: usize,
    key_bytes: usize,
}

impl DecodeBudget {
    /// Creates the budget for a part whose header declares `rows` rows.
    pub(super) const fn new(rows: usize) -> Self {
        Self { rows, cells: MAX_CELLS, key_bytes: MAX_KEY_BYTES }
    }

    /// Charges the budget for series keys of this many bytes.
    pub(super) fn spend_keys(&mut self, bytes: usize) -> Result<(), DecodeError> {
        spend(&mut self.key_bytes, bytes, "too many bytes of series keys")
    }
}

fn spend(budget: &mut usize, amount: usize, what: &'static str) -> Result<(), DecodeError> {
    *budget = budget.checked_sub(amount).ok_or(DecodeError::TooLarge(what))?;
    Ok(())
}

/// The name, row count and time range of one measurement, to be checked against the part's header.
#[derive(Clone, Copy, Debug)]
pub(super) struct MeasurementExtent<'a> {
    /// Its name, escaped.
    pub(super) name: &'a [u8],
    pub(super) rows: usize,
    /// The earliest and the latest time.
    pub(super) range: (i64, i64),
}

/// Decodes one measurement. `block` must be a slice of `part`.
pub(super) fn decode<'a>(
    part: &Bytes,
    block: &'a [u8],
    budget: &mut DecodeBudget,
) -> Result<(DecodedMeasurement, MeasurementExtent<'a>), DecodeError> {
    let mut reader = Reader::new(block);
    let (escaped, series) = begin(&mut reader, budget)?;
    let keys = SeriesTags::decode(&mut reader, escaped, series, budget)?.keys();
    let DecodedTimes { counts, times, range } = DecodedTimes::decode(&mut reader, series, budget)?;
    let columns = columns(part, &mut reader, times.len(), budget)?;
    reader.finish()?;

    let mut end = 0_u32;
    let with_rows = |((key, hash), count): ((Bytes, u64), usize)| {
        // The cast is lossless, because a part has fewer than 2^32 rows.
        let rows = end..end + count as u32;
        end = rows.end;
        DecodedSeries { key, hash, rows }
    };
    let series = keys.into_iter().zip(counts).map(with_rows).collect();

    let extent = MeasurementExtent { name: escaped, rows: times.len(), range };
    let escaped_name = part.slice_ref(escaped);
    let name = key::unescape_measurement(escaped).into();
    Ok((DecodedMeasurement { name, escaped_name, series, times, columns }, extent))
}

/// Reads the start of a measurement: its escaped name and its number of series.
pub(super) fn begin<'a>(
    reader: &mut Reader<'a>,
    budget: &DecodeBudget,
) -> Result<(&'a [u8], usize), DecodeError> {
    let escaped = reader.bytes()?;
    if !key::is_escaped_measurement(escaped) {
        return Err(DecodeError::Invalid("a measurement's name is not escaped"));
    }
    let series = usize::try_from(reader.varint()?).map_err(|_| DecodeError::Truncated)?;
    if series == 0 || series > budget.rows {
        return Err(DecodeError::Invalid("impossible series count"));
    }
    Ok((escaped, series))
}

/// The decoded times of a measurement's rows.
#[derive(Default)]
pub(super) struct DecodedTimes {
    /// The number of rows of each series.
    pub(super) counts: Vec<usize>,
    /// The times of all rows, series by series, and strictly ascending within each series.
    pub(super) times: Vec<i64>,
    pub(super) range: (i64, i64),
}

impl DecodedTimes {
    pub(super) fn decode(
        reader: &mut Reader<'_>,
        series: usize,
        budget: &mut DecodeBudget,
    ) -> Result<Self, DecodeError> {
        let mut times = Self::default();
        times.read(reader, series, budget)?;
        Ok(times)
    }

    /// Reads the row counts and times of a measurement into `self`, reusing its buffers.
    pub(super) fn read(
        &mut self,
        reader: &mut Reader<'_>,
        series: usize,
        budget: &mut DecodeBudget,
    ) -> Result<(), DecodeError> {
        let Self { counts, times, .. } = self;
        packed::decode_into(reader, series, times)?;
        counts.clear();
        counts.reserve_exact(series);
        for count in times.iter() {
            counts.push(spend_rows(*count, budget)?);
        }

        packed::decode_into(reader, counts.iter().sum(), times)?;
        times::restore(times, counts.iter().copied());

        let mut range = (i64::MAX, i64::MIN);
        let mut rest = times.as_slice();
        for count in counts.iter() {
            let (of, tail) = rest.split_at(*count);
            rest = tail;
            if !of.is_sorted_by(|a, b| a < b) {
                return Err(DecodeError::Invalid("times do not ascend within a series"));
            }
            if let (Some(first), Some(last)) = (of.first(), of.last()) {
                range = (range.0.min(*first), range.1.max(*last));
            }
        }

        if range.0 < MIN_TIME || range.1 > MAX_TIME {
            return Err(DecodeError::Invalid("a time is out of range"));
        }
        self.range = range;
        Ok(())
    }
}

/// Reads the row count of each series, and returns their sum.
pub(super) fn rows(
    reader: &mut Reader<'_>,
    series: usize,
    budget: &mut DecodeBudget,
) -> Result<usize, DecodeError> {
    packed::decode(reader, series)?.into_iter().map(|count| spend_rows(count, budget)).sum()
}

/// Validates the row count of one series, and charges it to the budget.
fn spend_rows(count: i64, budget: &mut DecodeBudget) -> Result<usize, DecodeError> {
    let count = usize::try_from(count).ok().filter(|count| *count > 0);
    let count = count.ok_or(DecodeError::Invalid("impossible row count"))?;
    spend(&mut budget.rows, count, "more rows than the header says")?;
    Ok(count)
}

/// Reads the number of tag columns. Each tag column has one cell per series. All these cells are
/// charged to `budget` before any of them is read.
pub(super) fn tag_count(
    reader: &mut Reader<'_>,
    series: usize,
    budget: &mut DecodeBudget,
) -> Result<usize, DecodeError> {
    let count = reader.count(4)?;
    spend(&mut budget.cells, count.saturating_mul(series), "too many tags")?;
    Ok(count)
}

fn columns(
    part: &Bytes,
    reader: &mut Reader<'_>,
    rows: usize,
    budget: &mut DecodeBudget,
) -> Result<Vec<Column>, DecodeError> {
    let count = column_count(reader, rows, budget)?;
    let mut columns: Vec<Column> = Vec::with_capacity(count);
    for _ in 0..count {
        let column = column::decode(reader, rows, &|bytes| part.slice_ref(bytes))?;
        if columns.last().is_some_and(|last| last.field >= column.field) {
            return Err(UNORDERED);
        }
        columns.push(column);
    }
    column::check_no_empty_row(columns.iter().map(|column| &column.present), rows)?;
    Ok(columns)
}

pub(super) const UNORDERED: DecodeError = DecodeError::Invalid("field ids do not ascend");

/// Reads the number of columns, and charges `rows` cells for each to the budget.
pub(super) fn column_count(
    reader: &mut Reader<'_>,
    rows: usize,
    budget: &mut DecodeBudget,
) -> Result<usize, DecodeError> {
    // Each column takes at least ten bytes for its id, name, type, presence, encoding and values.
    let count = reader.count(10)?;
    if count == 0 {
        return Err(DecodeError::Invalid("a measurement has no fields"));
    }
    spend(&mut budget.cells, count.saturating_mul(rows), "too many cells")?;
    Ok(count)
}
