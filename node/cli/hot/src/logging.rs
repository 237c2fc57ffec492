//! The log and the messages of the command, on standard error.
//!
//! Invariant: both pass the same queue, so they keep their order.

use std::{
    fmt,
    io::{self, Write},
};

use tracing::{Level, Metadata};
use tracing_subscriber::{
    EnvFilter,
    fmt::{
        MakeWriter,
        format::Writer,
        time::{FormatTime, SystemTime},
    },
};

use crate::{fail::Fail, journald, log_queue, style, table};

/// Standard error, for whole lines of one level.
struct StderrLineWriter(Level);

impl Write for StderrLineWriter {
    fn write(&mut self, lines: &[u8]) -> io::Result<usize> {
        (&log_queue::STDERR).write_all(&journald::marked(self.0, lines)).map(|()| lines.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl<'a> MakeWriter<'a> for StderrLineWriter {
    type Writer = Self;

    fn make_writer(&'a self) -> Self {
        Self(self.0)
    }

    fn make_writer_for(&'a self, event: &Metadata<'_>) -> Self {
        Self(*event.level())
    }
}

/// The time of a line, unless journald adds its own.
struct LogTimeFormat;

impl FormatTime for LogTimeFormat {
    fn format_time(&self, out: &mut Writer<'_>) -> fmt::Result {
        if journald::reads_stderr() { Ok(()) } else { SystemTime.format_time(out) }
    }
}

/// Lets a thread of its own write the lines from now on, so that a slow reader cannot hold a server
/// up.
pub fn start_queue() {
    log_queue::STDERR.start(io::stderr());
}

/// Gives the queued lines a moment before the process ends.
pub fn finish() {
    log_queue::STDERR.finish();
}

/// Starts logging to standard error. The filter is `--log`, or else `RUST_LOG`, or else `default`.
pub fn start(filter: Option<&str>, default: &str) -> Result<(), Fail> {
    let filter = match filter {
        Some(text) => EnvFilter::try_new(text)
            .map_err(|error| Fail::usage(format!("--log {text:?}: {error}")))?,
        None => EnvFilter::try_from_default_env().unwrap_or_else(|_| EnvFilter::new(default)),
    };
    if journald::reads_stderr() {
        journald::mark_panics();
    }
    let logs = tracing_subscriber::fmt()
        .with_env_filter(filter)
        .with_writer(StderrLineWriter(Level::INFO))
        .with_timer(LogTimeFormat)
        .with_ansi(style::has_colour(&io::stderr()));
    // This fails only if the process has a subscriber already, which then does the logging.
    let _ = logs.try_init();
    Ok(())
}

/// Writes whole lines with the priority of an error, if standard error goes to journald. Returns
/// whether it does.
#[doc(hidden)]
#[must_use]
pub fn tell_journald(error: &str) -> bool {
    if journald::reads_stderr() {
        // If standard error is closed, there is nowhere to report that.
        let _ = StderrLineWriter(Level::ERROR).write_all(error.as_bytes());
    }
    journald::reads_stderr()
}

/// Writes a line to standard error. A leading `quorate:`, `warning:` or `note:` gets its colour on
/// a terminal, and its priority in journald.
pub fn tell(line: &str) {
    let level = match line.split_once(':') {
        Some(("quorate", _)) => Level::ERROR,
        Some(("warning", _)) => Level::WARN,
        _ => Level::INFO,
    };
    let mut line = table::printable_lines(line);
    if style::has_colour(&io::stderr()) {
        line = style::paint_label(&line).into();
    }
    // If standard error is closed, there is nowhere to report that.
    let _ = StderrLineWriter(level).write_all(format!("{line}\n").as_bytes());
}

/// Like [`tell`], with a `help:` line for each piece of advice.
pub fn tell_with_help(line: &str, advice: &[&str]) {
    let mut text = line.to_owned();
    for help in advice {
        text.push_str("\n  help: ");
        text.push_str(help);
    }
    tell(&text);
}
