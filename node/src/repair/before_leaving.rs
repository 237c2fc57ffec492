//! Before a running node leaves, the other owners of its shards pull the rows that only this node
//! has.
//!
//! Invariants: a shard is done once at least one other owner has all its rows, because the
//! remaining owners get them from there. Before that, the other owners read their copies, and a
//! damaged one is repaired while the leaving node can still help. The work runs as a task of the
//! node that was asked, so for a large node it may outlast many requests. A result answers one
//! request, and only while it is recent. A node that is down is not waited for: removing it gives
//! up the rows that only it had. No owner pulls rows after the end of their group, so the work
//! waits until the leaving node has moved those.
//!
//! This work is called *spreading* the node's rows.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex},
    time::Duration,
};

use futures_util::future::join_all;
use quorate_memory::MutexExt;
use quorate_protocol::{
    code::Code,
    hash::Slice,
    id::{NodeId, ShardId, Version},
    message::Repaired,
    shell,
};
use tokio::{
    sync::watch,
    time::{Instant, sleep, timeout_at},
};

use super::{
    RepairService, RepairTask, ask_for_repair,
    fetch::SourceReplica,
    hint_limit::RepairPacing,
    narrow::ShardRegion,
    reconcile::{self, ReconcileError},
    verify_remaining::CopyNotIntact,
};
use crate::{context::reach, members::duplicates::answers_late};

/// How often the other owners of a shard are asked, and the pause in between.
const MAX_ATTEMPTS: u32 = 3;
const RETRY_PAUSE: Duration = Duration::from_secs(1);
/// How long the work waits for the repair of a damaged copy, or for stray rows to be moved.
const REPAIR_TIMEOUT: Duration = Duration::from_secs(120);
/// The time for dialling an owner that has come up a moment ago.
const REACH_TIMEOUT: Duration = Duration::from_secs(2);
/// An older result is not used, because the leaving node has accepted writes since.
const MAX_RESULT_AGE: Duration = Duration::from_secs(30);

/// The progress of copying a leaving node's rows to the other owners.
#[derive(Clone, Debug, Default)]
struct RowHandoverProgress {
    shards_done: usize,
    shards: usize,
    /// The reason why the work is waiting, if it is.
    waits_for: Option<String>,
    /// When the work ended, and why it failed if it did.
    end: Option<(Instant, Result<(), String>)>,
}

/// The running handovers, and those whose result has not been collected, by leaving node.
#[derive(Debug, Default)]
pub(super) struct RowHandovers(Mutex<BTreeMap<NodeId, watch::Receiver<RowHandoverProgress>>>);

impl RepairService {
    /// Returns once other owners have all rows of a node that wants to leave.
    ///
    /// # Errors
    /// `NotReady` if the work is still running at the deadline. `Invalid` if a shard has no other
    /// owner that can pull now.
    pub(crate) async fn spread(
        self: &Arc<Self>,
        node: NodeId,
        deadline: Instant,
    ) -> Result<(), (Code, String)> {
        let mut progress = self.begin_spread(node);
        let _ = timeout_at(deadline, progress.wait_for(|progress| progress.end.is_some())).await;
        let RowHandoverProgress { shards_done, shards, waits_for, end } = progress.borrow().clone();
        let Some((_, result)) = end else {
            let name = self.cx.name_of(node);
            let doing = waits_for.unwrap_or_else(|| {
                format!("the other replicas are still copying the points that only {name} has")
            });
            let detail = format!("{doing}: {shards_done} of {shards} shards are done");
            return Err((Code::NotReady, detail));
        };
        self.spreads.0.locked().remove(&node);
        result.map_err(|why| (Code::Invalid, why))
    }

    /// Begins the work, unless it is running or has a recent result.
    fn begin_spread(self: &Arc<Self>, node: NodeId) -> watch::Receiver<RowHandoverProgress> {
        let mut spreads = self.spreads.0.locked();
        spreads.retain(|_, progress| {
            progress.borrow().end.as_ref().is_none_or(|(at, _)| at.elapsed() < MAX_RESULT_AGE)
        });
        let begin = || {
            let (progress, seen) = watch::channel(RowHandoverProgress::default());
            let repairs = Arc::clone(self);
            self.cx.spawn(async move {
                let result = repairs.spread_all(node, &progress).await;
                progress.send_modify(|progress| progress.end = Some((Instant::now(), result)));
            });
            seen
        };
        spreads.entry(node).or_insert_with(begin).clone()
    }

    /// Has each shard of `node` verified on the other owners, and then pulled by them. Fails at the
    /// first shard for which that is not possible.
    async fn spread_all(
        self: &Arc<Self>,
        node: NodeId,
        progress: &watch::Sender<RowHandoverProgress>,
    ) -> Result<(), String> {
        let map = self.cx.meta.map();
        let own =
            map.shards().map(|place| place.shard).filter(|shard| shard.owners.contains(&node));
        let shards: Vec<_> = own.collect();
        // The state machine refuses to remove the only owner of a shard, with a better message.
        if shards.is_empty() || map.sole_shards(node).count() > 0 || !self.is_running(node).await {
            return Ok(());
        }
        progress.send_modify(|progress| progress.shards = shards.len());

        let mut up = Vec::new();
        for other in map.active_nodes().filter(|other| other.id != node) {
            if self.is_running(other.id).await {
                up.push(other.id);
            }
        }

        for shard in shards {
            let others: Vec<NodeId> =
                shard.owners.iter().copied().filter(|owner| up.contains(owner)).collect();
            let spread = async {
                let sound = self.sound_copies(shard.id, &others, progress).await?;
                self.spread_shard(shard.id, node, &sound).await?;
                self.await_strays_moved(shard.id, node, progress).await
            };
            spread.await.map_err(|why| {
                let name = map.name_of(node);
                let shard = shard.id;
                format!(
                    "{name} may be the only node that has some points of shard {shard}: {why}; \
                     help: start the nodes with its other replicas, or force it with 'quorate \
                     node-ctl leave {}'",
                    shell::arguments(&[&name], "--yes")
                )
            })?;
            progress.send_modify(|progress| progress.shards_done += 1);
        }
        Ok(())
    }

    /// Asks `others` to verify their copies, and waits for the repair of damaged ones. Returns the
    /// owners whose copies are intact.
    async fn sound_copies(
        self: &Arc<Self>,
        shard: ShardId,
        others: &[NodeId],
        progress: &watch::Sender<RowHandoverProgress>,
    ) -> Result<Vec<NodeId>, String> {
        let checks = others.iter().map(|owner| self.await_sound(shard, *owner, progress));
        let results = join_all(checks.collect::<Vec<_>>()).await;
        progress.send_modify(|progress| progress.waits_for = None);
        let mut sound = Vec::new();
        let mut unread = None;
        for (owner, result) in others.iter().zip(results) {
            match result {
                Ok(()) => sound.push(*owner),
                Err(why @ CopyNotIntact::Damaged(_)) => return Err(why.to_string()),
                Err(why) => unread = Some(why.to_string()),
            }
        }
        // A copy that could not be read is an error only if no other copy is sound.
        unread.filter(|_| sound.is_empty()).map_or(Ok(sound), Err)
    }

    /// Returns once an owner's copy is intact, and the rows of any damaged blocks are repaired.
    async fn await_sound(
        self: &Arc<Self>,
        shard: ShardId,
        owner: NodeId,
        progress: &watch::Sender<RowHandoverProgress>,
    ) -> Result<(), CopyNotIntact> {
        let damage = match self.check_copy(shard, owner).await {
            // A shard that was dropped meanwhile needs no copy.
            _ if self.cx.meta.map().shard(shard).is_none() => return Ok(()),
            Err(damage @ CopyNotIntact::Damaged(_)) => damage,
            other => return other,
        };
        progress.send_modify(|progress| {
            progress.waits_for = Some(format!("shard {shard} waits, because {damage}"))
        });
        let began = Instant::now();
        let mut pause = RETRY_PAUSE;
        while began.elapsed() < REPAIR_TIMEOUT {
            sleep(pause).await;
            pause += RETRY_PAUSE;
            if self.check_copy(shard, owner).await.is_ok() {
                return Ok(());
            }
        }
        Err(damage)
    }

    /// Returns once the leaving node has no rows after the end of a shard's group.
    async fn await_strays_moved(
        self: &Arc<Self>,
        shard: ShardId,
        node: NodeId,
        progress: &watch::Sender<RowHandoverProgress>,
    ) -> Result<(), String> {
        let began = Instant::now();
        loop {
            match self.has_strays_on(node, shard).await {
                Ok(false) => break,
                // A shard that was dropped meanwhile needs no copy.
                _ if self.cx.meta.map().shard(shard).is_none() => break,
                Err(error) => return Err(error.to_string()),
                Ok(true) => {}
            }

            let why = format!(
                "node {} is still moving points that lie after the end of their shard group",
                self.cx.name_of(node)
            );
            if began.elapsed() >= REPAIR_TIMEOUT {
                return Err(why);
            }
            progress.send_modify(|progress| {
                progress.waits_for = Some(format!("shard {shard} waits, because {why}"));
            });
            sleep(RETRY_PAUSE).await;
        }
        progress.send_modify(|progress| progress.waits_for = None);
        Ok(())
    }

    /// Whether the copy on `owner`, which may be this node, has rows after the end of its group.
    async fn has_strays_on(
        self: &Arc<Self>,
        owner: NodeId,
        shard: ShardId,
    ) -> Result<bool, ReconcileError> {
        let Some(end) = self.cx.routing.current().shard(shard).map(|place| place.end) else {
            return Ok(false);
        };
        if owner == self.cx.node {
            let found = self.shards.find_strays(shard, end).await;
            return found
                .map_err(|error| ReconcileError::Here(self.replicas.shard_failure(&error)));
        }

        let progress = watch::Sender::new(Repaired::default());
        let source = SourceReplica::reach(self, owner, shard, &progress).await?;
        let after_end = ShardRegion { from: end, to: i64::MAX, slice: Slice::ALL };
        let Some(region) = after_end.within(source.span) else { return Ok(false) };
        let request = reconcile::digests(&source, region, 0, 1, Version(u64::MAX));
        Ok(reconcile::count_values(&reconcile::ask(&source, request).await?) > 0)
    }

    /// Whether a member answers now. An open connection is not enough, because it outlasts a killed
    /// process.
    async fn is_running(&self, node: NodeId) -> bool {
        let Some(peer) = self.cx.pool.peer(node) else { return node == self.cx.node };
        match reach(&peer, Instant::now() + REACH_TIMEOUT).await {
            Ok(connection) => answers_late(connection).await,
            Err(_) => false,
        }
    }

    /// Asks all of `others` to pull a shard from the leaving node. One success is enough.
    async fn spread_shard(
        self: &Arc<Self>,
        shard: ShardId,
        from: NodeId,
        others: &[NodeId],
    ) -> Result<(), String> {
        if others.is_empty() {
            return Err("none of its other replicas is up".to_owned());
        }
        let task = RepairTask {
            shard,
            from: i64::MIN,
            to: i64::MAX,
            up_to: Version(u64::MAX),
            with: Some(from),
            dry_run: false,
            pacing: RepairPacing::Exempt,
        };

        let mut why = String::new();
        for attempt in 0..MAX_ATTEMPTS {
            if attempt > 0 {
                sleep(RETRY_PAUSE).await;
            }
            let mut is_copied = false;
            for other in others {
                match self.pull_on(*other, task).await {
                    Ok(()) => is_copied = true,
                    Err(reason) => why = reason,
                }
            }
            // A shard that was dropped meanwhile needs no copy.
            if is_copied || self.cx.meta.map().shard(shard).is_none() {
                return Ok(());
            }
        }
        Err(why)
    }

    /// Runs a repair on an owner, which may be this node.
    async fn pull_on(self: &Arc<Self>, owner: NodeId, task: RepairTask) -> Result<(), String> {
        let unheard = if owner == self.cx.node {
            let progress = watch::Sender::new(Repaired::default());
            self.pull_missing(task, &progress).await.map_err(|failure| failure.detail)?
        } else {
            ask_for_repair(&self.cx, owner, task).await?.1
        };
        unheard.into_iter().next().map_or(Ok(()), |(_, reason)| Err(reason))
    }
}
