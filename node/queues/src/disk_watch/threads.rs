//! Asks the kernel what another thread of this process is doing.
//!
//! A read of a mapped file makes no call that could be timed, so only the scheduler can tell
//! whether the thread is waiting or working. Invariants: only files of `/proc` are read, which wait
//! for no disk. Without them, no thread counts as blocked.

use std::{fs, path::Path, sync::Arc};

/// A thread that has computed for this many nanoseconds has advanced. One that only wakes up to
/// retry takes far less.
const WORK_NS: u64 = 2_000_000;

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
        let read = |name| fs::read_to_string(self.0.as_ref()?.join(name)).ok();
        let number = |text: &str, at| text.split(' ').nth(at)?.parse::<u64>().ok();

        // `wchan` names the kernel function in which the thread sleeps. It is read before and after
        // the state, because the thread may wake up or fall asleep meanwhile.
        let is_locked = || read("wchan").is_some_and(|wchan| wchan.contains("futex"));
        let was_locked = is_locked();
        let stat = read("stat")?;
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
            read("schedstat").and_then(|schedstat| number(&schedstat, 0)).unwrap_or(0);
        Some((activity, faults + ticks + computed_ns / WORK_NS))
    }
}
