//! The deletions (tombstones) that apply to a shard, and how far each shard has been purged of
//! them. A deletion *covers* the values that it deletes. A shard's *purge mark* names the last
//! deletion whose values are known to be gone from its file.
//!
//! The store keeps no deletions itself. It asks the node's map at the start of every read and of
//! every new run, so it knows a deletion from the moment at which the map shows it.
//!
//! Invariant: no live run of a shard has a value that a deletion up to the shard's [`PurgeMark`]
//! covers.
//!
//! Reads filter stored rows by the later deletions, and fresh rows by all. Folds and ingests leave
//! covered values out, and first lower the mark if it includes deletions that they do not know. A
//! purge ([`super::compact::purge`]) raises the mark.
//!
//! A mark belongs to one file, and losing it is harmless, so it is saved only in the summary file
//! that a shard gets when it is closed. The mark advances past a deletion without a purge only if
//! the deletion misses the times that the shard really holds, which may lie after the end of its
//! group ([`super::strays`]).

use std::{
    collections::BTreeMap,
    ops::Range,
    sync::{Arc, Mutex},
};

use quorate_memory::MutexExt;
use quorate_protocol::{
    deletion::{Cover, Deletion, Deletions, Reach},
    id::{DeletionId, PolicyId, ShardId, Version},
    rows::Rows,
};

use super::format::summary::PurgeMark;
use crate::error::ShardGone;

/// Finds the deletions of a shard's database, if it has any. It fails for a shard that is no longer
/// in the map, because the deletions of such a shard may be forgotten.
pub type DeletionSource =
    Box<dyn Fn(ShardId) -> Result<Option<ShardDeletions>, ShardGone> + Send + Sync>;

/// The deletions of a database, with the policy and the time range of one of its shards.
#[derive(Clone, Debug)]
pub struct ShardDeletions {
    /// The deletions of the database.
    pub set: Arc<Deletions>,
    /// The policy of the shard.
    pub policy: PolicyId,
    /// The times at which the shard may have rows. The [`DeletionSource`] gives the time range of
    /// the shard's group, and the store widens it.
    pub times: Range<i64>,
}

impl ShardDeletions {
    /// The deletions after `purged` that apply to the series with this key.
    pub(super) fn cover(&self, key: &[u8], purged: DeletionId) -> Cover<'_> {
        self.set.cover_within(self.policy, key, self.reach(purged))
    }

    /// Whether a deletion applies to the series with this key. Only the deletions that `reach`
    /// selects by time, version and id count.
    pub(super) fn reaches(&self, key: &[u8], reach: Reach) -> bool {
        self.set.reaches(self.policy, key, reach)
    }

    /// Removes the covered values from the rows of a series. Returns whether there were any.
    pub(super) fn apply(&self, key: &[u8], rows: &mut Rows) -> bool {
        self.set.apply(self.policy, key, rows)
    }

    /// Selects the deletions after `purged` that overlap the times of the shard.
    const fn reach(&self, purged: DeletionId) -> Reach {
        Reach::of(&(self.times.start..=self.times.end), Version(0)).after(purged)
    }

    /// Whether a deletion can cover a value of the shard.
    pub(super) fn is_reached_by(&self, deletion: &Deletion) -> bool {
        deletion.predicate().overlaps(self.policy, self.times.start, self.times.end)
    }

    /// The deletions after `purged` that can cover a value of the shard.
    pub(super) fn pending(&self, purged: DeletionId) -> impl Iterator<Item = &Deletion> {
        self.set
            .within(self.reach(purged))
            .map(|(deletion, _)| deletion)
            .filter(|deletion| self.is_reached_by(deletion))
    }

    /// The mark of a shard that is purged of all these deletions up to `id`.
    pub(super) fn mark_at(&self, id: DeletionId) -> Option<PurgeMark> {
        let last = self.set.last_up_to(id)?;
        Some(PurgeMark { id: last.id, at_ns: last.at_ns })
    }

    /// The mark of a shard that is purged of all these deletions.
    pub(super) fn mark(&self) -> Option<PurgeMark> {
        self.mark_at(self.set.newest())
    }
}

/// The deleted data that a shard still holds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Unpurged {
    /// The series that have no value left.
    pub(crate) series: u64,
    /// The share of the blocks that deleted values take, in bytes.
    pub(crate) bytes: u64,
}

/// A purge mark, and whether it is known to refer to this cluster's deletions.
#[derive(Clone, Copy, Debug)]
pub(super) struct HeldPurgeMark {
    pub(super) mark: PurgeMark,
    /// A saved mark counts only once the map has shown a deletion with the same id and time. A
    /// cluster that was recovered without a majority may have given the id to another deletion.
    is_confirmed: bool,
}

impl HeldPurgeMark {
    pub(super) const fn new(mark: PurgeMark) -> Self {
        Self { mark, is_confirmed: true }
    }

    /// A mark that was read from disk, and that the map has not confirmed yet.
    pub(super) const fn saved(mark: PurgeMark) -> Self {
        Self { mark, is_confirmed: false }
    }

    /// Confirms the mark against the map. Returns the id of its deletion, or 0 if the mark does not
    /// count.
    fn purged(&mut self, deletions: &ShardDeletions) -> DeletionId {
        let PurgeMark { id, at_ns } = self.mark;
        // A confirmed deletion may be forgotten later, but the newest one never is.
        self.is_confirmed =
            deletions.set.get(id).map_or(self.is_confirmed, |deletion| deletion.at_ns == at_ns);
        if self.is_confirmed && id <= deletions.set.newest() { id } else { DeletionId(0) }
    }
}

/// The marks of all shards.
#[derive(Debug, Default)]
pub(super) struct PurgeMarks(Mutex<BTreeMap<ShardId, HeldPurgeMark>>);

impl PurgeMarks {
    pub(super) fn get(&self, shard: ShardId) -> Option<HeldPurgeMark> {
        self.0.locked().get(&shard).copied()
    }

    pub(super) fn set(&self, shard: ShardId, mark: Option<HeldPurgeMark>) {
        put(&mut self.0.locked(), shard, mark);
    }

    /// The last deletion that the shard is purged of, or 0. A read must ask this before its
    /// transaction begins, and while it has the shard pinned.
    pub(super) fn purged(&self, shard: ShardId, deletions: &ShardDeletions) -> DeletionId {
        purged(&mut self.0.locked(), shard, deletions)
    }

    /// Whether a deletion is pending for the shard. If none is, the mark advances past the
    /// deletions of other times and policies, so that reads need not look at those again.
    pub(super) fn has_pending(&self, shard: ShardId, deletions: &ShardDeletions) -> bool {
        let mut marks = self.0.locked();
        let purged = purged(&mut marks, shard, deletions);
        let has_pending = deletions.pending(purged).next().is_some();
        if !has_pending && purged < deletions.set.newest() {
            put(&mut marks, shard, deletions.mark().map(HeldPurgeMark::new));
        }
        has_pending
    }

    /// Returns the deletions that `read_map` finds for a new run, and lowers the shard's mark to
    /// the last of them if it is ahead.
    pub(super) fn lower_for_run(
        &self,
        shard: ShardId,
        read_map: impl FnOnce() -> Option<ShardDeletions>,
    ) -> Option<ShardDeletions> {
        // Take the lock before reading the map, so that no read confirms the mark against a newer
        // map than this one.
        let mut marks = self.0.locked();
        let deletions = read_map();
        let mark = deletions
            .as_ref()
            .and_then(|deletions| deletions.mark_at(purged(&mut marks, shard, deletions)));
        put(&mut marks, shard, mark.map(HeldPurgeMark::new));
        deletions
    }
}

fn purged(
    marks: &mut BTreeMap<ShardId, HeldPurgeMark>,
    shard: ShardId,
    deletions: &ShardDeletions,
) -> DeletionId {
    marks.get_mut(&shard).map_or(DeletionId(0), |mark| mark.purged(deletions))
}

fn put(marks: &mut BTreeMap<ShardId, HeldPurgeMark>, shard: ShardId, mark: Option<HeldPurgeMark>) {
    match mark {
        Some(mark) => marks.insert(shard, mark),
        None => marks.remove(&shard),
    };
}
