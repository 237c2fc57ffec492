//! Words the progress of the import, for the log and `/ready`.
//!
//! Invariant: the time left follows from the recent rate of the present phase. A start that
//! continues an import passes the finished work at once, so the average since the phase began would
//! promise too much.

use std::{
    collections::VecDeque,
    time::{Duration, Instant},
};

use quorate_import::Phase;

/// The rate is measured over at most this time, and at least the second one.
const LONGEST_WINDOW: Duration = Duration::from_secs(30);
const SHORTEST_WINDOW: Duration = Duration::from_secs(2);

#[derive(Default)]
pub(super) struct FirstImportProgress {
    phase: Option<Phase>,
    steps: u64,
    done: u64,
    /// The steps that were done at the recent calls of [`Self::describe`].
    samples: VecDeque<(Instant, u64)>,
}

impl FirstImportProgress {
    pub(super) fn begin(&mut self, phase: Phase, steps: u64) {
        *self = Self { phase: Some(phase), steps, ..Self::default() };
    }

    pub(super) const fn advance(&mut self, steps: u64) {
        self.done = self.done.saturating_add(steps);
    }

    pub(super) fn describe(&mut self, now: Instant) -> String {
        let step = match self.phase {
            None => return "preparing".to_owned(),
            Some(Phase::Reading) => "reading (step 1 of 3)",
            Some(Phase::Counting | Phase::Copying) => "copying (step 2 of 3)",
            Some(Phase::Computing) => "computing continuous queries (step 3 of 3)",
            Some(_) => "comparing (step 3 of 3)",
        };
        let percent = self.done.min(self.steps).saturating_mul(100) / self.steps.max(1);

        match self.time_left(now) {
            Some(left) => format!("{step}, {percent} %, about {} left in this step", rounded(left)),
            None => format!("{step}, {percent} %, the time left is not known yet"),
        }
    }

    fn time_left(&mut self, now: Instant) -> Option<Duration> {
        self.samples.retain(|(time, _)| now.duration_since(*time) <= LONGEST_WINDOW);
        self.samples.push_back((now, self.done));

        let (since, before) = *self.samples.front()?;
        let window = now.duration_since(since);
        if window < SHORTEST_WINDOW || self.done == before {
            return None;
        }

        let windows = self.steps.saturating_sub(self.done) as f64 / (self.done - before) as f64;
        Duration::try_from_secs_f64(window.as_secs_f64() * windows).ok()
    }
}

fn rounded(time: Duration) -> String {
    let seconds = time.as_secs().max(1);
    let minutes = seconds.div_ceil(60);
    match seconds {
        ..100 => format!("{seconds} s"),
        100..6_000 => format!("{minutes} min"),
        _ => format!("{} h {} min", minutes / 60, minutes % 60),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_work_of_an_earlier_start_does_not_shorten_the_time_left() {
        let start = Instant::now();
        let mut progress = FirstImportProgress::default();
        progress.begin(Phase::Copying, 1_000);
        progress.advance(500);
        assert!(progress.describe(start).ends_with("50 %, the time left is not known yet"));

        progress.advance(20);
        assert_eq!(
            progress.describe(start + Duration::from_secs(10)),
            "copying (step 2 of 3), 52 %, about 4 min left in this step"
        );
    }
}
