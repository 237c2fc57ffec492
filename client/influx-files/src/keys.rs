//! Merges the keys of a set's tables with a heap, so that each key appears once and in bytewise
//! order.

use std::{
    cmp::Ordering,
    collections::{BinaryHeap, binary_heap::PeekMut},
    sync::Arc,
};

use crate::{
    Column, Error, OpenSet,
    column::KeyRecord,
    table::{TableContentKind, reader::RecordReader},
};

/// The buffers of one cursor share this much memory, within the limits for each.
const BUFFER_BYTES: usize = 512 << 10;
const MIN_READ_AHEAD_BYTES: usize = 256;
const MAX_READ_AHEAD_BYTES: usize = 8 << 10;

/// A cursor over the keys of an open set.
#[derive(Debug)]
pub struct Keys {
    set: Arc<OpenSet>,
    cursors: BinaryHeap<Box<TableKeyCursor>>,
}

impl Keys {
    pub(crate) fn seek(set: Arc<OpenSet>, first: &[u8]) -> Result<Self, Error> {
        let read_ahead = (BUFFER_BYTES / set.tables.len().max(1))
            .clamp(MIN_READ_AHEAD_BYTES, MAX_READ_AHEAD_BYTES);
        let mut cursors = BinaryHeap::new();

        for (number, table) in set.tables.iter().enumerate() {
            if let Some(reader) = RecordReader::seek(&set.store, table, first, read_ahead)? {
                cursors.push(Box::new(TableKeyCursor { table: number, reader }));
            }
        }

        Ok(Self { set, cursors })
    }

    /// The column of the next key. All its values may turn out to be deleted.
    ///
    /// # Errors
    ///
    /// Fails if a file cannot be read or has changed.
    pub fn next_column(&mut self) -> Result<Option<Column>, Error> {
        while let Some(smallest) = self.cursors.peek() {
            let key = smallest.reader.key().to_vec();
            let records = self.take_parts(&key)?;

            // A tombstone may name a key that no file has.
            if records
                .iter()
                .any(|record| self.set.tables[record.table].content != TableContentKind::Deletions)
            {
                return Ok(Some(Column::new(Arc::clone(&self.set), key, records)));
            }
        }

        Ok(None)
    }

    /// Moves all tables past `key`, and returns their records of it.
    fn take_parts(&mut self, key: &[u8]) -> Result<Vec<KeyRecord>, Error> {
        let mut records = Vec::new();

        while let Some(mut cursor) = self.cursors.peek_mut() {
            if cursor.reader.key() != key {
                break;
            }

            let table = &self.set.tables[cursor.table];
            records.push(KeyRecord {
                table: cursor.table,
                entries: cursor.reader.entries(&self.set.store, table)?,
            });

            if !cursor.reader.advance(&self.set.store, table)? {
                PeekMut::pop(cursor);
            }
        }

        Ok(records)
    }
}

/// The next record of a table. The greatest position has the smallest key, and of those the first
/// table.
#[derive(Debug)]
struct TableKeyCursor {
    table: usize,
    reader: RecordReader,
}

impl Ord for TableKeyCursor {
    fn cmp(&self, other: &Self) -> Ordering {
        (other.reader.key(), other.table).cmp(&(self.reader.key(), self.table))
    }
}

impl PartialOrd for TableKeyCursor {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for TableKeyCursor {
    fn eq(&self, other: &Self) -> bool {
        self.cmp(other).is_eq()
    }
}

impl Eq for TableKeyCursor {}
