//! Deletes this node's copies of live shards that it no longer owns, after a move or a cancelled
//! one.
//!
//! Invariants: a copy is deleted only after every owner has verified its own copy
//! ([`super::verify_remaining`]), and has been shown to have all values of this one
//! ([`super::push_missing`]). If the sole owner is damaged, this node becomes an owner again. The
//! map that shows the copy to be surplus is at least as new as the start of this process: a node
//! that replays its log sees maps from before it got its shards. A node that is no member, or whose
//! data directory is an old copy, deletes nothing.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex},
    time::Duration,
};

use quorate_memory::MutexExt;
use quorate_protocol::{
    change::Change,
    id::{NodeId, ShardId},
    map::{MoveReason, NewMove, Node},
    message::Notice,
    restore::is_restoring,
};
use tokio::time::timeout;

use super::{
    RepairService,
    pause::BackoffTimer,
    push_missing::push_missing,
    rebuild::{fence, propose},
    verify_remaining::CopyNotIntact,
};
use crate::{context::NodeContext, notice::notice, routing::RoutingSnapshot};

/// How soon the node retries copies that it could not delete, and how often it looks for surplus
/// copies while the map does not change.
const RETRY_PAUSE: Duration = Duration::from_secs(1);
const IDLE_INTERVAL: Duration = Duration::from_secs(60);

/// The surplus copies that are kept because an owner's copy is damaged, each with that reason.
#[derive(Debug, Default)]
pub(super) struct KeptSurplusCopies(Mutex<BTreeMap<ShardId, String>>);

impl RepairService {
    pub(crate) fn kept_copy_notice(&self) -> Option<Notice> {
        let kept = self.kept.0.locked();
        let (shard, why) = kept.first_key_value()?;
        let more =
            if kept.len() > 1 { format!(" (and {} more)", kept.len() - 1) } else { String::new() };
        let detail = format!(
            "this node keeps its copy of shard {shard}{more}, although the shard has moved to \
             another node: {why}"
        );
        Some(notice("copy_kept", false, detail))
    }
}

/// Runs for as long as the node does.
pub(crate) async fn run(repairs: Arc<RepairService>) {
    let mut maps = repairs.cx.routing.layout_changes();
    let mut pauses = BTreeMap::<ShardId, BackoffTimer>::new();
    // Whether the map is known to be at least as new as the start of this process.
    let mut is_current = false;
    loop {
        maps.borrow_and_update();
        let mut surplus = repairs.shards.shards();
        surplus.retain(|shard| is_surplus(&repairs.cx.routing.current(), repairs.cx.node, *shard));
        metrics::gauge!("quorate_moves_surplus_shards").set(surplus.len() as f64);
        pauses.retain(|shard, _| surplus.binary_search(shard).is_ok());
        repairs.kept.0.locked().retain(|shard, _| pauses.contains_key(shard));

        if !surplus.is_empty() && !is_current {
            is_current = catch_up(&repairs.cx).await;
        }
        for &shard in &surplus {
            let pause = pauses.entry(shard).or_default();
            if is_current
                && pause.is_over()
                && may_offer(&repairs, shard)
                && let Err(why) = hand_over_and_delete(&repairs, shard).await
            {
                tracing::info!(%shard, why, "keeping the local copy of a moved shard for now");
                pause.begin();
            }
        }

        let wait = if surplus.is_empty() { IDLE_INTERVAL } else { RETRY_PAUSE };
        if let Ok(Err(_)) = timeout(wait, maps.changed()).await {
            return;
        }
    }
}

/// Whether the shard is live, and this member neither owns it nor takes part in its move.
fn is_surplus(snapshot: &RoutingSnapshot, node: NodeId, shard: ShardId) -> bool {
    snapshot.shard(shard).is_some()
        && !snapshot.holds(shard, node)
        && snapshot.map.node(node).is_some_and(Node::is_member)
}

/// Whether a copy may go whose rows before `end` were pushed. The map may have changed during the
/// push.
fn may_delete(snapshot: &RoutingSnapshot, node: NodeId, shard: ShardId, end: i64) -> bool {
    let has_same_end = snapshot.shard(shard).is_some_and(|place| place.end == end);
    has_same_end && is_surplus(snapshot, node, shard)
}

/// Proposes a no-op, and waits for its map. That map includes every command that was committed
/// before.
async fn catch_up(cx: &NodeContext) -> bool {
    let nothing = Change::Whole { shards: Vec::new(), agreed: Vec::new(), confirmed: false };
    match propose(cx, nothing).await {
        Ok(index) => cx.snapshot_for(index).await.is_ok(),
        Err(_) => false,
    }
}

/// Whether the copy may be offered to the owners.
fn may_offer(repairs: &RepairService, shard: ShardId) -> bool {
    let snapshot = repairs.cx.routing.current();
    is_surplus(&snapshot, repairs.cx.node, shard)
        && !repairs.membership.freshness.is_old()
        && are_owners_ready(&snapshot, shard, |owner| repairs.cx.is_up(owner))
}

/// Whether all owners are up, and none is being refilled or restored.
fn are_owners_ready(
    snapshot: &RoutingSnapshot,
    shard: ShardId,
    is_up: impl Fn(NodeId) -> bool,
) -> bool {
    let is_ready = |owner| is_up(owner) && !snapshot.map.is_lacking(shard, owner);
    snapshot.shard(shard).is_some_and(|place| {
        place.owners.iter().copied().all(is_ready) && !is_restoring(&snapshot.map, place.database)
    })
}

/// Has the owners verify their copies, pushes the rows that they lack, and then deletes this copy.
/// The error says why the copy stays.
async fn hand_over_and_delete(repairs: &Arc<RepairService>, shard: ShardId) -> Result<(), String> {
    let snapshot = repairs.cx.routing.current();
    let last = repairs.shards.last_record(shard);
    let Some(place) = snapshot.shard(shard) else { return Ok(()) };

    // The push leaves out rows after the end of the group, so those must be moved first.
    let end = place.end;
    if repairs.shards.find_strays(shard, end).await.map_err(|error| error.to_string())? {
        return Err("it has points after the end of its shard group".to_owned());
    }

    let read = repairs.verify_copies(shard, &place.owners).await;
    if let Err(why @ CopyNotIntact::Damaged(_)) = &read {
        repairs.kept.0.locked().insert(shard, why.to_string());
        if let [only] = place.owners[..] {
            own_again(repairs, &snapshot, shard, only).await?;
        }
    }
    read.map_err(|why| why.to_string())?;
    repairs.kept.0.locked().remove(&shard);

    for owner in &place.owners {
        let offered = push_missing(repairs, shard, *owner).await;
        offered.map_err(|error| format!("node {}: {error}", snapshot.map.name_of(*owner)))?;
    }

    let cx = Arc::clone(&repairs.cx);
    let is_unwanted = move || may_delete(&cx.routing.current(), cx.node, shard, end);
    let forgotten = repairs.shards.forget(shard, last, is_unwanted).await;
    if forgotten.map_err(|error| error.to_string())? {
        tracing::info!(%shard, "deleted the local copy of a shard that has moved");
    }
    Ok(())
}

/// Makes this node an owner again, because a sole owner cannot be repaired, and no reader uses a
/// surplus copy.
async fn own_again(
    repairs: &Arc<RepairService>,
    snapshot: &RoutingSnapshot,
    shard: ShardId,
    only: NodeId,
) -> Result<(), String> {
    let Some(epoch) = snapshot.shard(shard).map(|place| place.epoch) else { return Ok(()) };
    // A new owner may count at once only after a fence.
    fence(repairs, only, snapshot.map.index).await?;
    let to = Some(repairs.cx.node);
    let reason = MoveReason::LostCopy;
    let moves = vec![NewMove { shard, epoch, from: None, to, reason, counts_at_once: true }];
    propose(&repairs.cx, Change::BeginMoves { moves }).await.map_err(|failure| failure.detail)?;
    tracing::warn!(
        %shard,
        "the only replica of a moved shard is damaged, so the copy on its former node is used again"
    );
    Ok(())
}

#[cfg(test)]
mod tests {
    use quorate_protocol::map::{ClusterMap, MoveStep, NodeState, NotWhole};

    use super::*;
    use crate::routing::testing::{SHARD, map_of_owners, move_at, snapshot_of};

    const HERE: NodeId = NodeId(1);
    const OWNERS: [NodeId; 2] = [NodeId(2), NodeId(3)];
    const END: i64 = 10;

    #[test]
    fn a_copy_stays_while_the_map_needs_it_or_is_not_that_of_a_member() {
        let moving = |step, from, to| ClusterMap {
            moves: vec![move_at(step, from, to).into()],
            ..map_of_owners(&OWNERS)
        };
        let mut removed = map_of_owners(&OWNERS);
        removed.nodes[0].state = NodeState::Removed;

        for (case, map, may_go) in [
            ("moved away", map_of_owners(&OWNERS), true),
            ("an owner again", map_of_owners(&[HERE, OWNERS[0]]), false),
            ("being filled", moving(MoveStep::Filling, OWNERS[0], HERE), false),
            ("being released", moving(MoveStep::Releasing, HERE, OWNERS[0]), false),
            ("removed", removed, false),
        ] {
            let snapshot = snapshot_of(map, HERE);
            assert_eq!(is_surplus(&snapshot, HERE, SHARD), may_go, "{case}");
            assert_eq!(may_delete(&snapshot, HERE, SHARD, END), may_go, "{case}");
        }
    }

    #[test]
    fn a_copy_stays_if_its_group_has_ended_earlier_during_the_push() {
        let snapshot = snapshot_of(map_of_owners(&OWNERS), HERE);
        assert!(!may_delete(&snapshot, HERE, SHARD, END + 1));
    }

    #[test]
    fn a_copy_is_offered_only_while_every_owner_is_up_and_intact() {
        let whole = snapshot_of(map_of_owners(&OWNERS), HERE);
        assert!(are_owners_ready(&whole, SHARD, |_| true));
        assert!(!are_owners_ready(&whole, SHARD, |owner| owner == OWNERS[0]));

        let not_whole = vec![NotWhole { shard: SHARD, lacking: vec![OWNERS[1]], gone: 0 }.into()];
        let refilling = snapshot_of(ClusterMap { not_whole, ..map_of_owners(&OWNERS) }, HERE);
        assert!(!are_owners_ready(&refilling, SHARD, |_| true));
    }
}
