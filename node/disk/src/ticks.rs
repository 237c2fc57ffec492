//! Timer coalescing for the tasks of a node that poll. Waking a process costs more than most polls
//! do, so the tasks wake together.
//!
//! Invariants: all ticks lie at multiples of their period from one origin. No wait is longer than
//! its period, and missed ticks are skipped.

use std::time::Duration;

use tokio::time::{Instant, Sleep, sleep_until};

/// A longer period could overflow the clock.
const MAX_PERIOD: Duration = Duration::from_hours(30 * 365 * 24);

/// The origin that the timers of one node share.
#[derive(Clone, Copy, Debug)]
pub struct Ticks(Instant);

impl Default for Ticks {
    fn default() -> Self {
        Self(Instant::now())
    }
}

impl Ticks {
    /// Waits for the next tick of a period.
    pub fn next(self, period: Duration) -> Sleep {
        sleep_until(self.after_now(period))
    }

    /// A timer that ticks at once, and then with this period.
    #[must_use]
    pub fn every(self, period: Duration) -> Timer {
        Timer { ticks: self, period, due: Instant::now() }
    }

    fn after_now(self, period: Duration) -> Instant {
        let now = Instant::now();
        let period = period.clamp(Duration::from_millis(1), MAX_PERIOD);
        let passed = (now - self.0).as_nanos() % period.as_nanos();
        now + period - Duration::from_nanos(passed as u64)
    }
}

/// See [`Ticks::every`].
#[derive(Debug)]
pub struct Timer {
    ticks: Ticks,
    period: Duration,
    due: Instant,
}

impl Timer {
    /// Waits until a tick has passed since the last one that it returned. This method is cancel
    /// safe.
    pub async fn tick(&mut self) {
        sleep_until(self.due).await;
        self.due = self.ticks.after_now(self.period);
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::sleep;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_timer_returns_to_the_shared_ticks_however_long_its_work_takes() {
        let ticks = Ticks::default();
        let mut timer = ticks.every(Duration::from_millis(250));
        let mut seen = Vec::new();
        for work_ms in [30, 7, 0, 900, 0] {
            sleep(Duration::from_millis(work_ms)).await;
            timer.tick().await;
            seen.push(ticks.0.elapsed().as_millis());
        }
        assert_eq!(seen, [30, 250, 500, 1_400, 1_500]);
    }
}
