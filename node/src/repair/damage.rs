//! Turns the losses that the stores report into durable repair marks, and tells readers and
//! operators about them.
//!
//! Invariant: a loss stays in [`crate::losses::Losses`] until each shard that it may concern has a
//! durable mark. If it is unknown which data was lost, the mark covers all data that may be
//! affected. Repair then compares more than necessary, and misses nothing. A loss is reported also
//! while its mark cannot be written.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use quorate_protocol::{
    code::Code,
    id::{NodeId, ShardId},
    message::{Failure, Notice},
    shell,
    text::counted,
};
use tokio::time::sleep;

use super::RepairService;
use crate::{
    losses::{Owner, Range},
    marks::{Mark, MarkReason},
    notice::notice,
    routing::RoutingSnapshot,
};

/// Pause after a mark could not be written.
pub(super) const RETRY_PAUSE: Duration = Duration::from_secs(5);

/// The result of marking one loss.
enum MarkingOutcome {
    /// The loss has its marks, or needs none.
    Done,
    /// The map does not have the shard yet.
    Unknown,
    /// A mark could not be written.
    Failed,
}

/// Turns losses into marks for as long as the node runs.
pub(crate) async fn keep_marks(repairs: Arc<RepairService>) {
    let mut maps = repairs.cx.routing.changes();
    loop {
        maps.borrow_and_update();
        let mut unknown = false;
        let mut failed = false;
        let waiting = repairs.shards.losses().waiting().clone();
        for ((who, shard), range) in waiting {
            match mark_loss(&repairs, who, shard, range).await {
                MarkingOutcome::Done => {
                    let mut waiting = repairs.shards.losses().waiting();
                    // The loss may have grown meanwhile.
                    if waiting.get(&(who, shard)) == Some(&range) {
                        waiting.remove(&(who, shard));
                    }
                }
                MarkingOutcome::Unknown => unknown = true,
                MarkingOutcome::Failed => failed = true,
            }
        }
        repairs.note_marked_records().await;

        tokio::select! {
            biased;
            () = repairs.shards.losses().noted() => {}
            changed = maps.changed(), if unknown => if changed.is_err() { return },
            () = sleep(RETRY_PAUSE), if failed => {}
        }
    }
}

/// Writes the marks for one loss. Without `shard`, the loss may concern any shard of that owner.
async fn mark_loss(
    repairs: &RepairService,
    who: Owner,
    shard: Option<ShardId>,
    range: Range,
) -> MarkingOutcome {
    let marks = marks_for(&repairs.cx.routing.current(), repairs.cx.node, who, shard, range);
    let Some(marks) = marks else { return MarkingOutcome::Unknown };
    // If the data directory is gone, its files may still come back, and a mark would then be wrong.
    if !marks.is_empty() && repairs.replicas.data.is_gone().await {
        return MarkingOutcome::Failed;
    }
    for mark in marks {
        if let Err(error) = repairs.marks.add(mark).await {
            let Mark { shard, owner, .. } = mark;
            tracing::warn!(
                %shard,
                %owner,
                %error,
                "cannot write a repair mark for lost data; retrying"
            );
            return MarkingOutcome::Failed;
        }
    }
    MarkingOutcome::Done
}

/// The marks that a loss on `node` needs. Returns `None` if the map cannot tell yet.
fn marks_for(
    snapshot: &RoutingSnapshot,
    node: NodeId,
    who: Owner,
    shard: Option<ShardId>,
    range: Range,
) -> Option<Vec<Mark>> {
    // A node that rebuilds its metadata sees maps from before it joined.
    snapshot.map.node(node)?;
    let owner = match who {
        Owner::Here => node,
        Owner::At(target) => target,
    };

    let shards = match shard {
        Some(shard) if snapshot.shard(shard).is_some() => vec![shard],
        Some(shard) if shard.0 >= snapshot.map.next.shard => return None,
        // The shard was dropped, so no owner lacks anything.
        Some(_) => Vec::new(),
        None => snapshot.map.shards().map(|place| place.shard.id).collect(),
    };

    let mut marks = Vec::new();
    let owned = shards.iter().filter_map(|shard| Some((*shard, snapshot.shard(*shard)?)));
    for (shard, place) in owned.filter(|(_, place)| place.owners.contains(&owner)) {
        let all = (place.start, place.end - 1);
        // An invalid batch may claim any times.
        let within = |(from, to): (i64, i64)| (from.max(all.0), to.min(all.1));
        let (from, to) = range.map(within).filter(|(from, to)| from <= to).unwrap_or(all);
        marks.push(Mark { shard, owner, reason: MarkReason::Damaged, from, to });
    }
    Some(marks)
}

impl RepairService {
    /// The marks of this node, including those that it could not write yet. If its data directory
    /// is gone, all of its shards count as marked.
    pub(crate) fn marks_with_unwritten(&self) -> Vec<Mark> {
        // A loss leaves this list only after its mark exists, so the list is read first.
        let mut waiting = self.shards.losses().waiting().clone();
        if self.replicas.data.was_gone() {
            waiting.insert((Owner::Here, None), None);
        }
        let mut marks = self.marks.list();
        let mut known: BTreeSet<_> = marks.iter().map(Mark::key).collect();
        let snapshot = self.cx.routing.current();
        for ((who, shard), range) in waiting {
            let needed = marks_for(&snapshot, self.cx.node, who, shard, range).unwrap_or_default();
            marks.extend(needed.into_iter().filter(|mark| known.insert(mark.key())));
        }
        marks
    }

    /// Whether this node is known to have lost data of a shard in the time range `from..to`.
    pub(crate) fn has_damage(&self, shard: ShardId, from: i64, to: i64) -> bool {
        let overlaps = |(first, last): (i64, i64)| first < to && from <= last;
        // A loss leaves this list only after its mark exists, so the list is read first.
        let is_waiting = [None, Some(shard)].into_iter().any(|shard| {
            let waiting = self.shards.losses().waiting();
            waiting.get(&(Owner::Here, shard)).is_some_and(|range| range.is_none_or(overlaps))
        });
        let mark = self.marks.get((shard, self.cx.node, MarkReason::Damaged));
        is_waiting || mark.is_some_and(|mark| overlaps((mark.from, mark.to)))
    }

    /// Refuses a read at quorum of a shard that this node owns alone, and whose times have known
    /// damage. Damaged files and blocks are left to the store, which fails only the reads that need
    /// them, and names their own remedy.
    pub(crate) fn check_only_copy(&self, shard: ShardId) -> Result<(), Failure> {
        let is_stopped = self.shards.damaged().contains(&shard);
        let has_damaged_blocks = self.shards.with_damaged_blocks().contains(&shard);
        if is_stopped || (has_damaged_blocks && !self.has_lost_records(shard)) {
            return Ok(());
        }

        let detail = format!(
            "shard {shard}: its only copy may lack points, because data on this node was damaged \
             or missing; help: consistency one reads the remaining points, and '{}' accepts all such \
             losses",
            self.accepting_command()
        );
        Err(self.cx.failure(Code::Io, detail))
    }

    /// The command that accepts the losses of all shards that this node owns alone, and no others.
    fn accepting_command(&self) -> String {
        if self.cx.routing.current().map.active_nodes().count() == 1 {
            return "quorate repair --accept-loss".to_owned();
        }
        let node = shell::option("--node", &self.cx.name_of(self.cx.node));
        format!("quorate repair {node} --accept-loss")
    }

    /// Reports damaged or missing data, for as long as the affected nodes still own the shards.
    pub(crate) fn damage_notice(&self) -> Option<Notice> {
        // A missing data directory has its own notice, and may come back intact.
        if self.replicas.data.was_gone() {
            return None;
        }

        let snapshot = self.cx.routing.current();
        let mut marks = self.marks_with_unwritten();
        marks.retain(|mark| {
            let place = snapshot.shard(mark.shard);
            mark.reason == MarkReason::Damaged
                && place.is_some_and(|place| place.owners.contains(&mark.owner))
        });
        let first = marks.first()?;
        let shard = first.shard;
        let owner = first.owner;
        let count = marks.len();

        // The remedy depends on whether another owner exists, and on whether accepting the loss is
        // possible yet.
        let alone = snapshot.shard(shard).is_some_and(|place| place.owners.len() == 1);
        let is_stopped = self.shards.damaged().contains(&shard);
        let has_damaged_blocks = self.shards.with_damaged_blocks().contains(&shard);
        let remedy = if alone && owner == self.cx.node && self.shards.lacks(shard) && !is_stopped {
            format!(
                "no other node has them: load them from an export with 'quorate write DB FILE'. \
                 Reads of the shard fail, and backups are incomplete, until 'quorate repair \
                 {shard} --accept-loss'"
            )
        } else if alone && owner == self.cx.node && !is_stopped && !has_damaged_blocks {
            format!(
                "no other node has them: load them from an export with 'quorate write DB FILE'. \
                 Reads at quorum fail, and backups are incomplete, until '{}'",
                self.accepting_command()
            )
        } else if alone {
            "no other node has them: load them from an export with 'quorate write DB FILE'"
                .to_owned()
        } else if owner == self.cx.node {
            "they are restored from its other replicas automatically once all of those are up"
                .to_owned()
        } else {
            "they are restored automatically once all replicas are up".to_owned()
        };

        let others = if count > 1 { format!(" and {} more", count - 1) } else { String::new() };
        let owner = self.cx.name_of(owner);
        let detail = format!(
            "data on this node's disk was damaged or missing, so node {owner} may lack points of \
             shard {shard}{others} (see 'quorate hints ls --marks'); {remedy}"
        );
        Some(notice("damaged", false, detail))
    }

    /// Reports shards that have stopped taking writes.
    pub(crate) fn stopped_shards_notice(&self) -> Option<Notice> {
        let (count, first) = self.shards.stopped()?;
        let others = if count > 1 {
            format!(" (and {})", counted(count - 1, "more shard"))
        } else {
            String::new()
        };
        Some(notice("shards_stopped", true, format!("{first}{others}")))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::routing::testing::{SHARD, map_of_owners, snapshot_of};

    #[test]
    fn a_loss_waits_for_a_map_that_knows_this_node_and_the_shard() {
        for (case, node, shard, marks) in [
            ("an owned shard", 1, Some(SHARD.0), Some(1)),
            ("any shard", 1, None, Some(1)),
            ("a dropped shard", 1, Some(SHARD.0 - 1), Some(0)),
            ("a shard of a later map", 1, Some(SHARD.0 + 1), None),
            ("a map from before the join", 5, None, None),
        ] {
            let snapshot = snapshot_of(map_of_owners(&[NodeId(1)]), NodeId(node));
            let needed = marks_for(&snapshot, NodeId(node), Owner::Here, shard.map(ShardId), None);
            assert_eq!(needed.map(|needed| needed.len()), marks, "{case}");
        }
    }
}
