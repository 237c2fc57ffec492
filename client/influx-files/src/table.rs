//! A table is an index that is sorted by key, in the layout of a TSM file's index. Cursors merge
//! the tables of a set.
//!
//! Each TSM file is a table. So is the replayed WAL of a shard, and so are all tombstones of a set
//! together. A record has a key, a type and a list of entries. Only the offsets of some records
//! stay in memory, so a seek is a binary search in the file.

pub(crate) mod reader;
pub(crate) mod writer;

use std::ops::Range;

use crate::{
    input::{ByteInput, MalformedBytes},
    store::ByteLocation,
};

pub(crate) const ENTRY_BYTES: usize = 28;

/// What the entries of a table stand for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum TableContentKind {
    /// Blocks of a TSM file.
    Tsm,
    /// Blocks that the replay of a WAL has written.
    Wal,
    /// Deleted ranges. An entry's offset is the number of the table to which it applies.
    Deletions,
}

#[derive(Debug)]
pub(crate) struct IndexTable {
    /// The file, for messages.
    pub(crate) name: String,
    pub(crate) content: TableContentKind,
    pub(crate) place: ByteLocation,
    /// Ranges of whole records, in the order of their keys. Only tables that this crate writes
    /// repeat a key.
    pub(crate) spans: Vec<Range<u64>>,
}

/// The part of a record before its entries.
pub(crate) struct IndexRecordHead<'a> {
    pub(crate) key: &'a [u8],
    pub(crate) type_number: u8,
    pub(crate) count: u16,
}

impl<'a> IndexRecordHead<'a> {
    pub(crate) fn size(key_bytes: u16) -> usize {
        usize::from(key_bytes) + 5
    }

    #[inline]
    pub(crate) fn read(input: &mut ByteInput<'a>) -> Result<Self, MalformedBytes> {
        let key_bytes = input.u16()?;
        Ok(Self {
            key: input.bytes(key_bytes.into())?,
            type_number: input.u8()?,
            count: input.u16()?,
        })
    }

    /// The key must have at most 65,535 bytes.
    pub(crate) fn write(&self, output: &mut Vec<u8>) {
        output.extend_from_slice(&(self.key.len() as u16).to_be_bytes());
        output.extend_from_slice(self.key);
        output.push(self.type_number);
        output.extend_from_slice(&self.count.to_be_bytes());
    }
}

/// A block's first and last time, and where it is. The entries of a record are sorted by their
/// first times.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct BlockIndexEntry {
    pub(crate) first: i64,
    pub(crate) last: i64,
    pub(crate) offset: u64,
    pub(crate) size: u32,
}

impl BlockIndexEntry {
    #[inline]
    pub(crate) fn read(input: &mut ByteInput<'_>) -> Result<Self, MalformedBytes> {
        Ok(Self {
            first: input.i64()?,
            last: input.i64()?,
            offset: input.u64()?,
            size: input.u32()?,
        })
    }

    pub(crate) fn write(&self, output: &mut Vec<u8>) {
        output.extend_from_slice(&self.first.to_be_bytes());
        output.extend_from_slice(&self.last.to_be_bytes());
        output.extend_from_slice(&self.offset.to_be_bytes());
        output.extend_from_slice(&self.size.to_be_bytes());
    }
}
