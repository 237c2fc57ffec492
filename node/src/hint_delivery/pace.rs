//! Congestion control for the delivery of hints: keeps the rate within the configured limit, and
//! lowers it while the target is busy. Both increase and decrease are multiplicative.
//!
//! After a "busy" answer, the rate drops to 90 % of the rate at which the target has just accepted
//! hints. It then grows by 50 % for each half second without such an answer. Halving the rate at
//! each refusal would leave most of the target's bandwidth unused.
//!
//! Invariants: within any second, at most the limit plus a tenth of it passes, even if the limit
//! changes. A busy target still gets at least the lowest rate. A changed limit applies at once.

use std::time::Duration;

use quorate_transport::rate_limit::RateLimiter;
use tokio::{
    sync::watch,
    time::{Instant, sleep_until},
};

use crate::handoff::DrainConfig;

/// After a pause, this much time's worth of bytes may pass at once.
const BURST_DURATION: Duration = Duration::from_millis(100);
/// How often the speed is measured. Busy answers within one interval count once.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(500);
/// The factor by which a lowered rate grows after an interval without busy answers.
const INCREASE_FACTOR: f64 = 1.5;
/// The rate for a busy target, as a share of the speed at which it has just accepted hints. It is
/// below 1, so that the target's backlog shrinks.
const BUSY_RATE_FACTOR: f64 = 0.9;
/// One busy answer lowers the rate at most to this share.
const MIN_DECREASE_FACTOR: f64 = 0.5;
/// Bytes per second at which an unlimited delivery counts as recovered.
const UNLIMITED_RATE: f64 = 1e11;

/// The rate of one delivery.
#[derive(Debug)]
pub(super) struct DeliveryPacer {
    config: watch::Receiver<DrainConfig>,
    limit: u64,
    floor: u64,
    /// The rate to which busy answers have lowered the delivery, in bytes per second.
    lowered_rate: Option<f64>,
    limiter: RateLimiter,
    /// The start and the accepted bytes of this interval, and the length and bytes of the last one.
    answered: (Instant, u64),
    before: (Duration, u64),
    /// When a busy answer last lowered the rate.
    busy: Option<Instant>,
}

impl DeliveryPacer {
    pub(super) fn new(config: watch::Receiver<DrainConfig>) -> Self {
        let now = Instant::now();
        let mut pacer = Self {
            config,
            limit: 0,
            floor: 0,
            lowered_rate: None,
            limiter: RateLimiter::new(BURST_DURATION),
            answered: (now, 0),
            before: (Duration::ZERO, 0),
            busy: None,
        };
        pacer.read();
        pacer
    }

    /// Copies the limit and the lowest rate from the settings.
    fn read(&mut self) {
        let config = self.config.borrow_and_update();
        self.limit = config.rate_limit;
        self.floor = config.rate_floor.max(1);
    }

    /// Applies a changed limit.
    fn reread(&mut self) {
        let before = self.rate();
        self.read();
        if let Some(before) = before {
            self.shorten_wait(before);
        }
    }

    /// Bytes per second; `None` without a limit.
    fn rate(&self) -> Option<f64> {
        let limit = (self.limit > 0).then_some(self.limit as f64);
        match (limit, self.lowered_rate) {
            (Some(limit), Some(lowered_rate)) => Some(limit.min(lowered_rate)),
            (limit, lowered_rate) => limit.or(lowered_rate),
        }
    }

    /// The largest message, up to `ceiling` bytes, that causes no burst at the current rate.
    pub(super) fn message_bytes(&mut self, ceiling: usize) -> usize {
        if self.config.has_changed().unwrap_or(false) {
            self.reread();
        }
        self.rate().map_or(ceiling, |rate| ceiling.min((rate / 10.0) as usize)).max(1)
    }

    /// Waits until `bytes` may pass; a change of the limit counts at once.
    pub(super) async fn take(&mut self, bytes: usize) {
        loop {
            let Some(rate) = self.rate() else { return };
            let now = Instant::now();
            let changed = tokio::select! {
                biased;
                Ok(()) = self.config.changed() => true,
                () = sleep_until(self.limiter.due(now)) => false,
            };
            if changed {
                self.reread();
                continue;
            }
            self.limiter.reserve(bytes, rate, now);
            return;
        }
    }

    /// Shortens the remaining wait if the rate has risen from `before`.
    fn shorten_wait(&mut self, before: f64) {
        self.limiter.shorten(self.rate().map_or(0.0, |rate| before / rate), Instant::now());
    }

    /// Records that the target has accepted this many bytes.
    pub(super) fn answered(&mut self, bytes: usize) {
        self.answered.1 += bytes as u64;
        let now = Instant::now();
        let since = now.saturating_duration_since(self.answered.0);
        if since < SAMPLE_INTERVAL {
            return;
        }

        self.before = (since, self.answered.1);
        self.answered = (now, 0);

        // After an interval without busy answers, a lowered rate grows, until it reaches the limit.
        let quiet = self.busy.is_none_or(|busy| busy + SAMPLE_INTERVAL <= now);
        if let Some(lowered_rate) = self.lowered_rate.filter(|_| quiet) {
            let rate = self.rate();
            let faster = lowered_rate * INCREASE_FACTOR;
            let ceiling = if self.limit > 0 { self.limit as f64 } else { UNLIMITED_RATE };
            self.lowered_rate = (faster < ceiling).then_some(faster);
            if let Some(rate) = rate {
                self.shorten_wait(rate);
            }
        }
    }

    /// The recent speed at which the target accepts hints, in bytes per second.
    fn speed(&self, now: Instant) -> f64 {
        let since = now.saturating_duration_since(self.answered.0) + self.before.0;
        (self.answered.1 + self.before.1) as f64 / since.max(SAMPLE_INTERVAL).as_secs_f64()
    }

    /// Lowers the rate to about the speed of a busy target.
    pub(super) fn busy(&mut self) {
        let now = Instant::now();
        if self.busy.is_some_and(|busy| now < busy + SAMPLE_INTERVAL) {
            return;
        }
        self.busy = Some(now);
        let speed = self.speed(now);
        let before = self.rate();
        // The rate falls in steps, because the target may have lacked capacity only for a moment.
        let least = before.map_or(0.0, |rate| rate * MIN_DECREASE_FACTOR);
        let lowered_rate = (speed * BUSY_RATE_FACTOR).max(least).max(self.floor as f64);
        self.lowered_rate =
            Some(before.map_or(lowered_rate, |rate| lowered_rate.min(rate.max(self.floor as f64))));
        if let Some(before) = before {
            self.shorten_wait(before);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pace(rate_limit: u64) -> (watch::Sender<DrainConfig>, DeliveryPacer) {
        let config = DrainConfig { rate_limit, rate_floor: 1_000, ..DrainConfig::default() };
        let (sender, receiver) = watch::channel(config);
        (sender, DeliveryPacer::new(receiver))
    }

    /// Bytes that pass in each of some seconds, in messages of different sizes.
    async fn seconds(pacer: &mut DeliveryPacer, count: usize, ceiling: usize) -> Vec<usize> {
        let start = Instant::now();
        let mut passed = vec![0; count];
        for step in 0.. {
            let bytes = pacer.message_bytes(ceiling) * (1 + step % 3) / 3 + 1;
            pacer.take(bytes).await;
            match passed.get_mut(start.elapsed().as_secs() as usize) {
                Some(second) => *second += bytes,
                None => break,
            }
        }
        passed
    }

    fn near(passed: &[usize], rate: usize) {
        for bytes in passed {
            assert!(bytes.abs_diff(rate) <= rate / 10, "{passed:?} instead of {rate}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn the_limit_is_kept_over_every_second() {
        for rate in [1_000, 50_000, 64_000_000] {
            let (_sender, mut pacer) = pace(rate);
            // The first second has the burst in it.
            near(&seconds(&mut pacer, 6, 512 << 10).await[1..], rate as usize);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_changed_limit_counts_at_once() {
        let (sender, mut pacer) = pace(1_000);
        seconds(&mut pacer, 2, 1 << 20).await;
        // A message that would keep the delivery for an hour.
        pacer.take(3_600_000).await;
        let start = Instant::now();
        let change = async {
            tokio::time::sleep(Duration::from_millis(500)).await;
            sender.send_modify(|config| config.rate_limit = 100_000_000);
        };
        tokio::join!(change, pacer.take(1));
        assert!(start.elapsed() < Duration::from_millis(600), "{:?}", start.elapsed());
        near(&seconds(&mut pacer, 4, 1 << 20).await[1..], 100_000_000);
        sender.send_modify(|config| config.rate_limit = 20_000);
        // What had passed before is paid for at the old rate.
        near(&seconds(&mut pacer, 4, 1 << 20).await[1..], 20_000);
        sender.send_modify(|config| config.rate_limit = 0);
        let start = Instant::now();
        pacer.take(1).await;
        pacer.take(usize::MAX).await;
        assert!(start.elapsed() < Duration::from_secs(1));
    }

    #[tokio::test(start_paused = true)]
    async fn a_busy_target_slows_it_down_to_the_floor_and_it_recovers() {
        let (_sender, mut pacer) = pace(1_000_000);
        for _ in 0..30 {
            pacer.busy();
            tokio::time::sleep(SAMPLE_INTERVAL).await;
        }
        assert_eq!(pacer.rate(), Some(1_000.0));
        let mut before = 1_000.0;
        for _ in 0..30 {
            tokio::time::sleep(SAMPLE_INTERVAL).await;
            pacer.answered(1);
            let now = pacer.rate().unwrap();
            assert!(now >= before && now <= before * INCREASE_FACTOR + 1.0, "{before} {now}");
            before = now;
        }
        assert_eq!(pacer.rate(), Some(1_000_000.0));
    }

    /// A target that takes 1 MB per second and can keep another megabyte for later.
    #[tokio::test(start_paused = true)]
    async fn a_busy_target_is_sent_what_it_takes() {
        for limit in [0, 20_000_000] {
            let (_sender, mut pacer) = pace(limit);
            let start = Instant::now();
            let mut kept = 0.0_f64;
            let mut at = Instant::now();
            let mut taken = 0_usize;
            let mut refused = 0_usize;
            while start.elapsed() < Duration::from_secs(20) {
                let bytes = pacer.message_bytes(50_000);
                pacer.take(bytes).await;
                tokio::time::sleep(Duration::from_millis(2)).await;
                kept = (kept - at.elapsed().as_secs_f64() * 1e6).max(0.0);
                at = Instant::now();
                if kept + bytes as f64 > 1e6 {
                    pacer.busy();
                    refused += bytes;
                    tokio::time::sleep(Duration::from_millis(50)).await;
                } else {
                    kept += bytes as f64;
                    taken += bytes;
                    pacer.answered(bytes);
                }
            }
            assert!(taken >= 18_000_000, "{taken} of 20 MB, limit {limit}");
            assert!(refused < taken / 4, "{refused} refused, {taken} taken, limit {limit}");
        }
    }
}
