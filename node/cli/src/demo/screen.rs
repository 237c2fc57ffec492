//! The output of the demo while it runs, on standard error.
//!
//! Invariant: on a terminal, progress lines stand below the story. Elsewhere there are only the
//! lines of the story, and a line now and then during the comparison. Standard output has only the
//! report.

use std::{
    pin::pin,
    sync::atomic::{AtomicU64, Ordering},
    time::{Duration, Instant},
};

use indicatif::{MultiProgress, ProgressBar};
use std::io::IsTerminal;
use tokio::time::timeout;

use super::writers::DemoProgress;
use crate::{progress::LineThrottle, table::grouped, tell};

/// Time between two updates of the comparison's progress on a terminal.
const REDRAW_INTERVAL: Duration = Duration::from_millis(250);
/// Time between two lines about the comparison's progress in a log.
const LOG_EVERY: Duration = Duration::from_secs(10);

/// The lines on the terminal.
pub(super) struct DemoScreen {
    all: MultiProgress,
    fleet: ProgressBar,
    live: ProgressBar,
    hints: ProgressBar,
    compared: ProgressBar,
    terminal: bool,
    began: Instant,
    /// Points and the time they were counted, for the rate.
    last: (u64, Instant),
}

impl DemoScreen {
    pub(super) fn new() -> Self {
        let all = MultiProgress::new();
        let line = |name: &'static str| {
            let bar = all.add(ProgressBar::new_spinner().with_prefix(name));
            bar.set_style(crate::progress::style("  {prefix:<12} {wide_msg}"));
            bar
        };
        let now = Instant::now();
        Self {
            fleet: line("1,000 hosts"),
            live: line(super::host::SOURCE),
            hints: line("hints"),
            compared: line("compared"),
            all,
            terminal: std::io::stderr().is_terminal(),
            began: now,
            last: (0, now),
        }
    }

    /// The next sentence of the story.
    pub(super) fn say(&self, text: &str) {
        let line = format!("{:5.1} s  {text}", self.began.elapsed().as_secs_f64());
        if self.terminal {
            // The same as for a closed standard error: nobody to tell.
            let _ = self.all.println(line);
        } else {
            tell(&line);
        }
    }

    /// Brings the progress lines up to date.
    pub(super) fn update(&mut self, progress: &DemoProgress, hints: &str) {
        let now = Instant::now();
        let fleet = progress.fleet.load(Ordering::Relaxed);
        let spent = now.duration_since(self.last.1);
        if spent >= Duration::from_millis(900) {
            let rate = (fleet - self.last.0) as f64 / spent.as_secs_f64();
            let rate = grouped(rate.round() as u64);
            self.fleet.set_message(format!("{} points acknowledged, {rate}/s", grouped(fleet)));
            self.last = (fleet, now);
        }
        let live = progress.live.load(Ordering::Relaxed);
        let errors = match progress.errors.load(Ordering::Relaxed) {
            0 => String::new(),
            errors => format!(", {errors} failed writes"),
        };
        self.live.set_message(format!("{} points acknowledged{errors}", grouped(live)));
        self.hints.set_message(hints.to_owned());
    }

    /// Awaits the comparison of the copies, and meanwhile shows how many of their `points` it has
    /// `read`.
    pub(super) async fn show_comparison<T>(
        &self,
        comparison: impl Future<Output = T>,
        read: &AtomicU64,
        points: u64,
    ) -> T {
        for bar in [&self.fleet, &self.live, &self.hints] {
            bar.finish_and_clear();
        }
        let throttle = LineThrottle::new(LOG_EVERY, LOG_EVERY);
        let mut comparison = pin!(comparison);
        loop {
            let ended = timeout(REDRAW_INTERVAL, comparison.as_mut()).await.ok();
            // A copy may also have points whose writes have failed.
            let percent = (read.load(Ordering::Relaxed) * 100 / points.max(1)).min(100);
            let share = format!("{percent} % of the three copies");
            if self.terminal {
                self.compared.set_message(share);
            } else if ended.is_some() || throttle.allows() {
                self.say(&format!("compared {share}"));
            }
            if let Some(result) = ended {
                return result;
            }
        }
    }

    /// Removes the progress lines.
    pub(super) fn clear(&self) {
        for bar in [&self.fleet, &self.live, &self.hints, &self.compared] {
            bar.finish_and_clear();
        }
    }
}
