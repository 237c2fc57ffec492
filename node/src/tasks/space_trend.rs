//! Predicts when the disk of the data directory will be full, by extrapolating hourly samples of
//! its free space.
//!
//! Invariant: the rate is the lower of two: that of all samples, and that of the recent ones. So
//! neither a bulk load that has ended nor the growth between two expiries of old groups looks like
//! a trend for long. Samples live in memory only.

use std::{collections::VecDeque, sync::Mutex, time::Duration};

use quorate_memory::MutexExt;
use tokio::time::Instant;

const SAMPLE_INTERVAL: Duration = Duration::from_hours(1);
/// The numbers of samples that are kept, that count as recent, and that a prediction needs.
const MAX_SAMPLES: usize = 14 * 24;
const RECENT_SAMPLES: usize = 24;
const MIN_SAMPLES: usize = 4;

/// The free bytes of the last two weeks, oldest first.
#[derive(Default)]
pub(crate) struct SpaceTrend(Mutex<VecDeque<(Instant, u64)>>);

impl SpaceTrend {
    /// Records the free bytes, if the last sample is at least an hour old.
    pub(crate) fn note(&self, now: Instant, free: u64) {
        let mut samples = self.0.locked();
        if samples.back().is_none_or(|(last, _)| now >= *last + SAMPLE_INTERVAL) {
            samples.push_back((now, free));
        }
        if samples.len() > MAX_SAMPLES {
            samples.pop_front();
        }
    }

    /// The bytes by which the free space shrinks in a day, if it does and that is known yet.
    pub(crate) fn bytes_per_day(&self) -> Option<u64> {
        let samples = self.0.locked();
        let (now, free) = samples.back().filter(|_| samples.len() >= MIN_SAMPLES)?;
        // The bytes used per day between the sample at this index and the latest one.
        let since = |at: usize| {
            let (then, free_then) = samples.get(at)?;
            let used = u128::from(free_then.checked_sub(*free)?) * 86_400;
            u64::try_from(used.checked_div((*now - *then).as_secs().into())?).ok()
        };
        let recent = samples.len() - 1 - RECENT_SAMPLES.min(samples.len() / 2);
        Some(since(0)?.min(since(recent)?)).filter(|rate| *rate > 0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rate(hours: u32, used: impl Fn(u64) -> u64) -> Option<u64> {
        let trend = SpaceTrend::default();
        let start = Instant::now();
        for half in 0..=2 * hours {
            trend.note(start + SAMPLE_INTERVAL * half / 2, 1_000_000 - used(u64::from(half / 2)));
        }
        assert!(trend.0.lock().unwrap().len() <= MAX_SAMPLES);
        trend.bytes_per_day()
    }

    #[test]
    fn steady_and_nightly_growth_is_a_trend_once_it_has_lasted() {
        assert_eq!(rate(2, |hour| hour * 100), None);
        assert_eq!(rate(3, |hour| hour * 100), Some(2400));
        assert_eq!(rate(500, |hour| hour * 100), Some(2400));
        assert_eq!(rate(72, |hour| hour / 24 * 5000), Some(5000));
    }

    #[test]
    fn a_finished_load_and_growth_that_expires_again_count_little() {
        assert_eq!(rate(10, |hour| hour.min(2) * 100_000), None);
        assert!(rate(500, |hour| hour % 72 * 100) < Some(2400 / 4));
    }
}
