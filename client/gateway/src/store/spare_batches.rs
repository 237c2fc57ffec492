//! An object pool of batches from earlier line protocol requests. A reused batch still knows its
//! series. A line of a known series costs one comparison of its key, while a new series costs more
//! than ten fields do.
//!
//! The [cache of remote write](super::known_series) does not serve here, because its few copies
//! make concurrent requests take turns, which lowers their rate.
//!
//! Invariants: the series of all batches, lent or spare, take a bounded number of bytes. A batch
//! serves one database, and has no rows when it is lent. If the senders' series do not fit, most
//! requests bypass the pool, so that little work is spent on series that are evicted before they
//! recur.

use std::{
    collections::VecDeque,
    mem::take,
    sync::{Arc, Mutex},
};

use quorate_client::Batch;
use quorate_memory::MutexExt;
use tokio::time::Instant;

use super::{
    active_series::ActiveSeries,
    series_cache_memory::{CacheAllowance, UNUSED_FOR},
};
use crate::store;

/// Minimum size in bytes of a request that gets a spare batch. Smaller requests gain more from
/// sharing batches with other requests.
pub(crate) const MIN_REQUEST_BYTES: usize = 64 << 10;
/// The most spare batches, which bounds the search among them.
const MAX_SPARE: usize = 64;
/// Guards against thrashing. When a batch is evicted before `REPAID_USES` uses, this many later
/// requests bypass the pool for each use that the batch had.
const BYPASSES_PER_USE: usize = 32;
/// A batch that was filled this often has repaid the work of learning its series.
const REPAID_USES: usize = 64;
/// A batch is dropped if a measurement has more fields than this that its request did not use.
/// Every later request would pay for them.
const MAX_UNUSED_FIELDS: usize = 1_024;

/// The database and usage history of a pooled batch.
#[derive(Debug, Default)]
struct BatchUsageHistory {
    database: String,
    active_series: ActiveSeries,
    use_count: usize,
    given_back: Option<Instant>,
}

#[derive(Debug, Default)]
struct SparePoolState {
    /// The spare batches with their sizes in bytes. The most recently used one is at the back.
    spare: VecDeque<(Batch, BatchUsageHistory, usize)>,
    /// The bytes of all batches when they were last spare.
    bytes: usize,
    /// The number of calls of [`SpareBatches::lend`] that will get nothing.
    bypasses_left: usize,
    /// Whether a request has asked for a batch lately.
    is_in_use: bool,
}

/// The batches that wait for the next requests.
#[derive(Clone, Debug)]
pub(crate) struct SpareBatches {
    allowance: Arc<CacheAllowance>,
    state: Arc<Mutex<SparePoolState>>,
}

/// The right to give a batch back. Dropping it frees the batch's share of the bytes.
#[derive(Debug)]
pub(crate) struct BatchLoan {
    from: SpareBatches,
    history: BatchUsageHistory,
    bytes: usize,
}

impl SpareBatches {
    pub(crate) fn new(allowance: impl Into<CacheAllowance>) -> Self {
        Self { allowance: Arc::new(allowance.into()), state: Arc::default() }
    }

    /// Drops the batches that no request has used for a while.
    pub(crate) fn free_unused(&self) {
        let mut state = self.state.locked();
        let is_old = |at: Instant| at.elapsed() >= UNUSED_FOR;
        let old = state.spare.partition_point(|(_, spare, _)| spare.given_back.is_some_and(is_old));
        let dropped: Vec<_> = state.spare.drain(..old).collect();
        state.bytes -= dropped.iter().map(|(.., bytes)| bytes).sum::<usize>();
        if state.bytes == 0 && !take(&mut state.is_in_use) {
            self.allowance.release();
        }
        // Large batches are freed after the lock is released.
        drop(state);
    }

    /// Lends a batch without rows, unless the pool is bypassed at present.
    pub(crate) fn lend(&self, database: &str) -> Option<(Batch, BatchLoan)> {
        let mut state = self.state.locked();
        state.is_in_use = true;
        self.allowance.claim(state.bytes);
        if self.allowance.max_bytes() == 0 || state.bypasses_left > 0 {
            state.bypasses_left = state.bypasses_left.saturating_sub(1);
            return None;
        }
        let at = state.spare.iter().rposition(|(_, history, _)| history.database == database);
        let new = || {
            (
                Batch::new(),
                BatchUsageHistory { database: database.to_owned(), ..BatchUsageHistory::default() },
                0,
            )
        };
        let (batch, history, bytes) = at.and_then(|at| state.spare.remove(at)).unwrap_or_else(new);
        Some((batch, BatchLoan { from: self.clone(), history, bytes }))
    }
}

impl BatchLoan {
    /// The bytes of the batch that the pool accounts for, so that the request need not reserve
    /// them.
    pub(crate) const fn bytes(&self) -> usize {
        self.bytes
    }

    /// Gives the batch back with the rows that were written. Older spare batches are evicted if
    /// memory is short.
    pub(crate) fn give_back(mut self, mut batch: Batch) {
        // Fields of several types would slow down every later line of their measurement.
        let is_mixed =
            batch.measurements().iter().any(|measurement| measurement.has_mixed_fields());
        let columns = batch.measurements().iter().map(|measurement| measurement.columns());
        let unused = columns.map(|all| all.iter().filter(|column| column.is_empty()).count());
        let is_wide = unused.max().is_some_and(|count| count > MAX_UNUSED_FIELDS);
        // Returning early drops the batch instead of keeping it.
        if is_mixed || is_wide || !self.history.active_series.is_current(&batch) {
            return;
        }

        batch.clear_rows();
        let bytes = store::memory(&batch);
        let mut history = take(&mut self.history);
        history.use_count += 1;

        // Large batches are freed after the lock is released.
        let mut dropped = Vec::new();
        let mut state = self.from.state.locked();
        state.bytes = state.bytes - take(&mut self.bytes) + bytes;
        history.given_back = Some(Instant::now());
        state.spare.push_back((batch, history, bytes));
        while (state.bytes > self.from.allowance.max_bytes() || state.spare.len() > MAX_SPARE)
            && let Some((batch, history, bytes)) = state.spare.pop_front()
        {
            state.bytes -= bytes;
            if history.use_count < REPAID_USES {
                state.bypasses_left += BYPASSES_PER_USE * history.use_count;
            }
            dropped.push(batch);
        }
        self.from.allowance.claim(state.bytes);
        drop(state);
    }
}

impl Drop for BatchLoan {
    fn drop(&mut self) {
        self.from.state.locked().bytes -= self.bytes;
    }
}

#[cfg(test)]
mod tests {
    use std::ops::Range;

    use quorate_client::write::line::{Options, parse_into};

    use super::*;

    /// Writes a line for each host. Returns the number of series that the batch knew, if one was
    /// lent.
    fn request(spare: &SpareBatches, database: &str, hosts: Range<usize>) -> Option<usize> {
        let (mut batch, loan) = spare.lend(database)?;
        assert!(batch.is_empty());
        let known = batch.measurements().iter().map(|measurement| measurement.series_count()).sum();
        let text: String = hosts.map(|host| format!("m,host=h{host} v=1 1\n")).collect();
        parse_into(&mut batch, text.as_bytes(), Options::default());
        loan.give_back(batch);
        Some(known)
    }

    #[test]
    fn each_database_finds_its_series_again_and_a_lost_batch_frees_its_bytes() {
        let spare = SpareBatches::new(1 << 20);
        assert_eq!([request(&spare, "a", 0..10), request(&spare, "b", 0..20)], [Some(0); 2]);
        assert_eq!(
            [request(&spare, "a", 0..10), request(&spare, "b", 0..20)],
            [Some(10), Some(20)]
        );
        drop([spare.lend("a"), spare.lend("b")]);
        assert_eq!(spare.state.locked().bytes, 0);
    }

    #[tokio::test(start_paused = true)]
    async fn batches_that_nobody_uses_are_freed() {
        let spare = SpareBatches::new(1 << 20);
        request(&spare, "idle", 0..10);
        for round in 0..4 {
            assert_eq!(request(&spare, "busy", 0..10), Some(10 * round.min(1)));
            tokio::time::sleep(UNUSED_FOR / 2).await;
            spare.free_unused();
        }
        assert_eq!(spare.state.locked().spare.len(), 1);
        tokio::time::sleep(UNUSED_FOR).await;
        spare.free_unused();
        assert_eq!(spare.state.locked().bytes, 0);
    }

    #[test]
    fn series_that_have_ended_are_forgotten_and_living_ones_mostly_known() {
        let spare = SpareBatches::new(1 << 30);
        // A tenth of the hosts is replaced after every six reports.
        let report = |at: usize| request(&spare, "a", at / 6 * 10..at / 6 * 10 + 100).unwrap();
        let known: Vec<usize> = (0..300).map(report).collect();
        assert!(known.iter().all(|known| *known <= 200), "{known:?}");
        assert!(known.iter().filter(|known| **known == 0).count() <= 300 / 16, "{known:?}");
    }

    #[test]
    fn series_that_do_not_fit_stay_within_the_bound_and_are_seldom_learned() {
        let spare = SpareBatches::new(32 << 10);
        let mut lent = 0;
        for at in 0..500 {
            lent += request(&spare, "a", at * 100..at * 100 + 100).iter().count();
            assert!(spare.state.locked().bytes <= 32 << 10);
        }
        assert!((1..=500 / 16).contains(&lent), "{lent}");
    }
}
