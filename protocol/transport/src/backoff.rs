//! Exponential backoff with jitter, for everything that is retried after a failure.
//!
//! Invariant: a delay `d` doubles from `min` to `max`, and with jitter it lies in `[d/2, d]`. The
//! jitter keeps peers that lost the same node from reconnecting at the same moment (a thundering
//! herd). This module does no I/O.

use std::{mem, sync::Mutex, time::Duration};

use quorate_memory::MutexExt;
use tokio::time::Instant;

use crate::env::Entropy;

/// How often [`Retries`] announces a failure that lasts.
const ANNOUNCE_INTERVAL: Duration = Duration::from_secs(10);
/// One attempt uses at most this part of the patience. An attempt may rightly take longer than all
/// of it, as the digest of a large shard does, and must still be repeated after a failure.
const ATTEMPTS_IN_PATIENCE: u32 = 3;

/// A delay that doubles with each failure.
#[derive(Clone, Copy, Debug)]
pub struct Backoff {
    min: Duration,
    max: Duration,
    next: Duration,
}

impl Backoff {
    /// Starts at `min` and never waits longer than `max`.
    #[must_use]
    pub fn new(min: Duration, max: Duration) -> Self {
        let min = min.max(Duration::from_millis(1));
        Self { min, max: max.max(min), next: min }
    }

    /// The delay that the next failure will cause, without jitter.
    #[must_use]
    pub const fn peek(&self) -> Duration {
        self.next
    }

    /// Records a failure and returns the delay before the next attempt, without jitter.
    pub fn step(&mut self) -> Duration {
        let delay = self.next;
        self.next = delay.saturating_mul(2).min(self.max);
        delay
    }

    /// Records a failure and returns the delay before the next attempt, with jitter.
    pub fn failed(&mut self, entropy: &dyn Entropy) -> Duration {
        let half = self.step() / 2;
        let nanos = u64::try_from(half.as_nanos()).unwrap_or(u64::MAX);
        half + Duration::from_nanos(entropy.next_u64() % nanos.saturating_add(1).max(1))
    }

    /// Resets the delay to its minimum.
    pub const fn reset(&mut self) {
        self.next = self.min;
    }
}

/// A backoff that gives up. Its delays count against its patience, and so does the time in which
/// failed attempts have made no progress.
#[derive(Clone, Copy, Debug)]
pub struct Retries {
    backoff: Backoff,
    patience: Duration,
    waited: Duration,
    /// When the present attempt began, or last moved data, if that is known.
    idle_since: Option<Instant>,
    announced: Option<Instant>,
}

impl Retries {
    /// Allows attempts until `patience` is used up. The first attempt does not count.
    #[must_use]
    pub const fn new(backoff: Backoff, patience: Duration) -> Self {
        Self { backoff, patience, waited: Duration::ZERO, idle_since: None, announced: None }
    }

    /// As [`Self::new`], for a first attempt that begins now, and counts too.
    #[doc(hidden)]
    #[must_use]
    pub fn starting_now(backoff: Backoff, patience: Duration) -> Self {
        Self { idle_since: Some(Instant::now()), ..Self::new(backoff, patience) }
    }

    /// Credits the attempt that has just ended with its progress. The time in which it moved data
    /// does not count. If it came further than all earlier attempts, the patience starts again.
    #[doc(hidden)]
    pub fn credit(&mut self, progress: &TransferProgress) {
        let mut reached = progress.0.locked();
        self.idle_since = self.idle_since.max(reached.moved_at);
        if mem::take(&mut reached.is_further) {
            self.waited = Duration::ZERO;
            self.backoff.reset();
        }
    }

    /// Records a failure and returns the delay before the next attempt, or `None` if there is to be
    /// none. It calls `announce` before the first retry, and then at most every ten seconds.
    pub fn failed(&mut self, entropy: &dyn Entropy, announce: impl FnOnce()) -> Option<Duration> {
        let now = Instant::now();
        let idle = self.idle_since.map_or(Duration::ZERO, |since| now.duration_since(since));
        self.waited = self.waited.saturating_add(idle.min(self.patience / ATTEMPTS_IN_PATIENCE));
        if self.waited >= self.patience {
            return None;
        }

        if self.announced.is_none_or(|announced| now - announced >= ANNOUNCE_INTERVAL) {
            self.announced = Some(now);
            announce();
        }

        let delay = self.backoff.failed(entropy);
        self.waited = self.waited.saturating_add(delay);
        self.idle_since = now.checked_add(delay);
        Some(delay)
    }
}

/// How far the attempts of one transfer have come, for [`Retries::credit`].
#[doc(hidden)]
#[derive(Debug, Default)]
pub struct TransferProgress(Mutex<ReachedPosition>);

#[derive(Debug, Default)]
struct ReachedPosition {
    furthest: u64,
    /// Whether `furthest` has grown since the last credit.
    is_further: bool,
    moved_at: Option<Instant>,
}

impl TransferProgress {
    /// Records that the present attempt has moved data, and has reached this position in the whole
    /// transfer.
    pub fn reach(&self, position: u64) {
        let mut reached = self.0.locked();
        reached.moved_at = Some(Instant::now());
        if position > reached.furthest {
            reached.furthest = position;
            reached.is_further = true;
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::sleep;

    use super::*;

    const MINUTE: Duration = Duration::from_secs(60);

    struct Fixed(u64);

    impl Entropy for Fixed {
        fn next_u64(&self) -> u64 {
            self.0
        }
    }

    #[test]
    fn waits_double_up_to_the_maximum_and_start_over() {
        let min = Duration::from_millis(50);
        let max = Duration::from_secs(5);
        for entropy in [0, 1, 25_000_000, u64::MAX - 1, u64::MAX].map(Fixed) {
            let mut backoff = Backoff::new(min, max);
            let mut whole = min;
            for _ in 0..12 {
                let wait = backoff.failed(&entropy);
                assert!(wait >= whole / 2 && wait <= whole, "{wait:?} of {whole:?}");
                whole = (whole * 2).min(max);
            }
            backoff.reset();
            assert!(backoff.failed(&entropy) <= min);
        }
    }

    #[test]
    fn retries_are_announced_once_and_end_with_the_patience() {
        let secs = Duration::from_secs;
        let mut retries = Retries::new(Backoff::new(secs(2), secs(8)), secs(10));
        let mut told = 0;
        let delays: Vec<_> =
            std::iter::from_fn(|| retries.failed(&Fixed(0), || told += 1)).collect();
        assert_eq!((delays, told), ([1, 2, 4, 4].map(secs).to_vec(), 1));
    }

    /// Repeats an attempt that always fails, with a patience of a minute. Returns the numbers of
    /// attempts and of announcements.
    async fn exhaust(attempt: impl AsyncFn(u64, &TransferProgress)) -> (u64, u64) {
        let pause = Duration::from_secs(4);
        let mut retries = Retries::starting_now(Backoff::new(pause, pause), MINUTE);
        let progress = TransferProgress::default();
        let mut attempts = 0;
        let mut announcements = 0;
        loop {
            attempts += 1;
            attempt(attempts, &progress).await;
            retries.credit(&progress);
            match retries.failed(&Fixed(0), || announcements += 1) {
                Some(delay) => sleep(delay).await,
                None => return (attempts, announcements),
            }
        }
    }

    #[tokio::test(start_paused = true)]
    async fn failed_attempts_count_and_are_announced_again() {
        assert_eq!(exhaust(async |_, _| sleep(MINUTE / 6).await).await, (6, 5));
        assert_eq!(exhaust(async |_, _| ()).await, (31, 6));
        assert_eq!(exhaust(async |_, _| sleep(MINUTE * 30).await).await, (3, 2));
    }

    #[tokio::test(start_paused = true)]
    async fn a_transfer_goes_on_while_it_comes_further_and_not_for_ever() {
        let stalls_later_each_time = async |attempt: u64, progress: &TransferProgress| {
            progress.reach(attempt.min(100));
            sleep(MINUTE / 6).await;
        };
        assert_eq!(exhaust(stalls_later_each_time).await.0, 105);

        let breaks_at_one_place = async |_, progress: &TransferProgress| {
            sleep(MINUTE * 30).await;
            progress.reach(1);
        };
        assert_eq!(exhaust(breaks_at_one_place).await.0, 31, "only the delays count");
    }
}
