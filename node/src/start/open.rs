//! Opens all that a node keeps.
//!
//! Invariant: nothing is given out before everything the journal holds is visible; what was found damaged or gone is
//! noted before anybody is answered.

use std::sync::{
    Arc,
    atomic::{AtomicBool, AtomicU64},
};

use quorate_protocol::id::{Sequence, Version};
use quorate_transport::pool::Pool;
use tokio::sync::{Notify, watch};
use tokio_util::{sync::CancellationToken, task::TaskTracker};

use super::{NodeEnv, StartError, ends};
use crate::{
    anti_entropy::{AntiEntropy, Ledger},
    clock::Clocks,
    config::NodeConfig,
    core::Core,
    data::{DataDir, Identity},
    directory::Directory,
    executor::Executor,
    feed::Feeds,
    handoff::{self, Handoff, Marks},
    journal::{Journal, JournalHome, Recovery},
    losses::{Losses, Owner},
    members::{
        cluster_file::ClusterFile, disowned::Relatives, joiners::Joiners, older::Older, past::Past,
        rivals::Rivals, succession,
    },
    meta::{Meta, raft::Lanes},
    repair::{Refill, Told, Turns},
    service::{accepted::Accepted, check::Checks, fence::Fences, intake::Intake},
    shard::ShardStore,
    sink::ShardSink,
};

/// Opens everything on disk. `has_forgotten` says that the metadata was lost.
pub(super) async fn open(
    config: NodeConfig,
    world: NodeEnv,
    data: DataDir,
    identity: &Identity,
    pool: Arc<Pool>,
    has_forgotten: bool,
) -> Result<Arc<Core>, StartError> {
    let executor = if world.inline { Executor::Inline } else { Executor::Thread };
    let key = world.env.entropy.next_u64();
    let doubtful = ends::begin(&data, world.env.clock.wall_ns());
    if doubtful {
        tracing::warn!("this node ended twice in ten minutes without a stop; reading its files");
    }
    let (root, names) = (data.join("shards"), data.join("stored"));
    let shards = ShardStore::open_named(config.shard, [&root, &names], executor, key, doubtful)?;
    let had_journal = shards.found_applied() > Sequence(0);
    let home = JournalHome {
        directory: data.join("journal"),
        node: identity.owner(),
        salt: world.env.entropy.next_u64(),
        applied: shards.found_applied(),
        durability: config.durability,
    };
    let feeds = Feeds::new(config.feed.clone(), shards.clone());
    let ledger = Arc::new(Ledger::open(&data, identity.cluster(), world.env.clock.wall_ns()));
    let sink = Arc::new(ShardSink::new(shards.clone(), Arc::clone(&feeds), Arc::clone(&ledger)));
    let saved = data.highest_version()?;
    // One that a broken clock has left far ahead would hide all others from clients.
    let limit = saved.0.max(world.env.clock.wall_ns()).saturating_add(config.max_clock_skew_ns());
    let limit = Version(limit);
    let mut highest_version = saved;
    let (journal, recovery) = Journal::open(
        config.journal.clone(),
        home,
        Arc::clone(&world.disk),
        executor,
        sink.clone(),
        &mut |record| {
            if let Some(version) = sink.take(&record).filter(|version| *version <= limit) {
                highest_version = highest_version.max(version);
            }
        },
    )?;
    ledger.replayed(&shards, recovery.highest);
    // The journal may give sequences again that the old file counts as logged.
    if let Err(error) = ledger.save(&data, &shards) {
        tracing::warn!(%error, "the record of comparisons could not be saved");
    }
    feeds.synced(recovery.highest);
    if recovery.damaged_records + recovery.unreadable_segments > 0 {
        feeds.distrust(recovery.highest);
    }
    note_damage(shards.losses(), &recovery, had_journal);
    tracing::info!(records = recovery.records, torn = recovery.torn, "journal replayed");
    let directory = data.join("handoff");
    let marks = Marks::open(
        directory.join(handoff::marks::FILE),
        world.env.entropy.next_u64(),
        Arc::clone(&world.disk),
        executor,
    )?;
    let salt = world.env.entropy.next_u64();
    let disk = Arc::clone(&world.disk);
    let losses = shards.losses().clone();
    for mark in marks.list() {
        if mark.owner == identity.node && mark.reason == handoff::MarkReason::Damaged {
            losses.suspect(mark.shard);
        }
    }
    let (handoff, report) = Handoff::open_noting(
        config.handoff.clone(),
        directory,
        salt,
        disk,
        executor,
        losses.clone(),
    )?;
    for (target, reason) in &report.failed {
        tracing::error!(%target, reason, "a hint queue cannot be used; it refuses hints");
    }
    for name in &report.unknown_files {
        tracing::warn!(name, "left alone in the directory of the hint queues");
    }
    tracing::info!(queues = report.queues, pending = report.pending, "hint queues opened");
    highest_version = handoff.highest_version(highest_version, limit);
    let clocks = Arc::new(Clocks::new(Arc::clone(&world.env.clock)));
    let judged = Arc::clone(&clocks);
    let remembered = ClusterFile::of_node(&config, identity);
    let meta = Meta::open(
        config.meta.clone(),
        &data.join("meta"),
        Lanes::new(Arc::clone(&pool)),
        Arc::new(move || judged.now()),
        executor,
    )
    .await?;
    if has_forgotten {
        meta.set_forgotten(true).await?;
    }
    if marks.was_damaged() {
        // The lost marks may have been about any owner.
        losses.note(Owner::Here, None, None);
        for node in meta.map().active_nodes().filter(|node| node.id != identity.node) {
            losses.note(Owner::At(node.id), None, None);
        }
    }
    succession::complete(&data, &meta, identity).await?;
    let member = (identity.cluster(), identity.node);
    let past = Past::open(&data, member, remembered.as_ref(), recovery.highest);
    if past.was_old {
        losses.note(Owner::Here, None, None);
    }
    Ok(Arc::new(Core {
        drain: watch::Sender::new(config.drain.clone()),
        left: watch::Sender::new(false),
        awaited: AtomicBool::new(false),
        outlived: watch::Sender::new(false),
        past,
        older: Older::new(identity.founder, remembered),
        accepted: Accepted::default(),
        fences: Fences::default(),
        checks: Checks::new(config.shard.checked_series_bytes, executor),
        intake: Intake::new(&config),
        joiners: Joiners::default(),
        config,
        clocks,
        env: world.env,
        writers: world.writers,
        node: identity.node,
        cluster: identity.cluster(),
        directory: Directory::new(identity.node),
        shards,
        feeds,
        journal,
        handoff,
        marks,
        repairs: Turns::default(),
        anti_entropy: AntiEntropy::new(ledger, executor),
        refill: Refill::default(),
        told: Told::default(),
        losses,
        meta,
        rivals: Rivals::default(),
        relatives: Relatives::default(),
        data,
        pool,
        look_at_certificates: Notify::new(),
        tasks: TaskTracker::new(),
        cancel: CancellationToken::new(),
        highest_version: AtomicU64::new(highest_version.0),
    }))
}

/// What the journal could not read, this node may lack. `had_journal`: shards have folded records of one.
fn note_damage(losses: &Losses, recovery: &Recovery, had_journal: bool) {
    let Recovery { damaged_records: records, unreadable_segments: segments, .. } = *recovery;
    // A journal is never without a segment, however little it holds.
    if had_journal && recovery.segments + segments == 0 {
        tracing::error!("the journal is gone; repair marks say what this node may lack");
        losses.note(Owner::Here, None, None);
    }
    if records + segments == 0 {
        return;
    }
    tracing::error!(
        records,
        segments,
        "the journal was damaged; what could not be read is in journal/quarantine, and repair marks \
         say what this node may lack"
    );
    let described: u64 = recovery.damage.iter().map(|damage| damage.records).sum();
    if segments > 0 || described < records {
        losses.note(Owner::Here, None, None);
    }
    for damage in recovery.damage.iter().filter(|damage| damage.records > 0) {
        // The header that is intact is that of the last record.
        let shard = damage.shard.filter(|_| damage.records == 1);
        losses.note(Owner::Here, shard, None);
    }
}
