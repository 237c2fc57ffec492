//! Shows the events of an import on standard error: a progress bar for each phase, and messages
//! above it.
//!
//! Invariant: the bar appears only on a terminal, and disappears when the [`ImportProgressBar`] is
//! dropped. Elsewhere, a line says how far the import has come, twice a minute.

use std::time::Duration;

use indicatif::{ProgressBar, ProgressDrawTarget};
use quorate_import::{Event, ImportOptions, Phase};

use crate::{
    progress::{LineThrottle, animate, short},
    table::grouped,
    tell,
};

const LINE_EVERY: Duration = Duration::from_secs(30);
/// Tasks that wait for the same outage do not each get a line.
const RETRY_LINE_EVERY: Duration = Duration::from_secs(10);

/// The bar of one import.
pub(super) struct ImportProgressBar(ProgressBar);

impl ImportProgressBar {
    pub(super) fn new(is_hidden: bool) -> Self {
        let target =
            if is_hidden { ProgressDrawTarget::hidden() } else { ProgressDrawTarget::stderr() };
        let bar = ProgressBar::with_draw_target(None, target).with_prefix("checking");
        animate(&bar, "{prefix} {spinner} {elapsed}");
        Self(bar)
    }

    /// Makes an import with these options report to this bar.
    pub(super) fn follow(&self, options: ImportOptions) -> ImportOptions {
        let bar = self.0.clone();
        let lines = LineThrottle::new(LINE_EVERY, LINE_EVERY);
        let retry_lines = LineThrottle::new(Duration::ZERO, RETRY_LINE_EVERY);
        options.on_event(move |event| match event {
            Event::Began(phase, steps) => begin(&bar, phase, steps),
            Event::Advanced(steps) => advance(&bar, steps, &lines),
            Event::Warning(text) => bar.suspend(|| tell(&format!("warning: {text}"))),
            Event::Note(text) => bar.suspend(|| tell(&format!("note: {text}"))),
            Event::Retrying(error) if retry_lines.allows() => {
                bar.suspend(|| tell(&format!("{error}; trying again")));
            }
            _ => {}
        })
    }
}

impl Drop for ImportProgressBar {
    fn drop(&mut self) {
        self.0.finish_and_clear();
    }
}

fn begin(bar: &ProgressBar, phase: Phase, steps: u64) {
    bar.set_message("");
    bar.set_prefix(match phase {
        Phase::Reading => "reading",
        Phase::Counting => "counting",
        Phase::Copying => "copying",
        Phase::Rehearsing => "checking",
        Phase::Computing => "computing",
        _ => "comparing",
    });
    bar.reset();
    bar.set_length(steps);
    animate(bar, "{prefix} {wide_bar} {percent}% {msg}{elapsed} left {eta}");
}

fn advance(bar: &ProgressBar, steps: u64, lines: &LineThrottle) {
    bar.inc(steps);
    let done = bar.position();
    let all = bar.length().unwrap_or_default();
    if !bar.is_hidden() {
        if bar.prefix() == "copying" {
            let rate = done as f64 / bar.elapsed().as_secs_f64().max(0.001);
            bar.set_message(format!("{} values {}/s ", short(done as f64), short(rate)));
        }
    } else if lines.allows() {
        tell(&format!("{}: {} of {}", bar.prefix(), grouped(done), grouped(all)));
    }
}
