//! The checksum of a shard's tables. It covers all entries that have no checksum of their own.
//!
//! The checksum is an incremental multiset hash: a sum of hashes, one for each entry. So a
//! transaction updates it from the entries that it adds and removes.
//!
//! Invariants: every write to a table records its change here, in the same transaction. The record
//! names the transaction that wrote it, and counts only while no later transaction has committed.
//! So a shard that an earlier release has written to simply has no checksum, and no format has to
//! change. Tables get a checksum only while they are empty, or after a verification has found
//! nothing wrong ([`crate::verify`]).

use bytes::Buf;
use heed::{RoTxn, RwTxn};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::{state, tables::ShardTables};

/// The key of the record in the `state` table.
pub(crate) const KEY: &[u8] = b"checksum";

/// Identifies a table. Its number is the seed of the hashes of the table's entries, so it must
/// never change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum TableId {
    Runs = 0,
    Series = 1,
    Ids = 2,
    Keys = 3,
    Index = 4,
    State = 5,
}

/// The checksum of some entries, or the change that a transaction makes to a checksum.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct TableChecksum(pub(crate) u64);

fn hash(table: TableId, key: &[u8], value: &[u8]) -> u64 {
    let seed = xxh3_64_with_seed(key, table as u64);
    match table {
        // Blocks have their own checksums, and reading them would mean reading the whole shard.
        TableId::Runs => xxh3_64_with_seed(&(value.len() as u64).to_le_bytes(), seed),
        _ => xxh3_64_with_seed(value, seed),
    }
}

impl TableChecksum {
    pub(crate) fn add(&mut self, table: TableId, key: &[u8], value: &[u8]) {
        self.0 = self.0.wrapping_add(hash(table, key, value));
    }

    pub(crate) fn remove(&mut self, table: TableId, key: &[u8], value: &[u8]) {
        self.0 = self.0.wrapping_sub(hash(table, key, value));
    }

    /// Adds this change to the stored checksum, if the shard has one.
    pub(crate) fn record(self, txn: &mut RwTxn<'_>, tables: &ShardTables) -> heed::Result<()> {
        match stored(txn, tables)? {
            Some(before) => put(txn, tables, Self(before.0.wrapping_add(self.0))),
            None => Ok(()),
        }
    }

    /// Computes the checksum from all entries of the tables.
    fn of(txn: &RoTxn<'_>, tables: &ShardTables) -> heed::Result<Self> {
        let mut sum = Self::default();
        for table in [TableId::Runs, TableId::Series, TableId::Ids, TableId::Keys, TableId::Index] {
            for entry in tables.get(table).iter(txn)? {
                let (key, value) = entry?;
                sum.add(table, key, value);
            }
        }
        if let Some(next) = tables.state.get(txn, state::NEXT_SERIES)? {
            sum.add(TableId::State, state::NEXT_SERIES, next);
        }
        Ok(sum)
    }
}

/// The stored checksum, if the transaction with this id wrote it.
fn written_by(
    txn: &RoTxn<'_>,
    tables: &ShardTables,
    id: usize,
) -> heed::Result<Option<TableChecksum>> {
    let parse = |mut record: &[u8]| {
        let writer = record.try_get_u64_le().ok()?;
        let sum = record.try_get_u64_le().ok()?;
        (writer == id as u64).then_some(TableChecksum(sum))
    };
    Ok(tables.state.get(txn, KEY)?.and_then(parse))
}

fn put(txn: &mut RwTxn<'_>, tables: &ShardTables, sum: TableChecksum) -> heed::Result<()> {
    let record = [(txn.id() as u64).to_le_bytes(), sum.0.to_le_bytes()].concat();
    tables.state.put(txn, KEY, &record)
}

/// The stored checksum, if the shard has one.
pub(crate) fn stored(txn: &RoTxn<'_>, tables: &ShardTables) -> heed::Result<Option<TableChecksum>> {
    written_by(txn, tables, txn.id())
}

/// Whether the tables match their checksum. Returns `None` if they have none.
pub(crate) fn matches(txn: &RoTxn<'_>, tables: &ShardTables) -> heed::Result<Option<bool>> {
    stored(txn, tables)?.map(|stored| Ok(stored == TableChecksum::of(txn, tables)?)).transpose()
}

/// Call this at the start of a write transaction. It rewrites the previous transaction's checksum
/// under the new transaction's id, which keeps it valid. Empty tables get their first checksum.
pub(crate) fn carry_over(txn: &mut RwTxn<'_>, tables: &ShardTables) -> heed::Result<()> {
    if let Some(sum) = written_by(txn, tables, txn.id() - 1)? {
        return put(txn, tables, sum);
    }
    for table in tables.all() {
        if !table.is_empty(txn)? {
            return Ok(());
        }
    }
    put(txn, tables, TableChecksum::default())
}

/// Gives verified tables a checksum, unless they have one.
pub(crate) fn create(txn: &mut RwTxn<'_>, tables: &ShardTables) -> heed::Result<()> {
    if stored(txn, tables)?.is_some() {
        return Ok(());
    }
    let sum = TableChecksum::of(txn, tables)?;
    put(txn, tables, sum)
}
