//! Shows the progress of a backup, a restore or a verification on standard error.
//!
//! Invariant: a terminal gets a bar, and a log gets a line now and then. Shards that wait for the same node do not each
//! get a line.

use std::{
    num::NonZeroU64,
    sync::{Arc, Mutex, PoisonError},
    time::{Duration, Instant},
};

use indicatif::{ProgressBar, ProgressStyle};
use quorate_backup::{Event, Phase, Progress, Transfer};

use crate::{table::bytes, tell};

/// How often the bar is redrawn without progress, so that a stall does not look like a dead process.
const TICK: Duration = Duration::from_millis(200);
/// The shortest time between two lines of the same kind.
const QUIET: Duration = Duration::from_secs(10);

pub(crate) struct Meter {
    bar: ProgressBar,
    /// When the next line about progress may be written.
    next_progress: Mutex<Instant>,
    /// When the next line about a retry may be written.
    next_retry: Mutex<Instant>,
}

impl Meter {
    /// The bar appears with the first progress, so that questions can be asked before it.
    pub(crate) fn new() -> Arc<Self> {
        let style = ProgressStyle::with_template("{wide_bar} {msg} {elapsed} left {eta}");
        let bar = ProgressBar::no_length()
            .with_style(style.unwrap_or_else(|_| ProgressStyle::default_bar()));
        let now = Instant::now();
        Arc::new(Self { bar, next_progress: Mutex::new(now + QUIET), next_retry: Mutex::new(now) })
    }

    /// A transfer at this rate that reports to this meter.
    pub(crate) fn transfer(self: &Arc<Self>, rate: Option<NonZeroU64>) -> Transfer {
        let meter = Arc::clone(self);
        let on_event = move |event: Event<'_>| match event {
            Event::Progress(progress) => meter.show(progress),
            Event::Retrying(error) if is_due(&meter.next_retry) => {
                meter.bar.suspend(|| tell(&format!("warning: {error}; trying again")));
            }
            _ => {}
        };
        Transfer { rate, on_event: Arc::new(on_event), ..Transfer::default() }
    }

    pub(crate) fn show(&self, progress: Progress) {
        if self.bar.is_hidden() {
            if is_due(&self.next_progress) {
                tell(&self.describe(progress));
            }
            return;
        }
        if self.bar.length().is_none() {
            self.bar.reset_elapsed();
            self.bar.enable_steady_tick(TICK);
        }
        self.bar.set_length(progress.total);
        self.bar.set_position(progress.done);
        self.bar.set_message(self.describe(progress));
    }

    pub(crate) fn clear(&self) {
        self.bar.finish_and_clear();
    }

    fn describe(&self, progress: Progress) -> String {
        let Progress { done, total, .. } = progress;
        let rate =
            bytes((progress.bytes as f64 / self.bar.elapsed().as_secs_f64().max(0.1)) as u64);
        match progress.phase {
            Phase::Verifying => format!("read {} of {}, {rate}/s", bytes(done), bytes(total)),
            Phase::Replicating => format!("replicated {done} of {total} shards"),
            Phase::Comparing => format!("compared {done} of {total} shards"),
            _ => format!("{done} of {total} shards, {}, {rate}/s", bytes(progress.bytes)),
        }
    }
}

/// Whether a line may be written now. If so, the next one has to wait.
fn is_due(next: &Mutex<Instant>) -> bool {
    let (mut next, now) = (next.lock().unwrap_or_else(PoisonError::into_inner), Instant::now());
    let is_due = *next <= now;
    if is_due {
        *next = now + QUIET;
    }
    is_due
}
