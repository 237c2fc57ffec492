//! The regular work of a node: following the map, releasing journal segments, cleaning up.
//!
//! Every task belongs to the core's tracker and ends with its token. Each has its own timer, so none can delay
//! another.

pub(crate) mod cardinality;
pub(crate) mod certificates;
pub(crate) mod checksums;
pub(crate) mod leaving;
pub(crate) mod lifecycle;
pub(crate) mod truncate;
mod verify;

use std::{pin::Pin, sync::Arc, time::Duration};

use bytes::Bytes;
use quorate_protocol::{
    batch::EncodedBatch,
    id::Version,
    map::{ClusterMap, Node},
};
use tokio::time::{Instant, MissedTickBehavior, interval, sleep};

use crate::{
    anti_entropy, clock,
    core::Core,
    drain,
    health::notices,
    losses,
    members::{adopt, catch_up, cluster_file, contact, disowned, new_id, rivals, succession},
    meta::Gap,
    repair,
    shard::retention::{self, LiveShards},
    tasks::cardinality::SeriesWatch,
};

/// How soon it is looked again whether Raft's group still has a node that has left.
const LINGER: Duration = Duration::from_millis(500);

/// Starts everything that runs for as long as the node does.
pub(crate) fn start(core: &Arc<Core>) {
    spawn(core, follow_map(Arc::clone(core)));
    spawn(core, ask_members(Arc::clone(core)));
    spawn(core, housekeeping(Arc::clone(core)));
    spawn(core, expiry(Arc::clone(core)));
    spawn(core, losses::keep_marks(Arc::clone(core)));
    spawn(core, repair::marks::work_off(Arc::clone(core)));
    spawn(core, repair::anew::begin(Arc::clone(core)));
    spawn(core, repair::lost::tell(Arc::clone(core)));
    spawn(core, repair::whole::restore(Arc::clone(core)));
    spawn(core, checksums::keep(Arc::clone(core)));
    spawn(core, keep_synced(Arc::clone(core)));
    spawn(core, notices::watch(Arc::clone(core)));
    spawn(core, drain::run(Arc::clone(core)));
    spawn(core, leaving::watch(Arc::clone(core)));
    spawn(core, rivals::watch(Arc::clone(core)));
    spawn(core, succession::watch(Arc::clone(core)));
    spawn(core, disowned::watch(Arc::clone(core)));
    spawn(core, catch_up::run(Arc::clone(core)));
    spawn(core, new_id::ask(Arc::clone(core)));
    spawn(core, adopt::watch(Arc::clone(core)));
    spawn(core, cluster_file::keep(Arc::clone(core)));
    spawn(core, lifecycle::expire(Arc::clone(core)));
    spawn(core, lifecycle::precreate(Arc::clone(core)));
    spawn(core, truncate::answer(Arc::clone(core)));
    spawn(core, truncate::reopen(Arc::clone(core)));
    spawn(core, repair::add_owners::run(Arc::clone(core)));
    spawn(core, verify::run(Arc::clone(core)));
    core.shards.start();
}

/// Runs work until it ends or the node stops.
pub(crate) fn spawn(core: &Arc<Core>, work: impl Future<Output = ()> + Send + 'static) {
    spawn_boxed(core, Box::pin(work));
}

/// Not generic: tokio's code for a task is compiled four times for each type of future.
fn spawn_boxed(core: &Core, work: Pin<Box<dyn Future<Output = ()> + Send>>) {
    let cancel = core.cancel.clone();
    core.tasks.spawn(async move {
        tokio::select! {
            biased;
            () = cancel.cancelled() => {}
            () = work => {}
        }
    });
}

/// What a new connection wakes, and what it then asks: one task, so that the questions always go out in one order.
/// Tasks of their own would be woken in another one each time, and no run of a simulation would be like the last.
async fn ask_members(core: Arc<Core>) {
    let (clocks, contacts) =
        (clock::ask::follow(Arc::clone(&core)), contact::run(Arc::clone(&core)));
    tokio::join!(biased; clocks, contacts, anti_entropy::rounds::run(core));
}

/// Takes every new map: for requests, for connections, and for shards that are gone.
async fn follow_map(core: Arc<Core>) {
    let mut watch = core.meta.watch();
    loop {
        let map = Arc::clone(&watch.borrow_and_update());
        let lingering = install(&core, map);
        tokio::select! {
            biased;
            changed = watch.changed() => if changed.is_err() { return },
            () = sleep(LINGER), if lingering => {}
        }
    }
}

/// Takes a map, unless a newer one came past Raft. Returns whether there are connections to nodes that
/// have left: Raft's group needs them until it has agreed to go on without.
pub(crate) fn install(core: &Core, map: Arc<ClusterMap>) -> bool {
    if map.index.0 == 0 || map.index < core.directory.index() {
        return false;
    }
    let members = core.meta.members();
    let lingers = |node: &Node| !node.is_member() && members.contains(&node.id);
    let others = map.nodes.iter().filter(|node| node.id != core.node);
    let dialled = others.filter(|node| node.is_member() || lingers(node));
    core.pool.update(dialled);
    // Before Raft has started, nobody knows whom it needs.
    let unknown = members.is_empty() && map.nodes.iter().any(|node| !node.is_member());
    let lingering = unknown || map.nodes.iter().any(lingers);
    core.directory.install(map);
    lingering
}

/// Syncs what the journal has answered before its sync, where it does so.
async fn keep_synced(core: Arc<Core>) {
    core.journal.keep_synced().await;
}

/// Tells the store which shards are over.
fn tell_over(core: &Core) {
    let after = i64::try_from(core.config.shard.dense_after_ms).unwrap_or(i64::MAX);
    let Some(now) = core.clocks.earliest() else { return };
    let now = i64::try_from(now).unwrap_or(i64::MAX);
    let over = now.saturating_sub(after.saturating_mul(1_000_000));
    for place in core.directory.current().map.shards().filter(|place| place.group.end <= over) {
        core.shards.set_over(place.shard.id);
    }
}

/// Gives folded journal segments back, all of its room when idle, and drops the shards that the map
/// no longer has.
async fn housekeeping(core: Arc<Core>) {
    let mut timer = interval(core.config.housekeeping());
    timer.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut idle = (core.journal.stats().last_sequence, Instant::now());
    let mut series = SeriesWatch::default();
    let mut saved = Version(0);
    loop {
        timer.tick().await;
        tell_over(&core);
        core.feeds.tidy();
        drop_dead_shards(&core).await;
        series.note(&core);
        let folded = core.shards.applied_through();
        // A start that finds neither a record nor its entry in the ledger has whole shards compared.
        anti_entropy::save(&core).await;
        // The versions of what is given up must outlive it.
        let highest = core.highest_version();
        if highest > saved {
            if let Err(error) = core.data.save_highest_version(highest) {
                tracing::warn!(%error, "the highest version could not be saved");
                continue;
            }
            saved = highest;
        }
        if let Err(error) = core.journal.release(folded).await {
            tracing::warn!(%error, "journal segments could not be released");
        }
        let last = core.journal.stats().last_sequence;
        if last != idle.0 {
            idle = (last, Instant::now());
        } else if last <= folded && idle.1.elapsed() >= core.config.idle_trim() {
            // What has nothing to give back does nothing; an error is said above already.
            let _ = core.journal.trim(folded).await;
        }
    }
}

/// Gives up hints that are too old, by a timer of its own: no drain can hold it back.
async fn expiry(core: Arc<Core>) {
    let mut timer = interval(core.config.expiry());
    timer.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let range_of = |bytes: &[u8]| {
        let batch = EncodedBatch::parse(Bytes::copy_from_slice(bytes)).ok()?;
        Some((batch.header().min_time, batch.header().max_time))
    };
    loop {
        timer.tick().await;
        let Some(now) = core.clocks.earliest() else { continue };
        match core.handoff.expire(now, &core.marks, range_of).await {
            Ok(given_up) if given_up.expired + given_up.quarantined > 0 => {
                tracing::warn!(given_up.expired, given_up.quarantined, "hints were too old");
            }
            Ok(_) => {}
            Err(error) => tracing::warn!(%error, "old hints could not be given up"),
        }
    }
}

/// Drops the shards that the map has known and no longer has.
async fn drop_dead_shards(core: &Core) {
    let snapshot = core.directory.current();
    if snapshot.map.index.0 == 0 {
        return;
    }
    let lost = core.meta.gaps().iter().map(Gap::shards).collect();
    let live = LiveShards { lost, ..LiveShards::of(&snapshot.map) };
    core.accepted.forget(|shard| live.has_dropped(shard));
    core.feeds.forget(|shard| live.has_dropped(shard));
    core.anti_entropy.ledger.forget(|shard| live.has_dropped(shard), |node| core.has_left(node));
    for (shard, result) in retention::sweep(&core.shards, &live).await {
        if result.is_ok() {
            tracing::info!(%shard, "removed a dropped shard");
        }
    }
}
