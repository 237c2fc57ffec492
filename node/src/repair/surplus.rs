//! Deletes this node's copies of live shards that it no longer holds, after a move or a cancelled one.
//!
//! Invariants: a copy is deleted only after every owner has been shown to have all of its values ([`super::offer`]). The
//! map that calls it surplus is at least as new as the start of this process: a node that replays its log sees maps from
//! before it got its shards. A node that is no member, or whose data directory is an old copy, deletes nothing.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use quorate_protocol::{change::Change, id::ShardId, map::Node, restore::is_restoring};
use tokio::time::timeout;

use super::{Repairs, offer::offer, pause::Pause, whole::propose};
use crate::context::Context;

/// How often the node looks again at copies that it could not delete, and for copies without a change of the map.
const RETRY: Duration = Duration::from_secs(1);
const IDLE: Duration = Duration::from_secs(60);

/// Runs for as long as the node does.
pub(crate) async fn run(repairs: Arc<Repairs>) {
    let mut maps = repairs.cx.routing.changes();
    let (mut pauses, mut is_current) = (BTreeMap::<ShardId, Pause>::new(), false);
    loop {
        maps.borrow_and_update();
        let mut surplus = repairs.shards.shards();
        surplus.retain(|shard| is_surplus(&repairs.cx, *shard));
        metrics::gauge!("quorate_moves_surplus_shards").set(surplus.len() as f64);
        pauses.retain(|shard, _| surplus.binary_search(shard).is_ok());
        if !surplus.is_empty() && !is_current {
            is_current = catch_up(&repairs.cx).await;
        }
        for &shard in &surplus {
            let pause = pauses.entry(shard).or_default();
            if is_current
                && pause.is_over()
                && may_offer(&repairs, shard)
                && let Err(why) = give_up(&repairs, shard).await
            {
                tracing::info!(%shard, why, "a surplus copy is kept for now");
                pause.begin();
            }
        }
        let wait = if surplus.is_empty() { IDLE } else { RETRY };
        if let Ok(Err(_)) = timeout(wait, maps.changed()).await {
            return;
        }
    }
}

fn is_surplus(cx: &Context, shard: ShardId) -> bool {
    let snapshot = cx.routing.current();
    snapshot.shard(shard).is_some()
        && !snapshot.holds(shard, cx.node)
        && snapshot.map.node(cx.node).is_some_and(Node::is_member)
}

/// Waits for the map of a command that changes nothing. That map has every command that was committed before.
async fn catch_up(cx: &Context) -> bool {
    let nothing = Change::Whole { shards: Vec::new(), agreed: Vec::new(), confirmed: false };
    match propose(cx, nothing).await {
        Ok(index) => cx.snapshot_for(index).await.is_ok(),
        Err(_) => false,
    }
}

/// Whether all owners are up, and none of them is being refilled or restored.
fn may_offer(repairs: &Repairs, shard: ShardId) -> bool {
    let snapshot = repairs.cx.routing.current();
    let is_ready = |owner| repairs.cx.is_up(owner) && !snapshot.map.is_lacking(shard, owner);
    is_surplus(&repairs.cx, shard)
        && !repairs.membership.freshness.is_old()
        && snapshot.shard(shard).is_some_and(|place| {
            place.owners.iter().copied().all(is_ready)
                && !is_restoring(&snapshot.map, place.database)
        })
}

async fn give_up(repairs: &Arc<Repairs>, shard: ShardId) -> Result<(), String> {
    let (snapshot, last) = (repairs.cx.routing.current(), repairs.shards.last_record(shard));
    let Some(place) = snapshot.shard(shard) else { return Ok(()) };
    for owner in &place.owners {
        let offered = offer(repairs, shard, *owner).await;
        offered.map_err(|error| format!("node {}: {error}", snapshot.map.name_of(*owner)))?;
    }
    let cx = Arc::clone(&repairs.cx);
    let forgotten = repairs.shards.forget(shard, last, move || is_surplus(&cx, shard)).await;
    if forgotten.map_err(|error| error.to_string())? {
        tracing::info!(%shard, "the copy of a shard that has moved is deleted");
    }
    Ok(())
}
