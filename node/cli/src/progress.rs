//! What all commands use to show the progress of long work on standard error.
//!
//! Invariant: a bar appears only on a terminal. A log gets a line now and then.

use std::{
    sync::Mutex,
    time::{Duration, Instant},
};

use indicatif::{HumanCount, ProgressBar, ProgressState, ProgressStyle};
use quorate_memory::MutexExt;

/// How often a bar is redrawn without progress, so that a stall does not look like a dead process.
const TICK: Duration = Duration::from_millis(200);

/// The style of a template of `indicatif`, in which `{rate}` is the number of steps in a second.
pub(crate) fn style(template: &str) -> ProgressStyle {
    let rate = |state: &ProgressState, text: &mut dyn std::fmt::Write| {
        // Writing to the bar's string cannot fail.
        let _ = write!(text, "{}", HumanCount(state.per_sec() as u64));
    };
    let style = ProgressStyle::with_template(template);
    style.unwrap_or_else(|_| ProgressStyle::default_bar()).with_key("rate", rate)
}

/// Gives a bar this template, and redraws it regularly.
pub(crate) fn animate(bar: &ProgressBar, template: &str) {
    bar.set_style(style(template));
    if !bar.is_hidden() {
        bar.enable_steady_tick(TICK);
    }
}

/// Keeps lines of one kind apart in time.
pub(crate) struct Throttle {
    gap: Duration,
    next: Mutex<Instant>,
}

impl Throttle {
    /// Allows the first line after `first`, and then one in each `gap`.
    pub(crate) fn new(first: Duration, gap: Duration) -> Self {
        Self { gap, next: Mutex::new(Instant::now() + first) }
    }

    /// Whether a line may be written now. If so, the next one has to wait.
    pub(crate) fn allows(&self) -> bool {
        let mut next = self.next.locked();
        let now = Instant::now();
        let is_due = *next <= now;
        if is_due {
            *next = now + self.gap;
        }
        is_due
    }
}

/// A number in at most six characters.
pub(crate) fn short(number: f64) -> String {
    match number {
        n if n < 1e4 => format!("{n:.0}"),
        n if n < 1e6 => format!("{:.1}k", n / 1e3),
        n if n < 1e9 => format!("{:.1}M", n / 1e6),
        n => format!("{:.1}G", n / 1e9),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_are_short() {
        let short = [0.0, 9_999.0, 12_345.0, 1.5e6, 2.25e9].map(short);
        assert_eq!(short, ["0", "9999", "12.3k", "1.5M", "2.2G"]);
    }
}
