//! Repair: makes this node's copy of a shard include everything that the other owners have.
//!
//! Rows carry versions, and only a deletion removes them. Every owner hides deleted values from
//! digests and pulls, and leaves them out of what it ingests. So the union of two copies is always
//! right, and a repair need not know which copy is ahead, or how far each has purged deleted
//! values.
//!
//! Invariants: the node that may lack rows pulls them. A repair keeps no state on the other node,
//! so an interrupted repair starts again and fetches what is still missing. At most
//! [`MAX_CONCURRENT`] repairs run at once, each with one run of rows in memory, on threads of low
//! priority.
//!
//! - [`narrow`] finds where two copies differ, [`reconcile`] asks for the digests, and [`fetch`]
//!   pulls the rows.
//! - [`damage`] turns losses into marks, [`marks`] processes the marks, and [`mod@include`] serves
//!   [`crate::anti_entropy`].
//! - [`reset`] empties shards with damaged files, and [`lost`] reports them to the cluster.
//! - [`lost_records`] finds the shards that may lack records which the journal has lost.
//! - [`oversized`] ends the marks for blocks that only looked damaged.
//! - [`rebuild`] refills shards, beginning with [`bulk`], and [`accepted_loss`] records the shards
//!   that cannot be refilled.
//! - [`hint_limit`] keeps repairs from overtaking hints that have a rate limit.
//! - [`priority`] decides which repairs have a guaranteed share of the node.
//! - [`before_leaving`] copies the rows of a node before it leaves.
//! - [`moves`] fills a new owner before it counts towards quorums, and [`image`] copies finished
//!   shards as files. [`group_commit`] lets one Raft command advance many of them.
//! - [`surplus`] deletes copies that have moved, after [`push_missing`] has sent the owners the
//!   rows that only those copies have.
//! - [`verify_remaining`] reads the copies that stay, before any copy is deleted.
//! - [`ingest`] takes in those rows, and the rows of a restore.

mod accepted_loss;
mod before_leaving;
mod bulk;
pub(crate) mod compressed;
pub(crate) mod damage;
mod fetch;
mod group_commit;
pub(crate) mod hint_limit;
mod image;
mod ingest;
pub(crate) mod lost;
pub(crate) mod lost_records;
pub(crate) mod marks;
pub(crate) mod moves;
mod narrow;
pub(crate) mod oversized;
mod pause;
mod priority;
pub(crate) mod pull_if_different;
pub(crate) mod push_missing;
pub(crate) mod rebuild;
mod reconcile;
mod refill;
pub(crate) mod reset;
pub(crate) mod surplus;
mod verify_remaining;

use std::{
    sync::{Arc, atomic::AtomicU64},
    time::Duration,
};

use bytes::Bytes;
use quorate_protocol::{
    code::Code,
    encoding,
    hash::Slice,
    id::{MetaIndex, NodeId, ShardId, Version},
    message::{Failure, Fenced, Repair, RepairMode, Repaired},
};
use quorate_transport::connection::Connection;
use tokio::{
    sync::{Semaphore, SemaphorePermit, watch},
    time::{Instant, timeout},
};

use self::{
    before_leaving::RowHandovers,
    hint_limit::{HintLimit, RepairPacing},
    lost_records::LostRecords,
    moves::IncomingMoves,
    narrow::ShardRegion,
    reconcile::ReconcileError,
    refill::RefillTracker,
    surplus::KeptSurplusCopies,
    verify_remaining::CopyVerifications,
};
use crate::{
    context::{NodeContext, peer_health::PeerCondition},
    marks::{Mark, MarkReason, Marks},
    members::ClusterMembership,
    replica::{LocalReplicas, pace::TransferPacer},
    shard::ShardStore,
};

/// The number of repairs that run at once. Each holds two encoded pages and one run of decoded
/// rows, whose sizes follow from `shard.repair_bytes`.
const MAX_CONCURRENT: usize = 2;
/// How long an owner may be silent during a repair. It reports its progress four times a second.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);

/// One repair: the time range of a shard to compare, and whether to fetch the missing rows.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RepairTask {
    pub(crate) shard: ShardId,
    /// The first time, in ns.
    pub(crate) from: i64,
    /// The exclusive end of the time range, in ns.
    pub(crate) to: i64,
    /// Values whose winning version is later than this are not compared.
    pub(crate) up_to: Version,
    /// The owner to compare with, rather than all others.
    pub(crate) with: Option<NodeId>,
    pub(crate) dry_run: bool,
    pub(crate) pacing: RepairPacing,
}

/// Owners whose copies could not be compared, and why.
pub(crate) type FailedOwners = Vec<(NodeId, String)>;

/// The repairs of a node, and the handles that they use.
pub(crate) struct RepairService {
    cx: Arc<NodeContext>,
    replicas: Arc<LocalReplicas>,
    shards: ShardStore,
    marks: Arc<Marks>,
    lost_records: LostRecords,
    /// Knows whether this node's data directory is an old copy, in which case its data proves
    /// nothing.
    membership: Arc<ClusterMembership>,
    /// Limits the repairs that run at once.
    permits: Semaphore,
    /// One additional slot for a repair that runs at the rate limit of hints.
    limited_permit: Semaphore,
    pub(crate) hint_limit: HintLimit,
    pub(crate) pacer: TransferPacer,
    refill: RefillTracker,
    incoming_moves: IncomingMoves,
    spreads: RowHandovers,
    verifications: CopyVerifications,
    kept: KeptSurplusCopies,
    /// The number of losses of shard files that the cluster knows of, or need not know of. All
    /// losses that were found at the start count as one.
    reported_losses: AtomicU64,
}

/// Asks another owner to repair its copy, and waits for the end. Returns its progress, and the
/// owners that it could not compare with.
pub(crate) async fn ask_for_repair(
    cx: &NodeContext,
    owner: NodeId,
    task: RepairTask,
) -> Result<(Repaired, FailedOwners), String> {
    request_repair(cx, owner, task).await.map_err(|error| error.to_string())
}

/// As [`ask_for_repair`], with an error that tells a postponed repair from a failed one.
async fn request_repair(
    cx: &NodeContext,
    owner: NodeId,
    task: RepairTask,
) -> Result<(Repaired, FailedOwners), ReconcileError> {
    let connection = cx.connection(owner).ok_or(ReconcileError::Down)?;
    // An owner whose disk hangs keeps reporting progress, so the idle timeout alone would never
    // fire.
    let repaired = follow_repair(cx, &connection, task);
    cx.unless_peer_is(PeerCondition::Withdrawn, owner, repaired)
        .await
        .ok_or(ReconcileError::Sick)?
}

/// Sends a `Repair` request, and reads its progress frames until the stream ends. The last frame is
/// the result.
async fn follow_repair(
    cx: &NodeContext,
    connection: &Arc<Connection>,
    task: RepairTask,
) -> Result<(Repaired, FailedOwners), ReconcileError> {
    let request = Repair {
        shard: task.shard,
        meta_index: cx.routing.index(),
        from: task.from,
        to: task.to,
        up_to: task.up_to,
        with: task.with.unwrap_or(NodeId(0)),
        mode: RepairMode::Now,
    };

    let deadline = Instant::now() + IDLE_TIMEOUT;
    let can_wait = task.pacing != RepairPacing::Exempt;
    let mut stream = connection.open_stream_with(&request, &can_wait, deadline).await?;

    let mut last = (Repaired::default(), Bytes::new());
    while let Some(frame) =
        timeout(IDLE_TIMEOUT, stream.next()).await.map_err(|_| ReconcileError::Silent)??
    {
        last = frame;
    }
    let (progress, unheard) = last;
    Ok((
        progress,
        encoding::from_bytes(&unheard)
            .map_err(|_| ReconcileError::Malformed("it lists no replicas"))?,
    ))
}

impl RepairService {
    pub(crate) fn new(
        replicas: Arc<LocalReplicas>,
        marks: Arc<Marks>,
        lost_records: LostRecords,
        membership: Arc<ClusterMembership>,
        pacer: TransferPacer,
        hint_limit: HintLimit,
    ) -> Self {
        Self {
            cx: Arc::clone(&replicas.cx),
            shards: replicas.shards.clone(),
            replicas,
            marks,
            lost_records,
            membership,
            permits: Semaphore::new(MAX_CONCURRENT),
            limited_permit: Semaphore::new(1),
            hint_limit,
            pacer,
            refill: RefillTracker::default(),
            incoming_moves: IncomingMoves::default(),
            spreads: RowHandovers::default(),
            verifications: CopyVerifications::default(),
            kept: KeptSurplusCopies::default(),
            reported_losses: AtomicU64::new(0),
        }
    }

    /// Waits until fewer than [`MAX_CONCURRENT`] repairs run. The semaphore is never closed, so the
    /// result is never `None`.
    pub(crate) async fn take_permit(&self) -> Option<SemaphorePermit<'_>> {
        self.permits.acquire().await.ok()
    }

    /// Returns once this node has the map at `index` on its disk, and every live write that an
    /// older map admitted is visible or refused.
    ///
    /// # Errors
    /// `StaleMeta` if the map does not arrive soon. `NotReady` if the data directory is an old
    /// copy, which may have forgotten earlier answers, or while the cluster does not know yet that
    /// shards have lost their files here.
    pub(crate) async fn fence(self: &Arc<Self>, index: MetaIndex) -> Result<Fenced, Failure> {
        let reached = self.cx.snapshot_for(index).await;
        reached.map_err(|code| {
            self.cx.failure(
                code,
                format!("this node has not received the metadata up to log index {index} yet"),
            )
        })?;
        self.replicas.fences.pass(index, || self.cx.routing.index()).await;
        // After a start, an old copy looks current until other members have answered.
        self.membership.await_freshness().await;
        if self.membership.freshness.is_old() {
            let detail = "the data directory of this node is an old copy; help: replace the node";
            return Err(self.cx.failure(Code::NotReady, detail));
        }
        if self.has_unreported_losses() {
            let detail = "this node has lost the files of some shards, and has not \
                          reported the loss to the cluster yet";
            return Err(self.cx.failure(Code::NotReady, detail));
        }
        Ok(Fenced {})
    }

    /// Pulls the rows that this node lacks from the other owners of a shard, one owner after the
    /// other.
    ///
    /// # Errors
    /// `Busy` if the task is not exempt from the rate limit of hints, and has to wait for them.
    pub(crate) async fn pull_missing(
        self: &Arc<Self>,
        mut task: RepairTask,
        progress: &watch::Sender<Repaired>,
    ) -> Result<FailedOwners, Failure> {
        let postponed = || self.cx.failure(Code::Busy, ReconcileError::Postponed.to_string());
        if task.pacing != RepairPacing::Exempt {
            task.pacing = self.hint_limit.pacing(task.shard).ok_or_else(postponed)?;
        }
        let _permit = match task.pacing {
            RepairPacing::Limited => {
                Some(self.limited_permit.try_acquire().map_err(|_| postponed())?)
            }
            RepairPacing::Exempt | RepairPacing::Full => self.take_permit().await,
        };

        self.cx.owned(task.shard, self.cx.routing.index()).await?;
        let snapshot = self.cx.routing.current();
        let Some(place) = snapshot.shard(task.shard) else {
            return Err(self.cx.failure(Code::ShardGone, format!("shard {}", task.shard)));
        };
        let from = task.from.max(place.start);
        let to = task.to.min(place.end);
        let mut unheard = FailedOwners::new();
        if from >= to {
            return Ok(unheard);
        }

        let region = ShardRegion { from, to, slice: Slice::ALL };
        // A former owner is used only if the task names it.
        let former = task.with.filter(|with| snapshot.map.releasing(task.shard) == Some(*with));
        let others =
            place.owners.iter().copied().chain(former).filter(|owner| *owner != self.cx.node);
        let mut others: Vec<_> =
            others.filter(|owner| task.with.is_none_or(|with| with == *owner)).collect();

        // Healthy owners go first, because the first owner supplies most of the rows.
        others.sort_by_cached_key(|owner| self.cx.condition_of(*owner));
        for owner in others {
            match reconcile::reconcile(self, owner, task, region, progress).await {
                Ok(()) => {}
                Err(ReconcileError::Postponed) => return Err(postponed()),
                Err(why) => unheard.push((owner, why.to_string())),
            }
        }
        Ok(unheard)
    }

    /// Adds a durable mark for this node's own copy, so that the repair happens in the background.
    pub(crate) async fn note_asked(
        &self,
        shard: ShardId,
        from: i64,
        to: i64,
    ) -> Result<(), Failure> {
        self.cx.owned(shard, self.cx.routing.index()).await?;
        let reason = MarkReason::Asked;
        let mark = Mark { shard, owner: self.cx.node, reason, from, to: to.saturating_sub(1) };
        let added = self.marks.add(mark).await;
        added.map_err(|error| self.cx.failure(error.code(), error.to_string()))
    }
}
