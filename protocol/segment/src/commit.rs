//! Group commit: a single writer takes the waiting items of many callers, and makes them durable
//! with one sync.
//!
//! Invariants: a caller is answered only after its item's group was committed. Groups are committed
//! one after another, in the order of submission. The queue is bounded in bytes. Closing commits
//! everything that was submitted before.
//!
//! The log runs on its own thread, so that the disk never blocks the runtime. When the log is idle,
//! it may run in the caller instead, which saves waking two threads. The runtime first moves that
//! thread's other tasks to other threads. In simulations the log always runs in the caller, so that
//! virtual time cannot jump past disk work. The journal, the hint queues and the repair marks use
//! this module.
//!
//! When no further group follows a sync, the thread tells the log to write a proof, which records
//! that the sync completed. While groups keep coming, the thread only checks the clock for this,
//! and no commit waits for it or wakes it. A simulation has no such thread, and writes the proof at
//! once.

use std::collections::VecDeque;
use std::io;
use std::sync::{Arc, Condvar, Mutex};
use std::thread;
use std::time::Instant;

use quorate_memory::{MutexExt, ignore_poison};
use tokio::runtime::{Handle, RuntimeFlavor};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, TryAcquireError, oneshot, watch};

use crate::executor::Executor;
use crate::proof::PAUSE;

/// What a committer runs: the state behind a group commit.
pub trait Log: Send + 'static {
    /// What callers submit.
    type Item: Send + 'static;
    /// The result for each item.
    type Output: Send + 'static;

    /// Commits a group; answers in the order of the items. Must not panic.
    fn commit(&mut self, group: Vec<Self::Item>) -> Vec<Self::Output>;

    /// When [`prove`](Self::prove) must be called, if a sync has no proof yet.
    #[doc(hidden)]
    fn proof_due(&self) -> Option<Instant> {
        None
    }

    /// Writes the proofs of all syncs, so that none is due.
    #[doc(hidden)]
    fn prove(&mut self) {}

    /// The last call: nothing follows.
    fn close(&mut self) {}
}

/// Bounds of a committer.
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    /// Bytes that one group may have, not counting its last item.
    pub group_bytes: usize,
    /// Bytes that may wait; submitting more waits, or is refused.
    pub queue_bytes: usize,
}

/// Why a submitted item has no answer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SubmitError {
    /// The committer was closed first; the item was not touched.
    #[error("closed")]
    Closed,
    /// The committer died; whether the item was committed is unknown.
    #[error("the thread that writes the log has died")]
    Died,
}

/// Why an item that would not wait for room has no answer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TrySubmitError {
    /// The queue is full; the item was not touched.
    #[error("the queue is full")]
    Full,
    /// An error that a waiting submission can have too.
    #[error(transparent)]
    Submit(#[from] SubmitError),
}

struct CommitJob<L: Log> {
    item: L::Item,
    bytes: usize,
    reply: oneshot::Sender<L::Output>,
    /// Holds the item's share of the queue until the group is committed.
    room: OwnedSemaphorePermit,
}

/// The async front of a [`Log`].
pub struct Committer<L: Log> {
    mode: CommitMode<L>,
}

enum CommitMode<L: Log> {
    Inline(Mutex<Option<L>>),
    Thread(CommitThreadHandle<L>),
}

struct CommitThreadHandle<L: Log> {
    shared: Arc<SharedCommitQueue<L>>,
    room: Arc<Semaphore>,
    units: u32,
    /// Closed when the thread is gone, whichever way.
    thread_exited: watch::Receiver<()>,
}

/// What callers and the thread share.
struct SharedCommitQueue<L: Log> {
    state: Mutex<CommitState<L>>,
    /// Wakes the thread when there is work and no caller is committing it.
    work_available: Condvar,
    group_bytes: usize,
    /// Whether a caller may commit itself.
    in_place: bool,
}

struct CommitState<L: Log> {
    jobs: VecDeque<CommitJob<L>>,
    /// `None` during a commit, and after closing.
    log: Option<L>,
    stopping: bool,
    /// Whether the thread waits without a timer, so that it must be woken when a proof becomes due.
    is_asleep: bool,
    /// The log panicked.
    log_panicked: bool,
}

/// Bytes per permit: keeps the largest queue within the semaphore's range.
const PERMIT_BYTES: usize = 1024;

fn units(bytes: usize) -> u32 {
    u32::try_from(bytes.div_ceil(PERMIT_BYTES)).unwrap_or(u32::MAX >> 4).clamp(1, u32::MAX >> 4)
}

/// Whether this thread may block, which needs a runtime that can move its other tasks to another
/// thread.
fn may_block() -> bool {
    Handle::try_current().is_ok_and(|handle| handle.runtime_flavor() == RuntimeFlavor::MultiThread)
}

impl<L: Log> Committer<L> {
    /// Starts committing; `name` names the thread.
    ///
    /// # Errors
    /// If the thread cannot be started.
    pub fn start(log: L, executor: Executor, name: &str, limits: Limits) -> io::Result<Self> {
        Self::launch(log, executor, name, limits, false)
    }

    /// As [`start`](Self::start), but a caller that submits while the committer is idle commits on
    /// its own thread. This is fastest for a single caller, but it blocks a thread of the runtime,
    /// and the rest of the caller's task, meanwhile.
    ///
    /// # Errors
    /// As [`start`](Self::start).
    pub fn start_in_place(log: L, executor: Executor, name: &str, l: Limits) -> io::Result<Self> {
        Self::launch(log, executor, name, l, true)
    }

    fn launch(log: L, executor: Executor, name: &str, l: Limits, here: bool) -> io::Result<Self> {
        if executor == Executor::Inline {
            return Ok(Self { mode: CommitMode::Inline(Mutex::new(Some(log))) });
        }
        let state = CommitState {
            jobs: VecDeque::new(),
            log: Some(log),
            stopping: false,
            is_asleep: false,
            log_panicked: false,
        };
        let shared = Arc::new(SharedCommitQueue {
            state: Mutex::new(state),
            work_available: Condvar::new(),
            group_bytes: l.group_bytes,
            in_place: here,
        });
        let (alive, gone) = watch::channel(());
        let work = Arc::clone(&shared);
        thread::Builder::new().name(name.to_owned()).spawn(move || {
            let _alive = alive;
            work.work();
        })?;
        let units = units(l.queue_bytes);
        let room = Arc::new(Semaphore::new(units as usize));
        Ok(Self {
            mode: CommitMode::Thread(CommitThreadHandle {
                shared,
                room,
                units,
                thread_exited: gone,
            }),
        })
    }

    /// Submits an item that holds `bytes` bytes, waiting for room, and waits for its outcome.
    /// Dropping the future after it has waited for room does not take the item back.
    ///
    /// # Errors
    /// [`SubmitError`]; the log's own errors are in its output.
    pub async fn submit(&self, item: L::Item, bytes: usize) -> Result<L::Output, SubmitError> {
        match &self.mode {
            CommitMode::Inline(log) => inline(log, item),
            CommitMode::Thread(front) => {
                let room = Arc::clone(&front.room).acquire_many_owned(front.share(bytes)).await;
                front.submit(item, bytes, room.map_err(|_| SubmitError::Closed)?).await
            }
        }
    }

    /// As [`submit`](Self::submit), but refuses at once if there is no room.
    ///
    /// # Errors
    /// [`TrySubmitError`]; the log's own errors are in its output.
    pub async fn try_submit(
        &self,
        item: L::Item,
        bytes: usize,
    ) -> Result<L::Output, TrySubmitError> {
        match &self.mode {
            CommitMode::Inline(log) => Ok(inline(log, item)?),
            CommitMode::Thread(front) => {
                let room = Arc::clone(&front.room).try_acquire_many_owned(front.share(bytes));
                let room = room.map_err(|error| match error {
                    TryAcquireError::Closed => TrySubmitError::Submit(SubmitError::Closed),
                    TryAcquireError::NoPermits => TrySubmitError::Full,
                })?;
                Ok(front.submit(item, bytes, room).await?)
            }
        }
    }

    /// As [`submit`](Self::submit), but stops waiting for room when `unwanted` ends. An item that
    /// has found room is committed.
    ///
    /// # Errors
    /// [`TrySubmitError`]; the log's own errors are in its output.
    #[doc(hidden)]
    pub async fn submit_unless(
        &self,
        item: L::Item,
        bytes: usize,
        unwanted: impl Future<Output = ()>,
    ) -> Result<L::Output, TrySubmitError> {
        match &self.mode {
            CommitMode::Inline(log) => Ok(inline(log, item)?),
            CommitMode::Thread(front) => {
                let room = tokio::select! {
                    biased;
                    room = Arc::clone(&front.room).acquire_many_owned(front.share(bytes)) => room,
                    () = unwanted => return Err(TrySubmitError::Full),
                };
                let room = room.map_err(|_| SubmitError::Closed)?;
                Ok(front.submit(item, bytes, room).await?)
            }
        }
    }

    /// Commits what was submitted, then stops; later submissions are refused.
    pub async fn close(&self) {
        match &self.mode {
            CommitMode::Inline(log) => {
                let log = log.locked().take();
                if let Some(mut log) = log {
                    log.close();
                }
            }
            CommitMode::Thread(front) => {
                front.stop();
                // An error means that the thread has ended, which is the event awaited here.
                while front.thread_exited.clone().changed().await.is_ok() {}
            }
        }
    }
}

fn inline<L: Log>(log: &Mutex<Option<L>>, item: L::Item) -> Result<L::Output, SubmitError> {
    let mut log = log.locked();
    let log = log.as_mut().ok_or(SubmitError::Closed)?;
    let output = log.commit(vec![item]).pop();
    log.prove();
    output.ok_or(SubmitError::Died)
}

impl<L: Log> CommitThreadHandle<L> {
    /// An item's share of the queue. An item that is larger than the queue takes all of it.
    fn share(&self, bytes: usize) -> u32 {
        units(bytes).min(self.units)
    }

    async fn submit(
        &self,
        item: L::Item,
        bytes: usize,
        room: OwnedSemaphorePermit,
    ) -> Result<L::Output, SubmitError> {
        let (reply, outcome) = oneshot::channel();
        if let Some(round) = self.shared.enqueue(CommitJob { item, bytes, reply, room })? {
            tokio::task::block_in_place(|| round.commit());
        }
        outcome.await.map_err(|_| SubmitError::Died)
    }

    fn stop(&self) {
        self.room.close();
        self.shared.state.locked().stopping = true;
        self.shared.work_available.notify_one();
    }
}

impl<L: Log> Drop for Committer<L> {
    /// Without [`close`](Self::close), the thread still commits the queued items in the background.
    fn drop(&mut self) {
        if let CommitMode::Thread(front) = &self.mode {
            front.stop();
        }
    }
}

impl<L: Log> SharedCommitQueue<L> {
    /// Queues a job. Returns the turn to commit, if it is free and the caller may take it.
    fn enqueue(&self, job: CommitJob<L>) -> Result<Option<CommitGuard<'_, L>>, SubmitError> {
        let mut state = self.state.locked();
        if state.log_panicked {
            return Err(SubmitError::Died);
        }
        if state.stopping {
            return Err(SubmitError::Closed);
        }
        state.jobs.push_back(job);
        if state.log.is_none() {
            return Ok(None);
        }
        if self.in_place && may_block() {
            return Ok(self.round(&mut state));
        }
        self.work_available.notify_one();
        Ok(None)
    }

    /// The log and the next group, if both are there.
    fn round(&self, state: &mut CommitState<L>) -> Option<CommitGuard<'_, L>> {
        let first = state.jobs.front()?;
        let mut count = 1;
        let mut bytes = first.bytes;
        while bytes < self.group_bytes
            && let Some(job) = state.jobs.get(count)
        {
            bytes = bytes.saturating_add(job.bytes);
            count += 1;
        }
        let log = state.log.take()?;
        Some(CommitGuard {
            shared: self,
            log: Some(log),
            jobs: state.jobs.drain(..count).collect(),
        })
    }

    /// The thread's loop: commits queued items whenever no caller is committing.
    fn work(&self) {
        let mut state = self.state.locked();
        loop {
            if state.log_panicked {
                return;
            }

            // A caller that is committing has the log, and its sync is due no sooner than this.
            let due = state.log.as_ref().map_or(Some(Instant::now() + PAUSE), Log::proof_due);
            let left = due.map(|due| due.saturating_duration_since(Instant::now()));
            if left.is_some_and(|left| left.is_zero())
                && let Some(log) = state.log.take()
            {
                drop(state);
                CommitGuard { shared: self, log: Some(log), jobs: Vec::new() }.prove();
                state = self.state.locked();
            } else if let Some(round) = self.round(&mut state) {
                drop(state);
                round.commit();
                state = self.state.locked();
            } else if state.stopping
                && let Some(mut log) = state.log.take()
            {
                drop(state);
                return log.close();
            } else if let Some(left) = left {
                (state, _) = ignore_poison(self.work_available.wait_timeout(state, left));
            } else {
                state.is_asleep = true;
                state = ignore_poison(self.work_available.wait(state));
                state.is_asleep = false;
            }
        }
    }
}

/// The right to commit: one at a time.
struct CommitGuard<'a, L: Log> {
    shared: &'a SharedCommitQueue<L>,
    /// Back in the shared state at the end, unless committing has panicked.
    log: Option<L>,
    jobs: Vec<CommitJob<L>>,
}

impl<L: Log> CommitGuard<'_, L> {
    /// Commits the group, gives the log back and answers. Items that arrived meanwhile are left to
    /// the thread, so that the caller can return with its answer.
    fn commit(mut self) {
        let mut waiting = Vec::with_capacity(self.jobs.len());
        let mut group = Vec::with_capacity(self.jobs.len());
        for job in self.jobs.drain(..) {
            group.push(job.item);
            waiting.push((job.reply, job.room));
        }
        let Some(mut log) = self.log.take() else { return };
        let outputs = log.commit(group);
        self.log = Some(log);
        drop(self);
        for ((reply, _room), output) in waiting.into_iter().zip(outputs) {
            // The caller may have gone away; its item is committed all the same.
            let _ = reply.send(output);
        }
    }

    fn prove(mut self) {
        let Some(mut log) = self.log.take() else { return };
        log.prove();
        self.log = Some(log);
    }
}

impl<L: Log> Drop for CommitGuard<'_, L> {
    fn drop(&mut self) {
        let mut state = self.shared.state.locked();
        match self.log.take() {
            Some(log) => {
                let needs_timer = state.is_asleep && log.proof_due().is_some();
                state.log = Some(log);
                if state.jobs.is_empty() && !state.stopping && !needs_timer {
                    return;
                }
            }
            None => {
                // Waiting callers notice because their reply channels are dropped.
                state.log_panicked = true;
                state.jobs.clear();
            }
        }
        drop(state);
        self.shared.work_available.notify_one();
    }
}

impl<L: Log> std::fmt::Debug for Committer<L> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Committer").finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests;
