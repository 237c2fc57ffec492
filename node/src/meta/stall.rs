//! What a node does while its metadata cannot be written: the disk is full, or fails for a while.
//!
//! openraft ends for good at the first error of its storage, and does nothing else while its log is being
//! written. So a write that may succeed later waits here. Invariants: a node that waits is silent, as if it
//! were down: it sends no heartbeats, campaigns for nothing and takes no messages, so the others elect another
//! leader and nothing gathers here; afterwards it listens for a leader for as long as any follower does before
//! it campaigns. The wait ends by itself when there is room, or with the node. [`super::store`] waits, [`hold`]
//! keeps Raft quiet.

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

use super::{command::Raft, election::Heard, error::StoreError, store::Store};
use crate::lmdb::EnvError;

/// Pause between attempts to write.
const PAUSE: Duration = Duration::from_millis(500);
/// Pause between attempts to take the reserve again.
const LOOK: Duration = Duration::from_secs(5);
/// How often [`super::election`] is told that no leader is missed; more often than any election timeout.
const HUSH: Duration = Duration::from_millis(500);

/// Whether metadata can be written.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct State {
    /// Calls that wait.
    waiting: usize,
    /// Why the last one does.
    cause: String,
    /// The disk is full.
    full: bool,
    /// There is less in reserve than there should be.
    short: bool,
}

/// Waits for a disk.
pub(super) struct Stall {
    state: watch::Sender<State>,
    dir: PathBuf,
    reserve: u64,
    /// An error was given to Raft that comes again on the same files.
    damaged: AtomicBool,
    /// Ends all waiting.
    pub(super) stop: CancellationToken,
}

/// A call that waits, until this is dropped.
pub(super) struct Waiting<'a>(&'a Stall);

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        self.0.state.send_modify(|state| state.waiting -= 1);
    }
}

impl Stall {
    pub(super) fn new(dir: &Path, reserve: u64) -> Self {
        let (state, stop) = (watch::Sender::default(), CancellationToken::new());
        Self { state, dir: dir.to_owned(), reserve, damaged: AtomicBool::new(false), stop }
    }

    /// Waits a moment after `error`; `waiting` lives until the call has succeeded.
    pub(super) async fn wait<'a>(
        &'a self,
        waiting: &mut Option<Waiting<'a>>,
        error: &StoreError,
    ) -> Result<(), StoreError> {
        let full = matches!(error, StoreError::Env(EnvError::Full { .. }));
        let began = waiting.is_none();
        self.state.send_modify(|state| {
            state.waiting += usize::from(began);
            (state.full, state.cause) = (full, error.to_string());
        });
        waiting.get_or_insert_with(|| Waiting(self));
        tokio::select! {
            biased;
            () = self.stop.cancelled() => Err(StoreError::Cancelled),
            () = sleep(PAUSE) => Ok(()),
        }
    }

    /// Takes note of the end of a call, which Raft will see.
    pub(super) fn note_end<T>(&self, ended: &Result<T, StoreError>) {
        if ended.as_ref().is_err_and(|error| !matches!(error, StoreError::Cancelled)) {
            self.damaged.store(true, Ordering::Relaxed);
        }
    }

    /// Whether what has stopped Raft will stop it again.
    pub(super) fn is_damaged(&self) -> bool {
        self.damaged.load(Ordering::Relaxed)
    }

    /// Takes note of whether there is less in reserve than there should be.
    pub(super) fn set_short(&self, short: bool) {
        self.state.send_if_modified(|state| std::mem::replace(&mut state.short, short) != short);
    }

    /// Whether a write waits.
    pub(super) fn is_on(&self) -> bool {
        self.state.borrow().waiting > 0
    }

    /// What somebody should do about the disk: whether metadata waits for it, and one line.
    pub(super) fn trouble(&self) -> Option<Trouble> {
        let state = self.state.borrow();
        let (dir, mib) = (self.dir.display(), self.reserve.div_ceil(1 << 20));
        let (stops, detail) = match &*state {
            State { waiting: 0, short: false, .. } => return None,
            State { waiting: 0, .. } => (
                false,
                format!(
                    "the disk is full and metadata uses its reserve; free {mib} MiB or more for {dir}"
                ),
            ),
            State { full: true, .. } => (
                true,
                format!(
                    "the disk is full and metadata waits; free {mib} MiB or more for {dir}, and it \
                     goes on by itself"
                ),
            ),
            State { cause, .. } => {
                (true, format!("metadata waits for its disk ({cause}); check the disk of {dir}"))
            }
        };
        Some(Trouble { full: state.full || state.short, stops, detail })
    }

    async fn until(&self, holds: impl FnMut(&State) -> bool) {
        // The sender is here, so it cannot be gone.
        let _ = self.state.subscribe().wait_for(holds).await;
    }
}

/// What is wrong with the disk of the metadata.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Trouble {
    /// It has no room, rather than being broken.
    pub full: bool,
    /// Metadata waits for it.
    pub stops: bool,
    /// One line for people, with what to do.
    pub detail: String,
}

/// Keeps Raft quiet while a write waits, and for `patience` afterwards from campaigning: its timers went on, and
/// take this node's own silence for the leader's. Takes the reserve again when there is room. Runs until
/// `cancel`.
pub(super) async fn hold(
    raft: Raft,
    store: Store,
    heard: Arc<Heard>,
    patience: Duration,
    cancel: CancellationToken,
) {
    let stall = Arc::clone(&store.stall);
    let work = async {
        loop {
            stall.until(|state| state.waiting > 0 || state.short).await;
            if !stall.is_on() {
                let begins = stall.until(|state| state.waiting > 0);
                if timeout(LOOK, begins).await.is_err() {
                    let taken = store.run(|store| {
                        store.take_reserve();
                        Ok(())
                    });
                    // Only the end of the runtime keeps it from being tried.
                    let _ = taken.await;
                }
                continue;
            }
            let timers = raft.runtime_config();
            timers.elect(false);
            // Without ticks there are no heartbeats either, and none pile up in Raft's queue.
            timers.tick(false);
            while timeout(HUSH, stall.until(|state| state.waiting == 0)).await.is_err() {
                heard.note();
            }
            heard.note();
            timers.tick(true);
            let begins = stall.until(|state| state.waiting > 0);
            if timeout(patience, begins).await.is_err() {
                timers.elect(!heard.is_held());
            }
        }
    };
    tokio::select! {
        biased;
        () = cancel.cancelled() => {}
        () = work => {}
    }
}
