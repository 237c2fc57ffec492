//! Tracks the shards whose merges or dense passes produce a block that readers would reject. The
//! writer refuses to store such a block, and the error is kept as a *refusal* for the operator.
//! Folds and purges report that error as they report any other failure.
//!
//! Invariant: a shard is reported from such a failure until the same kind of compaction, or a dense
//! pass, ends without an error.

use quorate_protocol::id::ShardId;

use crate::{ShardStore, error::ShardError, store::slot::ShardStateSlot};

/// A kind of compaction.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum CompactionKind {
    Merge,
    Dense,
}

/// Records the outcome of a compaction. `Ok(true)` means that it has rewritten something.
pub(super) fn note(
    slot: &ShardStateSlot,
    kind: CompactionKind,
    outcome: &Result<bool, ShardError>,
) {
    let refusals = &mut *slot.refusals();
    match outcome {
        // A dense pass has rewritten all runs, so the refusal of a merge is outdated too.
        Ok(true) if kind == CompactionKind::Dense => *refusals = Default::default(),
        Ok(_) => refusals[kind as usize] = None,
        Err(error @ ShardError::UnreadableBlock(_)) => {
            refusals[kind as usize] = Some(error.to_string());
        }
        Err(_) => {}
    }
}

#[doc(hidden)]
impl ShardStore {
    /// The shards whose last merge or dense pass has produced an unreadable block, each with the
    /// cause.
    pub fn failed_compactions(&self) -> Vec<(ShardId, String)> {
        let cause = |slot: &ShardStateSlot| slot.refusals().iter().flatten().next().cloned();
        self.inner
            .slots_snapshot()
            .iter()
            .filter_map(|slot| Some((slot.id, cause(slot)?)))
            .collect()
    }
}
