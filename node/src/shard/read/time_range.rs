//! The times between which all rows of a shard lie.
//!
//! Invariant: they include every row that a scan beginning now would see. Fresh data is read before stored data,
//! because folds move rows the other way. They may be too wide, because a run keeps the time range that it was
//! written with.

use std::sync::Arc;

use quorate_protocol::{
    id::{Sequence, ShardId},
    message::Spanned,
};

use crate::shard::{Inner, ShardStore, error::ShardError};

/// How far a shard has taken in the journal.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Progress {
    /// The last record that is folded.
    pub(crate) folded: Sequence,
    /// The last record, folded or fresh.
    pub(crate) last: Sequence,
    /// The bytes of its runs.
    pub(crate) bytes: u64,
}

impl ShardStore {
    /// The progress of a shard, from memory.
    pub(crate) fn progress(&self, shard: ShardId) -> Progress {
        let Some(slot) = self.inner.slot(shard) else { return Progress::default() };
        let bytes = slot.stored().bytes;
        let fresh = slot.fresh();
        Progress { folded: fresh.applied(), last: fresh.last(), bytes }
    }

    /// The latest time of the shard, fresh batches included; none if it has nothing, or was dropped.
    ///
    /// # Errors
    /// The shard cannot be read, or is poisoned, so that nobody can tell.
    pub async fn latest(&self, shard: ShardId) -> Result<Option<i64>, ShardError> {
        let inner = Arc::clone(&self.inner);
        self.inner.executor.run(move || inner.latest(shard)).await?
    }

    /// The times of the shard, and about how many rows it has. Fails as [`Self::latest`].
    pub(crate) async fn span(&self, shard: ShardId) -> Result<Spanned, ShardError> {
        let inner = Arc::clone(&self.inner);
        self.inner.executor.run(move || inner.span(shard)).await?
    }
}

impl Inner {
    pub(crate) fn latest(&self, shard: ShardId) -> Result<Option<i64>, ShardError> {
        let Spanned { from, to, .. } = self.span(shard)?;
        Ok((from < to).then(|| to - 1))
    }

    fn span(&self, shard: ShardId) -> Result<Spanned, ShardError> {
        let Some(slot) = self.slot(shard) else { return Ok(Spanned::EMPTY) };
        if let Some(error) = slot.poisoned() {
            return Err(error);
        }
        let of = |from, last: i64, rows| Spanned { from, to: last.saturating_add(1), rows };
        let fresh = slot.fresh().within(i64::MIN, i64::MAX, Sequence(u64::MAX));
        let fresh = fresh.iter().map(|entry| entry.batch.header());
        let fresh = fresh.map(|header| of(header.min_time, header.max_time, header.rows.into()));
        let runs = match self.open.pin(shard)? {
            Some(open) => open.state()?.runs,
            None => Vec::new(),
        };
        let stored = runs.iter().map(|run| of(run.min_time, run.max_time, run.rows));
        Ok(fresh.chain(stored).fold(Spanned::EMPTY, Spanned::join))
    }
}
