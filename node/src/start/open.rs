//! Crash recovery and wiring: opens all stores of a node, replays the journal into the shards, and
//! builds the node's other components on top of them.
//!
//! Invariant: when [`open`] returns, reads of the shards see the whole journal, and all data that
//! was found damaged or missing is recorded as a loss, so that repair can fetch it.

use std::{collections::BTreeSet, sync::Arc};

use quorate_protocol::id::Version;
use quorate_transport::pool::Pool;
use tokio_util::{sync::CancellationToken, task::TaskTracker};

use super::{NodeEnv, StartError, exit_history, metadata_copy, pending_hints, succession};
use crate::{
    anti_entropy::AntiEntropy,
    arrivals::ArrivalLedger,
    clock::ClusterClock,
    config::NodeConfig,
    context::NodeContext,
    data::{DataDir, NodeIdentity},
    executor::Executor,
    feed::ChangeFeeds,
    handoff::Handoff,
    hint_delivery::HintDeliveries,
    journal::{BoundsFile, Journal, JournalHome},
    leaving::NodeDeparture,
    losses::Owner,
    marks::{self, MarkReason, Marks},
    members::{
        ClusterMembership, cluster_file::ClusterFile, second_cluster::SecondCluster,
        stale_directory::DirectoryFreshness,
    },
    meta::{Meta, links::Links, raft::Lanes},
    repair::{
        RepairService,
        hint_limit::HintLimit,
        lost_records::{BeforeReplay, LostRecords},
    },
    replica::{
        LocalReplicas, check::PartChecker, fence::WriteFences, hint_admission::HintAdmission,
        latest_times::LatestAcceptedTimes, pace::TransferPacer, versions::VersionWatermarks,
    },
    routing::RoutingTable,
    service::{NodeServices, image::ImageTransfers},
    shard::{DeletionSource, ShardDeletions, ShardGone, ShardStore},
    sink::ShardSink,
    tasks::{
        forgetting::FieldGc, moves::MoveCoordinator, schemas::InventoryService,
        withdrawal::DiskHealthMonitor,
    },
};

/// Opens all stores in the data directory, and builds the node's components from them.
/// `lost_metadata` is true if the node's Raft metadata was lost, and must be fetched from the
/// leader again.
pub(super) async fn open(
    config: NodeConfig,
    node_env: NodeEnv,
    mut data: DataDir,
    identity: &NodeIdentity,
    pool: Arc<Pool>,
    lost_metadata: bool,
) -> Result<Arc<NodeServices>, StartError> {
    let executor = if node_env.inline { Executor::Inline } else { Executor::Thread };
    let key = node_env.env.entropy.next_u64();
    exit_history::begin(&data);

    let shards_dir = data.join("shards");
    let names_dir = data.join("stored");
    let shards = ShardStore::open_named(
        config.shard,
        [&shards_dir, &names_dir],
        executor,
        data.watch().clone(),
        key,
    )?;
    shards.limit_reads(usize::try_from(config.limits.query_bytes).unwrap_or(usize::MAX));

    let mut before_replay = BeforeReplay::read(&data, &shards);
    let home = JournalHome {
        directory: data.join("journal"),
        node: identity.owner(),
        salt: node_env.env.entropy.next_u64(),
        applied: shards.found_applied(),
        durability: config.durability,
    };
    let feeds = ChangeFeeds::new(config.feed.clone(), shards.clone(), executor);
    let ledger =
        Arc::new(ArrivalLedger::open(&data, identity.cluster(), node_env.env.clock.wall_ns()));
    let sink = Arc::new(ShardSink::new(shards.clone(), Arc::clone(&feeds), Arc::clone(&ledger)));
    let saved_versions = data.versions()?;

    // The node tells its clients the highest write version that it has seen. A broken clock may
    // have left versions in the journal that are far in the future. They would hide the highest
    // valid version, so compute a limit above which versions are ignored.
    let time =
        saved_versions.version.0.max(saved_versions.floor_ns).max(node_env.env.clock.wall_ns());
    let version_limit = Version(time.saturating_add(config.max_clock_skew_ns()));
    let mut highest_version = saved_versions.version;
    let mut highest_stored = shards.highest_version();

    // Anti-entropy saves cursors, which record how far it has compared each shard with another
    // owner. A cursor is outdated if its shard now has fewer folded journal records than when the
    // cursor was saved. Drop such cursors before replaying the journal, because the replay folds
    // more records and would hide the difference.
    ledger.drop_outdated_cursors(&shards);
    let mut unfoldable_shards = BTreeSet::new();
    let (journal, recovery) = Journal::open(
        config.journal.clone(),
        home,
        Some(BoundsFile::new(data.join("bounds"), identity.instance())),
        data.disk(),
        executor,
        sink.clone(),
        &mut |record| {
            let version = sink.take(&record).unwrap_or_default();
            highest_stored = highest_stored.max(version);
            if version <= version_limit {
                highest_version = highest_version.max(version);
            }
            if shards.is_over_budget() && before_replay.allow_fold(&data) {
                shards.fold_replayed(&mut unfoldable_shards);
            }
        },
    )?;
    ledger.replayed(&shards, recovery.highest);

    // Save the ledger (anti-entropy's log of writes) at once. If the journal has lost records, new
    // writes may reuse their sequence numbers. The old ledger file would wrongly claim that these
    // new writes are already logged.
    if let Err(error) = ledger.save(&data, &shards) {
        tracing::warn!(
            %error,
            "cannot save the anti-entropy state; the next start may compare more data"
        );
    }
    feeds.synced(recovery.highest);
    if recovery.damaged_records + recovery.unreadable_segments > 0 {
        feeds.distrust(recovery.highest);
    }
    tracing::info!(records = recovery.records, torn = recovery.torn, "journal replayed");

    let directory = data.join("handoff");
    let marks = Marks::open(
        directory.join(marks::FILE),
        node_env.env.entropy.next_u64(),
        data.disk(),
        executor,
    )?;
    let salt = node_env.env.entropy.next_u64();
    let disk = data.disk();
    let losses = shards.losses().clone();
    for mark in marks.list() {
        if mark.owner == identity.node && mark.reason == MarkReason::Damaged {
            losses.suspect(mark.shard);
        }
    }

    let (handoff, report) =
        Handoff::open(config.handoff.clone(), directory, salt, disk, executor, losses.clone())?;
    handoff.limit_to_share(config.low_space_bytes);
    pending_hints::check(&data, identity.cluster(), &handoff, &losses);
    for (target, reason) in &report.failed {
        tracing::error!(%target, reason, "a hint queue cannot be used; it refuses hints");
    }
    for name in &report.unknown_files {
        tracing::warn!(name, "ignoring an unknown file in the directory of the hint queues");
    }
    tracing::info!(queues = report.queues, pending = report.pending, "hint queues opened");
    highest_version = handoff.highest_version(highest_version, version_limit);

    let clocks = Arc::new(ClusterClock::new(Arc::clone(&node_env.env.clock)));
    let raft_clocks = Arc::clone(&clocks);
    let stored_cluster_file = ClusterFile::of_node(&config, identity);
    let links = Arc::new(Links::default());
    let meta = Meta::open(
        config.meta.clone(),
        &data.join("meta"),
        Lanes::new(Arc::clone(&pool), Arc::clone(&links)),
        Arc::new(move || raft_clocks.now()),
        executor,
    )
    .await?
    .watched_by(data.watch().clone());
    metadata_copy::keep(&data, &meta)?;
    clocks.resume(&data, &meta);
    if lost_metadata {
        meta.set_forgotten(true).await?;
    }

    if marks.was_damaged() {
        // The file of repair marks was damaged. A lost mark may have recorded damage in any local
        // shard, so all shards are suspected of damage. Lost marks about other owners need no
        // action, because anti-entropy finds the data that those owners lack.
        losses.note(Owner::Here, None, None);
        for shard in shards.shards() {
            losses.suspect(shard);
        }
    }

    succession::complete(&data, &meta, identity).await?;
    let lost_records =
        before_replay.report(&data, &recovery, &meta.map(), identity.node, &marks, &losses)?;
    let freshness = DirectoryFreshness::open(
        &data,
        identity.cluster(),
        identity.node,
        stored_cluster_file.as_ref(),
        recovery.highest,
    );
    // A data directory that was restored from an old copy lacks the writes since then. Record that
    // as a loss, so that quorum reads avoid this node until it is repaired. Anti-entropy alone
    // would not ensure this, because it does not wait for owners that are down.
    if freshness.was_old {
        losses.note(Owner::Here, None, None);
    }

    data.watch_presence()?;
    let data = data.share(executor);
    let handoff = Arc::new(handoff);
    let marks = Arc::new(marks);
    let cx = Arc::new(NodeContext {
        config,
        env: node_env.env,
        node: identity.node,
        cluster: identity.cluster(),
        clocks,
        floor_asked: Default::default(),
        meta,
        routing: RoutingTable::new(identity.node),
        pool,
        links,
        disk: data.watch().clone(),
        peer_health: Default::default(),
        shard_weights: Default::default(),
        held_groups: Default::default(),
        tasks: TaskTracker::new(),
        cancel: CancellationToken::new(),
    });
    shards.apply_deletions(deletion_source(&cx));

    let membership = ClusterMembership::new(
        Arc::clone(&cx),
        Arc::clone(&data),
        Arc::clone(&feeds),
        shards.clone(),
        node_env.writers,
        freshness,
        SecondCluster::new(identity.founder, stored_cluster_file),
    );
    let replicas = LocalReplicas {
        versions: VersionWatermarks::resume(&cx, saved_versions, highest_version, highest_stored),
        checker: PartChecker::new(cx.config.shard.checked_series_bytes, executor),
        cx,
        data,
        shards,
        journal,
        feeds,
        ledger,
        accepted: LatestAcceptedTimes::default(),
        fences: WriteFences::default(),
        passed_on: WriteFences::default(),
        executor,
    };
    Ok(Arc::new(assemble(Arc::new(replicas), Arc::new(membership), handoff, marks, lost_records)))
}

/// Returns the callback with which the shard store looks up a shard's deletions in the node's
/// newest map.
fn deletion_source(cx: &Arc<NodeContext>) -> DeletionSource {
    // Hold only a weak reference, so that a surviving clone of the store does not keep the metadata
    // of a stopped node open.
    let cx = Arc::downgrade(cx);
    Box::new(move |shard| {
        let Some(cx) = cx.upgrade() else { return Ok(None) };
        let snapshot = cx.routing.current();
        let Some(route) = snapshot.shard(shard) else {
            // A shard that the map once listed has been deleted. But after a recovery from a lost
            // majority, a node may hold shards that the new map never listed. These must stay
            // readable, so that their rows can be written into the recovered cluster.
            let was_listed = shard.0 < snapshot.map.next.shard
                && !cx.meta.gaps().iter().any(|gap| gap.shards().contains(&shard.0));
            return if was_listed { Err(ShardGone(shard)) } else { Ok(None) };
        };
        let set = snapshot.map.deletions_of(route.database).map(Arc::clone);
        Ok(set.map(|set| ShardDeletions {
            set,
            policy: route.policy,
            times: route.start..route.end,
        }))
    })
}

/// Builds hint delivery, repair and the other higher-level components on top of the opened stores.
fn assemble(
    replicas: Arc<LocalReplicas>,
    membership: Arc<ClusterMembership>,
    handoff: Arc<Handoff>,
    marks: Arc<Marks>,
    lost_records: LostRecords,
) -> NodeServices {
    let cx = Arc::clone(&replicas.cx);
    let data = Arc::clone(&replicas.data);
    let transfers = ImageTransfers::new(cx.config.shard.image_pieces());
    let hint_admission = Arc::new(HintAdmission::new(&cx.config));

    let deliveries = Arc::new(HintDeliveries::new(
        Arc::clone(&replicas),
        Arc::clone(&handoff),
        Arc::clone(&membership),
    ));

    let pacer = TransferPacer::new(Arc::clone(&hint_admission), cx.config.transfer_bytes_per_s);
    let repairs = Arc::new(RepairService::new(
        Arc::clone(&replicas),
        Arc::clone(&marks),
        lost_records,
        Arc::clone(&membership),
        pacer,
        HintLimit::new(Arc::clone(&cx), Arc::clone(&hint_admission), Arc::clone(&deliveries)),
    ));

    let anti_entropy = AntiEntropy::new(&replicas, Arc::clone(&repairs), Arc::clone(&handoff));
    let departure = NodeDeparture::new(
        Arc::clone(&cx),
        Arc::clone(&data),
        Arc::clone(&membership),
        Arc::clone(&deliveries),
        Arc::clone(&repairs),
    );

    NodeServices {
        cx,
        shards: replicas.shards.clone(),
        moves: Arc::new(MoveCoordinator::new(&replicas, Arc::clone(&repairs))),
        schemas: Arc::new(InventoryService::new(
            &replicas,
            Arc::clone(&repairs),
            Arc::clone(&handoff),
        )),
        field_gc: Arc::new(FieldGc::new(&replicas, Arc::clone(&repairs), Arc::clone(&handoff))),
        disk_health: Arc::new(DiskHealthMonitor::new(&replicas)),
        handoff,
        marks,
        feeds: Arc::clone(&replicas.feeds),
        hint_admission,
        replicas,
        membership,
        deliveries,
        repairs,
        anti_entropy: Arc::new(anti_entropy),
        departure: Arc::new(departure),
        space_trend: Arc::default(),
        limit_watch: Default::default(),
        renewals: crate::service::turn::LeaseRenewals::open(&data),
        password_hashing: Arc::default(),
        reports: Default::default(),
        host_notices: Default::default(),
        open_gateway: Default::default(),
        usage_permits: Default::default(),
        transfers,
        data,
    }
}
