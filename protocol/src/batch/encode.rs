//! Encoding one shard's part of a batch.
//!
//! Invariant: the part obeys every rule of the format, so its rows are sorted by (series, time) and
//! have no duplicates. For each write, a client calls [`encode_part`] once per shard, and sends the
//! same bytes to every owner.

use bytes::Bytes;

pub(super) use self::tags::EncodedTags;
use self::{plan::EncodingPlan, write::EncodeScratch};
use super::{
    Batch, BatchHeader, Conversions, FieldColumn, HEADER_LEN, MAX_CELLS, MAX_KEY_BYTES, MAX_ROWS,
    MeasurementBuilder, PartHeader, header::CHECKED_FROM,
};
use crate::{id::FieldId, schema::FieldType};

mod plan;
mod tags;
mod write;

/// If a measurement has more columns than this, the encoder first finds out which of them the
/// selected rows use. With fewer columns, that search does not pay off.
const FEW_COLUMNS: usize = 64;

/// Which rows of a batch go into a part.
#[derive(Clone, Copy, Debug)]
pub enum Selection<'a> {
    /// All rows of the batch.
    All,
    /// The ascending row indices for each measurement, in the order of [`Batch::measurements`]. A
    /// measurement beyond the end of the slice has no selected rows.
    Rows(&'a [Vec<u32>]),
}

/// A function that looks up the id for an unescaped measurement name, field name and type. It
/// returns `None` if the field has another type.
pub type FieldIds<'a> = dyn Fn(&[u8], &[u8], FieldType) -> Option<FieldId> + 'a;

/// Why a part cannot be encoded.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum EncodeError {
    /// None of the selected rows has a value that can be written.
    #[error("no row is left to write")]
    Empty,
    /// More rows, cells or key bytes than a part may have.
    #[error(
        "a write to one shard is too large, with {rows} rows, {cells} values and {key_bytes} \
         bytes of keys"
    )]
    TooLarge {
        /// The rows, at most [`MAX_ROWS`].
        rows: usize,
        /// Rows times fields and series times tags, summed over measurements, at most
        /// [`MAX_CELLS`].
        cells: usize,
        /// The length of all series keys, at most [`MAX_KEY_BYTES`].
        key_bytes: usize,
    },
    /// A selected row is not in the batch, or the row indices do not ascend.
    #[error("the row selection does not match the batch")]
    BadSelection,
}

/// Encodes the selected rows as one self-contained part. `field_id` is called once per column, with
/// the unescaped measurement name, field name and type. Columns without an id (type conflicts) are
/// left out, and so are rows that then have no value. If rows have the same series and time, the
/// later one wins, field by field.
///
/// # Errors
/// Fails if no row is left to write, if the part would be too large, or if the selection is
/// invalid.
pub fn encode_part(
    batch: &Batch,
    header: &PartHeader,
    selection: Selection<'_>,
    field_id: &FieldIds<'_>,
) -> Result<Bytes, EncodeError> {
    encode_converted_part(batch, &Conversions::default(), header, selection, field_id)
}

/// Encodes the selected rows as one part, as [`encode_part`] does. The columns in `conversions`,
/// whose integers were converted to the types of their fields, replace the batch's own columns.
/// `conversions` must have been made for this batch.
///
/// # Errors
/// Fails if no row is left to write, if the part would be too large, or if the selection is
/// invalid.
pub fn encode_converted_part(
    batch: &Batch,
    conversions: &Conversions,
    header: &PartHeader,
    selection: Selection<'_>,
    field_id: &FieldIds<'_>,
) -> Result<Bytes, EncodeError> {
    let mut out = vec![0; HEADER_LEN];
    // All measurements share these buffers, because a batch from Prometheus has hundreds of them
    // with one row each.
    let mut scratch = EncodeScratch::default();
    let mut plan = EncodingPlan::default();
    let mut columns = Vec::new();
    let mut total = PartTotals::default();

    for (at, measurement) in batch.measurements().iter().enumerate() {
        let selected = match selection {
            Selection::All => None,
            Selection::Rows(rows) => Some(rows.get(at).map_or(&[][..], Vec::as_slice)),
        };
        if selected.is_some_and(<[u32]>::is_empty) {
            continue;
        }

        find_columns(measurement, conversions.columns(at), selected, field_id, &mut columns);
        if !plan.make(measurement, selected, &columns, &mut scratch.places)? {
            continue;
        }
        total.add(&plan, columns.len(), measurement.table.tags().len())?;

        let start = out.len();
        out.extend_from_slice(&[0; 4]);
        write::block(&mut out, measurement, &plan, &columns, &mut scratch);
        let len = u32::try_from(out.len() - start - 4).map_err(|_| total.too_large())?;
        out[start..start + 4].copy_from_slice(&len.to_le_bytes());
    }
    if total.rows == 0 {
        return Err(EncodeError::Empty);
    }

    let head = BatchHeader {
        part: *header,
        min_time: total.min_time,
        max_time: total.max_time,
        rows: u32::try_from(total.rows).map_err(|_| total.too_large())?,
        measurements: total.measurements,
    };
    out[..HEADER_LEN].copy_from_slice(&head.to_bytes());
    let checksum = crc32fast::hash(&out[CHECKED_FROM..]);
    out[CHECKED_FROM - 4..CHECKED_FROM].copy_from_slice(&checksum.to_le_bytes());

    // Release the spare capacity. Writers count only a part's length against their memory budget,
    // so the spare capacity would go uncounted.
    out.shrink_to_fit();
    Ok(out.into())
}

/// Collects the columns that have a field id, ascending by id. If the measurement has many columns,
/// it skips those that no selected row uses.
fn find_columns<'a>(
    measurement: &'a MeasurementBuilder,
    converted: &'a [FieldColumn],
    selected: Option<&[u32]>,
    field_id: &FieldIds<'_>,
    columns: &mut Vec<(FieldId, &'a FieldColumn)>,
) {
    let is_selected = selected.filter(|_| measurement.columns().len() > FEW_COLUMNS).map(|rows| {
        let mut flags = vec![false; measurement.len()];
        for row in rows {
            // An invalid row index is ignored here, because `EncodingPlan::make` rejects it later.
            if let Some(flag) = flags.get_mut(*row as usize) {
                *flag = true;
            }
        }
        flags
    });

    let found = converted
        .iter()
        .chain(measurement.columns())
        .filter(|column| match &is_selected {
            Some(flags) => column.rows().any(|row| flags[row]),
            None => !column.is_empty(),
        })
        .filter_map(|column| {
            let id = field_id(measurement.name(), column.name(), column.kind())?;
            Some((id, column))
        });
    columns.clear();
    columns.extend(found);

    // Columns with converted types come first in the list, and the sort is stable. So
    // `dedup_by_key` keeps the converted column of a field, and drops the original.
    columns.sort_by_key(|(id, _)| *id);
    columns.dedup_by_key(|(id, _)| *id);
}

/// The running totals of the part that is being encoded.
#[derive(Clone, Copy, Debug)]
struct PartTotals {
    measurements: u32,
    rows: usize,
    cells: usize,
    key_bytes: usize,
    min_time: i64,
    max_time: i64,
}

impl Default for PartTotals {
    fn default() -> Self {
        Self {
            measurements: 0,
            rows: 0,
            cells: 0,
            key_bytes: 0,
            min_time: i64::MAX,
            max_time: i64::MIN,
        }
    }
}

impl PartTotals {
    fn add(&mut self, plan: &EncodingPlan, columns: usize, tags: usize) -> Result<(), EncodeError> {
        self.measurements += 1;
        self.rows += plan.times.len();
        self.cells += plan.times.len() * columns + plan.series.len() * tags;
        self.key_bytes += plan.key_bytes;
        for &time in &plan.times {
            self.min_time = self.min_time.min(time);
            self.max_time = self.max_time.max(time);
        }
        if self.rows > MAX_ROWS || self.cells > MAX_CELLS || self.key_bytes > MAX_KEY_BYTES {
            return Err(self.too_large());
        }
        Ok(())
    }

    const fn too_large(&self) -> EncodeError {
        EncodeError::TooLarge { rows: self.rows, cells: self.cells, key_bytes: self.key_bytes }
    }
}
