//! The health of a shard, and all its transitions.
//!
//! The health is a set of conditions and not one state, because they begin and end independently.
//! For example, a shard that is still unread may be found damaged, and is then also poisoned and
//! lacking.
//!
//! | condition | begins when | ends when |
//! |---|---|---|
//! | poisoned | a sync fails, or opening or reading fails for good | the shard is reset |
//! | damaged | the files turn out to be damaged | the shard is reset |
//! | damaged blocks | a block turns out to be damaged | the blocks are removed, or the shard is reset |
//! | lacking | the shard loses data | repair has fetched everything |
//! | unread | the start cannot open the files for a transient reason | a fold or an ingest opens them |
//! | suspect | the start finds that the file has changed | the shard is verified |
//! | copy deleted | the node deletes its copy | the shard has a file again |
//!
//! Deleting the copy ends all other conditions except "suspect".
//!
//! Invariants: a poisoned shard takes no writes. A damaged shard counts as lacking before it counts
//! as damaged, and still does after its reset, so no read takes it for complete. The conditions
//! share one atomic, because the scheduler asks every shard for each job and must take no lock.
//! Each change releases and each question acquires, so a thread that sees a condition also sees
//! what led to it.

use std::sync::{
    Arc, Mutex,
    atomic::{AtomicU8, AtomicU64, Ordering},
};

use quorate_memory::MutexExt;
use quorate_protocol::id::ShardId;

use crate::error::ShardError;

const POISONED: u8 = 1 << 0;
const DAMAGED: u8 = 1 << 1;
const DAMAGED_BLOCKS: u8 = 1 << 2;
const LACKING: u8 = 1 << 3;
const UNREAD: u8 = 1 << 4;
const SUSPECT: u8 = 1 << 5;
const COPY_DELETED: u8 = 1 << 6;

/// The conditions of one shard.
#[derive(Debug)]
pub(crate) struct ShardHealth {
    shard: ShardId,
    conditions: AtomicU8,
    /// Why the shard is poisoned. `POISONED` changes only under this lock.
    cause: Mutex<Option<Arc<str>>>,
    /// How often the shard has lost data since the start.
    loss_count: AtomicU64,
}

impl ShardHealth {
    pub(super) const fn new(shard: ShardId) -> Self {
        Self {
            shard,
            conditions: AtomicU8::new(0),
            cause: Mutex::new(None),
            loss_count: AtomicU64::new(0),
        }
    }

    fn has(&self, condition: u8) -> bool {
        self.conditions.load(Ordering::Acquire) & condition != 0
    }

    /// Begins or ends some conditions, and leaves the others as they are.
    fn set(&self, conditions: u8, holds: bool) {
        if holds {
            self.conditions.fetch_or(conditions, Ordering::Release);
        } else {
            self.conditions.fetch_and(!conditions, Ordering::Release);
        }
    }

    /// Poisons the shard, so that it takes no more writes. The first cause is kept.
    pub(crate) fn set_poison(&self, cause: &str) -> ShardError {
        let mut known = self.cause.locked();
        let cause = Arc::clone(known.get_or_insert_with(|| cause.into()));
        self.set(POISONED, true);
        drop(known);

        tracing::error!(
            shard = %self.shard,
            %cause,
            "the shard accepts no writes, and no longer flushes data from memory to its file"
        );
        metrics::counter!("quorate_shard_poisoned_total").increment(1);
        ShardError::Poisoned { shard: self.shard, cause }
    }

    /// Records that the files of a poisoned shard are damaged.
    pub(super) fn set_damaged(&self) {
        self.set_lacking(true);
        self.set(DAMAGED, true);
    }

    /// Records whether damaged blocks are in the shard's runs.
    pub(crate) fn set_damaged_blocks(&self, found: bool) {
        self.set(DAMAGED_BLOCKS, found);
    }

    /// Records a loss of data, or that repair has fetched everything.
    pub(crate) fn set_lacking(&self, lacking: bool) {
        self.set(LACKING, lacking);
        self.loss_count.fetch_add(lacking.into(), Ordering::AcqRel);
    }

    /// Records that the shard's files could not be opened; see [`crate::recovery`].
    pub(crate) fn set_unread(&self) {
        self.set(UNREAD, true);
    }

    /// Records that the shard has been recovered after all.
    pub(crate) fn set_read(&self) {
        self.set(UNREAD, false);
    }

    /// Records whether the file has changed while the node was stopped, and awaits a verification.
    pub(crate) fn set_suspect(&self, suspect: bool) {
        self.set(SUSPECT, suspect);
    }

    /// Records that the shard's files are out of the way, so that it takes writes again.
    pub(super) fn reset(&self) {
        let mut cause = self.cause.locked();
        *cause = None;
        self.set(POISONED | DAMAGED | DAMAGED_BLOCKS, false);
    }

    /// Records that the shard's copy is being deleted; see [`crate::delete_copy`]. That counts as a
    /// loss, so that the reads which are running fail.
    pub(super) fn set_copy_deleted(&self) {
        self.reset();
        self.set(UNREAD | LACKING, false);
        self.loss_count.fetch_add(1, Ordering::AcqRel);
        self.set(COPY_DELETED, true);
    }

    /// Records that the shard has a file.
    pub(super) fn set_has_file(&self) {
        self.set(COPY_DELETED, false);
    }

    /// The error with which the shard refuses writes, if it is poisoned.
    pub(crate) fn poisoned(&self) -> Option<ShardError> {
        if !self.has(POISONED) {
            return None;
        }
        let cause = self.cause.locked().clone()?;
        Some(ShardError::Poisoned { shard: self.shard, cause })
    }

    pub(crate) fn is_damaged(&self) -> bool {
        self.has(DAMAGED)
    }

    pub(crate) fn has_damaged_blocks(&self) -> bool {
        self.has(DAMAGED_BLOCKS)
    }

    pub(crate) fn is_lacking(&self) -> bool {
        self.has(LACKING)
    }

    pub(crate) fn is_unread(&self) -> bool {
        self.has(UNREAD)
    }

    pub(crate) fn is_suspect(&self) -> bool {
        self.has(SUSPECT)
    }

    pub(super) fn is_copy_deleted(&self) -> bool {
        self.has(COPY_DELETED)
    }

    /// How often the shard has lost data. Work that sees this number change has seen an incomplete
    /// shard.
    pub(crate) fn losses(&self) -> u64 {
        self.loss_count.load(Ordering::Acquire)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A shard with every condition that a shard with files can have.
    fn sick() -> ShardHealth {
        let health = ShardHealth::new(ShardId(1));
        health.set_unread();
        health.set_suspect(true);
        health.set_damaged_blocks(true);
        health.set_poison("the first cause");
        health.set_damaged();
        health
    }

    #[test]
    fn a_reset_ends_the_damage_and_the_poison_but_the_shard_still_lacks_its_data() {
        let health = sick();
        assert!(health.set_poison("a later cause").to_string().contains("the first cause"));

        health.reset();

        assert!(health.poisoned().is_none());
        assert!(!health.is_damaged() && !health.has_damaged_blocks());
        assert!(health.is_lacking() && health.is_unread() && health.is_suspect());
        assert_eq!(health.losses(), 1);
        assert!(health.set_poison("a later cause").to_string().contains("a later cause"));
    }

    #[test]
    fn a_deleted_copy_is_intact_and_counts_as_a_loss() {
        let health = sick();

        health.set_copy_deleted();

        assert_eq!(health.conditions.load(Ordering::Acquire), SUSPECT | COPY_DELETED);
        assert_eq!(health.losses(), 2);

        health.set_has_file();
        assert!(!health.is_copy_deleted());
    }
}
