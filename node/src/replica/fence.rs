//! A *fence* is a barrier for writes: it waits until all live writes that were admitted under an
//! older map have ended.
//!
//! Invariants: a write is registered from before it reads any map until it is stored and visible,
//! or refused. So after a new map is installed, and all writes that were registered by then have
//! ended, no write that only the older map allowed can follow. A fence never waits for writes that
//! begin after it. Hints are not registered, because more copies of acknowledged data do no harm.
//! Fences are used when the replicas of a shard are brought back in sync.

use std::sync::Mutex;

use quorate_memory::MutexExt;
use quorate_protocol::id::MetaIndex;
use tokio::sync::Notify;

/// Counts the writes in progress in two groups, called sides: those that began before the last
/// fence, and those that began after it.
#[derive(Debug, Default)]
struct InFlightWriteCounts {
    under_way: [u64; 2],
    /// The side that counts the next write.
    current: usize,
}

impl InFlightWriteCounts {
    fn enter(&mut self) -> usize {
        self.under_way[self.current] += 1;
        self.current
    }

    /// Ends a write. Returns whether it was the last one of its side.
    fn leave(&mut self, side: usize) -> bool {
        self.under_way[side] -= 1;
        self.under_way[side] == 0
    }

    /// Sends new writes to the other side, unless that side still has writes. Returns the side
    /// whose writes must now end.
    fn switch_side(&mut self) -> Option<usize> {
        let old = self.current;
        let new = 1 - self.current;
        if self.under_way[new] > 0 {
            return None;
        }
        self.current = new;
        Some(old)
    }

    fn has_ended(&self, side: usize) -> bool {
        self.under_way[side] == 0
    }
}

/// This node's writes in progress, and the last fence that has passed.
#[derive(Debug, Default)]
pub(crate) struct WriteFences {
    counts: Mutex<InFlightWriteCounts>,
    ended: Notify,
    /// All writes that were admitted under a map before this index have ended. A fence holds this
    /// lock while it waits, so only one fence waits at a time.
    fenced_index: tokio::sync::Mutex<MetaIndex>,
}

/// Counts a write as in progress until it is dropped.
#[derive(Debug)]
pub(crate) struct UnderWay<'f> {
    fences: &'f WriteFences,
    side: usize,
}

impl WriteFences {
    /// Registers a write. The write must not have read a map yet.
    pub(crate) fn enter(&self) -> UnderWay<'_> {
        UnderWay { fences: self, side: self.counts.locked().enter() }
    }

    /// Waits until all writes that were admitted under a map before `index` have ended. `installed`
    /// returns the index of the newest map that writes can see, which must be at least `index`.
    pub(crate) async fn pass(&self, index: MetaIndex, installed: impl Fn() -> MetaIndex) {
        let mut fenced_index = self.fenced_index.lock().await;
        if *fenced_index >= index {
            return;
        }
        // This is read before the sides switch, so every write on the new side sees this map.
        let installed = installed();
        let old = loop {
            if let Some(old) = self.counts.locked().switch_side() {
                break old;
            }
            // An earlier fence was cancelled, and its side still has writes.
            self.ended.notified().await;
        };
        while !self.counts.locked().has_ended(old) {
            self.ended.notified().await;
        }
        *fenced_index = installed;
    }
}

impl Drop for UnderWay<'_> {
    fn drop(&mut self) {
        let was_last = self.fences.counts.locked().leave(self.side);
        if was_last {
            // The permit is kept for a fence that is about to wait. At most one fence waits.
            self.fences.ended.notify_one();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::{future::Future, time::Duration};

    use tokio::time::timeout;

    use super::*;

    const TEST_TIMEOUT: Duration = Duration::from_secs(1);

    async fn ends(fence: impl Future<Output = ()>) -> bool {
        timeout(TEST_TIMEOUT, fence).await.is_ok()
    }

    fn pass(fences: &WriteFences, index: u64) -> impl Future<Output = ()> + '_ {
        fences.pass(MetaIndex(index), move || MetaIndex(index))
    }

    #[tokio::test(start_paused = true)]
    async fn a_fence_waits_for_what_came_before_it_and_for_nothing_else() {
        let fences = WriteFences::default();
        assert!(ends(pass(&fences, 1)).await, "nothing is under way");
        let one = fences.enter();
        let two = fences.enter();
        let fence = pass(&fences, 2);
        tokio::pin!(fence);
        assert!(!ends(&mut fence).await);
        let _later = fences.enter();
        drop(one);
        assert!(!ends(&mut fence).await);
        drop(two);
        assert!(ends(&mut fence).await, "one that began later is under way");
        assert!(ends(pass(&fences, 2)).await, "it was passed already");
        assert!(!ends(pass(&fences, 3)).await, "a newer map, and the later one is by an older");
    }

    /// A fence must not switch sides while an abandoned fence has left writes on the other side.
    #[tokio::test(start_paused = true)]
    async fn a_fence_that_was_given_up_lets_nothing_slip_through() {
        let fences = WriteFences::default();
        let old = fences.enter();
        assert!(!ends(pass(&fences, 1)).await);
        assert!(!ends(pass(&fences, 2)).await, "nothing is under way on the other side");
        // Counted behind the fence that was given up, before the next one.
        let newer = fences.enter();
        assert!(!ends(pass(&fences, 2)).await);
        drop(newer);
        assert!(!ends(pass(&fences, 2)).await, "the first is still under way");
        drop(old);
        assert!(ends(pass(&fences, 2)).await);
        let last = fences.enter();
        assert!(!ends(pass(&fences, 3)).await);
        drop(last);
        assert!(ends(pass(&fences, 3)).await);
    }

    #[tokio::test(start_paused = true)]
    async fn many_fences_at_once_need_one_wait() {
        let fences = WriteFences::default();
        let old = fences.enter();
        let all = async { tokio::join!(pass(&fences, 5), pass(&fences, 4), pass(&fences, 5)) };
        tokio::pin!(all);
        assert!(timeout(TEST_TIMEOUT, &mut all).await.is_err());
        let _new = fences.enter();
        drop(old);
        assert!(timeout(TEST_TIMEOUT, &mut all).await.is_ok());
    }
}
