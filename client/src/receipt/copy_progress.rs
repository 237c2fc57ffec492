//! Tracks the copies of a part after the write has returned.
//!
//! The task that counts a part's acknowledgements (its *collector*) writes the progress into a
//! `ProgressPublisher`, and each receipt of the part reads it.
//!
//! Invariants: a record contains only what nodes have answered, and never loses information. It
//! lives while its part is in flight, which the client's budget bounds, or while the application
//! keeps a receipt. For each owner it has a few machine words and at most `hint_copies` hints.

use quorate_protocol::id::{NodeId, Sequence};
use tokio::sync::watch;

/// The progress of one owner's copy.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct ReplicaWriteProgress {
    /// The owner has stored the copy.
    pub(crate) held: bool,
    /// The owner refused the copy, or no node will keep a hint of it.
    pub(crate) refused: bool,
    /// The node that keeps a repair mark for the copy.
    pub(crate) marked: Option<NodeId>,
    /// The holder and position of each hint.
    pub(crate) hints: Vec<(NodeId, Sequence)>,
    /// The client has stopped working on this copy, although it may still work on others.
    pub(crate) ended: bool,
}

/// The writing side of the copies' progress. The part's task drops it when every copy has finished
/// or was given up.
#[derive(Debug)]
pub(crate) struct ProgressPublisher(watch::Sender<Vec<ReplicaWriteProgress>>);

impl ProgressPublisher {
    /// Creates a record for this number of owners.
    pub(crate) fn new(owners: usize) -> Self {
        Self(watch::Sender::new(vec![ReplicaWriteProgress::default(); owners]))
    }

    /// Updates the progress of the owner with this index.
    pub(crate) fn note(&self, owner: usize, change: impl FnOnce(&mut ReplicaWriteProgress)) {
        self.0.send_modify(|copies| copies.get_mut(owner).map_or((), change));
    }

    pub(crate) fn tracker(&self, from: i64, to: i64) -> CopyTracker {
        CopyTracker { copies: self.0.subscribe(), from, to }
    }
}

/// The reading side of the copies' progress, which each receipt holds.
#[derive(Clone, Debug)]
pub(crate) struct CopyTracker {
    copies: watch::Receiver<Vec<ReplicaWriteProgress>>,
    /// The part's first time, in ns.
    pub(crate) from: i64,
    /// The part's last time, in ns.
    pub(crate) to: i64,
}

impl CopyTracker {
    /// Returns the progress of the owner with this index, and whether the client still works on
    /// that copy.
    pub(crate) fn copy(&self, owner: usize) -> (ReplicaWriteProgress, bool) {
        // Check whether the sender is gone before reading the progress. If it is gone, the progress
        // that is read next is final. In the opposite order, a last update could be missed.
        let working = self.copies.has_changed().is_ok();
        let copy = self.copies.borrow().get(owner).cloned().unwrap_or_default();
        let working = working && !copy.ended;
        (copy, working)
    }
}

/// Later progress does not affect the equality of receipts.
impl PartialEq for CopyTracker {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl Eq for CopyTracker {}
