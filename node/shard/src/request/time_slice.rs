//! Cooperative scheduling for reads: a *time slice* is one stretch of a read's blocking work, which
//! ends when its time is over or its caller has gone.
//!
//! Invariants: every loop of a read whose length depends on the request or the data asks its time
//! slice whether to stop. A time slice that is over stays over. Under a paused clock a time slice
//! lasts for as long as its caller waits.

use std::{
    sync::{
        Arc, Weak,
        atomic::{AtomicBool, AtomicU32, AtomicUsize, Ordering::Relaxed},
    },
    time::Duration,
};

use tokio::time::Instant;

/// How long a query works before the next one gets the thread.
const SLICE_DURATION: Duration = Duration::from_millis(10);
/// A loop reads the clock once in this many rounds.
const ROUNDS_PER_CLOCK_READ: u32 = 8;
/// A step counts as at least this much work, so that simulations can tell long reads from short
/// ones.
const MIN_STEP_WORK: Duration = Duration::from_micros(250);

/// A time slice. Clones share it, and the default one never ends.
#[derive(Clone, Debug, Default)]
pub struct TimeSlice(Arc<TimeSliceState>);

#[derive(Debug, Default)]
struct TimeSliceState {
    /// Alive while the caller waits.
    caller: Option<Weak<()>>,
    /// When the time slice began, if its time is limited.
    started_at: Option<Instant>,
    is_over: AtomicBool,
    /// The number of calls of `TimeSlice::is_over`.
    deadline_checks: AtomicU32,
    /// The number of steps that the read has taken in this time slice.
    steps: AtomicU32,
    /// The most bytes that the read had to take although there was no spare memory.
    overdraft: AtomicUsize,
}

impl TimeSlice {
    /// A time slice that lasts until the guard is dropped.
    pub(crate) fn until_dropped() -> (Self, Arc<()>) {
        let guard = Arc::new(());
        (
            Self(Arc::new(TimeSliceState {
                caller: Some(Arc::downgrade(&guard)),
                ..TimeSliceState::default()
            })),
            guard,
        )
    }

    /// A time slice of limited time for the same caller, which begins now.
    pub(crate) fn timed(&self) -> Self {
        let caller = self.0.caller.clone();
        let begun = Some(Instant::now());
        Self(Arc::new(TimeSliceState { caller, started_at: begun, ..TimeSliceState::default() }))
    }

    /// A time slice that is over from the start, so that a read pauses wherever it can.
    #[cfg(test)]
    pub(crate) fn spent() -> Self {
        Self(Arc::new(TimeSliceState { is_over: true.into(), ..TimeSliceState::default() }))
    }

    /// Whether the time slice ends by the clock.
    pub(crate) fn is_timed(&self) -> bool {
        self.0.started_at.is_some()
    }

    /// Whether the caller has gone, so that no result is needed.
    pub(crate) fn is_abandoned(&self) -> bool {
        self.0.caller.as_ref().is_some_and(|caller| caller.strong_count() == 0)
    }

    /// Whether the work should pause. This is cheap enough for every round of a loop, and may be a
    /// few rounds late.
    pub(crate) fn is_over(&self) -> bool {
        // Only one thread works in a time slice.
        let rounds = self.0.deadline_checks.load(Relaxed).wrapping_add(1);
        self.0.deadline_checks.store(rounds, Relaxed);
        self.0.is_over.load(Relaxed)
            || (rounds.is_multiple_of(ROUNDS_PER_CLOCK_READ) && self.is_over_now())
    }

    /// Like [`Self::is_over`], but never late.
    pub(crate) fn is_over_now(&self) -> bool {
        let is_over = self.is_abandoned()
            || self.0.started_at.is_some_and(|begun| begun.elapsed() >= SLICE_DURATION);
        self.0.is_over.fetch_or(is_over, Relaxed) || is_over
    }

    pub(crate) fn count_step(&self) {
        self.0.steps.fetch_add(1, Relaxed);
    }

    /// The work that was done in this time slice.
    pub(crate) fn work(&self) -> Duration {
        let time = self.0.started_at.map(|begun| begun.elapsed()).unwrap_or_default();
        time.max(MIN_STEP_WORK * self.0.steps.load(Relaxed))
    }

    /// Records that the read had to take this many bytes although there was no spare memory.
    pub(crate) fn overdraw(&self, bytes: usize) {
        self.0.overdraft.fetch_max(bytes, Relaxed);
    }

    pub(crate) fn overdraft(&self) -> usize {
        self.0.overdraft.load(Relaxed)
    }
}
