//! The *row block*: a checksummed encoding of the rows of one series, in which nodes send the
//! results of scans.
//!
//! Invariant: a block that decodes obeys the rules of [`Rows`], except that it may hold overwritten
//! values, which only a merge removes. The distinct versions are stored in a small table, and each
//! row has an index into it.

use bytes::Bytes;

use super::Rows;
use crate::{
    batch::{
        Column, DecodeError, MAX_CELLS, MAX_ROWS,
        codec::{
            Reader,
            column::{self, ColumnHeader, ColumnScratch},
            packed, put_varint, times,
        },
    },
    id::Version,
    point::{MAX_TIME, MIN_TIME},
};

/// The version of the format.
const FORMAT: u8 = 1;

/// Why bytes are not a valid row block. Nothing of them may be used.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum BlockError {
    /// A format this build does not know.
    #[error("row block format {0} needs an upgrade of this node or client")]
    UnknownFormat(u8),
    /// The block is damaged or truncated, or breaks a rule of the format.
    #[error("a block of rows is malformed: {0}")]
    Format(#[from] DecodeError),
}

pub(super) fn encode(rows: &Rows, out: &mut Vec<u8>) {
    let start = out.len();
    out.extend_from_slice(&[0; 4]);
    out.push(FORMAT);
    put_varint(out, rows.len() as u64);
    if !rows.is_empty() {
        times::encode(out, &rows.times, &[rows.len() as i64], &mut Vec::new());
        encode_versions(out, &rows.versions);
        encode_columns(out, &rows.columns);
    }
    let checksum = crc32fast::hash(&out[start + 4..]);
    out[start..start + 4].copy_from_slice(&checksum.to_le_bytes());
}

/// Appends the number of columns, and each of them.
pub(crate) fn encode_columns(out: &mut Vec<u8>, columns: &[Column]) {
    put_varint(out, columns.len() as u64);
    let mut scratch = ColumnScratch::default();
    for column in columns {
        let head =
            ColumnHeader { field: column.field, name: &column.name, present: &column.present };
        if column.present.is_all() {
            column::encode(out, &head, &column.values, &mut scratch);
        } else {
            column::encode(out, &head, &column::present_values(column), &mut scratch);
        }
    }
}

fn encode_versions(out: &mut Vec<u8>, versions: &[Version]) {
    // Rows from one write are usually adjacent, so handle each run of equal versions once.
    let writes = || versions.chunk_by(|a, b| a == b);
    let mut table: Vec<Version> = writes().map(|same| same[0]).collect();
    table.sort_unstable();
    table.dedup();
    put_varint(out, table.len() as u64);
    let numbers: Vec<i64> = table.iter().map(|version| version.0.cast_signed()).collect();
    packed::encode(out, &numbers);
    if table.len() > 1 {
        let mut indices = Vec::with_capacity(versions.len());
        let mut index = 0;
        for same in writes() {
            index += 1;
            if table.get(index) != Some(&same[0]) {
                index = table.partition_point(|other| *other < same[0]);
            }
            indices.resize(indices.len() + same.len(), index as i64);
        }
        packed::encode(out, &indices);
    }
}

pub(super) fn decode(block: &[u8]) -> Result<Rows, BlockError> {
    let mut reader = Reader::new(block);
    let checksum = reader.u32()?;
    if crc32fast::hash(block.get(4..).unwrap_or_default()) != checksum {
        return Err(DecodeError::BadChecksum.into());
    }
    let format = reader.u8()?;
    if format != FORMAT {
        return Err(BlockError::UnknownFormat(format));
    }
    let rows = decode_rows(&mut reader)?;
    reader.finish()?;
    Ok(rows)
}

fn decode_rows(reader: &mut Reader<'_>) -> Result<Rows, DecodeError> {
    let len = usize::try_from(reader.varint()?).map_err(|_| DecodeError::Truncated)?;
    if len > MAX_ROWS {
        return Err(DecodeError::TooLarge("too many rows"));
    }
    if len == 0 {
        return Ok(Rows::default());
    }

    let times = times::decode(reader, &[len])?;
    if times.iter().any(|time| !(MIN_TIME..=MAX_TIME).contains(time)) {
        return Err(DecodeError::Invalid("a time is out of range"));
    }
    let versions = decode_versions(reader, len)?;
    let ascend = |at: usize| (times[at - 1], versions[at - 1]) < (times[at], versions[at]);
    if !(1..len).all(ascend) {
        return Err(DecodeError::Invalid("rows do not ascend by time and version"));
    }

    let columns = decode_columns(reader, len)?;
    Ok(Rows { times, versions, columns })
}

/// Reads the columns of `len` rows, as [`encode_columns`] writes them.
pub(crate) fn decode_columns(
    reader: &mut Reader<'_>,
    len: usize,
) -> Result<Vec<Column>, DecodeError> {
    let count = reader.count(10)?;
    if count == 0 {
        return Err(DecodeError::Invalid("a row block has no fields"));
    }
    if count.saturating_mul(len) > MAX_CELLS {
        return Err(DecodeError::TooLarge("too many cells"));
    }

    let mut columns: Vec<Column> = Vec::with_capacity(count);
    for _ in 0..count {
        let column = column::decode(reader, len, &Bytes::copy_from_slice)?;
        let key = |column: &Column| (column.field, column.kind());
        if columns.last().is_some_and(|last| key(last) >= key(&column)) {
            return Err(DecodeError::Invalid("columns do not ascend"));
        }
        columns.push(column);
    }
    column::check_no_empty_row(columns.iter().map(|column| &column.present), len)?;
    Ok(columns)
}

fn decode_versions(reader: &mut Reader<'_>, len: usize) -> Result<Vec<Version>, DecodeError> {
    let count = usize::try_from(reader.varint()?).map_err(|_| DecodeError::Truncated)?;
    if count == 0 || count > len {
        return Err(DecodeError::Invalid("impossible version count"));
    }
    let table: Vec<Version> = packed::decode(reader, count)?
        .into_iter()
        .map(|number| Version(number.cast_unsigned()))
        .collect();
    if !table.is_sorted_by(|a, b| a < b) {
        return Err(DecodeError::Invalid("versions do not ascend"));
    }
    if let [only] = table[..] {
        return Ok(vec![only; len]);
    }
    packed::decode(reader, len)?
        .into_iter()
        .map(|index| usize::try_from(index).ok().and_then(|index| table.get(index).copied()))
        .collect::<Option<_>>()
        .ok_or(DecodeError::Invalid("a version index is out of range"))
}

#[cfg(test)]
mod tests;
