//! The log and the messages of the command, on standard error.
//!
//! Invariant: both pass the same queue, so they keep their order.

use std::io::Write;

use tracing_subscriber::EnvFilter;

use crate::{fail::Fail, log_queue, style, table};

/// Lets a thread of its own write the lines from now on, so that a slow reader cannot hold a server up.
pub fn start_queue() {
    log_queue::STDERR.start(std::io::stderr());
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
    let logs = tracing_subscriber::fmt()
        .with_env_filter(filter)
        .with_writer(|| &log_queue::STDERR)
        .with_ansi(style::has_colour(&std::io::stderr()));
    // This fails only if the process has a subscriber already, which then does the logging.
    let _ = logs.try_init();
    Ok(())
}

/// Writes a line to standard error. A leading `quorate:`, `warning:` or `note:` gets its colour on a terminal.
pub fn tell(line: &str) {
    let mut line = table::printable_lines(line);
    if style::has_colour(&std::io::stderr()) {
        line = style::paint_label(&line).into();
    }
    // If standard error is closed, there is nowhere to report that.
    let _ = (&log_queue::STDERR).write_all(format!("{line}\n").as_bytes());
}
