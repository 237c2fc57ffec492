//! A disk watchdog: it times every call that waits for the disk, so that a node notices a slow or
//! hung disk.
//!
//! The stores register each call while it runs, and [`DiskWatch::run`] polls the running calls.
//! `files` registers the calls on all files but LMDB's, `threads` distinguishes a blocked thread
//! from one that computes, and `simulation` injects faults into the disk of a simulated node.
//! `latency` times a single request, and `precondition` lets the node stop all changes of its
//! directory.
//!
//! Invariants: no lock of the watch is held during a disk call. The age of a call grows only when
//! the watch polls it, so a suspended process or a jump of the clock does not look like a stall.
//! The watch sleeps while no call runs.

mod files;
mod latency;
mod precondition;
mod simulation;
#[cfg(test)]
mod tests;
mod threads;

use std::{
    collections::{BTreeMap, VecDeque},
    pin::pin,
    sync::{Arc, Mutex, OnceLock},
    time::Duration,
};

use quorate_memory::MutexExt;
use quorate_protocol::boxed;
use tokio::{
    sync::Notify,
    time::{Instant, sleep, timeout},
};

use self::threads::{ThreadActivity, ThreadProcDir};
pub use self::{latency::LatencySample, precondition::Precondition, simulation::DiskFault};
use crate::executor::{Executor, Stopped};

/// A healthy disk hardly ever lets a small call wait for this long.
pub const SUSPECT: Duration = Duration::from_secs(1);
/// The time between two polls of the running calls.
const POLL_INTERVAL: Duration = Duration::from_millis(30);
/// The most by which one poll increases the age of a call.
const LONGEST_STEP: Duration = Duration::from_millis(250);
/// The most threads that one poll inspects for each kind of call. It takes those of the oldest
/// calls.
const MAX_INSPECTED_THREADS: usize = 8;
/// The number of finished syncs from which the sync latency is estimated.
const SYNC_SAMPLES: usize = 3;
/// How long a finished sync counts for that estimate.
const SYNC_SAMPLE_LIFETIME: Duration = Duration::from_secs(10);

/// The kind of a timed call.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Call {
    /// A sync of little data in the journal, a hint queue or a small file.
    Sync,
    /// A commit of the metadata.
    Metadata,
    /// Any other short call for the files of [`Self::Sync`].
    File,
    /// A fold (a shard's flush of its memtable), a commit of a shard, or a sync of much data. Even
    /// a healthy disk may take long for it.
    Bulk,
    /// The blocking work of a read.
    Read,
    /// A read waits for a fold on another thread.
    BehindFold,
    /// A read waits for the map, or until its replica may answer.
    Admission,
}

/// The current latencies of a disk.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Times {
    /// The latency of a small sync. It is the shortest of the last few, or `small` if that is
    /// longer.
    pub sync: Duration,
    /// The age of the oldest small sync or other short call.
    pub small: Duration,
    /// The age of the oldest commit of the metadata.
    pub metadata: Duration,
    /// The longest that bulk work has slept on the disk.
    pub bulk: Duration,
    /// The longest that a read has slept on the disk itself.
    pub read: Duration,
    /// Like `read`, but including the reads that wait for other work on the disk or for their
    /// admission.
    pub blocked_read: Duration,
}

/// The watch of one node's disk. Clones share it.
#[derive(Clone, Debug, Default)]
pub struct DiskWatch(Arc<DiskWatchShared>);

#[derive(Debug, Default)]
struct DiskWatchShared {
    state: Mutex<DiskCallTable>,
    /// Wakes `DiskWatch::run` when a call begins while it sleeps.
    call_begun: Notify,
    /// Wakes `DiskWatch::read_waits`.
    read_waits: Notify,
    /// The queue of a simulated disk with slow reads, which serves one request at a time.
    simulated_queue: tokio::sync::Mutex<()>,
    /// Wakes the simulated calls that wait because of a fault.
    fault_changed: Notify,
    precondition: OnceLock<Arc<dyn Precondition>>,
}

#[derive(Debug, Default)]
struct DiskCallTable {
    /// The running calls by kind and number. Numbers grow, so the oldest call of a kind comes
    /// first.
    running_calls: BTreeMap<(Call, u64), RunningDiskCall>,
    /// The number of the newest call.
    next: u64,
    /// Whether `DiskWatch::run` is polling, or has been woken to do so.
    is_looking: bool,
    /// When the last syncs ended, and what they took.
    recent_syncs: VecDeque<(Instant, Duration)>,
    /// The fault that a simulation has injected.
    fault: Option<DiskFault>,
    /// The requests that a simulated disk with slow reads has served.
    simulated_requests: u32,
}

#[derive(Debug)]
struct RunningDiskCall {
    began: Instant,
    /// For how long the call has not advanced.
    stalled_for: Duration,
    /// The thread of a call that also computes.
    thread: Option<ThreadProcDir>,
    /// The thread's progress counter at the last poll (see `ThreadProcDir::inspect`).
    progress: Option<u64>,
    /// The call waits for another thread, and not for the disk itself.
    is_behind: bool,
}

/// A guard that keeps a call registered until it is dropped.
#[must_use]
pub struct Running<'a> {
    watch: &'a DiskWatch,
    key: (Call, u64),
}

impl Drop for Running<'_> {
    fn drop(&mut self) {
        let mut state = self.watch.0.state.locked();
        let Some(entry) = state.running_calls.remove(&self.key) else { return };
        let took = entry.began.elapsed();
        // A simulated sync waits first, and its real call then takes no time.
        let is_counted = state.fault.is_none() || !took.is_zero();
        if matches!(self.key.0, Call::Sync | Call::Metadata) && is_counted {
            // The quick syncs before a very slow one say nothing about the present.
            state.recent_syncs.truncate(if entry.stalled_for >= 2 * SUSPECT {
                0
            } else {
                SYNC_SAMPLES - 1
            });

            // The sample is capped near the polled age, so that a suspended process does not
            // inflate it.
            state
                .recent_syncs
                .push_front((entry.began + took, took.min(entry.stalled_for + LONGEST_STEP)));
        }
    }
}

impl DiskWatch {
    /// Registers a call. Reads and bulk work must stay on the calling thread, because they age only
    /// while that thread sleeps.
    pub fn begin(&self, call: Call) -> Running<'_> {
        self.begin_on(call, matches!(call, Call::Read | Call::Bulk).then(ThreadProcDir::current))
    }

    fn begin_on(&self, call: Call, thread: Option<ThreadProcDir>) -> Running<'_> {
        let mut state = self.0.state.locked();
        state.next += 1;
        let key = (call, state.next);
        self.insert(&mut state, key, thread);
        Running { watch: self, key }
    }

    fn insert(&self, state: &mut DiskCallTable, key: (Call, u64), thread: Option<ThreadProcDir>) {
        let began = Instant::now();
        let is_behind = key.0 == Call::BehindFold;
        let entry = RunningDiskCall {
            began,
            stalled_for: Duration::ZERO,
            thread,
            progress: None,
            is_behind,
        };
        state.running_calls.entry(key).or_insert(entry);
        if !std::mem::replace(&mut state.is_looking, true) {
            self.0.call_begun.notify_one();
        }
    }

    /// Runs blocking work as a call.
    pub fn time<T>(&self, call: Call, work: impl FnOnce() -> T) -> T {
        let _running = self.begin(call);
        work()
    }

    /// Runs the blocking work of a read. It counts until its thread returns, even if the caller
    /// goes away.
    pub async fn read<T: Send + 'static>(
        &self,
        executor: Executor,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, Stopped> {
        self.simulate(Call::Read).await;
        let watch = self.clone();
        executor.run(move || watch.time(Call::Read, work)).await
    }

    /// Waits for `work`, but returns `None` once the disk seems to hang. It is for work that a
    /// report can do without.
    pub async fn unless_hung<T>(&self, work: impl Future<Output = T>) -> Option<T> {
        let mut work = pin!(work);
        loop {
            let times = self.times();
            if times.small.max(times.read) >= SUSPECT {
                return None;
            }
            if let Ok(done) = timeout(LONGEST_STEP, &mut work).await {
                return Some(done);
            }
        }
    }

    /// Returns once a poll has found a read asleep on the disk, since this call last returned.
    pub async fn read_waits(&self) {
        self.0.read_waits.notified().await;
    }

    /// The latencies as of the last poll.
    pub fn times(&self) -> Times {
        let state = self.0.state.locked();
        let mut times = Times::default();
        let mut behind = Duration::ZERO;
        for ((call, _), entry) in &state.running_calls {
            let longest = match call {
                Call::Sync | Call::File => &mut times.small,
                Call::Metadata => &mut times.metadata,
                Call::Bulk if entry.is_behind => continue,
                Call::Bulk => &mut times.bulk,
                Call::Read if !entry.is_behind => &mut times.read,
                Call::Read | Call::BehindFold => &mut behind,
                Call::Admission => &mut times.blocked_read,
            };
            *longest = entry.stalled_for.max(*longest);
        }
        times.small = times.small.max(times.metadata);

        // A read that waits for another thread counts only for as long as bulk work has slept on
        // the disk. If that thread is computing, the disk is not the cause.
        times.blocked_read = times.blocked_read.max(times.read).max(behind.min(times.bulk));
        let recent =
            state.recent_syncs.iter().filter(|(ended, _)| ended.elapsed() < SYNC_SAMPLE_LIFETIME);
        times.sync = recent.map(|(_, took)| *took).min().unwrap_or_default().max(times.small);
        times
    }

    /// Polls the running calls, until the future is dropped.
    #[boxed]
    pub async fn run(self) {
        loop {
            self.0.call_begun.notified().await;
            let mut last = Instant::now();
            loop {
                sleep(POLL_INTERVAL).await;
                let now = Instant::now();
                if !self.poll_running_calls(now - std::mem::replace(&mut last, now)) {
                    break;
                }
            }
        }
    }

    /// Ages the calls that have not advanced in the time that has `passed`. Returns whether any
    /// call runs.
    fn poll_running_calls(&self, passed: Duration) -> bool {
        let step = |entry: &RunningDiskCall| passed.min(LONGEST_STEP).min(entry.began.elapsed());

        // Calls that also compute are judged by their threads. Collect those first, so that `/proc`
        // is read without the lock.
        let mut threads = Vec::new();
        for call in [Call::Bulk, Call::Read] {
            let state = self.0.state.locked();
            let oldest =
                state.running_calls.range((call, 0)..=(call, u64::MAX)).take(MAX_INSPECTED_THREADS);
            let long = oldest.filter(|(_, entry)| entry.began.elapsed() >= POLL_INTERVAL / 2);
            threads.extend(long.filter_map(|(key, entry)| Some((*key, entry.thread.clone()?))));
        }

        // Such a call ages while its thread sleeps. Progress, or a change of what it waits for,
        // resets its age.
        for (key, thread) in threads {
            let Some((activity, progress)) = thread.inspect() else { continue };
            if key.0 == Call::Read && activity == ThreadActivity::Sleeps {
                self.0.read_waits.notify_one();
            }

            let mut state = self.0.state.locked();
            let Some(entry) = state.running_calls.get_mut(&key) else { continue };
            let has_advanced =
                entry.progress.replace(progress).is_some_and(|previous| previous != progress);
            let is_behind = activity == ThreadActivity::WaitsForThread;
            if has_advanced || std::mem::replace(&mut entry.is_behind, is_behind) != is_behind {
                entry.stalled_for = Duration::ZERO;
            } else if activity != ThreadActivity::Runnable {
                entry.stalled_for += step(entry);
            }
        }

        // All other calls only wait, so they always age.
        let mut state = self.0.state.locked();
        let waiting = state.running_calls.iter_mut().filter(|(_, entry)| entry.thread.is_none());
        for ((call, _), entry) in waiting {
            entry.stalled_for += step(entry);
            if *call == Call::Read {
                self.0.read_waits.notify_one();
            }
        }
        state.is_looking = !state.running_calls.is_empty();
        state.is_looking
    }
}
