//! Resets shards whose files are damaged, so that they are refilled from their other owners.
//!
//! Invariants: the node moves damaged files away only once every other owner has confirmed that it
//! owns the shard, and one of them can read it. A sole owner keeps its files, and the shard stays
//! stopped. A shard that was reset refuses reads until its loss is accepted, or a repair mark for
//! all of it has ended ([`super::marks`]). Damaged blocks are removed under the same conditions,
//! and their shard then counts as reset. The former owner of a move counts as another owner until
//! it is released. A shard whose directory was removed has nothing to keep, and is reset at once.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use quorate_protocol::{
    code::Code,
    hash::Slice,
    id::{NodeId, ShardId, Version},
    map::MoveStep,
    message::{Compare, Digest, Failure, Notice},
};
use tokio::time::{Instant, sleep};

use super::RepairService;
use crate::{
    context::NodeContext,
    marks::{Mark, MarkReason, SeenMark},
    notice::notice,
    routing::RoutingSnapshot,
};

/// How often the node checks whether the other owners are up, and whether the moved files still
/// exist.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// How long damaged blocks stay in place after the first one was found. Removing them reads the
/// whole shard and interrupts its reads, so the delay lets the read or verification that found them
/// finish first.
const BLOCK_REMOVAL_DELAY: Duration = Duration::from_secs(5);
/// The timeout and the largest size of another owner's answer.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(10);
const MAX_ANSWER_BYTES: usize = 1024;

/// Moves damaged files and blocks away for as long as the node runs.
pub(crate) async fn run(repairs: Arc<RepairService>) {
    loop {
        move_files(&repairs).await;
        remove_blocks(&repairs).await;
        let shards = &repairs.shards;
        shards.refresh_moved_directories().await;
        let is_done = shards.damaged().is_empty() && shards.with_damaged_blocks().is_empty();
        if is_done && shards.moved_directories().is_empty() {
            shards.damage_found().await;
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Moves damaged blocks to quarantine, for each shard that another owner can read.
async fn remove_blocks(repairs: &RepairService) {
    let shards = repairs.shards.with_damaged_blocks();
    if !shards.is_empty() {
        sleep(BLOCK_REMOVAL_DELAY).await;
    }
    for shard in shards {
        if !has_readable_other_copy(&repairs.cx, shard).await {
            continue;
        }
        match repairs.shards.excise(shard).await {
            Ok(blocks) => tracing::warn!(
                %shard,
                blocks,
                "damaged blocks were moved to quarantine; their rows will be restored from the \
                 shard's other replicas"
            ),
            Err(error) => {
                tracing::warn!(%shard, %error, "cannot move the damaged blocks of a shard to quarantine")
            }
        }
    }
}

/// Moves the files of each damaged shard aside, if another owner can read that shard.
async fn move_files(repairs: &RepairService) {
    for shard in repairs.shards.damaged() {
        if matches!(repairs.shards.reset_removed(shard).await, Ok(true)) {
            continue;
        }
        if !has_readable_other_copy(&repairs.cx, shard).await {
            continue;
        }
        match repairs.shards.reset_damaged(shard).await {
            Ok(aside) => tracing::warn!(
                %shard,
                aside = %aside.display(),
                "moved the damaged files of a shard aside; its data will be restored from its \
                 other replicas"
            ),
            Err(error) => {
                tracing::debug!(%shard, %error, "cannot move the damaged files of a shard aside");
            }
        }
    }
}

/// Whether a shard has other owners, all of them confirm that they own it, and one of them can read
/// its copy.
async fn has_readable_other_copy(cx: &NodeContext, shard: ShardId) -> bool {
    let snapshot = cx.routing.current();
    let Some(place) = snapshot.shard(shard) else { return false };
    // The range is as short as possible, because only the kind of answer matters.
    let request = Digest {
        shard,
        meta_index: snapshot.map.index,
        from: place.start,
        to: place.start + 1,
        bucket: 0,
        up_to: Version(0),
    };

    let mut can_read = false;
    for other in place.owners.iter().filter(|owner| **owner != cx.node) {
        let connection = cx.connection(*other);
        let Some(connection) = connection else { return false };
        let deadline = Instant::now() + ANSWER_TIMEOUT;
        match connection.exchange(&request, Bytes::new(), deadline, MAX_ANSWER_BYTES).await {
            Ok(_) => can_read = true,
            // The other node owns the shard, but its own files are damaged.
            Err(error) if error.code() == Code::Io => {}
            Err(_) => return false,
        }
    }

    let former = snapshot.map.releasing(shard).filter(|_| place.owners == [cx.node]);
    if let Some(connection) = former.and_then(|former| cx.connection(former)) {
        // Only owners answer `Digest`.
        let Digest { meta_index, from, to, bucket, up_to, .. } = request;
        let request =
            Compare { shard, meta_index, from, to, bucket, up_to, slice: Slice::ALL, parts: 1 };
        let deadline = Instant::now() + ANSWER_TIMEOUT;
        return connection
            .exchange(&request, Bytes::new(), deadline, MAX_ANSWER_BYTES)
            .await
            .is_ok();
    }
    can_read
}

/// Whether a mark is about damage to the copy that `node` owns, and covers all of its times.
fn covers_own_copy(snapshot: &RoutingSnapshot, node: NodeId, mark: &Mark) -> bool {
    let Some(place) = snapshot.shard(mark.shard) else { return false };
    let is_all = mark.from <= place.start && place.end - 1 <= mark.to;
    let is_own = mark.owner == node && place.owners.contains(&node);
    is_own && is_all && mark.reason == MarkReason::Damaged
}

impl RepairService {
    /// Refuses a read of a shard that was reset, until it is refilled or its loss is accepted.
    pub(crate) fn check_readable(&self, shard: ShardId, owners: &[NodeId]) -> Result<(), Failure> {
        if !self.shards.lacks(shard) {
            return Ok(());
        }
        let is_alone = owners.len() < 2 && self.cx.routing.current().map.releasing(shard).is_none();
        // While the damaged files of an only copy are in place, the store refuses the read and
        // names them.
        if is_alone && self.shards.damaged().contains(&shard) {
            return Ok(());
        }
        let next = if is_alone {
            format!(
                "it has no other copy; help: 'quorate repair {shard} --accept-loss' lets it \
                 continue with the remaining data"
            )
        } else {
            "they are not fully restored yet".to_owned()
        };
        let detail =
            format!("shard {shard}: its files on this node were damaged or gone, and {next}");
        Err(self.cx.failure(Code::Io, detail))
    }

    /// Handles the end of a repair mark. If the mark covered this node's whole copy, the shard is
    /// refilled.
    pub(super) async fn mark_ended(&self, mark: &Mark) {
        if !covers_own_copy(&self.cx.routing.current(), self.cx.node, mark) {
            return;
        }
        self.forget_lost_records(mark.shard).await;
        self.mark_refilled(mark.shard).await;
    }

    /// Returns the mark for lost files or blocks of a shard that this node owns alone, if its
    /// former owner has the lost data. No comparison between owners can end that mark. It stays if
    /// the group was still being written when that owner was replaced.
    pub(super) fn damage_of_only_owner(&self, shard: ShardId) -> Option<SeenMark> {
        let snapshot = self.cx.routing.current();
        let released = snapshot.map.move_at(shard, MoveStep::Releasing)?.since_ns.cast_signed();
        let place = snapshot.shard(shard).filter(|_| self.shards.lacks(shard))?;
        self.own_damage(shard).filter(|_| place.owners == [self.cx.node] && place.end <= released)
    }

    /// The mark for damage to this node's copy of a shard.
    pub(super) fn own_damage(&self, shard: ShardId) -> Option<SeenMark> {
        let key = (shard, self.cx.node, MarkReason::Damaged);
        self.marks.seen().into_iter().find(|seen| seen.mark.key() == key)
    }

    /// Ends a mark for damage after this node has pulled all rows of the only other copy. Returns
    /// false if the mark has grown meanwhile.
    pub(super) async fn end_damage(&self, seen: SeenMark) -> bool {
        let mark = seen.mark;
        let is_over = self.marks.end(seen).await.is_ok() && self.marks.get(mark.key()).is_none();
        if is_over {
            tracing::info!(
                shard = %mark.shard,
                "repaired a damaged replica from the shard's only other replica"
            );
            self.mark_ended(&mark).await;
        }
        is_over
    }

    /// Records that a shard is refilled.
    pub(super) async fn mark_refilled(&self, shard: ShardId) {
        if let Err(error) = self.shards.mark_refilled(shard).await {
            tracing::warn!(
                %shard,
                %error,
                "cannot mark the shard as restored; this replica serves no reads until the node \
                 restarts"
            );
        }
    }

    /// Reports damaged files that were moved away, until an operator deletes them.
    pub(crate) fn aside_notice(&self) -> Option<Notice> {
        let aside = self.shards.moved_directories();
        let (shard, path) = aside.first()?;
        let others = if aside.len() > 1 {
            format!(" (and {} more)", aside.len() - 1)
        } else {
            String::new()
        };
        let when = if self.shards.lacks(*shard) {
            "its data is being restored from its other replicas; once 'quorate status' no longer \
             says 'damaged', delete them"
        } else {
            "it is repaired: delete them"
        };
        let detail = format!(
            "the files of shard {shard} were damaged and are in {}{others} now; {when}",
            path.display()
        );
        Some(notice("damaged_aside", false, detail))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::routing::testing::{SHARD, map_of_owners, snapshot_of};

    #[test]
    fn only_the_end_of_a_mark_for_damage_to_the_whole_own_copy_refills_a_shard() {
        let here = NodeId(1);
        let other = NodeId(2);
        let snapshot = snapshot_of(map_of_owners(&[here, other]), here);
        let whole = Mark { shard: SHARD, owner: here, reason: MarkReason::Damaged, from: 0, to: 9 };
        assert!(covers_own_copy(&snapshot, here, &whole));

        for mark in [
            Mark { from: 1, ..whole },
            Mark { to: 8, ..whole },
            Mark { owner: other, ..whole },
            Mark { reason: MarkReason::Asked, ..whole },
        ] {
            assert!(!covers_own_copy(&snapshot, here, &mark), "{mark:?}");
        }

        let moved = snapshot_of(map_of_owners(&[other]), here);
        assert!(!covers_own_copy(&moved, here, &whole), "a former owner was not compared");
    }
}
