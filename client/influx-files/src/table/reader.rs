//! Reads the records of one table in order, and the entries of one record. Neither reader holds
//! more than a small buffer.
//!
//! A *table* is an index that is sorted by key, in the layout of a TSM file's index. Each *record*
//! has a head, with the key, a type and a count, and then that many *entries* of a fixed size. An
//! entry locates a block of values, or describes a deleted range. A *span* is a range of bytes that
//! holds whole records. Only the bounds of the spans are in memory, so a seek is a binary search
//! over the spans, followed by a linear one.

use std::ops::Range;

use super::{BlockIndexEntry, ENTRY_BYTES, IndexRecordHead, IndexTable};
use crate::{
    Error,
    input::ByteInput,
    store::{FileStore, ReadAheadWindow},
};

/// A record with at most this many entries hands them over at once, which saves a read for each
/// small key.
const INLINE_ENTRIES: u16 = 8;

/// The entries of a longer record are read in batches of this size.
const BATCH_ENTRIES: u16 = 32;

/// Reading this much at a record's start gives most keys with one call.
const PROBE_BYTES: usize = 256;

/// A position at a record of a table.
#[derive(Debug)]
pub(crate) struct RecordReader {
    window: ReadAheadWindow,
    /// The number of the span after the present one.
    next_span: usize,
    /// The bytes of the present span that follow the present record.
    unread: Range<u64>,
    key: Vec<u8>,
    type_number: u8,
    count: u16,
}

impl RecordReader {
    /// Returns a reader at the first record whose key is at least `first`, if there is one.
    pub(crate) fn seek(
        store: &FileStore,
        table: &IndexTable,
        first: &[u8],
        read_ahead: usize,
    ) -> Result<Option<Self>, Error> {
        let mut probe = ReadAheadWindow::new(PROBE_BYTES);

        // The wanted record is in the last span that begins below `first`, or begins the span after
        // it.
        let mut candidates = 0..table.spans.len();
        while candidates.len() > 1 && !first.is_empty() {
            let middle = candidates.start + candidates.len() / 2;
            if read_head(&mut probe, store, table, table.spans[middle].start)?.key < first {
                candidates.start = middle;
            } else {
                candidates.end = middle;
            }
        }

        let window = ReadAheadWindow::new(read_ahead);
        let mut reader = Self {
            window,
            next_span: candidates.start,
            unread: 0..0,
            key: Vec::new(),
            type_number: 0,
            count: 0,
        };
        while reader.advance(store, table)? {
            if reader.key() >= first {
                return Ok(Some(reader));
            }
        }
        Ok(None)
    }

    pub(crate) fn key(&self) -> &[u8] {
        &self.key
    }

    /// Moves to the next record, and returns whether there is one.
    pub(crate) fn advance(&mut self, store: &FileStore, table: &IndexTable) -> Result<bool, Error> {
        if self.unread.is_empty() {
            let Some(span) = table.spans.get(self.next_span) else { return Ok(false) };
            self.unread = span.clone();
            self.next_span += 1;
        }

        let head = read_head(&mut self.window, store, table, self.unread.start)?;
        self.key.clear();
        self.key.extend_from_slice(head.key);
        self.type_number = head.type_number;
        self.count = head.count;

        self.unread.start += (IndexRecordHead::size(head.key.len() as u16)
            + usize::from(head.count) * ENTRY_BYTES) as u64;
        if self.unread.start > self.unread.end {
            return Err(store.changed_error(&table.place));
        }
        Ok(true)
    }

    /// The entries of the present record.
    pub(crate) fn entries(
        &mut self,
        store: &FileStore,
        table: &IndexTable,
    ) -> Result<EntryReader, Error> {
        let length = usize::from(self.count) * ENTRY_BYTES;
        // The entries are the last part of the record, so they end where the unread bytes begin.
        let offset = self.unread.start - length as u64;
        let mut entries = EntryReader {
            type_number: self.type_number,
            batch: Vec::new(),
            offset,
            unread: self.count,
        };

        if self.count <= INLINE_ENTRIES {
            entries.load(self.window.get(store, &table.place, offset, length)?);
        }
        Ok(entries)
    }
}

/// The entries of one record that are not read yet.
#[derive(Debug)]
pub(crate) struct EntryReader {
    pub(crate) type_number: u8,
    /// The loaded entries in reverse order, so that `pop` returns the next one.
    batch: Vec<BlockIndexEntry>,
    /// Where the entries after the batch are, and their number.
    offset: u64,
    unread: u16,
}

impl EntryReader {
    pub(crate) fn next(
        &mut self,
        store: &FileStore,
        table: &IndexTable,
    ) -> Result<Option<BlockIndexEntry>, Error> {
        if self.batch.is_empty() && self.unread > 0 {
            let mut buffer = [0; BATCH_ENTRIES as usize * ENTRY_BYTES];
            let bytes = &mut buffer[..usize::from(self.unread.min(BATCH_ENTRIES)) * ENTRY_BYTES];

            store.read_at(&table.place, self.offset, bytes)?;
            self.load(bytes);
        }

        Ok(self.batch.pop())
    }

    fn load(&mut self, bytes: &[u8]) {
        let entries = bytes.as_chunks::<ENTRY_BYTES>().0.iter().rev();
        self.batch.reserve_exact(entries.len());
        self.batch
            .extend(entries.filter_map(|entry| BlockIndexEntry::read(&mut ByteInput(entry)).ok()));

        self.offset += bytes.len() as u64;
        self.unread -= (bytes.len() / ENTRY_BYTES) as u16;
    }
}

/// Reads the head of the record at `position`. Its first two bytes are the length of the key, which
/// decides the size of the head.
fn read_head<'a>(
    window: &'a mut ReadAheadWindow,
    store: &FileStore,
    table: &IndexTable,
    position: u64,
) -> Result<IndexRecordHead<'a>, Error> {
    let key_bytes =
        ByteInput(window.get(store, &table.place, position, 2)?).u16().unwrap_or_default();
    let bytes = window.get(store, &table.place, position, IndexRecordHead::size(key_bytes))?;

    IndexRecordHead::read(&mut ByteInput(bytes)).map_err(|_| store.changed_error(&table.place))
}
