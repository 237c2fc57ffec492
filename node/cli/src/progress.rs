//! What all commands use to show the progress of long work on standard error.
//!
//! Invariant: a bar appears only on a terminal. A log gets a line now and then.

use std::{
    sync::Mutex,
    time::{Duration, Instant},
};

use indicatif::{HumanCount, ProgressBar, ProgressState, ProgressStyle};
use quorate_memory::MutexExt;

use crate::tell;

/// How often a bar is redrawn without progress, so that a stall does not look like a dead process.
const REDRAW_INTERVAL: Duration = Duration::from_millis(200);
/// A wait says this often what it waits for, if that has changed.
const REMINDER_INTERVAL: Duration = Duration::from_secs(10);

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
        bar.enable_steady_tick(REDRAW_INTERVAL);
    }
}

/// Keeps lines of one kind apart in time.
pub(crate) struct LineThrottle {
    min_interval: Duration,
    next: Mutex<Instant>,
}

impl LineThrottle {
    /// Allows the first line after `first`, and then one in each `min_interval`.
    pub(crate) fn new(first: Duration, min_interval: Duration) -> Self {
        Self { min_interval, next: Mutex::new(Instant::now() + first) }
    }

    /// Whether a line may be written now. If so, the next one has to wait.
    pub(crate) fn allows(&self) -> bool {
        let mut next = self.next.locked();
        let now = Instant::now();
        let is_due = *next <= now;
        if is_due {
            *next = now + self.min_interval;
        }
        is_due
    }
}

/// Says now and then what a command waits for.
pub(crate) struct WaitReminder {
    throttle: LineThrottle,
    last_reason: String,
}

impl WaitReminder {
    pub(crate) fn new() -> Self {
        Self {
            throttle: LineThrottle::new(REMINDER_INTERVAL, REMINDER_INTERVAL),
            last_reason: String::new(),
        }
    }

    pub(crate) fn waits_for(&mut self, reason: &str) {
        if self.last_reason != reason && self.throttle.allows() {
            tell(&format!("note: still waiting: {reason}"));
            reason.clone_into(&mut self.last_reason);
        }
    }
}

/// Shows what a command waits for, in one line on a terminal and otherwise as a [`WaitReminder`].
/// Dropping it clears the line.
pub(crate) struct WaitSpinner {
    bar: ProgressBar,
    reminder: WaitReminder,
}

impl WaitSpinner {
    pub(crate) fn new() -> Self {
        Self { bar: ProgressBar::new_spinner(), reminder: WaitReminder::new() }
    }

    pub(crate) fn waits_for(&mut self, reason: &str) {
        if self.bar.is_hidden() {
            self.reminder.waits_for(reason);
        } else {
            self.bar.set_message(reason.to_owned());
        }
    }
}

impl Drop for WaitSpinner {
    fn drop(&mut self) {
        self.bar.finish_and_clear();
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
