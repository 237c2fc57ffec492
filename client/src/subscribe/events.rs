//! The buffer of events for the consumer of a subscription.
//!
//! Invariants: the buffer is bounded in bytes, and no producer waits for space. A batch that does
//! not fit is dropped whole and counted for its shard. A `Gap` event reports the dropped batches
//! before the next batch of that shard, or when the buffer is empty. The end of the subscription is
//! reported after all buffered events. This module does no I/O.

use std::{
    collections::{BTreeMap, VecDeque},
    fmt,
    ops::Range,
    task::Waker,
};

use quorate_protocol::id::ShardId;

use super::StoredBatch;
use crate::error::Error;

/// The bytes that a buffered batch counts for in addition to its payload. They also cover the `Gap`
/// events that may be queued before the batch.
const OVERHEAD_BYTES: usize = 512;

/// An event of a subscription.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub enum Event {
    /// A batch was stored.
    Batch(StoredBatch),
    /// Batches were missed, or may have been.
    Gap(Gap),
}

/// Batches of a shard that were left out.
/// [`Subscription::take_missing_times`](super::Subscription::take_missing_times) says which times
/// they may have.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Gap {
    /// The shard.
    pub shard: ShardId,
    /// Why the batches were missed.
    pub reason: GapReason,
    /// How many batches are missing; `None` if this is unknown, and there may be none.
    pub missed: Option<u64>,
}

/// Why batches did not come.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum GapReason {
    /// The consumer, or its network, did not keep up.
    Slow,
    /// The subscription has switched to another owner of the shard. That owner may have stored
    /// batches that the earlier owners did not send, and it can no longer list them.
    Unknown,
}

impl fmt::Display for GapReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Slow => "the subscriber did not keep up",
            Self::Unknown => {
                "the subscription switched to another replica, which cannot list all \
                batches that it has stored"
            }
        })
    }
}

/// Missed batches of a shard that have not been reported yet.
struct UnreportedGap {
    slow: u64,
    unknown: bool,
    /// A time range that covers all rows of the missed batches.
    times: Range<i64>,
}

/// Makes `times` cover `more` too.
fn widen(times: &mut Range<i64>, more: &Range<i64>) {
    *times = times.start.min(more.start)..times.end.max(more.end);
}

impl UnreportedGap {
    fn gaps(&self, shard: ShardId) -> impl Iterator<Item = Gap> {
        let unknown = Gap { shard, reason: GapReason::Unknown, missed: None };
        let slow = Gap { shard, reason: GapReason::Slow, missed: Some(self.slow) };
        let unknown = self.unknown.then_some(unknown);
        unknown.into_iter().chain((self.slow > 0).then_some(slow))
    }
}

/// The bounded queue of events that wait for the consumer.
pub(super) struct SubscriberEventQueue {
    waiting: VecDeque<Event>,
    /// The times of each gap in `waiting`.
    gap_times: VecDeque<Range<i64>>,
    /// The time ranges of the gaps that were delivered to the consumer, kept until it asks for
    /// them.
    missing: BTreeMap<ShardId, Range<i64>>,
    bytes: usize,
    limit: usize,
    lost: BTreeMap<ShardId, UnreportedGap>,
    /// `Some` once the subscription has ended. It holds the error, if any, until the consumer takes
    /// it.
    end: Option<Option<Error>>,
    /// Wakes the consumer if it is waiting for an event.
    pub(super) consumer: Option<Waker>,
}

impl SubscriberEventQueue {
    pub(super) const fn new(limit: usize) -> Self {
        Self {
            waiting: VecDeque::new(),
            gap_times: VecDeque::new(),
            missing: BTreeMap::new(),
            bytes: 0,
            limit,
            lost: BTreeMap::new(),
            end: None,
            consumer: None,
        }
    }

    pub(super) fn batch(&mut self, batch: StoredBatch) {
        let shard = batch.shard();
        let cost = cost(&batch);
        if self.bytes > 0 && self.bytes + cost > self.limit {
            let header = batch.header();
            self.lose(shard, header.min_time..header.max_time.saturating_add(1)).slow += 1;
            return;
        }
        self.queue_gaps(shard);
        self.bytes += cost;
        self.waiting.push_back(Event::Batch(batch));
    }

    pub(super) const fn bytes(&self) -> usize {
        self.bytes
    }

    /// Queues all unreported gaps, and returns the number of events that wait for the consumer.
    pub(super) fn count(&mut self) -> usize {
        while let Some(shard) = self.lost.keys().next().copied() {
            self.queue_gaps(shard);
        }
        self.waiting.len()
    }

    fn queue_gaps(&mut self, shard: ShardId) {
        let Some(lost) = self.lost.remove(&shard) else { return };
        for gap in lost.gaps(shard) {
            self.waiting.push_back(Event::Gap(gap));
            self.gap_times.push_back(lost.times.clone());
        }
    }

    fn lose(&mut self, shard: ShardId, times: Range<i64>) -> &mut UnreportedGap {
        let new = UnreportedGap { slow: 0, unknown: false, times: times.clone() };
        let lost = self.lost.entry(shard).or_insert(new);
        widen(&mut lost.times, &times);
        lost
    }

    /// Takes the time ranges of the gaps that were delivered to the consumer, sorted and merged.
    pub(super) fn take_missing(&mut self) -> Vec<Range<i64>> {
        let mut all: Vec<_> = std::mem::take(&mut self.missing).into_values().collect();
        all.sort_by_key(|times| times.start);
        all.dedup_by(|next, kept| {
            let touches = next.start <= kept.end;
            if touches {
                widen(kept, next);
            }
            touches
        });
        all
    }

    /// Records a gap whose rows lie within `times`.
    pub(super) fn gap(&mut self, gap: Gap, times: Range<i64>) {
        let lost = self.lose(gap.shard, times);
        match gap.missed {
            Some(missed) => lost.slow = lost.slow.saturating_add(missed),
            None => lost.unknown = true,
        }
    }

    pub(super) fn end(&mut self, why: Option<Error>) {
        self.end.get_or_insert(why);
    }

    /// The error that ended the subscription, for a caller that is still starting it.
    pub(super) fn ended(&mut self) -> Option<Error> {
        self.end.as_mut().map(|error| error.take().unwrap_or(Error::Closed))
    }

    /// Returns the next event, `Some(None)` at the end, or `None` if the consumer must wait.
    pub(super) fn next(&mut self) -> Option<Option<Result<Event, Error>>> {
        if self.waiting.is_empty()
            && let Some(shard) = self.lost.keys().next().copied()
        {
            self.queue_gaps(shard);
        }
        let Some(event) = self.waiting.pop_front() else {
            return self.end.as_mut().map(|error| error.take().map(Err));
        };
        if let Event::Batch(batch) = &event {
            self.bytes -= cost(batch);
        }
        if let Event::Gap(gap) = &event
            && let Some(times) = self.gap_times.pop_front()
        {
            widen(self.missing.entry(gap.shard).or_insert_with(|| times.clone()), &times);
        }
        Some(Some(Ok(event)))
    }
}

pub(super) fn cost(batch: &StoredBatch) -> usize {
    batch.bytes().len() + OVERHEAD_BYTES
}
