//! A token bucket that holds one second's worth of tokens. A caller that finds it empty waits.
//!
//! Invariant: callers pass in the order in which they arrive. Sessions use it for streams and
//! requests.

use std::{sync::Mutex, time::Duration};

use quorate_memory::MutexExt;
use quorate_transport::rate_limit::RateLimiter;
use tokio::time::{Instant, sleep_until};

#[derive(Debug)]
pub(crate) struct AsyncRateLimiter {
    per_second: u32,
    limiter: Mutex<RateLimiter>,
}

impl AsyncRateLimiter {
    /// A rate of 0 means no limit.
    pub(crate) fn per_second(per_second: u32) -> Self {
        // One caller passes beyond the burst, so that a second's worth may come at once.
        let burst = Duration::from_secs(1) - Duration::from_secs(1) / per_second.max(1);
        Self { per_second, limiter: Mutex::new(RateLimiter::rested(burst, Instant::now())) }
    }

    /// Waits for the next turn, and returns whether it had to wait. A turn is lost if the future is
    /// dropped.
    pub(crate) async fn wait(&self) -> bool {
        if self.per_second == 0 {
            return false;
        }
        let now = Instant::now();
        let rate = self.per_second.into();
        let due = self.limiter.locked().reserve(1, rate, now);
        if due > now {
            sleep_until(due).await;
        }
        due > now
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_seconds_worth_comes_at_once_and_the_rest_in_time() {
        let rate = AsyncRateLimiter::per_second(10);
        let begun = Instant::now();
        for n in 0..10 {
            assert!(!rate.wait().await, "{n}");
        }
        for _ in 0..10 {
            assert!(rate.wait().await);
        }
        let took = begun.elapsed();
        assert!(
            (Duration::from_millis(990)..Duration::from_millis(1_010)).contains(&took),
            "{took:?}"
        );
        tokio::time::sleep(Duration::from_secs(5)).await;
        for _ in 0..10 {
            assert!(!rate.wait().await);
        }
        assert!(rate.wait().await, "an hour of rest is worth no more than a second");
        assert!(!AsyncRateLimiter::per_second(0).wait().await);
    }
}
