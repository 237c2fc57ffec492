//! Pauses the node's Raft while its metadata cannot be written, because the disk is full or fails
//! for a while.
//!
//! openraft stops for good at the first storage error, and does nothing else while its log is being
//! written. So a write that may succeed later waits here.
//!
//! Invariants: a waiting node is as silent as one that is down. It sends no heartbeats, does not
//! campaign and accepts no messages, so the others elect another leader and no messages queue up
//! here. Afterwards it waits for a leader as long as any follower does before it campaigns. The
//! wait ends when the disk has free space or the node stops. [`super::store`] does the waiting, and
//! [`hold`] keeps Raft quiet.

use std::{
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use tokio::{
    sync::watch,
    time::{sleep, timeout},
};
use tokio_util::sync::CancellationToken;

use super::{
    command::MetaRaft, election::ElectionTimer, error::StoreError, second_copy::CopyStatus,
    store::MetaStore,
};
use crate::lmdb::EnvError;

/// Pause between attempts to write.
const WRITE_RETRY_DELAY: Duration = Duration::from_millis(500);
/// Pause between attempts to take the reserve again, or to make the second copy.
const RESERVE_RETRY_DELAY: Duration = Duration::from_secs(5);
/// How often the timer of [`super::election`] is reset during a stall. Shorter than any election
/// timeout.
const ELECTION_RESET_INTERVAL: Duration = Duration::from_millis(500);

/// Whether metadata can be written.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct DiskStatus {
    /// The number of calls that are waiting.
    waiting: usize,
    /// The latest error of a waiting call.
    cause: String,
    /// The disk is full.
    full: bool,
    /// The file's reserve of disk space is smaller than configured.
    is_reserve_short: bool,
    /// See [`super::resign`].
    has_resigned: bool,
    copy: CopyStatus,
}

impl DiskStatus {
    /// Whether Raft's timers must stand still.
    const fn is_quiet(&self) -> bool {
        self.waiting > 0 || self.has_resigned
    }

    /// Whether the reserve or the second copy is missing.
    const fn lacks_provisions(&self) -> bool {
        self.is_reserve_short || matches!(self.copy, CopyStatus::Missing { .. })
    }
}

/// Tracks the calls that wait for the metadata's disk, and whether the node has resigned from
/// leading.
pub(super) struct DiskStallTracker {
    state: watch::Sender<DiskStatus>,
    dir: PathBuf,
    /// The configured reserve of disk space, in bytes.
    reserve: u64,
    /// Raft was given an error that will recur on the same files.
    damaged: AtomicBool,
    /// The node leaves the work on its shards to the other owners (see `resign.rs`).
    is_withdrawn: AtomicBool,
    /// Ends all waiting.
    pub(super) stop: CancellationToken,
}

/// A guard that counts one call as waiting, until it is dropped.
pub(super) struct DiskWaitGuard<'a>(&'a DiskStallTracker);

impl Drop for DiskWaitGuard<'_> {
    fn drop(&mut self) {
        self.0.state.send_modify(|state| state.waiting -= 1);
    }
}

impl DiskStallTracker {
    pub(super) fn new(dir: &Path, reserve: u64) -> Self {
        let state = watch::Sender::default();
        let stop = CancellationToken::new();
        Self {
            state,
            dir: dir.to_owned(),
            reserve,
            damaged: AtomicBool::new(false),
            is_withdrawn: false.into(),
            stop,
        }
    }

    /// Records `error`, and sleeps until the next attempt is due. The first call puts a guard into
    /// `waiting`, which the caller keeps until its retries end.
    pub(super) async fn wait<'a>(
        &'a self,
        waiting: &mut Option<DiskWaitGuard<'a>>,
        error: &StoreError,
    ) -> Result<(), StoreError> {
        let full = matches!(error, StoreError::Env(EnvError::Full { .. }));
        let began = waiting.is_none();
        self.state.send_modify(|state| {
            state.waiting += usize::from(began);
            state.full = full;
            state.cause = error.to_string();
        });
        waiting.get_or_insert_with(|| DiskWaitGuard(self));
        tokio::select! {
            biased;
            () = self.stop.cancelled() => Err(StoreError::Cancelled),
            () = sleep(WRITE_RETRY_DELAY) => Ok(()),
        }
    }

    /// Records the final result of a call, which Raft will see. An error marks the store as
    /// damaged, unless it is a cancellation or a failed read of the disk, which a restart may cure.
    pub(super) fn note_end<T>(&self, ended: &Result<T, StoreError>) {
        let recurs = |error: &StoreError| {
            !matches!(error, StoreError::Cancelled | StoreError::Env(EnvError::Unreadable { .. }))
        };
        if ended.as_ref().is_err_and(recurs) {
            self.damaged.store(true, Ordering::Relaxed);
        }
    }

    /// Whether the error that stopped Raft would recur after a restart.
    pub(super) fn is_damaged(&self) -> bool {
        self.damaged.load(Ordering::Relaxed)
    }

    /// Records whether the reserve is smaller than configured.
    pub(super) fn set_short(&self, is_reserve_short: bool) {
        self.state.send_if_modified(|state| {
            std::mem::replace(&mut state.is_reserve_short, is_reserve_short) != is_reserve_short
        });
    }

    pub(super) fn copy_status(&self) -> CopyStatus {
        self.state.borrow().copy.clone()
    }

    pub(super) fn set_copy_status(&self, status: CopyStatus) {
        self.state
            .send_if_modified(|state| std::mem::replace(&mut state.copy, status) != state.copy);
    }

    pub(super) fn is_withdrawn(&self) -> bool {
        self.is_withdrawn.load(Ordering::Relaxed)
    }

    pub(super) fn set_resigned(&self, to: bool, is_withdrawn: bool) {
        self.is_withdrawn.store(is_withdrawn, Ordering::Relaxed);
        self.state.send_if_modified(|state| std::mem::replace(&mut state.has_resigned, to) != to);
    }

    pub(super) fn has_resigned(&self) -> bool {
        self.state.borrow().has_resigned
    }

    pub(super) async fn resigned(&self) {
        self.until(|state| state.has_resigned).await;
    }

    /// Whether a write waits.
    pub(super) fn is_on(&self) -> bool {
        self.state.borrow().waiting > 0
    }

    /// The problem with the disk, if any, and what the operator should do about it.
    pub(super) fn trouble(&self) -> Option<Trouble> {
        let state = self.state.borrow();
        let dir = self.dir.display();
        let mib = self.reserve.div_ceil(1 << 20);
        let (stops, detail) = match &*state {
            DiskStatus { waiting: 0, is_reserve_short: false, copy, .. } => {
                let CopyStatus::Missing { is_disk_full, cause } = copy else { return None };
                let advice = if *is_disk_full { "free some space on" } else { "check" };
                let detail = format!(
                    "the metadata has no second copy ({cause}): {advice} the disk of {dir}, and \
                     the node makes one by itself"
                );
                return Some(Trouble { full: *is_disk_full, stops: false, detail });
            }
            DiskStatus { waiting: 0, .. } => (
                false,
                format!(
                    "the disk is full, and the metadata store is using its reserved space: free \
                     {mib} MiB or more for {dir}"
                ),
            ),
            DiskStatus { full: true, .. } => (
                true,
                format!(
                    "the disk is full, so metadata cannot be written: free {mib} MiB or more for \
                     {dir}, and the node continues by itself"
                ),
            ),
            DiskStatus { cause, .. } => {
                (true, format!("metadata cannot be written ({cause}): check the disk of {dir}"))
            }
        };
        Some(Trouble { full: state.full || state.is_reserve_short, stops, detail })
    }

    async fn until(&self, holds: impl FnMut(&DiskStatus) -> bool) {
        // The sender is here, so it cannot be gone.
        let _ = self.state.subscribe().wait_for(holds).await;
    }
}

/// What is wrong with the disk of the metadata.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Trouble {
    /// The disk is full rather than broken.
    pub full: bool,
    /// Metadata writes are waiting for the disk.
    pub stops: bool,
    /// One line for people, with what to do.
    pub detail: String,
}

/// Keeps Raft quiet while a write waits or the node has resigned.
///
/// Afterwards it keeps Raft from campaigning for `grace_period`, because Raft's timers would
/// mistake this node's own pause for the leader's silence. Takes the reserve again and makes a
/// missing second copy when there is room. Runs until `cancel`.
pub(super) async fn hold(
    raft: MetaRaft,
    store: MetaStore,
    election_timer: Arc<ElectionTimer>,
    grace_period: Duration,
    cancel: CancellationToken,
) {
    let stall = Arc::clone(&store.stall);
    let work = async {
        loop {
            stall.until(|state| state.is_quiet() || state.lacks_provisions()).await;
            if !stall.state.borrow().is_quiet() {
                // Only the reserve or the copy is missing. Try again after a pause.
                let begins = stall.until(DiskStatus::is_quiet);
                if timeout(RESERVE_RETRY_DELAY, begins).await.is_err() {
                    let taken = store.run(|store| {
                        store.take_reserve();
                        store.retry_copy()
                    });
                    // The next commit reports a stale copy that cannot be removed.
                    let _ = taken.await;
                }
                continue;
            }

            // Stop Raft's timers for as long as a write waits or the node has resigned.
            let timers = raft.runtime_config();
            election_timer.pause(true);
            timers.elect(false);
            // Without ticks there are no heartbeats.
            timers.tick(false);
            while timeout(ELECTION_RESET_INTERVAL, stall.until(|state| !state.is_quiet()))
                .await
                .is_err()
            {
                if stall.is_on() {
                    election_timer.note();
                }
            }

            // Resume the timers, but allow campaigns only after the grace period.
            election_timer.note();
            election_timer.pause(false);
            timers.tick(true);
            let begins = stall.until(DiskStatus::is_quiet);
            if timeout(grace_period, begins).await.is_err() {
                election_timer.apply_to(&raft);
            }
        }
    };

    tokio::select! {
        biased;
        () = cancel.cancelled() => {}
        () = work => {}
    }
}
