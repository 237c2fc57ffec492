//! Avoids head-of-line blocking: sets the hints of busy shards aside, so that the hints of other
//! shards can pass.
//!
//! Invariant: a hint that is set aside here is also set aside in its queue, unless it has left the
//! queue. After a refusal, a few hints of the shard are tried later, and all of them only when one
//! of these was accepted. The module is pure: the caller provides the time.

use std::{
    collections::{BTreeMap, VecDeque},
    time::Duration,
};

use quorate_protocol::id::{Sequence, ShardId};
use quorate_transport::backoff::Backoff;
use tokio::time::Instant;

/// The shortest and the longest wait for a shard. The target may ask for a longer one.
const BACKOFF_RANGE: (Duration, Duration) = (Duration::from_millis(50), Duration::from_secs(5));
/// If the probing hints get no answer for this long, other hints are tried, because the first ones
/// may have left the queue without being sent.
const PROBE_TIMEOUT: Duration = Duration::from_secs(15);

#[derive(Debug)]
struct DeferredShard {
    until: Instant,
    /// Whether some of the shard's hints are in flight.
    is_probing: bool,
    backoff: Backoff,
    sequences: VecDeque<Sequence>,
}

/// The hints of one shard that the target cannot accept now.
#[derive(Debug, Default)]
pub(super) struct RefusedHints {
    pub(super) sequences: Vec<Sequence>,
    /// The pause that the target asks for.
    pub(super) retry_after: Duration,
    /// Whether the whole node is busy, and not only this shard.
    pub(super) busy: bool,
}

/// The hints that a delivery has set aside, by shard.
#[derive(Debug, Default)]
pub(super) struct DeferredHints {
    shards: BTreeMap<ShardId, DeferredShard>,
    /// The number of hints of all shards.
    count: usize,
}

impl DeferredHints {
    /// The number of hints that are set aside.
    pub(super) const fn count(&self) -> usize {
        self.count
    }

    /// Whether further hints of the shard are set aside unsent. They are not while the shard is
    /// being probed.
    pub(super) fn holds(&self, shard: ShardId) -> bool {
        self.shards.get(&shard).is_some_and(|waiting| !waiting.is_probing)
    }

    /// Sets a hint aside whose shard is waiting already.
    pub(super) fn add(&mut self, shard: ShardId, sequence: Sequence) {
        if let Some(waiting) = self.shards.get_mut(&shard) {
            waiting.sequences.push_back(sequence);
            self.count += 1;
        }
    }

    /// Sets refused hints aside. The shard waits as long as the target asks for, and longer after
    /// repeated refusals that concern this shard alone.
    pub(super) fn refused(&mut self, shard: ShardId, refused: RefusedHints, now: Instant) {
        let waiting = self.shards.entry(shard).or_insert_with(|| DeferredShard {
            until: now,
            is_probing: true,
            backoff: Backoff::new(BACKOFF_RANGE.0, BACKOFF_RANGE.1),
            sequences: VecDeque::new(),
        });
        // Refusals of hints that were in flight at the first refusal do not count again.
        if waiting.is_probing {
            waiting.is_probing = false;
            // If the whole node is busy, the delivery's rate is lowered already, so the backoff
            // does not grow.
            let wait = if refused.busy { waiting.backoff.peek() } else { waiting.backoff.step() };
            waiting.until = now + wait.max(refused.retry_after);
        }
        for sequence in refused.sequences {
            // Refused hints are the oldest of their shard, so they go first.
            waiting.sequences.push_front(sequence);
            self.count += 1;
        }
        waiting.sequences.make_contiguous().sort_unstable();
    }

    /// Records that the shard has accepted a hint, and returns all its other hints.
    pub(super) fn taken(&mut self, shard: ShardId) -> Vec<Sequence> {
        let sequences = self.shards.remove(&shard).map(|waiting| waiting.sequences);
        let sequences = sequences.unwrap_or_default();
        self.count -= sequences.len();
        sequences.into()
    }

    /// Returns the first few hints of each shard whose wait is over.
    pub(super) fn due(&mut self, now: Instant, max_hints: usize) -> Vec<Sequence> {
        let mut due = Vec::new();
        self.shards.retain(|_, waiting| !waiting.sequences.is_empty() || waiting.until > now);
        for waiting in self.shards.values_mut().filter(|waiting| waiting.until <= now) {
            waiting.is_probing = true;
            waiting.until = now + PROBE_TIMEOUT;
            let count = waiting.sequences.len().min(max_hints.max(1));
            due.extend(waiting.sequences.drain(..count));
        }
        self.count -= due.len();
        due
    }

    /// The time at which the next wait ends.
    pub(super) fn next_due(&self) -> Option<Instant> {
        self.shards.values().map(|waiting| waiting.until).min()
    }

    /// Forgets the hints that have left the queue.
    pub(super) fn retain(&mut self, is_left: impl Fn(&Sequence) -> bool) {
        for waiting in self.shards.values_mut() {
            waiting.sequences.retain(&is_left);
        }
        self.count = self.shards.values().map(|waiting| waiting.sequences.len()).sum();
    }

    /// Forgets all hints, after the queue has taken them back.
    pub(super) fn clear(&mut self) {
        *self = Self::default();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const A: ShardId = ShardId(1);
    const B: ShardId = ShardId(2);

    fn sequences(range: std::ops::Range<u64>) -> Vec<Sequence> {
        range.map(Sequence).collect()
    }

    fn refused(range: std::ops::Range<u64>, retry_after: Duration) -> RefusedHints {
        RefusedHints { sequences: sequences(range), retry_after, busy: false }
    }

    #[tokio::test(start_paused = true)]
    async fn a_refused_shard_is_tried_with_a_few_and_freed_when_one_was_taken() {
        let mut deferred = DeferredHints::default();
        let now = Instant::now();
        assert!(!deferred.holds(A));
        deferred.refused(A, refused(3..5, Duration::ZERO), now);

        // A second message was on its way already.
        deferred.refused(A, refused(1..3, Duration::ZERO), now);
        assert!(deferred.holds(A) && !deferred.holds(B));
        for sequence in sequences(5..10) {
            deferred.add(A, sequence);
        }
        assert_eq!(deferred.count(), 9);

        let due = deferred.next_due().unwrap();
        assert_eq!(due, now + BACKOFF_RANGE.0);
        assert!(deferred.due(now, 2).is_empty());
        assert_eq!(deferred.due(due, 2), sequences(1..3), "the oldest are tried first");
        assert!(!deferred.holds(A), "those that are tried must pass");
        assert_eq!(deferred.next_due(), Some(due + PROBE_TIMEOUT));

        // Refused again: twice as long, or as long as the node asks for.
        deferred.refused(A, refused(1..3, Duration::ZERO), due);
        assert_eq!(deferred.next_due(), Some(due + 2 * BACKOFF_RANGE.0));
        let due = deferred.next_due().unwrap();
        assert_eq!(deferred.due(due, 1), sequences(1..2));
        deferred.refused(A, refused(1..2, Duration::from_secs(60)), due);
        let due = due + Duration::from_secs(60);
        assert_eq!(deferred.next_due(), Some(due));
        assert_eq!(deferred.due(due, 1), sequences(1..2));

        assert_eq!(deferred.taken(A), sequences(2..10));
        assert_eq!((deferred.count(), deferred.holds(A)), (0, false));
        assert!(deferred.taken(A).is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn shards_are_waited_for_apart() {
        let mut deferred = DeferredHints::default();
        let now = Instant::now();
        deferred.refused(A, refused(1..2, Duration::from_secs(9)), now);
        deferred.refused(B, refused(2..3, Duration::from_secs(1)), now);
        assert_eq!(deferred.due(now + Duration::from_secs(1), 9), sequences(2..3));
        assert_eq!(deferred.next_due(), Some(now + Duration::from_secs(9)));
        deferred.clear();
        assert_eq!((deferred.count(), deferred.next_due()), (0, None));
    }

    #[tokio::test(start_paused = true)]
    async fn a_busy_node_is_waited_for_as_long_as_it_asks_for_and_no_longer() {
        let mut deferred = DeferredHints::default();
        let mut now = Instant::now();
        for _ in 0..9 {
            let busy = RefusedHints { busy: true, ..refused(1..2, Duration::from_millis(70)) };
            deferred.refused(A, busy, now);
            let due = deferred.next_due().unwrap();
            assert_eq!(due, now + Duration::from_millis(70));
            assert_eq!(deferred.due(due, 1), sequences(1..2));
            now = due;
        }
    }

    #[tokio::test(start_paused = true)]
    async fn what_has_ended_meanwhile_holds_nothing_up() {
        let mut deferred = DeferredHints::default();
        let now = Instant::now();
        deferred.refused(A, refused(1..30, Duration::ZERO), now);
        deferred.refused(B, refused(30..33, Duration::ZERO), now);
        deferred.retain(|sequence| sequence.0 < 30 && sequence.0 != 2);
        assert_eq!(deferred.count(), 28);
        let due = now + BACKOFF_RANGE.0;
        assert_eq!(deferred.due(due, 2), [Sequence(1), Sequence(3)]);
        // Those that are tried have ended too, and nobody answers: others are tried.
        assert!(deferred.due(due + PROBE_TIMEOUT / 2, 2).is_empty());
        assert_eq!(
            deferred.next_due(),
            Some(due + PROBE_TIMEOUT),
            "the other shard has nothing left"
        );
        assert_eq!(deferred.due(due + PROBE_TIMEOUT, 2), sequences(4..6));
        deferred.retain(|_| false);
        assert!(deferred.due(due + 2 * PROBE_TIMEOUT, 2).is_empty());
        assert_eq!((deferred.count(), deferred.next_due()), (0, None));
    }
}
