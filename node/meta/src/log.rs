//! Stores Raft's log and vote on disk.
//!
//! Invariants: a write is synced before Raft is told of it. Entries are read without holes or not
//! at all. An entry that cannot be decoded stops this node instead of being skipped. openraft
//! issues one write at a time and does nothing else meanwhile; see [`super::stall`] for the
//! consequences on a full disk.

use std::{
    fmt::Debug,
    io,
    ops::{Bound, RangeBounds, RangeInclusive},
};

use heed::RoTxn;
use openraft::{
    LogState, OptionalSend, RaftLogReader,
    storage::{IOFlushed, RaftLogStorage},
};

use super::{
    command::{LogId, MetaLogEntry, TermVote, Types},
    error::StoreError,
    store::{MetaStore, MetaTables, seal, unseal},
};

/// The key of Raft's vote in the `state` table.
pub(super) const VOTE_KEY: &str = "vote";
/// The key in the `state` table of the id of the last entry that was purged from the log.
pub(super) const PURGED_KEY: &str = "purged";

/// The log. Clones read the same environment.
#[derive(Clone)]
pub(super) struct RaftLogStore {
    store: MetaStore,
    /// Bytes of entries after which a limited read ends.
    read_bytes: usize,
}

type LogIndexRange = (Bound<u64>, Bound<u64>);

/// Reads the entries of `range` until they would exceed `limit` bytes, but at least one. A hole in
/// the indexes counts as corruption.
fn entries(
    store: &MetaTables,
    txn: &RoTxn<'_>,
    range: &LogIndexRange,
    limit: usize,
) -> Result<Vec<MetaLogEntry>, StoreError> {
    let mut entries: Vec<MetaLogEntry> = Vec::new();
    let mut bytes = 0usize;
    for row in store.log.range(txn, range)? {
        let (index, record) = row?;
        bytes = bytes.saturating_add(record.len());
        if bytes > limit && !entries.is_empty() {
            break;
        }
        let entry: MetaLogEntry = unseal("log entry", record)?;
        let expected = entries.last().map_or(index, |last| last.log_id.index + 1);
        if index != expected || entry.log_id.index != index {
            return Err(StoreError::Corrupt { what: "log" });
        }
        entries.push(entry);
    }
    Ok(entries)
}

impl RaftLogStore {
    pub(super) fn new(store: MetaStore, read_bytes: usize) -> Self {
        Self { store, read_bytes }
    }

    /// Entries of `range` in order until `limit` bytes are reached; at least one if there is one.
    async fn read(&self, range: LogIndexRange, limit: usize) -> io::Result<Vec<MetaLogEntry>> {
        let read = self.store.look(move |store, txn| entries(store, txn, &range, limit));
        read.await.map_err(io::Error::other)
    }

    /// The ids of the last purged entry and of the last entry.
    pub(super) fn last(&self) -> Result<LogState<Types>, StoreError> {
        self.store.read(|store, txn| {
            let last_purged_log_id: Option<LogId> = store.get_in(txn, PURGED_KEY)?;
            let last: Option<MetaLogEntry> = match store.log.last_before(txn, u64::MAX)? {
                Some((_, record)) => Some(unseal("log entry", record)?),
                None => None,
            };
            Ok(LogState {
                last_purged_log_id,
                last_log_id: last.map(|entry| entry.log_id).or(last_purged_log_id),
            })
        })
    }

    /// From the last purged index to the last index; 0 for none.
    pub(super) fn indexes(&self) -> Result<RangeInclusive<u64>, StoreError> {
        let state = self.last()?;
        let index = |id: Option<LogId>| id.map_or(0, |id| id.index);
        Ok(index(state.last_purged_log_id)..=index(state.last_log_id))
    }

    /// Whether neither an entry nor a vote was ever written.
    pub(super) fn is_pristine(&self) -> Result<bool, StoreError> {
        let vote: Option<TermVote> = self.store.get(VOTE_KEY)?;
        Ok(vote.is_none() && self.last()?.last_log_id.is_none())
    }
}

impl RaftLogReader<Types> for RaftLogStore {
    async fn try_get_log_entries<RB: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: RB,
    ) -> io::Result<Vec<MetaLogEntry>> {
        self.read((range.start_bound().cloned(), range.end_bound().cloned()), usize::MAX).await
    }

    async fn limited_get_log_entries(
        &mut self,
        start: u64,
        end: u64,
    ) -> io::Result<Vec<MetaLogEntry>> {
        self.read((Bound::Included(start), Bound::Excluded(end)), self.read_bytes).await
    }

    async fn read_vote(&mut self) -> io::Result<Option<TermVote>> {
        self.store.get(VOTE_KEY).map_err(io::Error::other)
    }
}

impl RaftLogStorage<Types> for RaftLogStore {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> io::Result<LogState<Types>> {
        self.last().map_err(io::Error::other)
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &TermVote) -> io::Result<()> {
        let vote = *vote;
        let written = self.store.persist(move |store, txn| store.put(txn, VOTE_KEY, &vote));
        written.await.map_err(io::Error::other)
    }

    async fn append<I>(&mut self, entries: I, callback: IOFlushed<Types>) -> io::Result<()>
    where
        I: IntoIterator<Item = MetaLogEntry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let rows: Result<Vec<(u64, Vec<u8>)>, StoreError> = entries
            .into_iter()
            .map(|entry| Ok((entry.log_id.index, seal("log entry", &entry)?)))
            .collect();
        let rows = rows.map_err(io::Error::other)?;
        let written = self.store.persist(move |store, txn| {
            for (index, record) in &rows {
                store.log.append(txn, *index, record)?;
            }
            Ok(())
        });
        // The commit above is synced, so the entries are readable and durable at the same moment.
        written.await.map_err(io::Error::other)?;
        callback.io_completed(Ok(()));
        Ok(())
    }

    async fn truncate_after(&mut self, last: Option<LogId>) -> io::Result<()> {
        let from = last.map_or(0, |id| id.index + 1);
        let written =
            self.store.persist(move |store, txn| Ok(store.log.delete_range(txn, &(from..))?));
        written.await.map_err(io::Error::other)
    }

    async fn purge(&mut self, log_id: LogId) -> io::Result<()> {
        let written = self.store.persist(move |store, txn| {
            store.put(txn, PURGED_KEY, &log_id)?;
            Ok(store.log.delete_range(txn, &(..=log_id.index))?)
        });
        written.await.map_err(io::Error::other)
    }
}
