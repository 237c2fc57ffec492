//! Rate-limits the log lines about peers.
//!
//! Invariant: however many peers are refused or closed, at most about `log_lines` lines appear
//! within [`LOG_WINDOW`]. The next line says how many were left out.

use std::{fmt, sync::Mutex, time::Duration};

use quorate_memory::MutexExt;
use tokio::time::Instant;

/// The time to which `log_lines` applies.
const LOG_WINDOW: Duration = Duration::from_secs(10);

#[derive(Debug)]
pub(crate) struct LogLimiter {
    max_lines: u32,
    state: Mutex<LogLineBudget>,
}

#[derive(Debug, Default)]
struct LogLineBudget {
    since: Option<Instant>,
    lines: u32,
    left_out: u64,
}

impl LogLimiter {
    /// Allows at most `max_lines` lines in each [`LOG_WINDOW`].
    pub(crate) fn new(max_lines: u32) -> Self {
        Self { max_lines, state: Mutex::default() }
    }

    /// Logs a line, unless the limit is reached.
    pub(crate) fn warn(&self, line: fmt::Arguments<'_>) {
        match self.take(Instant::now()) {
            Some(0) => tracing::warn!("{line}"),
            Some(1) => tracing::warn!("{line} (1 line like this was left out)"),
            Some(left_out) => tracing::warn!("{line} ({left_out} lines like this were left out)"),
            None => {}
        }
    }

    /// Decides whether a line may be logged. If so, returns the number of lines that were left out
    /// before it.
    fn take(&self, now: Instant) -> Option<u64> {
        let mut state = self.state.locked();
        if state.since.is_none_or(|since| now - since >= LOG_WINDOW) {
            state.since = Some(now);
            state.lines = 0;
        }
        if state.lines >= self.max_lines {
            state.left_out += 1;
            return None;
        }
        state.lines += 1;
        Some(std::mem::take(&mut state.left_out))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn lines_are_few_and_what_was_left_out_is_told() {
        let log = LogLimiter::new(7);
        let now = Instant::now();
        let said = (0..10_000).filter(|_| log.take(now).is_some()).count();
        assert_eq!(said, 7);
        assert_eq!(log.take(now + LOG_WINDOW), Some(10_000 - 7));
        assert_eq!(log.take(now + LOG_WINDOW), Some(0));
    }
}
