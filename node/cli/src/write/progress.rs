//! Shows the events of `write` and `hints import` on standard error: a progress bar, and messages
//! above it.
//!
//! Invariant: the bar appears only on a terminal. Without a known total it shows how much was done,
//! not how much is left.

use std::{
    path::{Path, PathBuf},
    sync::{
        Arc, Mutex, OnceLock,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use indicatif::ProgressBar;
use quorate_client::Advice;
use quorate_loader::{Event, LoadOptions, RejectedLine};
use quorate_memory::MutexExt;

use crate::{
    fail::Diagnostic,
    progress::{animate, short},
    table::count,
    tell,
    time::format_duration,
};

/// Maximum number of rejected lines that are shown if there is no rejects file.
const MAX_SHOWN: usize = 10;
/// Further lines are shown for a new remedy, up to this many remedies. Each field can have its own.
const MAX_REMEDIES: usize = 50;

/// Shows the events of one load.
pub(crate) struct LoadConsole {
    /// Unset until the load starts, and in a dry run of `write`.
    bar: OnceLock<ProgressBar>,
    state: PathBuf,
    has_rejects_file: bool,
    rejected: AtomicUsize,
    shown_remedies: Mutex<Vec<Advice>>,
}

impl LoadConsole {
    pub(crate) fn new(rejects: Option<&Path>, state: Option<&Path>) -> Arc<Self> {
        Arc::new(Self {
            bar: OnceLock::new(),
            state: state.map(Path::to_owned).unwrap_or_default(),
            has_rejects_file: rejects.is_some(),
            rejected: AtomicUsize::new(0),
            shown_remedies: Mutex::default(),
        })
    }

    /// Makes a load with these options report to this console.
    pub(crate) fn follow(self: &Arc<Self>, options: LoadOptions) -> LoadOptions {
        let console = Arc::clone(self);
        options.on_event(move |event| console.show(event))
    }

    /// Shows the bar for an input of `size` bytes, of which earlier runs have read `position`.
    pub(crate) fn start_bar(&self, size: Option<u64>, position: u64) -> &ProgressBar {
        let bar = self.bar.get_or_init(|| new_bar(size));
        bar.set_position(position);
        // Bytes of earlier runs must not count as speed. The estimate notices a position only when
        // the bar is drawn, and a reset keeps that position.
        bar.set_message("");
        bar.reset_eta();
        bar
    }

    /// Prints a line above the bar.
    pub(crate) fn print_line(&self, line: &str) {
        match self.bar.get() {
            Some(bar) => bar.suspend(|| tell(line)),
            None => tell(line),
        }
    }

    fn show(&self, event: Event<'_>) {
        match event {
            Event::Progress(progress) => {
                let Some(bar) = self.bar.get().filter(|bar| !bar.is_hidden()) else { return };
                if let Some(bytes) = progress.bytes {
                    bar.set_position(bytes);
                }
                let points = progress.points as f64;
                let rate = points / progress.elapsed.as_secs_f64().max(0.001);
                bar.set_message(format!("{} points {}/s", short(points), short(rate)));
            }
            Event::Resumed { line, points } => self.print_line(&format!(
                "{}: continuing at line {line}, {} written before",
                self.state.display(),
                count(points, "point was", "points were"),
            )),
            Event::Warning(text) => self.print_line(text),
            Event::Rejected(line) if !self.has_rejects_file => self.show_rejected(line),
            Event::Retrying { error, limit } => {
                let facts = format!("{error}; trying again for {}", retry_time(limit));
                self.print_line(&Diagnostic::advised(facts, &error.advice()).to_string());
            }
            Event::Trace { batch, failed, history } => {
                let what = if failed { "failed" } else { "was slow" };
                self.print_line(&format!("batch {batch} {what}: {history}"));
            }
            _ => {}
        }
    }

    fn show_rejected(&self, line: RejectedLine<'_>) {
        let earlier = self.rejected.fetch_add(1, Ordering::Relaxed);
        if earlier == MAX_SHOWN {
            self.print_line(
                "more lines were not written; --rejects FILE keeps them all, with reasons",
            );
        }

        let mut remedies = line.advice.to_vec();
        let mut shown = self.shown_remedies.locked();
        remedies.retain(|remedy| shown.len() < MAX_REMEDIES && !shown.contains(remedy));
        if earlier < MAX_SHOWN || !remedies.is_empty() {
            shown.extend_from_slice(&remedies);
            self.print_line(&Diagnostic::advised(line.facts(), &remedies).to_string());
        }
    }
}

/// A bar that fits 80 columns; a spinner if the size is unknown.
fn new_bar(size: Option<u64>) -> ProgressBar {
    let (bar, style) = match size {
        Some(size) => (
            ProgressBar::new(size),
            "{wide_bar} {bytes}/{total_bytes} {binary_bytes_per_sec} {msg} {elapsed} left {eta}",
        ),
        None => {
            (ProgressBar::new_spinner(), "{spinner} {bytes} {binary_bytes_per_sec} {msg} {elapsed}")
        }
    };
    animate(&bar, style);
    bar
}

/// Says for how long a load still retries. Only a limit under a second shows its fraction.
fn retry_time(limit: Duration) -> String {
    if limit == Duration::MAX {
        return "as long as the input is open".to_owned();
    }
    let shown = if limit.as_secs() == 0 { limit } else { Duration::from_secs(limit.as_secs()) };
    format!("up to {}", format_duration(u64::try_from(shown.as_nanos()).unwrap_or(u64::MAX)))
}
