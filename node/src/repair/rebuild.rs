//! Re-replication: makes the copies of a shard equal again after a disk was replaced, or after an
//! owner was added or removed. Moving a shard to another node relies on the same procedure.
//!
//! The map lists the shards that need this as *not whole*. Each is repaired in a *round*: one owner
//! gathers the rows of the other owners, and they then pull from it. Finally, a Raft command
//! records for many shards at once that all participants agree. The map and the live connections
//! decide which owner gathers. No progress is stored, because a round is idempotent: after an
//! interruption, the next round finds most of the work done. Only an operator can accept the loss
//! of data that existed only on lost copies.
//!
//! Invariants, each of which the model checking in `tests/moves/model.rs` shows to be needed:
//!
//! - Every owner is *fenced* before it is compared. That is, it first finishes all writes that it
//!   admitted under older maps ([`crate::replica::fence`]).
//! - An agreement of the owners is valid only for the shard's epoch in which it was reached.
//! - An owner that lacks data, or whose data directory is an old copy, does not count as a witness
//!   that the shard is complete.
//! - Before a round allows a copy to be deleted, the remaining owners verify their copies by
//!   reading them ([`super::verify_remaining`]).

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Range,
    pin::pin,
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use futures_util::future::join;
use quorate_protocol::{
    change::{Change, Outcome},
    code::Code,
    id::{Epoch, MetaIndex, NodeId, ShardId, Version},
    map::{ClusterMap, MoveStep, NotWhole, Shard, ShardPlace},
    message::{Failure, Fence, Repaired},
};
use quorate_transport::backoff::Backoff;
use tokio::{
    sync::watch,
    time::{Instant, sleep, timeout_at},
};

use super::{
    RepairService, RepairTask, ask_for_repair, bulk, group_commit::PendingSteps,
    hint_limit::RepairPacing, image,
};
use crate::{
    context::{NodeContext, reach},
    marks::{Mark, MarkReason},
    proposals,
};

/// The pause before the first retry.
const RETRY_PAUSE: Duration = Duration::from_secs(2);
/// The longest backoff after owners that are up could not be reconciled. It is long because each
/// attempt reads all their data.
const MAX_DISAGREE_BACKOFF: Duration = Duration::from_secs(60);
/// The longest backoff after a transient failure, such as a missing Raft leader.
const MAX_FAILURE_BACKOFF: Duration = Duration::from_secs(15);
/// The timeout of a `Fence` request, which waits until an owner has finished the writes that it
/// admitted under older maps.
const FENCE_TIMEOUT: Duration = Duration::from_secs(60);
/// How long to try to connect to an owner before it counts as down.
const REACH_TIMEOUT: Duration = Duration::from_secs(10);
/// The timeout for the Raft leader to commit a proposed change, in ms.
const PROPOSE_TIMEOUT_MS: u32 = 10_000;

/// A shard whose replicas this node must bring back in sync.
#[derive(Clone, Debug)]
struct RebuildJob {
    shard: ShardId,
    epoch: Epoch,
    /// The shard's owners, without this node.
    others: Vec<NodeId>,
    /// The former owner from which the shard is being moved away, if it is up. It supplies rows to
    /// the owners, but receives none.
    former: Option<NodeId>,
    /// The shard's entry in the cluster map, as it was when this job was created.
    place: Shard,
}

impl RebuildJob {
    const fn key(&self) -> (ShardId, Epoch) {
        (self.shard, self.epoch)
    }

    fn of(repairs: &RepairService, map: &ClusterMap, place: &ShardPlace<'_>) -> Self {
        let others = place.shard.owners.iter().copied().filter(|owner| *owner != repairs.cx.node);
        Self {
            shard: place.shard.id,
            epoch: place.shard.epoch,
            others: others.collect(),
            former: leaving_owner(repairs, map, place.shard.id),
            place: place.shard.clone(),
        }
    }
}

/// The node from which the shard is being moved away, if that node is up.
fn leaving_owner(repairs: &RepairService, map: &ClusterMap, shard: ShardId) -> Option<NodeId> {
    map.releasing(shard).filter(|node| repairs.cx.is_up(*node))
}

/// The retry state of a shard whose replicas could not be brought in sync at the last attempt.
struct RebuildRetry {
    until: Instant,
    backoff: Backoff,
    /// The reason to show to operators, if the attempt failed because the owners could not be
    /// reconciled.
    why: Option<String>,
}

/// Why an attempt to bring the replicas of a shard in sync has failed.
#[derive(Debug, thiserror::Error)]
enum RoundError {
    #[error("the shard's set of replicas has changed")]
    OwnersChanged,
    /// Too few owners with complete data are up, or too few of them could be reconciled. The field
    /// `there` is the number that took part, and `needed` is the required number.
    #[error("{there} of the {needed} required intact copies agree{}", .why.as_deref().unwrap_or_default())]
    TooFewOwners { there: usize, needed: usize, why: Option<String> },
    /// An operator has accepted losing the data of the owners that are down. But `owner` is up and
    /// cannot be compared, so going on would lose its data too.
    #[error(
        "node {owner} is up, but its replica cannot be compared, so its points could be lost: \
         {why}; help: fix that, or stop the node if its replica is lost"
    )]
    LiveOwnerNotCompared { owner: String, why: String },
    #[error("{0}")]
    Failed(String),
}

/// The background task that brings the replicas of incomplete shards back in sync. It runs until
/// the node stops.
pub(crate) async fn run_rebuilds(repairs: Arc<RepairService>) {
    let mut maps = repairs.cx.routing.changes();
    let mut postponed = Postponed::new();
    loop {
        maps.borrow_and_update();
        let map = Arc::clone(&repairs.cx.routing.current().map);
        let jobs = pending_jobs(&repairs, &map);
        if !postponed.is_empty() {
            let keys: BTreeSet<_> = jobs.iter().map(RebuildJob::key).collect();
            postponed.retain(|key, _| keys.contains(key));
        }

        let pass = RebuildPass {
            repairs: &repairs,
            map: &map,
            postponed: &mut postponed,
            agreements: PendingSteps::new(),
            left: jobs.len(),
            stuck: None,
        };
        pass.run(&jobs).await;

        let map = Arc::clone(&repairs.cx.routing.current().map);
        let has_open_work = !map.not_whole.is_empty() || !map.moves.is_empty();
        tokio::select! {
            biased;
            changed = maps.changed() => if changed.is_err() { return },
            () = sleep(RETRY_PAUSE), if has_open_work => {}
        }
    }
}

type Postponed = BTreeMap<(ShardId, Epoch), RebuildRetry>;

/// One pass over the shards that this node must bring in sync.
struct RebuildPass<'a> {
    repairs: &'a Arc<RepairService>,
    map: &'a ClusterMap,
    postponed: &'a mut Postponed,
    /// The shards whose replicas agree, with those replicas.
    agreements: PendingSteps<((ShardId, Epoch), Vec<NodeId>)>,
    /// The number of shards that the map does not have as whole yet.
    left: usize,
    /// The first shard that has too few owners because one was up but failed, with the reason.
    stuck: Option<(ShardId, String)>,
}

impl RebuildPass<'_> {
    async fn run(mut self, jobs: &[RebuildJob]) {
        let refill = &self.repairs.refill;
        refill.left(self.left);

        for job in jobs {
            let last = self.postponed.get(&job.key());
            if let Some(last) = last.filter(|last| Instant::now() < last.until) {
                if let Some(why) = &last.why {
                    self.stuck.get_or_insert((job.shard, why.clone()));
                }
                continue;
            }

            match self.attempt(job).await {
                Ok(agreed) => {
                    self.agreements.push((job.key(), agreed));
                    refill.done();
                }
                Err(error) => self.postpone(job.key(), &error),
            }
        }

        self.record_agreements().await;
        refill.left(self.left);
        refill.stuck(self.stuck);
    }

    /// Reconciles a shard. If that takes long, the earlier agreements are recorded meanwhile.
    async fn attempt(&mut self, job: &RebuildJob) -> Result<Vec<NodeId>, RoundError> {
        let Self { repairs, map, .. } = *self;
        let progress = repairs.refill.progress();
        let attempt =
            RebuildAttempt { repairs, map, work: job, progress, accepts_loss: false, why: None };

        let due = self.agreements.due();
        let mut attempt = pin!(repairs.on_behalf_of(repairs.cx.node, job.shard, attempt.run()));
        let Some(due) = due else { return attempt.await };
        match timeout_at(due, &mut attempt).await {
            Ok(result) => result,
            Err(_) => join(attempt, self.record_agreements()).await.0,
        }
    }

    /// Proposes the agreements, with one command for each set of replicas.
    async fn record_agreements(&mut self) {
        let mut by_replicas = BTreeMap::<_, Vec<_>>::new();
        for (shard, agreed) in self.agreements.take() {
            by_replicas.entry(agreed).or_default().push(shard);
        }

        for (agreed, shards) in by_replicas {
            let change = Change::Whole { shards: shards.clone(), agreed, confirmed: false };
            match propose(&self.repairs.cx, change).await {
                Ok(_) => self.left -= shards.len(),
                // The command may have taken effect for some shards. The next pass omits those.
                Err(failure) => {
                    let error = RoundError::Failed(failure.detail);
                    for shard in shards {
                        self.postpone(shard, &error);
                    }
                }
            }
        }
    }

    /// Decides when a shard is tried again after a failure.
    fn postpone(&mut self, key: (ShardId, Epoch), error: &RoundError) {
        let (shard, _) = key;
        let mut backoff = match self.postponed.get(&key) {
            Some(last) => last.backoff,
            None => Backoff::new(RETRY_PAUSE, MAX_DISAGREE_BACKOFF),
        };
        if matches!(error, RoundError::TooFewOwners { why: Some(_), .. } | RoundError::Failed(_)) {
            let why = error.to_string();
            self.repairs.incoming_moves.note_wait(self.map, shard, why, backoff.peek());
        }

        let (pause, why) = match error {
            // Without a reason, no comparison has failed: owners are only missing. That needs no
            // backoff.
            RoundError::TooFewOwners { why: None, .. } | RoundError::OwnersChanged => return,
            RoundError::TooFewOwners { .. } => {
                self.stuck.get_or_insert((shard, error.to_string()));
                (backoff.step(), Some(error.to_string()))
            }
            // The attempt may have read the whole shard before it failed, for example for lack of a
            // leader.
            why => {
                tracing::debug!(%shard, %why, "a shard is not fully replicated yet");
                (backoff.step().min(MAX_FAILURE_BACKOFF), None)
            }
        };
        self.postponed.insert(key, RebuildRetry { until: Instant::now() + pause, backoff, why });
    }
}

/// Reconciles the owners of a shard that are up, and then records in the map that the shard needs
/// no more re-replication, even if that loses acknowledged writes. An operator asks for this after
/// giving up on the owners that are down. It fails if an owner is up but cannot be compared.
pub(crate) async fn accept(
    repairs: &Arc<RepairService>,
    shard: ShardId,
    progress: &watch::Sender<Repaired>,
) -> Result<(), Failure> {
    repairs.cx.owned(shard, repairs.cx.routing.index()).await?;
    let map = Arc::clone(&repairs.cx.routing.current().map);
    let Some(place) = map.shards().find(|place| place.shard.id == shard) else {
        return Err(repairs.cx.failure(Code::ShardGone, format!("shard {shard}")));
    };

    let may_have_lost = match place.shard.owners[..] {
        [_] if repairs.shards.lacks(shard) || repairs.own_damage(shard).is_some() => true,
        _ => map.not_whole_of(shard).is_some(),
    };
    if may_have_lost {
        super::accepted_loss::record(&repairs.cx, &place).await?;
    }
    if place.shard.owners.len() == 1 {
        super::marks::accept_own_loss(repairs, shard).await?;
    }
    if map.not_whole_of(shard).is_none() {
        return Ok(());
    }

    let work = RebuildJob::of(repairs, &map, &place);
    // Try to connect to every other owner first. Otherwise an owner that has only just restarted
    // would count as down, and its data as lost.
    for peer in work.others.iter().filter_map(|other| repairs.cx.pool.peer(*other)) {
        let _ = reach(&peer, Instant::now() + REACH_TIMEOUT).await;
    }

    let attempt =
        RebuildAttempt { repairs, map: &map, work: &work, progress, accepts_loss: true, why: None };
    let not_ready =
        |why: String| repairs.cx.failure(Code::NotReady, format!("shard {shard}: {why}"));
    let agreed = attempt.run().await.map_err(|why| not_ready(why.to_string()))?;

    let change = Change::Whole { shards: vec![work.key()], agreed, confirmed: true };
    propose(&repairs.cx, change).await.map(drop).map_err(|failure| not_ready(failure.detail))
}

/// Lists the shards whose replicas this node must bring in sync. Shards in the middle of a move
/// come first, and the others follow from the oldest to the newest.
fn pending_jobs(repairs: &RepairService, map: &ClusterMap) -> Vec<RebuildJob> {
    if (map.not_whole.is_empty() && map.moves.is_empty()) || repairs.membership.freshness.is_old() {
        return Vec::new();
    }
    let mut all: Vec<(i64, RebuildJob)> = Vec::new();
    // Reconciling a shard is useful only if an owner was removed, or if an owner that lacks data is
    // up. Otherwise it would change nothing in the map.
    let is_useful = |state: &NotWhole| {
        state.gone > 0 || state.lacking.iter().any(|owner| repairs.cx.is_up(*owner))
    };
    let wanted = |place: &ShardPlace<'_>| {
        let shard = place.shard.id;
        map.not_whole_of(shard).is_some_and(is_useful)
            || leaving_owner(repairs, map, shard).is_some()
    };
    for place in map.shards().filter(wanted) {
        let owners: Vec<NodeId> =
            place.shard.owners.iter().copied().filter(|owner| repairs.cx.is_up(*owner)).collect();
        if choose_reconciler(map, &place, &owners) == Some(repairs.cx.node) {
            all.push((place.group.start, RebuildJob::of(repairs, map, &place)));
        }
    }
    // A shard in the middle of a move goes first. It is quick to reconcile, and until then its
    // writes need an additional owner.
    all.sort_by_key(|(start, work)| {
        (map.move_of(work.shard).is_none_or(|running| !running.vouches), *start, work.shard)
    });
    all.into_iter().map(|(_, work)| work).collect()
}

/// The shards of [`pending_jobs`].
pub(super) fn pending_shards(repairs: &RepairService, map: &ClusterMap) -> Vec<Shard> {
    pending_jobs(repairs, map).into_iter().map(|job| job.place).collect()
}

/// Chooses the owner that reconciles a shard by collecting the rows of the other owners. Among the
/// owners in `up`, it prefers the first that lacks data, because that owner must fetch the most
/// anyway. If none lacks data, it takes the first.
fn choose_reconciler(map: &ClusterMap, place: &ShardPlace<'_>, up: &[NodeId]) -> Option<NodeId> {
    let mut lacking = up.iter().filter(|owner| map.is_lacking(place.shard.id, **owner));
    lacking.next().or(up.first()).copied()
}

/// One attempt to bring the replicas of a shard in sync.
struct RebuildAttempt<'a> {
    repairs: &'a Arc<RepairService>,
    map: &'a ClusterMap,
    work: &'a RebuildJob,
    progress: &'a watch::Sender<Repaired>,
    /// Whether an operator has accepted losing the rows that no running owner has.
    accepts_loss: bool,
    /// The first reason why a running owner could not be reconciled. It becomes part of the error
    /// message.
    why: Option<String>,
}

impl RebuildAttempt<'_> {
    /// Pulls the rows of the other owners, and lets those owners pull from this node. Returns the
    /// replicas that agree, which the caller records in the metadata.
    async fn run(mut self) -> Result<Vec<NodeId>, RoundError> {
        let repairs = self.repairs;
        let work = self.work;
        let epoch = repairs.cx.routing.current().shard(work.shard).map(|place| place.epoch);
        if epoch != Some(work.epoch) {
            return Err(RoundError::OwnersChanged);
        }

        let owners = std::iter::once(repairs.cx.node).chain(work.others.iter().copied());
        let mut agreed = self.fence(owners.chain(work.former).collect()).await?;
        self.verify_remaining_copies(&agreed).await?;
        let own_damage = repairs.damage_of_only_owner(work.shard);
        for times in self.fetch_bulk(&agreed).await {
            let gathered = self.gather(agreed, &times).await?;
            agreed = self.distribute(gathered, &times).await?;
        }

        // Ask the owners again to vouch for their data. Copying may have taken hours, and an owner
        // that has restarted meanwhile may have lost data.
        let mut agreed = self.fence(agreed).await?;
        agreed.sort_unstable();
        if let Some(former) = work.former.filter(|former| !agreed.contains(former))
            && self.map.not_whole_of(work.shard).is_none()
        {
            // The only purpose of this attempt was to let the former owner of a moved shard delete
            // its copy. That owner could not be compared, so the Raft command would change nothing.
            let node = self.map.name_of(former);
            let why = self.why.unwrap_or_default();
            return Err(RoundError::Failed(format!(
                "the replica on node {node} cannot be compared{why}"
            )));
        }

        // If the only owner was damaged and has now pulled from the former one, its mark must end
        // before that copy may go.
        if let Some(damage) =
            own_damage.filter(|_| work.former.is_some_and(|former| agreed.contains(&former)))
            && !repairs.end_damage(damage).await
        {
            return Err(RoundError::Failed(
                "the remaining replica is still being repaired".to_owned(),
            ));
        }

        self.mark_others(&agreed).await?;
        Ok(agreed)
    }

    /// Fences the owners: waits until each has finished the writes that it admitted under older
    /// maps. Returns the owners that confirmed this, and so vouch for their data.
    async fn fence(&self, owners: Vec<NodeId>) -> Result<Vec<NodeId>, RoundError> {
        let mut fenced = Vec::new();
        for owner in owners {
            match fence(self.repairs, owner, self.map.index).await {
                Ok(()) => fenced.push(owner),
                Err(why) if self.accepts_loss && self.repairs.cx.is_up(owner) => {
                    return Err(RoundError::LiveOwnerNotCompared {
                        owner: self.map.name_of(owner),
                        why,
                    });
                }
                Err(why) if owner == self.repairs.cx.node => return Err(RoundError::Failed(why)),
                Err(why) => tracing::debug!(
                    %owner,
                    why,
                    "a replica did not confirm that it has all of the shard's data"
                ),
            }
        }
        self.require_enough(fenced)
    }

    /// Makes the owners in `nodes` that keep the shard verify their replicas by reading them. This
    /// is done only if the shard is being moved, because the old owner will then delete its
    /// replica.
    async fn verify_remaining_copies(&self, nodes: &[NodeId]) -> Result<(), RoundError> {
        let active_move =
            self.map.move_of(self.work.shard).filter(|running| running.step != MoveStep::Filling);
        let Some(from) =
            active_move.and_then(|running| running.from).filter(|from| nodes.contains(from))
        else {
            return Ok(());
        };
        let staying: Vec<NodeId> = nodes.iter().copied().filter(|node| *node != from).collect();
        let read = self.repairs.verify_copies(self.work.shard, &staying).await;
        read.map_err(|why| RoundError::Failed(why.to_string()))
    }

    /// Fetches most of the missing rows in one pass. Returns the time ranges in which the owners
    /// may still differ.
    async fn fetch_bulk(&self, owners: &[NodeId]) -> Vec<Range<i64>> {
        let repairs = self.repairs;
        let shard = self.work.shard;
        let others: Vec<NodeId> =
            owners.iter().copied().filter(|owner| *owner != repairs.cx.node).collect();
        let fetched = match image::fill(repairs, shard, &others, self.progress).await {
            // Copying a file has not made the copies equal, so pull rows.
            Ok(false) => bulk::fetch(repairs, shard, &others, self.progress).await,
            as_file => as_file.map(|_| Vec::new()),
        };
        fetched.unwrap_or_else(|why| {
            // Fall back to comparing all times with one owner after another. That shows which owner
            // fails, and whether the remaining owners are enough.
            tracing::debug!(%shard, %why, "cannot compare all replicas at once");
            std::iter::once(i64::MIN..i64::MAX).collect()
        })
    }

    /// Pulls the rows of the other owners. Returns the owners whose rows this node now has.
    async fn gather(
        &mut self,
        owners: Vec<NodeId>,
        times: &Range<i64>,
    ) -> Result<Vec<NodeId>, RoundError> {
        let mut gathered = vec![self.repairs.cx.node];
        for other in owners.into_iter().filter(|owner| *owner != self.repairs.cx.node) {
            let failed_owners =
                self.repairs.pull_missing(self.task(other, times), self.progress).await;
            match failed_owners.map_err(|failure| RoundError::Failed(failure.detail))?.pop() {
                None => gathered.push(other),
                Some((_, why)) => self.note_disagreement(other, why)?,
            }
        }
        self.require_enough(gathered)
    }

    /// Makes the other owners pull from this node, which by now has the rows of all of them.
    /// Returns the owners that are now in sync.
    async fn distribute(
        &mut self,
        owners: Vec<NodeId>,
        times: &Range<i64>,
    ) -> Result<Vec<NodeId>, RoundError> {
        let node = self.repairs.cx.node;
        let former = self.work.former;
        let (mut agreed, receivers): (Vec<NodeId>, Vec<NodeId>) =
            owners.into_iter().partition(|owner| *owner == node || Some(*owner) == former);
        for other in receivers {
            let asked =
                ask_for_repair(&self.repairs.cx, other, self.task(self.repairs.cx.node, times))
                    .await;
            match asked.map(|(_, failed_owners)| failed_owners.into_iter().next()) {
                Ok(None) => agreed.push(other),
                Ok(Some((_, why))) | Err(why) => self.note_disagreement(other, why)?,
            }
        }
        self.require_enough(agreed)
    }

    /// Adds a repair mark for each owner that is not in `agreed`, so that it is compared when it
    /// returns. Owners that the map already lists as lacking data need no mark.
    async fn mark_others(&self, agreed: &[NodeId]) -> Result<(), RoundError> {
        let snapshot = self.repairs.cx.routing.current();
        let place = snapshot.shard(self.work.shard).ok_or(RoundError::OwnersChanged)?;
        let shard = self.work.shard;
        let from = place.start;
        let to = place.end - 1;
        let others = self.work.others.iter().filter(|owner| !agreed.contains(owner));
        for owner in others.filter(|owner| !self.map.is_lacking(shard, **owner)) {
            let mark = Mark { shard, owner: *owner, reason: MarkReason::Asked, from, to };
            let added = self.repairs.marks.add(mark).await;
            added.map_err(|error| RoundError::Failed(error.to_string()))?;
        }
        Ok(())
    }

    /// Builds the repair task that pulls the rows of a time range from the node `with`.
    fn task(&self, with: NodeId, times: &Range<i64>) -> RepairTask {
        RepairTask {
            shard: self.work.shard,
            from: times.start,
            to: times.end,
            // Include all versions, because an acknowledged write may have a version that is ahead
            // of this node's clock.
            up_to: Version(u64::MAX),
            with: Some(with),
            dry_run: false,
            pacing: RepairPacing::Exempt,
        }
    }

    /// Returns `owners` if they include enough complete replicas to hold every acknowledged write,
    /// or if an operator has accepted the loss. Fails otherwise.
    fn require_enough(&self, owners: Vec<NodeId>) -> Result<Vec<NodeId>, RoundError> {
        let shard = &self.work.place;
        if self.map.is_enough(shard, &owners) || self.accepts_loss {
            return Ok(owners);
        }
        let there = self.map.trusted(shard).filter(|owner| owners.contains(owner)).count();
        let needed = self.map.may_lack(shard) + 1;
        Err(RoundError::TooFewOwners { there, needed, why: self.why.clone() })
    }

    /// Records why an owner that is up could not be reconciled. If an operator has asked to give up
    /// the data of the owners that are down, this returns an error instead. Going on would also
    /// give up this owner's data.
    fn note_disagreement(&mut self, owner: NodeId, why: String) -> Result<(), RoundError> {
        tracing::debug!(shard = %self.work.shard, %owner, why, "cannot compare with a replica");
        if self.accepts_loss {
            return Err(RoundError::LiveOwnerNotCompared { owner: self.map.name_of(owner), why });
        }
        self.why.get_or_insert_with(|| format!(" (node {}: {why})", self.map.name_of(owner)));
        Ok(())
    }
}

/// Fences one owner: waits until it has finished all writes that it admitted under maps older than
/// `index`.
pub(crate) async fn fence(
    repairs: &Arc<RepairService>,
    owner: NodeId,
    index: MetaIndex,
) -> Result<(), String> {
    if owner == repairs.cx.node {
        return repairs.fence(index).await.map(drop).map_err(|failure| failure.detail);
    }
    let connection = repairs.cx.connection(owner);
    let connection = connection.ok_or("it is not connected")?;
    let request = Fence { meta_index: index };
    let answer = connection.request(&request, Bytes::new(), Instant::now() + FENCE_TIMEOUT).await;
    answer.map(drop).map_err(|error| error.to_string())
}

/// Proposes a change of the metadata. Returns the index of the first map that includes it.
pub(crate) async fn propose(cx: &NodeContext, change: Change) -> Result<MetaIndex, Failure> {
    let proposed = proposals::propose(cx, change, PROPOSE_TIMEOUT_MS).await?;
    match proposed.outcome {
        Outcome::Refused { code, detail } | Outcome::Partly { code, detail } => {
            Err(cx.failure(code, detail))
        }
        _ => Ok(proposed.index),
    }
}
