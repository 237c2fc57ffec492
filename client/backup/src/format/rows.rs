//! The format of a rows file, which stores the result of a scan. Each entry is
//! `u32 length | series key | u32 length | row block`.
//!
//! Invariants: the digests of a file are computed from the rows that were written to it, regardless
//! of later changes on the nodes. Every block fits into a frame, so that a restore can send it
//! unchanged.

use std::{
    collections::BTreeMap,
    io::{self, BufRead, Read},
};

use bytes::Bytes;
use quorate_protocol::{
    aggregate::Windows,
    id::Version,
    rows::{
        Rows,
        cut::Size,
        digest::{Cells, Hasher, Sum},
    },
};
use xxhash_rust::xxh3::xxh3_128;

use super::{FileFingerprint, RowsFileEntry, total};

/// Rows that take more memory than this are split into several blocks.
const BLOCK_BYTES: usize = 1 << 20;

/// Encodes the rows of one file, and sums up their digests.
pub(crate) struct RowsFileEncoder {
    grid: Windows,
    hasher: Hasher,
    buckets: BTreeMap<i64, Sum>,
}

impl RowsFileEncoder {
    pub(crate) fn new(grid: Windows) -> Self {
        Self { grid, hasher: Hasher::default(), buckets: BTreeMap::new() }
    }

    /// Appends the entries for merged rows of a series to `out`. The pieces of a sparse series are
    /// added one by one, and their times may overlap, because a digest is a sum over values.
    pub(crate) fn add(&mut self, key: &[u8], rows: &Rows, out: &mut Vec<u8>) {
        let Rows { times, versions, columns } = rows;
        let cells =
            Cells { series: xxh3_128(key), times, versions, columns, up_to: Version(u64::MAX) };

        // The times ascend, so the rows of each bucket are one consecutive range.
        let mut first = 0;
        while let Some((time, later)) = times[first..].split_first() {
            let (start, end) = self.grid.bounds(*time);
            let next = first + 1 + later.partition_point(|time| *time < end);
            let bucket = self.buckets.entry(start).or_default();
            *bucket = bucket.plus(self.hasher.sum(cells, first..next));
            first = next;
        }

        rows.for_each_piece(Size { bytes: BLOCK_BYTES, ..Size::FRAME }, |rows| {
            if !rows.is_empty() {
                put(out, |out| out.extend(key));
                put(out, |out| rows.encode(out));
            }
        });
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.buckets.is_empty()
    }

    /// Describes the file that has all the entries.
    pub(crate) fn finish(self, file: FileFingerprint) -> RowsFileEntry {
        let values = total(self.buckets.values().copied()).values;
        RowsFileEntry {
            file,
            values,
            bucket: self.grid.every(),
            buckets: self.buckets.into_iter().collect(),
        }
    }
}

/// Appends what `write` appends, after its length.
fn put(out: &mut Vec<u8>, write: impl FnOnce(&mut Vec<u8>)) {
    let start = out.len();
    out.extend([0; 4]);
    write(out);
    let length = (out.len() - start - 4) as u32;
    out[start..start + 4].copy_from_slice(&length.to_le_bytes());
}

/// Reads about `bytes` of entries, without superseded rows. Returns an empty list at the end of the
/// file.
pub(crate) fn read_entries(
    file: &mut impl BufRead,
    piece: &RowsFileEntry,
    bytes: usize,
) -> io::Result<Vec<(Bytes, Bytes)>> {
    let is_whole = piece.sum().values == piece.values;
    let mut entries = Vec::new();
    let mut size = 0;
    while size < bytes && !file.fill_buf()?.is_empty() {
        let key = take(file)?;
        let mut block = take(file)?;
        if !is_whole {
            let rows = Rows::decode(&block).map_err(io::Error::other)?;
            let rows =
                rows.filter(&rows.times.iter().map(|time| piece.has(*time)).collect::<Vec<_>>());
            if rows.is_empty() {
                continue;
            }
            block.clear();
            rows.encode(&mut block);
        }
        size += key.len() + block.len();
        entries.push((key.into(), block.into()));
    }
    Ok(entries)
}

/// Reads what [`put`] has written. A wrong length allocates no more than the file has.
fn take(file: &mut impl Read) -> io::Result<Vec<u8>> {
    let mut length = [0; 4];
    file.read_exact(&mut length)?;
    let length = u32::from_le_bytes(length) as usize;
    let mut bytes = Vec::with_capacity(length.min(BLOCK_BYTES));
    if file.by_ref().take(length as u64).read_to_end(&mut bytes)? < length {
        return Err(io::ErrorKind::UnexpectedEof.into());
    }
    Ok(bytes)
}
