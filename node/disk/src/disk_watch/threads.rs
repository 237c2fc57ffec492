//! Asks the kernel what the threads of this process are doing.
//!
//! A read of a mapped file makes no call that could be timed, so only the scheduler can tell
//! whether the thread is waiting or working. Invariants: only files of `/proc` are read, which wait
//! for no disk. Without them, no thread counts as blocked.

use std::{fs, path::Path, sync::Arc, time::Duration};

/// A thread that has computed for this many nanoseconds has advanced. One that only wakes up to
/// retry takes far less.
const WORK_NS: u64 = 2_000_000;
/// A read of this many bytes counts as one request to the disk.
const REQUEST_BYTES: u64 = 128 << 10;

/// A thread's directory in `/proc`.
#[derive(Clone, Debug)]
pub(super) struct ThreadProcDir(Option<Arc<Path>>);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ThreadActivity {
    /// The thread computes, or waits for a processor.
    Runnable,
    /// It waits for a lock or a channel.
    WaitsForThread,
    /// It sleeps in a page fault or a call.
    Sleeps,
}

impl ThreadProcDir {
    pub(super) fn current() -> Self {
        thread_local! {
            static OWN: ThreadProcDir = {
                let link = fs::read_link("/proc/thread-self").ok();
                ThreadProcDir(link.map(|task_path| Path::new("/proc").join(task_path).into()))
            };
        }
        OWN.with(Self::clone)
    }

    /// The thread's activity, and a number that grows when it computes or gets a page from the
    /// disk.
    pub(super) fn inspect(&self) -> Option<(ThreadActivity, u64)> {
        // `wchan` names the kernel function in which the thread sleeps. It is read before and after
        // the state, because the thread may wake up or fall asleep meanwhile.
        let is_locked = || self.read("wchan").is_some_and(|wchan| wchan.contains("futex"));
        let was_locked = is_locked();
        let stat = self.read("stat")?;
        let (_, fields) = stat.rsplit_once(") ")?;
        let activity = match fields.chars().next()? {
            'S' if was_locked || is_locked() => ThreadActivity::WaitsForThread,
            'S' | 'D' => ThreadActivity::Sleeps,
            _ => ThreadActivity::Runnable,
        };

        // Counted from the state, field 9 is the major page faults, and fields 11 and 12 are the
        // CPU ticks in user and kernel mode. `schedstat` begins with the CPU time in ns.
        let faults = number(fields, 9)?;
        let ticks = number(fields, 11)? + number(fields, 12)?;
        let computed_ns =
            self.read("schedstat").and_then(|schedstat| number(&schedstat, 0)).unwrap_or(0);
        Some((activity, faults + ticks + computed_ns / WORK_NS))
    }

    /// For how long the thread has waited for a processor since it began.
    pub(super) fn time_in_run_queue(&self) -> Duration {
        let queued_ns = self.read("schedstat").and_then(|schedstat| number(&schedstat, 1));
        Duration::from_nanos(queued_ns.unwrap_or(0))
    }

    fn read(&self, name: &str) -> Option<String> {
        fs::read_to_string(self.0.as_ref()?.join(name)).ok()
    }
}

/// What all threads of this process have read from disks so far.
#[derive(Clone, Copy)]
pub(super) struct ProcessReads {
    major_faults: u64,
    bytes: u64,
}

impl ProcessReads {
    pub(super) fn now() -> Self {
        let stat = fs::read_to_string("/proc/self/stat").unwrap_or_default();
        let major_faults = stat.rsplit_once(") ").and_then(|(_, fields)| number(fields, 9));
        let io = fs::read_to_string("/proc/self/io").unwrap_or_default();
        let bytes = io.lines().find_map(|line| number(line.strip_prefix("read_bytes: ")?, 0));
        Self { major_faults: major_faults.unwrap_or(0), bytes: bytes.unwrap_or(0) }
    }

    /// Estimates the requests since `before`. Faults count the small ones, and bytes count those
    /// that read ahead.
    pub(super) fn requests_since(self, before: Self) -> u32 {
        let small = self.major_faults.saturating_sub(before.major_faults);
        let large = self.bytes.saturating_sub(before.bytes) / REQUEST_BYTES;
        u32::try_from(small.max(large)).unwrap_or(u32::MAX)
    }
}

/// Parses one of the fields of a line, which spaces separate.
fn number(text: &str, at: usize) -> Option<u64> {
    text.split(' ').nth(at)?.parse().ok()
}
