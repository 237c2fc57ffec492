//! Shows the progress of a backup, a restore or a verification on standard error.
//!
//! Invariant: a terminal gets a bar, and a log gets a line now and then. Shards that wait for the
//! same node do not each get a line.

use std::{num::NonZeroU64, sync::Arc, time::Duration};

use indicatif::ProgressBar;
use quorate_backup::{Event, Phase, Progress, Transfer};

use crate::{
    progress::{LineThrottle, animate},
    table::bytes,
    tell,
};

/// The shortest time between two lines of the same kind.
const MIN_LINE_INTERVAL: Duration = Duration::from_secs(10);

pub(crate) struct TransferProgressBar {
    bar: ProgressBar,
    progress_lines: LineThrottle,
    retry_lines: LineThrottle,
}

impl TransferProgressBar {
    /// The bar appears with the first progress, so that questions can be asked before it.
    pub(crate) fn new() -> Arc<Self> {
        Arc::new(Self {
            bar: ProgressBar::no_length(),
            progress_lines: LineThrottle::new(MIN_LINE_INTERVAL, MIN_LINE_INTERVAL),
            retry_lines: LineThrottle::new(Duration::ZERO, MIN_LINE_INTERVAL),
        })
    }

    /// A transfer at this rate that reports to this meter.
    pub(crate) fn transfer(self: &Arc<Self>, rate: Option<NonZeroU64>) -> Transfer {
        let progress_bar = Arc::clone(self);
        let on_event = move |event: Event<'_>| match event {
            Event::Progress(progress) => progress_bar.show(progress),
            Event::Retrying(error) if progress_bar.retry_lines.allows() => {
                progress_bar.bar.suspend(|| tell(&format!("warning: {error}; trying again")));
            }
            _ => {}
        };
        Transfer { rate, on_event: Arc::new(on_event), ..Transfer::default() }
    }

    pub(crate) fn show(&self, progress: Progress) {
        if self.bar.is_hidden() {
            if self.progress_lines.allows() {
                tell(&self.describe(progress));
            }
            return;
        }
        if self.bar.length().is_none() {
            self.bar.reset_elapsed();
            animate(&self.bar, "{wide_bar} {msg} {elapsed} left {eta}");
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
