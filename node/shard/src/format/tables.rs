//! The LMDB environment of a shard, and its six tables.
//!
//! Invariant: the tables are always opened in the order of [`TABLE_NAMES`].

use std::{ops::Deref, sync::Arc};

use heed::{RoTxn, RwTxn};

use super::checksum::TableId;
use crate::lmdb::{AccessPattern, EnvError, Environment, PageChecksums, Table};

/// The stored names of a shard's tables, in the order in which they are created.
pub(crate) const TABLE_NAMES: [&str; 6] = ["runs", "series", "ids", "keys", "index", "state"];

/// The checksums for a shard's file that this process has not seen yet. Blocks have their own.
pub(crate) fn new_page_checksums() -> Arc<PageChecksums> {
    Arc::new(PageChecksums::without_values_of(TABLE_NAMES[0]))
}

/// The LMDB tables of a shard. Each field has the stored name of its table.
pub(crate) struct ShardTables {
    /// The blocks of all runs; see [`super::run`].
    pub(crate) runs: Table,
    /// The id of each series, by the hash of its key; see [`super::series`].
    pub(crate) series: Table,
    /// The key of each series, by its id.
    pub(crate) ids: Table,
    /// The series in the order of their keys.
    pub(crate) keys: Table,
    /// The tag index; see [`super::index`].
    pub(crate) index: Table,
    /// The state record, the next series id, the checksum and the stored digests.
    pub(crate) state: Table,
}

impl ShardTables {
    /// Names the tables that were opened in the order of [`TABLE_NAMES`].
    fn new(opened: &[Table; TABLE_NAMES.len()]) -> Self {
        let [runs, series, ids, keys, index, state] = opened.clone();
        Self { runs, series, ids, keys, index, state }
    }

    pub(crate) const fn get(&self, id: TableId) -> &Table {
        match id {
            TableId::Runs => &self.runs,
            TableId::Series => &self.series,
            TableId::Ids => &self.ids,
            TableId::Keys => &self.keys,
            TableId::Index => &self.index,
            TableId::State => &self.state,
        }
    }

    /// All tables, in the order of [`TABLE_NAMES`].
    pub(crate) const fn all(&self) -> [&Table; TABLE_NAMES.len()] {
        [&self.runs, &self.series, &self.ids, &self.keys, &self.index, &self.state]
    }
}

/// The LMDB environment of a shard. Its transactions get the tables by name, as [`ShardTables`].
pub(crate) struct ShardEnv(Environment<{ TABLE_NAMES.len() }>);

impl ShardEnv {
    /// Wraps an environment that was opened with [`TABLE_NAMES`].
    pub(crate) const fn new(env: Environment<{ TABLE_NAMES.len() }>) -> Self {
        Self(env)
    }

    /// See [`Environment::read`].
    pub(crate) fn read<T, E: From<EnvError>>(
        &self,
        body: impl FnOnce(&RoTxn<'_>, &ShardTables) -> Result<T, E>,
    ) -> Result<T, E> {
        self.0.read(|txn, opened| body(txn, &ShardTables::new(opened)))
    }

    /// See [`Environment::read_as`].
    pub(crate) fn read_as<T, E: From<EnvError>>(
        &self,
        pattern: AccessPattern,
        body: impl FnOnce(&RoTxn<'_>, &ShardTables) -> Result<T, E>,
    ) -> Result<T, E> {
        self.0.read_as(pattern, |txn, opened| body(txn, &ShardTables::new(opened)))
    }

    /// See [`Environment::read_long`].
    pub(crate) fn read_long<T, E: From<EnvError>>(
        &self,
        body: impl FnOnce(&RoTxn<'_>, &ShardTables) -> Result<T, E>,
    ) -> Result<T, E> {
        self.0.read_long(|txn, opened| body(txn, &ShardTables::new(opened)))
    }

    /// See [`Environment::write`].
    pub(crate) fn write<T>(
        &self,
        mut body: impl FnMut(&mut RwTxn<'_>, &ShardTables) -> heed::Result<T>,
    ) -> Result<T, EnvError> {
        self.0.write(|txn, opened| body(txn, &ShardTables::new(opened)))
    }
}

impl Deref for ShardEnv {
    type Target = Environment<{ TABLE_NAMES.len() }>;

    fn deref(&self) -> &Self::Target {
        &self.0
    }
}

/// The reason in the error for a shard whose file is missing or empty.
pub(crate) const FILE_GONE_REASON: &str = "the content of its data.mdb is gone";
