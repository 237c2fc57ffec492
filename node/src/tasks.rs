//! The periodic background work of a node. This file follows the map and the clocks, releases
//! journal segments, and cleans up. Each submodule has the tasks of one further subject, and
//! [`crate::start`] spawns them all.
//!
//! Invariants: the tasks share their timer ticks, but no task can delay another. A node that has
//! left is dialled until Raft has agreed to continue without it, and no longer.

mod cardinality;
mod checkpoint;
pub(crate) mod checksums;
pub(crate) mod directory;
pub(crate) mod forgetting;
pub(crate) mod grown_groups;
mod held_groups;
pub(crate) mod hint_space;
pub(crate) mod large_groups;
pub(crate) mod lifecycle;
pub(crate) mod moves;
pub(crate) mod notices;
mod repairable_hints;
pub(crate) mod schemas;
pub(crate) mod space_trend;
pub(crate) mod strays;
pub(crate) mod truncate;
pub(crate) mod verify;
pub(crate) mod withdrawal;

use std::{collections::HashSet, sync::Arc, time::Duration};

use bytes::Bytes;
use quorate_protocol::{batch::EncodedBatch, id::NodeId};
use tokio::time::sleep;

use crate::{
    context::{NodeContext, peer_health::PeerCondition},
    data::DataDir,
    handoff::{Expiry, Handoff, HintRecord},
    marks::Marks,
    meta::Gap,
    replica::LocalReplicas,
    shard::retention::{self, LiveShards},
    tasks::{cardinality::SeriesWatch, checkpoint::JournalCheckpointer},
};

/// How often the node checks whether Raft's group still has a member that has left.
const LEFT_MEMBER_CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// How often the node checks whether a clock is due to be read.
const CLOCK_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Installs every new map of the metadata, for requests and for the connections to members.
pub(crate) async fn follow_map(cx: Arc<NodeContext>) {
    let mut watch = cx.meta.watch();
    loop {
        let map = Arc::clone(&watch.borrow_and_update());
        let deletions: usize = map.deletions.iter().map(|set| set.len()).sum();
        metrics::gauge!("quorate_deletions").set(deletions as f64);
        let lingering = cx.install(map);
        tokio::select! {
            biased;
            changed = watch.changed() => if changed.is_err() { return },
            () = sleep(LEFT_MEMBER_CHECK_INTERVAL), if lingering => {}
        }
    }
}

/// Keeps a feed for each shard whose writes are forwarded, so that a gateway finds them even if it
/// follows the shard late.
pub(crate) async fn follow_subscriptions(replicas: Arc<LocalReplicas>) {
    let mut changes = replicas.cx.routing.changes();
    loop {
        let map = Arc::clone(&replicas.cx.routing.current().map);
        let subscriptions =
            map.definitions.iter().filter_map(|definition| definition.as_subscription());
        let policies: HashSet<_> = subscriptions
            .map(|subscription| (subscription.database, subscription.policy))
            .collect();
        let groups = policies
            .into_iter()
            .filter_map(|(database, policy)| map.database(database)?.policy(policy))
            .flat_map(|policy| &policy.groups);
        let shards = groups.flat_map(|group| &group.shards);
        let own = shards.filter(|shard| shard.owners.contains(&replicas.cx.node));
        replicas.feeds.keep(own.map(|shard| shard.id).collect());
        drop(map);
        if changes.changed().await.is_err() {
            return;
        }
    }
}

/// Reads the other members' clocks over each new connection, and then every `clock_check_s`.
pub(crate) async fn follow_clocks(cx: &NodeContext) {
    let mut changes = cx.pool.changes();
    loop {
        changes.mark_unchanged();
        cx.read_clocks(cx.config.clock_check()).await;
        tokio::select! {
            biased;
            _ = changes.changed() => {}
            () = cx.ticks().next(CLOCK_POLL_INTERVAL) => {}
        }
    }
}

/// Keeps the file of the trusted time current.
pub(crate) async fn save_trusted_time(cx: Arc<NodeContext>, data: Arc<DataDir>) {
    loop {
        if let Err(error) = cx.clocks.save(&data, false).await {
            tracing::warn!(
                %error,
                help = "check the disk",
                "cannot save the clock reading that retention uses; retrying"
            );
            sleep(60 * CLOCK_POLL_INTERVAL).await;
        }
        cx.ticks().next(CLOCK_POLL_INTERVAL).await;
    }
}

/// Keeps the version floor up to date, and checks the highest version against it.
pub(crate) async fn follow_floor(replicas: Arc<LocalReplicas>) {
    loop {
        replicas.cx.ticks().next(CLOCK_POLL_INTERVAL).await;
        replicas.review_versions().await;
    }
}

/// Tells the store which shards' time ranges are over, so that they get their dense pass.
fn mark_finished_shards(replicas: &LocalReplicas) {
    let after = i64::try_from(replicas.cx.config.shard.dense_after_ms).unwrap_or(i64::MAX);
    let Some(now) = replicas.cx.clocks.earliest() else { return };
    let now = i64::try_from(now).unwrap_or(i64::MAX);
    let over = now.saturating_sub(after.saturating_mul(1_000_000));
    for place in replicas.cx.routing.current().map.shards().filter(|place| place.group.end <= over)
    {
        replicas.shards.set_over(place.shard.id);
    }
}

/// Frees what the journal no longer needs, and drops the shards that the map no longer has.
pub(crate) async fn housekeeping(replicas: Arc<LocalReplicas>) {
    let mut timer = replicas.cx.ticks().every(replicas.cx.config.housekeeping());
    let mut checkpoints = JournalCheckpointer::new();
    let mut series = SeriesWatch::default();
    loop {
        timer.tick().await;
        mark_finished_shards(&replicas);
        replicas.feeds.expire_idle();
        drop_dead_shards(&replicas).await;
        series.note(&replicas.cx, &replicas.shards);
        checkpoints.advance(&replicas).await;
    }
}

/// Expires old hints, and counts those in quarantine. It has its own timer, so that no delivery can
/// delay it.
pub(crate) async fn expire_hints(cx: Arc<NodeContext>, handoff: Arc<Handoff>, marks: Arc<Marks>) {
    let mut timer = cx.ticks().every(cx.config.expiry());
    loop {
        handoff.count_quarantines().await;
        timer.tick().await;
        if handoff.totals().pending > 0 {
            cx.refresh_conditions().await;
        }

        let Some(now) = cx.clocks.trusted() else { continue };
        let repairable = |target, hint: &HintRecord| is_repairable(&cx, target, hint);
        match handoff.expire(now, &repairable, &marks, time_range).await {
            Ok(expiry) => log_expiry(expiry),
            Err(error) => tracing::warn!(%error, "cannot expire old hints"),
        }
    }
}

fn log_expiry(given_up: Expiry) {
    if given_up.expired + given_up.quarantined > 0 {
        tracing::warn!(
            given_up.expired,
            given_up.quarantined,
            "expired or quarantined hints that reached their age limit"
        );
    }
    if given_up.renewed > 0 {
        tracing::warn!(
            hints = given_up.renewed,
            "keeping hints beyond their age limit, because no replica that is up is known to have \
             their points"
        );
    }
}

/// Whether a repair could replace a hint, given the present state of its shard's owners.
fn is_repairable(cx: &NodeContext, target: NodeId, hint: &HintRecord) -> bool {
    let is_up = |node| cx.is_up(node);
    let is_storing = |node| cx.condition_of(node) < PeerCondition::Withdrawn;
    repairable_hints::is_repairable(&cx.routing.current(), target, hint, is_up, is_storing)
}

/// The first and last point time of a hint.
fn time_range(bytes: &[u8]) -> Option<(i64, i64)> {
    let batch = EncodedBatch::parse(Bytes::copy_from_slice(bytes)).ok()?;
    Some((batch.header().min_time, batch.header().max_time))
}

/// Drops the shards that the map has known and no longer has.
async fn drop_dead_shards(replicas: &LocalReplicas) {
    let snapshot = replicas.cx.routing.current();
    if snapshot.map.index.0 == 0 {
        return;
    }
    let lost = replicas.cx.meta.gaps().iter().map(Gap::shards).collect();
    let live = LiveShards { lost, ..LiveShards::of(&snapshot.map) };
    replicas.accepted.forget(|shard| live.has_dropped(shard));
    replicas.feeds.forget(|shard| live.has_dropped(shard));
    replicas.ledger.forget(|shard| live.has_dropped(shard), |node| replicas.cx.has_left(node));
    for (shard, result) in retention::sweep(&replicas.shards, &live).await {
        if result.is_ok() {
            tracing::info!(%shard, "removed a dropped shard");
        }
    }
}
