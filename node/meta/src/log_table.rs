//! The table of Raft's log, whose keys are the indexes of the entries.
//!
//! Invariant: a key is a big-endian `u64`, so the table has the order of the log.

use std::ops::{Bound, RangeBounds};

use heed::{MdbError, PutFlags, RoTxn, RwTxn};

use crate::lmdb::Table;

/// The index of an entry, and its record.
type LogRow<'txn> = (u64, &'txn [u8]);

/// The log within one transaction.
pub(super) struct LogTable(pub(super) Table);

impl LogTable {
    /// The rows within a range of indexes, ascending.
    pub(super) fn range<'txn, R: RangeBounds<u64>>(
        &self,
        txn: &'txn RoTxn<'_>,
        indexes: &R,
    ) -> heed::Result<impl Iterator<Item = heed::Result<LogRow<'txn>>> + use<'txn, R>> {
        let start = indexes.start_bound().map(|index| index.to_be_bytes());
        let end = indexes.end_bound().map(|index| index.to_be_bytes());
        let entries = self.0.range(txn, &(as_slice(&start), as_slice(&end)))?;
        Ok(entries.map(|entry| entry.and_then(decode)))
    }

    /// The last row before the index `end`.
    pub(super) fn last_before<'txn>(
        &self,
        txn: &'txn RoTxn<'_>,
        end: u64,
    ) -> heed::Result<Option<LogRow<'txn>>> {
        self.0.get_lower_than(txn, &end.to_be_bytes())?.map(decode).transpose()
    }

    /// Adds a row, whose index must be higher than all others.
    pub(super) fn append(
        &self,
        txn: &mut RwTxn<'_>,
        index: u64,
        record: &[u8],
    ) -> heed::Result<()> {
        self.0.put_with_flags(txn, PutFlags::APPEND, &index.to_be_bytes(), record)
    }

    /// Deletes the rows within a range of indexes.
    pub(super) fn delete_range(
        &self,
        txn: &mut RwTxn<'_>,
        indexes: &impl RangeBounds<u64>,
    ) -> heed::Result<()> {
        let rows = self.range(txn, indexes)?;
        let found: heed::Result<Vec<u64>> = rows.map(|row| row.map(|(index, _)| index)).collect();
        for index in found? {
            self.0.delete(txn, &index.to_be_bytes())?;
        }
        Ok(())
    }
}

fn as_slice(bound: &Bound<[u8; 8]>) -> Bound<&[u8]> {
    bound.as_ref().map(<[u8; 8]>::as_slice)
}

fn decode<'txn>((key, record): (&[u8], &'txn [u8])) -> heed::Result<LogRow<'txn>> {
    let key = key.try_into().map_err(|_| MdbError::Corrupted)?;
    Ok((u64::from_be_bytes(key), record))
}
