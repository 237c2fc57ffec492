//! Tracks the comparisons that this node still has to make with one co-owner, which is another
//! owner of the same shards.
//!
//! Invariants: the cursor moves past an entry of the co-owner's log of arrivals only once the
//! entry's sum of hashes has matched, or its values were compared. An entry that does not match is
//! not compared while its batches may still be in flight, unless it predates a restart. This file
//! does no I/O.
//!
//! An *arrival* is one entry of that log, and a shard's *cursor* is the log position up to which
//! this node has everything. `take` merges each answer of the co-owner, `next` picks a comparison,
//! and `done` or `failed` records its end.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use quorate_protocol::{
    id::{ShardId, Version},
    message::Arrival,
};
use quorate_transport::backoff::Backoff;
use tokio::time::Instant;

use crate::arrivals::ShardArrivals;

/// Batches that are younger than this may still be on their way to this node.
const SETTLE_MS: u32 = 8_000;
/// How long a comparison waits for pending hints: normally, after a start, and when a read is
/// waiting. Hints usually deliver all missing rows, so that none has to be pulled.
/// [`crate::repair::hint_limit`] may extend the wait.
const HINTS_FIRST: Duration = Duration::from_secs(60);
const HINTS_FIRST_AFTER_START: Duration = Duration::from_secs(4);
const HINTS_FIRST_FOR_READ: Duration = Duration::from_millis(500);
/// The pause after a failed comparison doubles from the first value to the second.
const RETRY_PAUSE_RANGE: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(300));
/// A co-owner that cannot provide its rows counts as down once the retry pause has grown to this,
/// which is at the third failure. An earlier failure may be transient, and the co-owner may have
/// the only copy of a write that this node has lost.
const EXCUSED_AT: Duration = Duration::from_secs(4);
/// A replica whose sums have differed for this long no longer counts as compared.
const OVERDUE_AFTER: Duration = Duration::from_secs(120);
/// Ranges of time that are closer than this, in ns, are compared as one.
const JOIN_GAP_NS: u64 = 60_000_000_000;

/// A half-open range of time, in ns.
pub(super) type HalfOpenTimes = (i64, i64);

/// Why a shard is compared, most urgent first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum ComparisonCause {
    /// This node has started. It may have lost writes that it acknowledged, so reads at quorum
    /// wait.
    OwnStart,
    /// The co-owner has started.
    PeerStart,
    /// The sums differ, or the whole shard is due.
    Routine,
}

impl ComparisonCause {
    /// The label of metrics.
    pub(super) const fn name(self) -> &'static str {
        match self {
            Self::OwnStart | Self::PeerStart => "start",
            Self::Routine => "routine",
        }
    }
}

/// The last failure of a comparison.
#[derive(Clone, Debug)]
pub(super) struct LastFailure {
    pub(super) reason: String,
    /// Whether the co-owner cannot provide its rows, and so counts as down for this shard.
    pub(super) is_excused: bool,
    retry: Instant,
    backoff: Backoff,
}

/// The outstanding comparison of one shard.
#[derive(Clone, Debug)]
pub(super) struct PendingComparison {
    arrivals: Vec<Arrival>,
    /// The position to which the cursor moves once the arrivals are compared.
    next_cursor: u64,
    cause: ComparisonCause,
    /// Arrivals that begin at this position or earlier are from before the start.
    start_position: u64,
    is_whole: bool,
    has_waiting_read: bool,
    pub(super) since: Instant,
    /// When the shard was last verified against the co-owner, in ms since the Unix epoch.
    proved_ms: u64,
    pub(super) last_failure: Option<LastFailure>,
}

impl PendingComparison {
    fn new(proved_ms: u64) -> Self {
        Self {
            arrivals: Vec::new(),
            next_cursor: 0,
            cause: ComparisonCause::Routine,
            start_position: 0,
            is_whole: false,
            has_waiting_read: false,
            since: Instant::now(),
            proved_ms,
            last_failure: None,
        }
    }

    fn is_empty(&self) -> bool {
        self.arrivals.is_empty() && !self.is_whole
    }

    fn is_excused(&self) -> bool {
        self.last_failure.as_ref().is_some_and(|last_failure| last_failure.is_excused)
    }

    /// Whether the comparison may begin: it is not backing off, and expected hints have had their
    /// head start.
    fn is_ready(&self, expects_hints: bool) -> bool {
        let head_start = match self.cause {
            _ if !expects_hints => Duration::ZERO,
            ComparisonCause::Routine => HINTS_FIRST,
            _ if self.has_waiting_read => HINTS_FIRST_FOR_READ,
            _ => HINTS_FIRST_AFTER_START,
        };
        let is_backing_off = self
            .last_failure
            .as_ref()
            .is_some_and(|last_failure| Instant::now() < last_failure.retry);
        !is_backing_off && self.since.elapsed() >= head_start
    }
}

/// One comparison of values.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct ComparisonJob {
    pub(super) shard: ShardId,
    pub(super) cause: ComparisonCause,
    pub(super) is_whole: bool,
    pub(super) ranges: Vec<HalfOpenTimes>,
    /// The highest version to compare. Later versions may still be in flight, and belong to later
    /// arrivals.
    pub(super) up_to: Version,
    next_cursor: u64,
    /// The co-owner's log position in the answer that this job is based on.
    position: u64,
    process: u128,
}

/// The outstanding comparisons with one co-owner.
#[derive(Debug, Default)]
pub(super) struct ComparisonBacklog {
    /// The process of the co-owner that has answered last; none before the first answer since this
    /// node started.
    pub(super) process: Option<u128>,
    /// The connection of that answer.
    pub(super) connection: u64,
    /// The co-owner is connected, but serves no requests.
    pub(super) refuses: bool,
    /// The co-owner keeps hints for this node.
    pub(super) has_hints: bool,
    /// The shards for which the co-owner is waiting for rate-limited hints. Its sums differ until
    /// they arrive, and a routine comparison would only pull the delivered rows back.
    pub(super) awaited: BTreeSet<ShardId>,
    pub(super) cursors: BTreeMap<ShardId, u64>,
    position: u64,
    answered_ms: u64,
    pending: BTreeMap<ShardId, PendingComparison>,
}

impl ComparisonBacklog {
    /// Merges the unmatched arrivals of an answer into the backlog. Returns the cursors that have
    /// moved.
    pub(super) fn take(
        &mut self,
        process: u128,
        position: u64,
        list: ShardArrivals,
        now_ms: u64,
    ) -> Vec<(ShardId, u64)> {
        // The first answer follows this node's own start. Another process means that the co-owner
        // has restarted.
        let started = match self.process.replace(process) {
            None => Some(ComparisonCause::OwnStart),
            Some(before) => (before != process).then_some(ComparisonCause::PeerStart),
        };

        let mut before = std::mem::take(&mut self.pending);
        let mut moved = Vec::new();
        for (shard, mut arrivals) in list {
            let cursor = self.cursors.entry(shard).or_default();
            // A cursor beyond the end refers to an earlier log, which the co-owner has lost.
            if *cursor > position {
                *cursor = 0;
                moved.push((shard, 0));
            }

            let mut comparison =
                before.remove(&shard).unwrap_or_else(|| PendingComparison::new(self.answered_ms));
            if let Some(cause) = started {
                comparison.cause = comparison.cause.min(cause);
                comparison.start_position = position;
                comparison.last_failure = None;
            }

            // A comparison may have ended while the answer was on its way.
            arrivals.retain(|arrival| arrival.last > *cursor);
            let is_settled = |arrival: &Arrival| {
                arrival.age_ms >= SETTLE_MS || arrival.first <= comparison.start_position
            };
            // The cursor must stop before the first arrival whose batches may still be in flight.
            let young = arrivals
                .iter()
                .filter(|arrival| !is_settled(arrival))
                .map(|arrival| arrival.first - 1);
            comparison.next_cursor = young.min().unwrap_or(position).max(*cursor);

            arrivals.retain(is_settled);
            if !arrivals.iter().any(|arrival| arrival.first <= comparison.start_position) {
                comparison.cause = ComparisonCause::Routine;
            }
            comparison.arrivals = arrivals;
            if comparison.arrivals.is_empty() && comparison.next_cursor > *cursor {
                *cursor = comparison.next_cursor;
                moved.push((shard, comparison.next_cursor));
            }
            if !comparison.is_empty() {
                self.pending.insert(shard, comparison);
            }
        }

        // Of the shards that the answer does not list, only comparisons of the whole shard remain.
        let whole = before.into_iter().filter(|(_, comparison)| comparison.is_whole);
        let only_whole = |comparison| PendingComparison {
            arrivals: Vec::new(),
            cause: ComparisonCause::Routine,
            next_cursor: 0,
            ..comparison
        };
        self.pending.extend(whole.map(|(shard, comparison)| (shard, only_whole(comparison))));

        self.position = position;
        self.answered_ms = now_ms;
        self.refuses = false;
        moved
    }

    /// Schedules a comparison of the whole shard, regardless of the logs.
    pub(super) fn add_whole(&mut self, shard: ShardId) {
        self.pending
            .entry(shard)
            .or_insert_with(|| PendingComparison::new(self.answered_ms))
            .is_whole = true;
    }

    /// Forgets the shards that the two nodes do not own together.
    pub(super) fn retain(&mut self, is_shared: impl Fn(ShardId) -> bool) {
        self.pending.retain(|shard, _| is_shared(*shard));
        self.cursors.retain(|shard, _| is_shared(*shard));
    }

    /// Whether the comparison that follows this node's start is still outstanding for a shard.
    /// Until it is done, the node may be missing writes that this co-owner has.
    pub(super) fn owes_for_start(&self, shard: ShardId) -> bool {
        self.process.is_none()
            || self
                .pending
                .get(&shard)
                .is_some_and(|comparison| comparison.cause == ComparisonCause::OwnStart)
    }

    /// The most urgent comparison that may begin now. `may` gets the shard, the cause, and whether
    /// the comparison would cover the whole shard.
    pub(super) fn next(
        &self,
        expects_hints: bool,
        may: impl Fn(ShardId, ComparisonCause, bool) -> bool,
    ) -> Option<ComparisonJob> {
        let ready =
            self.pending.iter().filter(|(_, comparison)| comparison.is_ready(expects_hints));
        let ready = ready.filter(|(id, comparison)| {
            comparison.cause != ComparisonCause::Routine || !self.awaited.contains(id)
        });

        // Arrivals are compared by themselves first, so that they never wait for a whole shard's
        // turn.
        let ready = ready.map(|(id, comparison)| {
            (
                id,
                comparison,
                comparison.arrivals.is_empty() && comparison.cause == ComparisonCause::Routine,
            )
        });
        let ready =
            ready.filter(|(id, comparison, is_whole)| may(**id, comparison.cause, *is_whole));
        let (shard, comparison, is_whole) = ready.min_by_key(|(_, comparison, is_whole)| {
            (!comparison.has_waiting_read, comparison.cause, *is_whole)
        })?;

        let highest =
            comparison.arrivals.iter().map(|arrival| arrival.highest).max().unwrap_or_default();
        // After a start, all versions are compared. A limit would hide a lost value that a later
        // write has overwritten on the co-owner only.
        let up_to =
            if comparison.cause == ComparisonCause::Routine { highest } else { Version(u64::MAX) };
        let ranges =
            if is_whole { vec![(i64::MIN, i64::MAX)] } else { ranges(&comparison.arrivals) };

        let cause = comparison.cause;
        let next_cursor = comparison.next_cursor;
        let position = self.position;
        let process = self.process?;
        Some(ComparisonJob {
            shard: *shard,
            cause,
            is_whole,
            ranges,
            up_to,
            next_cursor,
            position,
            process,
        })
    }

    /// Takes note of a comparison that has succeeded. Returns the shard's cursor if it has moved.
    pub(super) fn done(&mut self, job: &ComparisonJob) -> Option<u64> {
        // If the co-owner has restarted, its log positions may refer to other data.
        if self.process != Some(job.process) {
            return None;
        }
        if let Some(comparison) = self.pending.get_mut(&job.shard) {
            comparison
                .arrivals
                .retain(|arrival| arrival.last > job.position && arrival.age_ms >= SETTLE_MS);
            comparison.is_whole &= !job.is_whole;
            comparison.cause = ComparisonCause::Routine;
            comparison.start_position = 0;
            comparison.has_waiting_read = false;
            comparison.last_failure = None;
            comparison.since = Instant::now();
            if comparison.is_empty() {
                self.pending.remove(&job.shard);
            }
        }
        let cursor = self.cursors.entry(job.shard).or_default();
        (job.next_cursor > *cursor).then(|| {
            *cursor = job.next_cursor;
            job.next_cursor
        })
    }

    /// Takes note of a comparison that has failed.
    pub(super) fn failed(&mut self, shard: ShardId, reason: String, is_theirs: bool) {
        let Some(comparison) = self.pending.get_mut(&shard) else { return };
        let last = comparison.last_failure.as_ref().map(|last| last.backoff);
        let mut backoff = last.unwrap_or(Backoff::new(RETRY_PAUSE_RANGE.0, RETRY_PAUSE_RANGE.1));
        let pause = backoff.step();
        let is_excused = is_theirs && pause >= EXCUSED_AT;
        comparison.last_failure =
            Some(LastFailure { reason, is_excused, retry: Instant::now() + pause, backoff });
    }

    /// Whether a read of these times has to wait. If so, the shard is compared before the others.
    pub(super) fn holds_up(&mut self, shard: ShardId, times: HalfOpenTimes) -> bool {
        let (from, to) = times;
        if self.process.is_none() {
            return !self.refuses;
        }
        let Some(comparison) = self.pending.get_mut(&shard) else { return false };
        let overlaps =
            comparison.arrivals.iter().any(|arrival| arrival.from < to && from < arrival.to);
        let waits =
            comparison.cause == ComparisonCause::OwnStart && overlaps && !comparison.is_excused();
        comparison.has_waiting_read |= waits;
        waits && !self.refuses
    }

    /// Whether a comparison is outstanding that follows a start, that has failed, or that is
    /// overdue.
    pub(super) fn is_pending(&self, shard: ShardId) -> bool {
        let counts = |comparison: &PendingComparison| {
            let is_overdue = !comparison.arrivals.is_empty()
                && comparison.since.elapsed() >= OVERDUE_AFTER
                && !self.awaited.contains(&shard);
            comparison.cause != ComparisonCause::Routine
                || comparison.last_failure.is_some()
                || is_overdue
        };
        self.pending
            .get(&shard)
            .is_some_and(|comparison| counts(comparison) && !comparison.is_excused())
    }

    /// When this node was last verified to have all of the co-owner's data of a shard, or 0 if
    /// never.
    pub(super) fn proved_ms(&self, shard: ShardId) -> u64 {
        let comparison =
            self.pending.get(&shard).filter(|comparison| !comparison.arrivals.is_empty());
        comparison.map_or(self.answered_ms, |comparison| comparison.proved_ms)
    }

    pub(super) const fn pending(&self) -> &BTreeMap<ShardId, PendingComparison> {
        &self.pending
    }
}

/// At most four ranges that cover the arrivals. Each range costs a pass over all series, so only
/// wide gaps separate them.
fn ranges(arrivals: &[Arrival]) -> Vec<HalfOpenTimes> {
    let mut all: Vec<HalfOpenTimes> =
        arrivals.iter().map(|arrival| (arrival.from, arrival.to)).collect();
    all.sort_unstable();
    let end = all.iter().map(|(_, to)| *to).max().unwrap_or_default();

    // Join ranges whose gap is at most a quarter of the whole span. At most three gaps can be
    // wider.
    let near = all.first().map_or(0, |(from, _)| end.abs_diff(*from) / 4).max(JOIN_GAP_NS);
    all.dedup_by(|next, last| {
        let joins = next.0 <= last.1.saturating_add_unsigned(near);
        if joins {
            last.1 = last.1.max(next.1);
        }
        joins
    });
    all
}

#[cfg(test)]
mod tests;
