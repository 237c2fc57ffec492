//! The time range of a shard's rows, and the shard's position in the journal.
//!
//! Invariant: the range includes every row that a scan beginning now would see. Fresh data is read
//! before stored data, because a concurrent fold moves rows from the first to the second. The range
//! may be too wide, because a run keeps the range that it was written with.

use std::sync::Arc;

use quorate_protocol::{
    boxed,
    id::{Sequence, ShardId},
    message::Spanned,
};

use crate::{ShardStore, StoreState, error::ShardError, store::outline};

/// The position of a shard in the journal, and its size.
#[derive(Clone, Copy, Debug, Default)]
pub struct Progress {
    /// The last record that is folded.
    pub folded: Sequence,
    /// The last record, folded or fresh.
    pub last: Sequence,
    /// The bytes of its runs.
    pub bytes: u64,
}

impl ShardStore {
    /// The progress of a shard, from memory.
    pub fn progress(&self, shard: ShardId) -> Progress {
        let Some(slot) = self.inner.slot(shard) else { return Progress::default() };
        let bytes = slot.stored().bytes;
        let fresh = slot.fresh();
        Progress { folded: fresh.applied(), last: fresh.last(), bytes }
    }

    /// The latest time of any row in the shard, including fresh batches. Returns `None` if the
    /// shard is empty or was dropped.
    ///
    /// # Errors
    /// The shard cannot be read or is poisoned, so its latest time is unknown.
    #[boxed]
    pub async fn latest(&self, shard: ShardId) -> Result<Option<i64>, ShardError> {
        let inner = Arc::clone(&self.inner);
        self.inner.run_read(move || inner.latest(shard)).await?
    }

    /// Like [`Self::latest`], but without I/O. It may miss rows that are just being folded.
    #[doc(hidden)]
    pub fn latest_known(&self, shard: ShardId) -> Option<i64> {
        let slot = self.inner.slot(shard)?;
        let fresh = slot.fresh().within(i64::MIN, i64::MAX, Sequence(u64::MAX));
        fresh.iter().map(|entry| entry.batch.header().max_time).max().max(slot.stored().latest)
    }

    /// The time range of the shard, and its approximate number of rows. It fails like
    /// [`Self::latest`].
    #[boxed]
    pub async fn span(&self, shard: ShardId) -> Result<Spanned, ShardError> {
        let inner = Arc::clone(&self.inner);
        self.inner.run_read(move || inner.span(shard)).await?
    }
}

impl StoreState {
    pub(crate) fn latest(&self, shard: ShardId) -> Result<Option<i64>, ShardError> {
        let Spanned { from, to, .. } = self.span(shard)?;
        Ok((from < to).then(|| to - 1))
    }

    fn span(&self, shard: ShardId) -> Result<Spanned, ShardError> {
        let Some(slot) = self.slot(shard) else { return Ok(Spanned::EMPTY) };
        if let Some(error) = slot.health.poisoned() {
            return Err(error);
        }
        let of = |from, last: i64, rows| Spanned { from, to: last.saturating_add(1), rows };
        let fresh = slot.fresh().within(i64::MIN, i64::MAX, Sequence(u64::MAX));
        let fresh = fresh.iter().map(|entry| entry.batch.header());
        let fresh = fresh.map(|header| of(header.min_time, header.max_time, header.rows.into()));
        let stop = |error| self.stop_if_damaged(&slot, error);
        let stored = match self.open.outline(shard) {
            Some(outline) => outline.span,
            None => match self.open.pin(shard).map_err(stop)? {
                Some(open) => outline::span_of(&open.state().map_err(stop)?.runs),
                None => Spanned::EMPTY,
            },
        };
        Ok(fresh.fold(stored, Spanned::join))
    }
}
