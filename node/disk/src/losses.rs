//! Collects the data that the stores find damaged or missing, until the node has made durable
//! repair marks for it. A repair mark says which owner may lack points of a shard, and in which
//! time range.
//!
//! Invariant: reporting a loss is cheap and needs no map. The readers of the journal, the shards
//! and the hint queues call [`Losses::note`] from any thread. The node's `repair::damage` does the
//! rest.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, MutexGuard},
};

use quorate_memory::MutexExt;
use quorate_protocol::id::{NodeId, ShardId};
use tokio::sync::Notify;

/// The owner whose copy has lost data.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Owner {
    /// This node.
    Here,
    /// The node that a hint was for.
    At(NodeId),
}

/// The earliest and the latest time of the lost points. `None` means all times of the shard.
pub type Range = Option<(i64, i64)>;

/// The losses that have no mark yet. Clones share their content.
#[derive(Clone, Debug, Default)]
pub struct Losses(Arc<UnmarkedLosses>);

#[derive(Debug, Default)]
struct UnmarkedLosses {
    /// The lost times by owner and shard. No shard means every shard of that owner.
    unmarked_times: Mutex<BTreeMap<(Owner, Option<ShardId>), Range>>,
    /// Wakes the task that turns losses into marks.
    loss_reported: Notify,
    /// Shards whose files on this node may be damaged, and how often that was reported.
    suspects: Mutex<BTreeMap<ShardId, u64>>,
}

impl Losses {
    /// Notes that an owner may lack points of these times. Returns at once.
    pub fn note(&self, who: Owner, shard: Option<ShardId>, range: Range) {
        if let (Owner::Here, Some(shard)) = (who, shard) {
            self.suspect(shard);
        }
        let mut waiting = self.waiting();
        let known = waiting.entry((who, shard)).or_insert(range);

        // Widen the known range to cover the new one. `None`, which means all times, absorbs any
        // range.
        *known = known.zip(range).map(|(a, b)| (a.0.min(b.0), a.1.max(b.1)));
        drop(waiting);
        self.0.loss_reported.notify_one();
    }

    /// Notes that the files of a shard may be damaged. The shard uses no stored digests until it is
    /// verified.
    pub fn suspect(&self, shard: ShardId) {
        *self.0.suspects.locked().entry(shard).or_default() += 1;
    }

    /// How often a shard was suspected since it was last verified; `None` if it was not.
    pub fn suspicion(&self, shard: ShardId) -> Option<u64> {
        self.0.suspects.locked().get(&shard).copied()
    }

    /// A verification has found the shard intact. It stays suspect if it was reported again since
    /// `suspicion` was read.
    pub fn clear_suspicion(&self, shard: ShardId, suspicion: u64) {
        let mut suspects = self.0.suspects.locked();
        if suspects.get(&shard) == Some(&suspicion) {
            suspects.remove(&shard);
        }
    }

    /// Waits until a loss was noted since the last call.
    pub async fn noted(&self) {
        self.0.loss_reported.notified().await;
    }

    /// The losses that have no mark yet.
    pub fn waiting(&self) -> MutexGuard<'_, BTreeMap<(Owner, Option<ShardId>), Range>> {
        self.0.unmarked_times.locked()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_lost_again_and_again_is_one_loss_that_covers_all() {
        let losses = Losses::default();
        let shard = Some(ShardId(3));
        losses.note(Owner::Here, shard, Some((5, 9)));
        losses.note(Owner::Here, shard, Some((1, 6)));
        losses.note(Owner::At(NodeId(2)), shard, Some((7, 7)));
        assert_eq!(losses.waiting()[&(Owner::Here, shard)], Some((1, 9)));
        losses.note(Owner::Here, shard, None);
        losses.note(Owner::Here, shard, Some((2, 3)));
        assert_eq!(losses.waiting()[&(Owner::Here, shard)], None);
        assert_eq!(losses.waiting()[&(Owner::At(NodeId(2)), shard)], Some((7, 7)));
    }
}
