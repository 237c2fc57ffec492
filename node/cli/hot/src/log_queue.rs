//! Standard error of a process that serves, which may be a file on a hung disk or a pipe that
//! nobody reads.
//!
//! Invariants: only one thread of its own writes the lines, in order. A caller waits for its line,
//! so that a crash loses none, but all callers together wait only [`MAX_WAIT`] in each
//! [`WAIT_BUDGET_PERIOD`]. Lines beyond [`MAX_BYTES`] are dropped, and the log says how many.

use std::{
    io::{self, Write},
    mem::take,
    sync::{Condvar, Mutex, MutexGuard},
    thread,
    time::{Duration, Instant},
};

use quorate_memory::{MutexExt, ignore_poison};
use tracing::Level;

use crate::journald;

const MAX_BYTES: usize = 1 << 20;
const MAX_WAIT: Duration = Duration::from_millis(100);
const WAIT_BUDGET_PERIOD: Duration = Duration::from_secs(5);
/// How long an ending process waits for its last lines.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(1);

/// The queue of standard error.
pub(crate) static STDERR: LogQueue = LogQueue::new();

/// See the module. Until it is started, lines go straight to standard error.
pub(crate) struct LogQueue {
    state: Mutex<LogQueueState>,
    changed: Condvar,
}

struct LogQueueState {
    bytes: Vec<u8>,
    queued: u64,
    written: u64,
    dropped: u64,
    /// The beginning of the present period; `None` without a thread.
    period: Option<Instant>,
    waited: Duration,
}

impl LogQueue {
    const fn new() -> Self {
        let state = LogQueueState {
            bytes: Vec::new(),
            queued: 0,
            written: 0,
            dropped: 0,
            period: None,
            waited: Duration::ZERO,
        };
        Self { state: Mutex::new(state), changed: Condvar::new() }
    }

    /// Starts the thread that writes to `out`.
    pub(crate) fn start(&'static self, out: impl Write + Send + 'static) {
        let thread = thread::Builder::new().name("log".to_owned()).spawn(move || self.drain(out));
        self.state.locked().period = thread.ok().map(|_| Instant::now());
    }

    /// Gives the queued lines a moment before the process ends.
    pub(crate) fn finish(&self) {
        drop(self.wait_until_written(self.state.locked(), FLUSH_TIMEOUT));
    }

    fn wait_until_written<'a>(
        &self,
        state: MutexGuard<'a, LogQueueState>,
        limit: Duration,
    ) -> MutexGuard<'a, LogQueueState> {
        let last = state.queued;
        let waited = self.changed.wait_timeout_while(state, limit, |state| state.written < last);
        ignore_poison(waited).0
    }

    fn drain(&self, mut out: impl Write) {
        loop {
            let state =
                self.changed.wait_while(self.state.locked(), |state| state.written == state.queued);
            let mut state = ignore_poison(state);
            let bytes = take(&mut state.bytes);
            let dropped = take(&mut state.dropped);
            let last = state.queued;
            drop(state);
            // If standard error fails, there is nowhere to report that.
            let _ = out.write_all(&bytes);
            if dropped > 0 {
                let line = format!(
                    "warning: {dropped} lines of the log were dropped, because standard error was too slow\n"
                );
                let _ = out.write_all(&journald::marked(Level::WARN, line.as_bytes()));
            }
            self.state.locked().written = last;
            self.changed.notify_all();
        }
    }
}

/// Each call of `write` must bring whole lines.
impl Write for &LogQueue {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        let mut state = self.state.locked();
        let now = Instant::now();
        match state.period {
            None => return io::stderr().write_all(line).map(|()| line.len()),
            Some(begun) if now >= begun + WAIT_BUDGET_PERIOD => {
                state.period = Some(now);
                state.waited = Duration::ZERO;
            }
            Some(_) => {}
        }
        if state.bytes.len() >= MAX_BYTES {
            state.dropped += 1;
            return Ok(line.len());
        }
        state.bytes.extend_from_slice(line);
        state.queued += 1;
        self.changed.notify_all();
        if let Some(left) = MAX_WAIT.checked_sub(state.waited) {
            let mut state = self.wait_until_written(state, left);
            state.waited += now.elapsed();
        }
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::io::{BufRead, BufReader};

    use super::*;

    #[test]
    fn a_pipe_that_nobody_reads_holds_nobody_up_and_dropped_lines_are_counted() {
        static QUEUE: LogQueue = LogQueue::new();
        const LINES: usize = 5_000;
        let (reader, writer) = io::pipe().unwrap();
        QUEUE.start(writer);
        for n in 0..LINES {
            (&QUEUE).write_all(format!("{n:01000}\n").as_bytes()).unwrap();
        }
        let mut lines = BufReader::new(reader).lines();
        let mut next = 0;
        let mut dropped = 0;
        while next < LINES {
            let line = lines.next().unwrap().unwrap();
            if let Some(count) = line.split(' ').nth(1) {
                dropped = count.parse().unwrap();
                next += dropped;
            } else {
                assert_eq!(line.parse(), Ok(next));
                next += 1;
            }
        }
        assert!(next == LINES && dropped > 0);
    }
}
