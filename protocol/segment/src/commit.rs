//! Group commit: a single writer takes the waiting items of many callers, and makes them durable
//! with one sync.
//!
//! Invariants: a caller is answered only after its item's group was committed. Groups are committed
//! one after another, in the order of submission. The queue is bounded in bytes. Closing commits
//! everything that was submitted before.
//!
//! The log runs on its own thread, so that the disk never blocks the runtime. The first caller of a
//! group yields before it wakes that thread, so that the items of the other ready tasks join it. In
//! simulations the log runs in the caller, so that virtual time cannot jump past disk work. The
//! journal, the hint queues and the repair marks use this module.
//!
//! When no further group follows a sync, the thread tells the log to write a proof, which records
//! that the sync completed. While groups keep coming, the thread only checks the clock for this,
//! and no commit waits for it or wakes it. A simulation has no such thread, and writes the proof at
//! once.

use std::collections::VecDeque;
use std::io;
use std::mem;
use std::sync::{Arc, Condvar, Mutex};
use std::thread;
use std::time::Instant;

use quorate_memory::{MutexExt, ignore_poison};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, TryAcquireError, oneshot, watch};

use crate::executor::Executor;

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
    work_available: Condvar,
    group_bytes: usize,
}

struct CommitState<L: Log> {
    jobs: VecDeque<CommitJob<L>>,
    stopping: bool,
    /// Whether the thread waits for work, and no caller is about to wake it.
    must_wake: bool,
    /// The log panicked.
    log_panicked: bool,
}

/// An item of this size wakes the thread at once. The tasks of a bulk load run for long, so a yield
/// among them would hold up the whole group.
const LARGE_ITEM_BYTES: usize = 16 << 10;

/// Bytes per permit: keeps the largest queue within the semaphore's range.
const PERMIT_BYTES: usize = 1024;

fn units(bytes: usize) -> u32 {
    u32::try_from(bytes.div_ceil(PERMIT_BYTES)).unwrap_or(u32::MAX >> 4).clamp(1, u32::MAX >> 4)
}

impl<L: Log> Committer<L> {
    /// Starts committing; `name` names the thread.
    ///
    /// # Errors
    /// If the thread cannot be started.
    pub fn start(log: L, executor: Executor, name: &str, limits: Limits) -> io::Result<Self> {
        if executor == Executor::Inline {
            return Ok(Self { mode: CommitMode::Inline(Mutex::new(Some(log))) });
        }
        let state = CommitState {
            jobs: VecDeque::new(),
            stopping: false,
            must_wake: false,
            log_panicked: false,
        };
        let shared = Arc::new(SharedCommitQueue {
            state: Mutex::new(state),
            work_available: Condvar::new(),
            group_bytes: limits.group_bytes,
        });
        let (alive, gone) = watch::channel(());
        let work = Arc::clone(&shared);
        thread::Builder::new().name(name.to_owned()).spawn(move || {
            let _alive = alive;
            work.work(log);
        })?;
        let units = units(limits.queue_bytes);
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
        let wake = self.shared.enqueue(CommitJob { item, bytes, reply, room })?;
        if bytes >= LARGE_ITEM_BYTES {
            self.shared.work_available.notify_one();
        } else if wake.is_some() {
            tokio::task::yield_now().await;
        }
        drop(wake);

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

/// Wakes the thread when it is dropped, so also if the caller is cancelled while it yields.
struct WakeOnDrop<'a>(&'a Condvar);

impl Drop for WakeOnDrop<'_> {
    fn drop(&mut self) {
        self.0.notify_one();
    }
}

impl<L: Log> SharedCommitQueue<L> {
    /// Queues a job. Returns a guard if this caller must wake the thread.
    fn enqueue(&self, job: CommitJob<L>) -> Result<Option<WakeOnDrop<'_>>, SubmitError> {
        let mut state = self.state.locked();
        if state.log_panicked {
            return Err(SubmitError::Died);
        }
        if state.stopping {
            return Err(SubmitError::Closed);
        }
        state.jobs.push_back(job);
        Ok(mem::take(&mut state.must_wake).then(|| WakeOnDrop(&self.work_available)))
    }

    /// The thread's loop.
    fn work(&self, mut log: L) {
        let _failure = FailOnPanic(self);
        let mut state = self.state.locked();
        loop {
            let left = log.proof_due().map(|due| due.saturating_duration_since(Instant::now()));
            if left.is_some_and(|left| left.is_zero()) {
                drop(state);
                log.prove();
                state = self.state.locked();
            } else if !state.jobs.is_empty() {
                let group = self.next_group(&mut state);
                drop(state);
                commit(&mut log, group);
                state = self.state.locked();
            } else if state.stopping {
                drop(state);
                return log.close();
            } else {
                state.must_wake = true;
                state = match left {
                    Some(left) => ignore_poison(self.work_available.wait_timeout(state, left)).0,
                    None => ignore_poison(self.work_available.wait(state)),
                };
                state.must_wake = false;
            }
        }
    }

    fn next_group(&self, state: &mut CommitState<L>) -> Vec<CommitJob<L>> {
        let mut group = Vec::new();
        let mut bytes = 0_usize;
        while (group.is_empty() || bytes < self.group_bytes)
            && let Some(job) = state.jobs.pop_front()
        {
            bytes = bytes.saturating_add(job.bytes);
            group.push(job);
        }
        group
    }
}

/// Commits a group, and answers its callers.
fn commit<L: Log>(log: &mut L, group: Vec<CommitJob<L>>) {
    let (items, waiting): (Vec<_>, Vec<_>) =
        group.into_iter().map(|job| (job.item, (job.reply, job.room))).unzip();
    for ((reply, _room), output) in waiting.into_iter().zip(log.commit(items)) {
        // The caller may have gone away; its item is committed all the same.
        let _ = reply.send(output);
    }
}

/// Fails the waiting and all later callers if the log panics.
struct FailOnPanic<'a, L: Log>(&'a SharedCommitQueue<L>);

impl<L: Log> Drop for FailOnPanic<'_, L> {
    fn drop(&mut self) {
        if thread::panicking() {
            let mut state = self.0.state.locked();
            state.log_panicked = true;
            // Waiting callers notice because their reply channels are dropped.
            state.jobs.clear();
        }
    }
}

impl<L: Log> std::fmt::Debug for Committer<L> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Committer").finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests;
