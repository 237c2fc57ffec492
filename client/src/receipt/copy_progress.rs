//! Tracks the copies of a part after the write has returned.
//!
//! The task of a part writes the progress into a `ProgressPublisher`, and each receipt of the part
//! reads it.
//!
//! Invariants: a record contains only what nodes have answered. It lives while its part is in
//! flight, which the client's budget bounds, or while the application keeps a receipt. For each
//! owner it has a few machine words and at most `hint_copies` hints.

use std::sync::{Arc, Mutex};

use quorate_memory::MutexExt;
use quorate_protocol::id::{NodeId, Sequence};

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
pub(crate) struct ProgressPublisher(Arc<Mutex<Vec<ReplicaWriteProgress>>>);

impl ProgressPublisher {
    /// Creates a record for this number of owners.
    pub(crate) fn new(owners: usize) -> Self {
        Self(Arc::new(Mutex::new(vec![ReplicaWriteProgress::default(); owners])))
    }

    /// Replaces the progress of all owners.
    pub(crate) fn publish(&self, progress: impl Iterator<Item = ReplicaWriteProgress>) {
        let mut copies = self.0.locked();
        copies.clear();
        copies.extend(progress);
    }

    pub(crate) fn tracker(&self, from: i64, to: i64) -> CopyTracker {
        CopyTracker { copies: Arc::clone(&self.0), from, to }
    }
}

impl Drop for ProgressPublisher {
    fn drop(&mut self) {
        for copy in self.0.locked().iter_mut() {
            copy.ended = true;
        }
    }
}

/// The reading side of the copies' progress, which each receipt holds.
#[derive(Clone, Debug)]
pub(crate) struct CopyTracker {
    copies: Arc<Mutex<Vec<ReplicaWriteProgress>>>,
    /// The part's first time, in ns.
    pub(crate) from: i64,
    /// The part's last time, in ns.
    pub(crate) to: i64,
}

impl CopyTracker {
    /// The progress of the owner with this index.
    pub(crate) fn copy(&self, owner: usize) -> ReplicaWriteProgress {
        self.copies.locked().get(owner).cloned().unwrap_or_default()
    }
}

/// Later progress does not affect the equality of receipts.
impl PartialEq for CopyTracker {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl Eq for CopyTracker {}
