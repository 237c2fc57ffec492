//! The leader gives new owners to shards that have lost some, so that new writes get all their copies at once.
//!
//! Invariant: an owner is added only after so many of the present owners have answered a fence that no majority of an
//! earlier epoch is left. Otherwise a node that has left and an owner with an old map could answer a read at quorum,
//! and miss a write that only the other owner and the new one have. [`super::whole`] then fills the new owner.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use futures_util::future::join_all;
use quorate_protocol::{
    change::Change,
    id::{Epoch, NodeId, ShardId},
    map::{ClusterMap, Node, ShardPlace},
    message::RaftRole,
};
use tokio::time::{sleep, timeout};

use super::{
    Repairs,
    whole::{fence, propose},
};

/// The pause before another attempt, while a shard wants an owner.
const RETRY_PAUSE: Duration = Duration::from_secs(1);
/// A member that takes longer for its fence counts as down, so that it delays no shard that can do without it.
const FENCE_TIMEOUT: Duration = Duration::from_secs(3);
/// The number of shards in one command.
const SHARDS: usize = 1_000;

/// Runs for as long as the node does.
pub(crate) async fn run(repairs: Arc<Repairs>) {
    let mut maps = repairs.cx.routing.changes();
    loop {
        maps.borrow_and_update();
        let map = Arc::clone(&repairs.cx.routing.current().map);
        let members = map.active_nodes().count();
        let is_due =
            |place: ShardPlace<'_>| place.shard.owners.len() < members && map.wants_owner(&place);
        let is_due = map.shards().any(is_due);
        if is_due && repairs.cx.meta.role() == RaftRole::Leader {
            add(&repairs, &map).await;
        }
        tokio::select! {
            biased;
            changed = maps.changed() => if changed.is_err() { return },
            () = sleep(RETRY_PAUSE), if is_due => {}
        }
    }
}

async fn add(repairs: &Arc<Repairs>, map: &ClusterMap) {
    let answers = map.active_nodes().map(|node| async move {
        let answer = timeout(FENCE_TIMEOUT, fence(repairs, node.id, map.index)).await;
        matches!(answer, Ok(Ok(()))).then_some(node.id)
    });
    let fenced: BTreeSet<NodeId> = join_all(answers).await.into_iter().flatten().collect();
    for shards in choose(map, &fenced).chunks(SHARDS) {
        match propose(&repairs.cx, Change::AddOwners { shards: shards.to_vec() }).await {
            Ok(_) => tracing::info!(
                shards = shards.len(),
                "shards that had lost an owner have a new one"
            ),
            Err(failure) => return tracing::debug!(why = failure.detail, "no owners were added"),
        }
    }
}

/// Chooses a new owner for each shard that may get one, newest groups first. Among the members that have answered,
/// another zone goes first, then fewer shards of the group, then fewer shards in all.
pub(crate) fn choose(map: &ClusterMap, fenced: &BTreeSet<NodeId>) -> Vec<(ShardId, Epoch, NodeId)> {
    let (mut in_group, mut in_all) = (BTreeMap::new(), BTreeMap::new());
    let mut due = Vec::new();
    for place in map.shards() {
        for owner in &place.shard.owners {
            *in_group.entry((place.group.id, *owner)).or_insert(0_usize) += 1;
            *in_all.entry(*owner).or_insert(0_usize) += 1;
        }
        let answered = place.shard.owners.iter().filter(|owner| fenced.contains(owner)).count();
        if map.wants_owner(&place) && answered > map.may_lack(place.shard) {
            due.push(place);
        }
    }
    due.sort_by_key(|place| std::cmp::Reverse(place.group.start));
    let mut chosen = Vec::new();
    for ShardPlace { group, shard, .. } in due {
        let in_zone = |node: &Node| {
            let owners = shard.owners.iter().filter_map(|owner| map.node(*owner));
            owners.filter(|owner| owner.zone.is_some() && owner.zone == node.zone).count()
        };
        let load = |node: &&Node| {
            (in_zone(node), in_group.get(&(group.id, node.id)), in_all.get(&node.id))
        };
        let is_free = |node: &&Node| fenced.contains(&node.id) && !shard.owners.contains(&node.id);
        let Some(node) = map.active_nodes().filter(is_free).min_by_key(load) else { continue };
        *in_group.entry((group.id, node.id)).or_default() += 1;
        *in_all.entry(node.id).or_default() += 1;
        chosen.push((shard.id, shard.epoch, node.id));
    }
    chosen
}
