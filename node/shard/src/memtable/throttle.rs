//! Applies back-pressure: slows live writes down to the rate of folds before memory is full.
//!
//! A write that waits costs less than one that is refused and sent again. It also waits only for
//! its share of a fold, not for a whole fold. Hints do not wait here, because the nodes that hold
//! them keep them and try again.
//!
//! Invariants: below `slow_fresh_percent` no write waits. Above it, writes are admitted in their
//! order of arrival. Their rate is that of folds, times a factor that falls from two to zero as the
//! remaining memory fills, so that about half of that memory stays in use. No write waits longer
//! than `fresh_wait_ms`.

use std::{
    sync::{Arc, Mutex},
    time::Duration,
};

use quorate_memory::MutexExt;
use tokio::{
    sync::{Notify, Semaphore},
    time::{Instant, sleep},
};

use super::{Admission, MemtableBudget};

/// The time constant of the moving average of the fold rate. It spans several folds, because each
/// frees all of its bytes at its end.
const RATE_WINDOW: Duration = Duration::from_secs(2);
/// A write that would wait for less than this is admitted at once, because timers have a resolution
/// of a millisecond.
const MIN_WAIT: Duration = Duration::from_millis(2);
/// The longest sleep before the rate is computed again.
const MAX_SLEEP: Duration = Duration::from_millis(20);
/// The fold rate is assumed to be at least high enough to free the memory above
/// `slow_fresh_percent` in this time. The real rate is unknown after a start. If it is lower, the
/// shrinking memory slows writes down further.
const MAX_ASSUMED_DRAIN_TIME: Duration = Duration::from_secs(4);

/// The queue of writes that wait for memory.
#[derive(Debug)]
pub(crate) struct WriteThrottle {
    /// The write at the head of the queue holds the only permit. The others wait for it in order.
    first: Semaphore,
    schedule: Mutex<AdmissionSchedule>,
    /// Wakes the write at the head of the queue when a fold has freed memory.
    freed: Notify,
}

/// The state from which the time of the next admission is computed.
#[derive(Debug)]
struct AdmissionSchedule {
    folds: FoldRate,
    /// The time at which the last write was admitted. `bytes` is its size.
    last: Instant,
    bytes: u64,
}

/// A moving average of the rate at which folds free memory.
#[derive(Debug)]
struct FoldRate {
    sampled: Instant,
    /// The total bytes that were folded at the last sample.
    folded: u64,
    bytes_per_s: f64,
}

impl FoldRate {
    /// Updates the average. The bytes since the last sample count as evenly spread over that time.
    fn sample(&mut self, now: Instant, folded: u64) {
        let passed = (now - self.sampled).as_secs_f64();
        if passed > 0.0 {
            let keep = (-passed / RATE_WINDOW.as_secs_f64()).exp();
            let rate = folded.saturating_sub(self.folded) as f64 / passed;
            self.bytes_per_s = self.bytes_per_s * keep + rate * (1.0 - keep);
            self.sampled = now;
            self.folded = folded;
        }
    }
}

impl WriteThrottle {
    pub(crate) fn new() -> Self {
        let now = Instant::now();
        let folds = FoldRate { sampled: now, folded: 0, bytes_per_s: 0.0 };
        let schedule = Mutex::new(AdmissionSchedule { folds, last: now, bytes: 0 });
        Self { first: Semaphore::new(1), schedule, freed: Notify::new() }
    }

    /// Signals that a fold has freed memory.
    pub(crate) fn freed(&self) {
        self.freed.notify_one();
    }

    /// Reserves memory for a batch. It returns at once while less than `slow` bytes are in use and
    /// the queue is empty. Otherwise it waits until the batch is at the head of the queue and the
    /// rate allows it.
    pub(crate) async fn admit(
        &self,
        budget: &Arc<MemtableBudget>,
        bytes: u64,
        slow: u64,
    ) -> Admission {
        if self.first.available_permits() > 0
            && budget.used().saturating_add(bytes) <= slow
            && let Some(admitted) = budget.admit(bytes, 100)
        {
            return admitted;
        }
        // The semaphore is never closed.
        let _first = self.first.acquire().await;
        let mut waits = false;
        loop {
            let pause = match self.try_admit(budget, bytes, slow) {
                Ok(admitted) => return admitted,
                Err(pause) => pause,
            };
            if !std::mem::replace(&mut waits, true) {
                metrics::counter!("quorate_shard_slowed_writes_total").increment(1);
            }
            tokio::select! {
                biased;
                () = self.freed.notified() => {}
                () = sleep(pause) => {}
            }
        }
    }

    /// Admits the write at the head of the queue, or returns how long to sleep before the next
    /// attempt.
    fn try_admit(
        &self,
        budget: &Arc<MemtableBudget>,
        bytes: u64,
        slow: u64,
    ) -> Result<Admission, Duration> {
        let mut schedule = self.schedule.locked();
        let now = Instant::now();
        schedule.folds.sample(now, budget.folded());
        let due = schedule.next_admission_time(budget, slow);
        let early = due.saturating_duration_since(now + MIN_WAIT);
        if !early.is_zero() {
            return Err(early.min(MAX_SLEEP));
        }
        let admitted = budget.admit(bytes, 100).ok_or(MAX_SLEEP)?;
        // Unused rate is not saved up for later bursts.
        schedule.last = due.max(now);
        schedule.bytes = bytes;
        Ok(admitted)
    }
}

impl AdmissionSchedule {
    /// The time at which the next write may be admitted.
    fn next_admission_time(&self, budget: &MemtableBudget, slow: u64) -> Instant {
        let limit = budget.limit();
        let used = budget.used();
        if used < slow {
            return self.last;
        }

        // `left` is the free share of the memory above `slow`. The allowed rate equals that of
        // folds when half of it is free. The next write is due once that rate has paid for the last
        // write.
        let slack = limit.saturating_sub(slow).max(1) as f64;
        let left = limit.saturating_sub(used) as f64 / slack;
        let folds = self.folds.bytes_per_s.max(slack / MAX_ASSUMED_DRAIN_TIME.as_secs_f64());
        let rate = (folds * 2.0 * left).max(1.0);
        self.last + Duration::from_secs_f64((self.bytes as f64 / rate).min(60.0))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LIMIT: u64 = 192 << 20;
    const FOLD: u64 = 16 << 20;
    const BATCH: u64 = 64 << 10;
    /// The time between two folds.
    const FOLD_INTERVAL: Duration = Duration::from_millis(400);

    /// Runs four writers that would fill the memory six times as fast as folds free it. Returns how
    /// long each batch waited after the first ten seconds, and the peak of the memory in use.
    async fn overload(slow: u64) -> (Vec<Duration>, u64) {
        let budget = MemtableBudget::new(LIMIT);
        let begun = Instant::now();
        let mut writers = tokio::task::JoinSet::new();

        for _ in 0..4 {
            let budget = Arc::clone(&budget);
            writers.spawn(async move {
                let mut waits = Vec::new();
                while begun.elapsed() < Duration::from_secs(60) {
                    let asked = Instant::now();
                    std::mem::forget(budget.throttle().admit(&budget, BATCH, slow).await);
                    if begun.elapsed() > Duration::from_secs(10) {
                        waits.push(asked.elapsed());
                    }
                    sleep(Duration::from_millis(1)).await;
                }
                waits
            });
        }

        let mut most = 0;
        let mut waits = Vec::new();

        loop {
            tokio::select! {
                writer = writers.join_next() => match writer {
                    Some(all) => waits.extend(all.unwrap()),
                    None => return (waits, most),
                },
                () = sleep(FOLD_INTERVAL) => {
                    most = most.max(budget.used());
                    budget.fold(FOLD.min(budget.used()));
                }
            }
        }
    }

    #[tokio::test(start_paused = true)]
    async fn under_too_much_load_each_write_waits_a_little_and_none_for_a_whole_fold() {
        let (waits, most) = overload(LIMIT / 4 * 3).await;
        let bytes = waits.len() as u64 * BATCH;
        let folded = FOLD * (50_000 / FOLD_INTERVAL.as_millis() as u64);
        assert!(bytes.abs_diff(folded) < folded / 20, "{bytes} of {folded}: as fast as folds");
        assert!(waits.iter().all(|wait| *wait < FOLD_INTERVAL / 8), "{:?}", waits.iter().max());
        assert!((LIMIT / 4 * 3..LIMIT).contains(&most), "{most}");
        // Without throttling, some writes wait for most of a fold.
        let (waits, most) = overload(LIMIT).await;
        assert!(waits.iter().any(|wait| *wait > FOLD_INTERVAL / 2), "{:?}", waits.iter().max());
        assert_eq!(most, LIMIT);
    }

    #[tokio::test(start_paused = true)]
    async fn writes_come_in_in_order_and_at_once_when_there_is_room_again() {
        let budget = MemtableBudget::new(1_000);
        std::mem::forget(budget.throttle().admit(&budget, 900, 750).await);
        let begun = Instant::now();
        let order = Arc::new(Mutex::new(Vec::new()));
        let mut writers = tokio::task::JoinSet::new();
        for number in 0..3 {
            let budget = Arc::clone(&budget);
            let order = Arc::clone(&order);
            writers.spawn(async move {
                // The first write is the largest, and the smaller ones must not overtake it.
                let admitted = budget.throttle().admit(&budget, 300 / (number + 1), 750).await;
                order.lock().unwrap().push(number);
                std::mem::forget(admitted);
            });
            tokio::task::yield_now().await;
        }
        sleep(Duration::from_secs(1)).await;
        assert!(order.lock().unwrap().is_empty());
        budget.fold(900);
        while writers.join_next().await.is_some() {}
        assert_eq!(*order.lock().unwrap(), [0, 1, 2]);
        assert_eq!(begun.elapsed(), Duration::from_secs(1));
        let _room = budget.throttle().admit(&budget, 10, 750).await;
        assert_eq!(begun.elapsed(), Duration::from_secs(1), "nobody waits");
    }
}
