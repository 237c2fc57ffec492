//! Adds entries at the end of tables, which fills LMDB's pages and writes each of them once.
//!
//! Invariant: every entry is recorded in the checksum of the tables, in its own transaction.

use heed::{PutFlags, RwTxn};

use super::work::WriteJob;
use crate::{
    error::ShardError,
    fault::Step,
    format::{
        checksum::{TableChecksum, TableId},
        tables::ShardTables,
    },
};

/// Stores new entries in a table. An entry that does not sort last is inserted instead of appended,
/// which happens if a fold has added a later run during a merge.
pub(crate) fn append<'a>(
    txn: &mut RwTxn<'_>,
    tables: &ShardTables,
    id: TableId,
    entries: impl Iterator<Item = (&'a [u8], &'a [u8])>,
) -> heed::Result<()> {
    let table = tables.get(id);
    let mut change = TableChecksum::default();
    let stored = table.last(txn)?.map(|(key, _)| key.to_vec()).unwrap_or_default();
    let mut last = &stored[..];
    for (key, value) in entries {
        let flags = if key > last { PutFlags::APPEND } else { PutFlags::empty() };
        table.put_with_flags(txn, flags, key, value)?;
        change.add(id, key, value);
        last = last.max(key);
    }
    change.record(txn, tables)
}

/// Fills the tables of a *draft*, the new file that a dense pass or a purge writes. It uses as few
/// transactions as their size limit allows, because each transaction leaves free pages in the file.
pub(crate) struct TableAppender<'a> {
    job: WriteJob<'a>,
    /// The table, key and value of each entry that is not committed yet.
    entries: Vec<(TableId, Vec<u8>, Vec<u8>)>,
    /// The memory that `entries` takes.
    bytes: usize,
}

impl<'a> TableAppender<'a> {
    pub(crate) const fn new(job: WriteJob<'a>) -> Self {
        Self { job, entries: Vec::new(), bytes: 0 }
    }

    /// Adds an entry, and commits the waiting entries once they fill a transaction.
    pub(crate) fn add(
        &mut self,
        table: TableId,
        key: Vec<u8>,
        value: Vec<u8>,
    ) -> Result<(), ShardError> {
        self.bytes += key.len() + value.len() + size_of::<(TableId, Vec<u8>, Vec<u8>)>();
        self.entries.push((table, key, value));
        if self.bytes < self.job.shard.config.txn_bytes {
            return Ok(());
        }
        self.job.check_cancelled()?;
        self.job.commit(Step::Commit, |txn, tables| self.store_rest(txn, tables))?;
        self.entries = Vec::new();
        self.bytes = 0;
        self.job.at(Step::Committed)
    }

    /// Stores the entries that are not committed yet.
    pub(crate) fn store_rest(&self, txn: &mut RwTxn<'_>, tables: &ShardTables) -> heed::Result<()> {
        for table in [TableId::Series, TableId::Ids, TableId::Keys, TableId::Index] {
            let own = self.entries.iter().filter(|entry| entry.0 == table);
            append(txn, tables, table, own.map(|(_, key, value)| (&key[..], &value[..])))?;
        }
        Ok(())
    }
}
