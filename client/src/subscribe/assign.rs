//! The task that decides which shards a subscription requests from which node. It decides again
//! whenever the map or a connection changes, a node fails, or an owner lags behind the others.
//!
//! Invariants: the subscription has one long-running request to each node, which is sent again only
//! when the node's assignment changes. The task runs for as long as the subscription does. It sets
//! a timer only while a node has failed, or while an owner has announced a batch that has not
//! arrived.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use quorate_memory::MutexExt;
use quorate_protocol::{
    code::Code,
    id::NodeId,
    map::{ClusterMap, Database, Shard},
};
use tokio::{
    sync::watch,
    time::{Instant, sleep, sleep_until},
};
use tokio_util::sync::CancellationToken;

use super::{SharedSubscriptionState, shards::RequestedShards, stream};
use crate::error::Error;

/// A lower bound for `SubscribeOptions::patience`, used only to time the checks for overdue
/// batches. Those checks run four times per `patience`, so a tiny value would make them run too
/// often.
const MIN_LAG_TIMEOUT: Duration = Duration::from_millis(40);

/// Runs until the policy is dropped.
pub(super) async fn run(shared: &Arc<SharedSubscriptionState>, stop: &CancellationToken) {
    let core = &shared.core;
    let mut maps = core.topology.watch();
    let mut peers = core.pool.changes();
    let mut nodes: BTreeMap<NodeId, watch::Sender<RequestedShards>> = BTreeMap::new();
    let mut reloads = core.topology.watch_reloads();
    let mut last = None;

    loop {
        peers.mark_unchanged();
        let (map, history) = {
            // Read the number of reloads while the map is borrowed. That number changes under the
            // map's lock, so the two values then belong together.
            let map = maps.borrow_and_update();
            (Arc::clone(&map), *reloads.borrow_and_update())
        };
        let planned = database_of(shared, &map).cloned();

        // `history` counts how often the client has fetched its whole map again, which it does
        // after a restart of the cluster. If the map's index has then gone back or the database has
        // changed, assume that the nodes were restored from copies of their directories.
        let before = last.replace((history, map.index, planned.clone()));
        let reloaded = before.filter(|(known, ..)| *known != history);
        if reloaded.as_ref().is_some_and(|(_, index, old)| map.index < *index || *old != planned) {
            shared.shards.locked().restart();
        }

        let (mut requested, again) = match plan(shared, &map) {
            Ok(plan) => plan,
            Err(gone) => return shared.end(Some(gone)),
        };
        for (node, sender) in &nodes {
            let requested = requested.remove(node).unwrap_or_default();
            sender.send_if_modified(|last| {
                let other = *last != requested || reloaded.is_some();
                if other {
                    *last = requested;
                }
                other
            });
        }

        for (node, requested) in requested {
            let (sender, receiver) = watch::channel(requested);
            nodes.insert(node, sender);
            let follow = stream::run(Arc::clone(shared), node, receiver);
            let stop = stop.clone();
            core.spawn_cold(async move {
                tokio::select! {
                    biased;
                    () = stop.cancelled() => {}
                    () = follow => {}
                }
            });
        }
        drop(map);
        shared.progress.notify_one();

        let is_changed = |map: &Arc<ClusterMap>| {
            database_of(shared, map).map(Arc::as_ptr) != planned.as_ref().map(Arc::as_ptr)
        };
        // Nothing wakes this task when a batch that an owner has announced becomes overdue. So
        // check periodically for as long as any announced batch has not arrived.
        let lag_check = async {
            if !shared.shards.locked().has_pending() {
                shared.batch_announced.notified().await;
            }
            sleep(shared.options.patience.max(MIN_LAG_TIMEOUT) / 4).await;
        };
        tokio::select! {
            biased;
            true = async { maps.wait_for(is_changed).await.is_ok() } => {}
            Ok(()) = peers.changed() => {}
            Ok(()) = reloads.changed() => {}
            () = shared.replan_needed.notified() => {}
            () = lag_check => {}
            () = sleep_until(again.unwrap_or_else(Instant::now)), if again.is_some() => {}
        }
    }
}

/// Finds the subscription's database. Successive maps share the same `Arc` as long as the database
/// does not change.
fn database_of<'m>(
    shared: &SharedSubscriptionState,
    map: &'m ClusterMap,
) -> Option<&'m Arc<Database>> {
    let at = map.databases.binary_search_by_key(&shared.database, |database| database.id).ok()?;
    map.databases.get(at)
}

/// The shards of the subscription's policy.
pub(super) fn shards_of<'m>(
    shared: &SharedSubscriptionState,
    map: &'m ClusterMap,
) -> Result<impl Iterator<Item = &'m Shard> + use<'m>, Error> {
    // After a restore, the ids may stand for another database or policy.
    let database = map.database(shared.database).filter(|database| database.name == shared.names.0);
    let database =
        database.ok_or_else(|| Error::refused(Code::DatabaseNotFound, "it was dropped"))?;
    let mut policies = database.policies.iter();
    let policy =
        policies.find(|policy| policy.id == shared.policy && policy.name == shared.names.1);
    let policy = policy.ok_or_else(|| Error::refused(Code::PolicyNotFound, "it was dropped"))?;
    Ok(policy.groups.iter().flat_map(|group| &group.shards))
}

type ShardAssignment = (BTreeMap<NodeId, RequestedShards>, Option<Instant>);

fn plan(shared: &SharedSubscriptionState, map: &ClusterMap) -> Result<ShardAssignment, Error> {
    let shards = shards_of(shared, map)?.map(|shard| (shard.id, &shard.owners[..]));
    Ok(shared.shards.locked().plan(shards, |node| shared.core.is_live(node), Instant::now()))
}
