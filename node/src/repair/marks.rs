//! Processes repair marks, which record that an owner may lack rows in a time range. The marked
//! owner pulls the missing rows, and then the mark ends.
//!
//! Invariants:
//! - A mark ends only if all owners have the same digest of its times, and nothing was added to it
//!   meanwhile. It also ends if its shard is gone, or its owner no longer owns the shard.
//! - The digests leave out later writes, so that the marks of a shard under constant writes end
//!   too.
//! - Rows that are ahead of the marked owner's clock are in no digest, so that owner reports
//!   whether there are any.
//! - An owner with damaged blocks has no digest, and a sole owner has no other copy to compare
//!   with. Their marks stay, unless an operator accepts the loss.
//! - A failed attempt is repeated only after an owner has come or gone, or after a backoff, because
//!   a digest reads the whole shard.
//! - The marks of each owner are processed separately, so that a sick owner delays no repair of
//!   another.
//! - The node that holds a mark drives its repair, and gives up on an owner whose reads hang.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use futures_util::{FutureExt, StreamExt, stream::FuturesUnordered};
use quorate_protocol::{
    code::Code,
    id::{NodeId, ShardId, Version},
    map::ShardPlace,
    message::{self, Digest, Digested, Repaired},
};
use quorate_transport::backoff::Backoff;
use tokio::{
    sync::watch,
    time::{Instant, sleep},
};

use super::{
    RepairService, RepairTask, hint_limit::RepairPacing, reconcile::ReconcileError, request_repair,
};
use crate::{
    context::{NodeContext, peer_health::PeerCondition},
    marks::{Mark, MarkReason, SeenMark},
    routing::RoutingSnapshot,
};

/// How often the node checks whether it can work on a mark.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The pause after a failed attempt doubles from the first value to the second.
const MIN_BACKOFF: Duration = Duration::from_secs(10);
const MAX_BACKOFF: Duration = Duration::from_mins(10);
/// How long another node may take to store a mark.
const MARK_TIMEOUT: Duration = Duration::from_secs(5);
/// The timeout and the largest size of one owner's digest, which has a single bucket.
const DIGEST_TIMEOUT: Duration = Duration::from_mins(10);
const ANSWER_BYTES: usize = 1024;

/// The last attempt to end a mark.
struct MarkAttempt {
    /// The mark's count of additions at that time.
    added: u64,
    /// The owners that were up.
    up: Vec<NodeId>,
    next: Instant,
    backoff: Backoff,
    /// An upper bound for the versions of the rows that the mark covers.
    since: Version,
    /// Whether the mark had to wait for a refill, regardless of the content of the copies.
    awaits_rebuild: bool,
}

/// How an attempt has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum MarkAttemptOutcome {
    /// The mark may end.
    Settled,
    Unsettled,
    /// The marked owner waits for hints. Asking it again is cheap, so the pause does not grow.
    Postponed,
}

/// Processes marks for as long as the node runs.
pub(crate) async fn work_off(repairs: Arc<RepairService>) {
    let mut owners = BTreeSet::new();
    let mut running = FuturesUnordered::new();
    loop {
        for SeenMark { mark: Mark { owner, .. }, .. } in repairs.marks.seen() {
            if owners.insert(owner) {
                running.push(work_off_for(Arc::clone(&repairs), owner).map(move |()| owner));
            }
        }
        tokio::select! {
            biased;
            Some(owner) = running.next() => drop(owners.remove(&owner)),
            () = repairs.marks.added() => {}
        }
    }
}

/// Processes the marks of one owner, until none is left.
async fn work_off_for(repairs: Arc<RepairService>, owner: NodeId) {
    let mut tried: BTreeMap<(ShardId, NodeId, MarkReason), MarkAttempt> = BTreeMap::new();
    loop {
        sleep(POLL_INTERVAL).await;
        let mut marks = repairs.marks.seen();
        marks.retain(|seen| seen.mark.owner == owner);
        tried.retain(|key, _| marks.iter().any(|seen| seen.mark.key() == *key));
        if marks.is_empty() {
            return;
        }

        for seen in marks {
            let up = up(&repairs.cx, seen.mark.shard);
            if is_being_rebuilt(&repairs.cx, &seen.mark, &up) {
                continue;
            }

            let awaits_rebuild = needs_rebuild(&repairs, &seen.mark);
            // Every read of a damaged block adds to the mark, including the reads of this task.
            // That is no reason to retry.
            let is_own =
                seen.mark.owner == repairs.cx.node && seen.mark.reason == MarkReason::Damaged;
            let last = tried.get(&seen.mark.key());
            // The last attempt's backoff applies only while nothing that could change the outcome
            // has changed.
            let same = last
                .filter(|last| (is_own || last.added == seen.added) && last.up == up)
                .filter(|last| last.awaits_rebuild == awaits_rebuild);
            if same.is_some_and(|last| Instant::now() < last.next) {
                continue;
            }

            let mut backoff =
                same.map_or(Backoff::new(MIN_BACKOFF, MAX_BACKOFF), |last| last.backoff);
            // The bound on versions stays fixed until the mark grows, so that later writes do not
            // keep it open.
            let known = last.filter(|last| last.added == seen.added);
            let since = known.map_or_else(|| repairs.cx.highest_credible(), |last| last.since);
            let outcome = repair_until_agreed(&repairs, &seen.mark, since).await;
            if outcome == MarkAttemptOutcome::Settled && !needs_rebuild(&repairs, &seen.mark) {
                end(&repairs, seen).await;
            } else {
                let pause = if outcome == MarkAttemptOutcome::Postponed {
                    MIN_BACKOFF
                } else {
                    backoff.step()
                };
                let added = seen.added;
                let next = Instant::now() + pause;
                tried.insert(
                    seen.mark.key(),
                    MarkAttempt { added, up, next, backoff, since, awaits_rebuild },
                );
            }
        }
    }
}

/// Whether the map lists the marked owner as lacking data, or will once the cluster knows of its
/// loss. Equal copies are then not enough to end the mark, and [`super::rebuild`] must run first.
fn needs_rebuild(repairs: &RepairService, mark: &Mark) -> bool {
    // This is read before the map, because the map has the losses by the time that they count as
    // reported.
    let is_unreported = mark.owner == repairs.cx.node
        && repairs.has_unreported_losses()
        && repairs.shards.lacks(mark.shard);
    is_unreported || repairs.cx.routing.current().map.is_lacking(mark.shard, mark.owner)
}

/// Whether [`super::rebuild`] is refilling the marked owner. It does so only while enough intact
/// owners are up.
fn is_being_rebuilt(cx: &NodeContext, mark: &Mark, up: &[NodeId]) -> bool {
    let map = Arc::clone(&cx.routing.current().map);
    let is_enough = |place: ShardPlace<'_>| {
        let sound = map.trusted(place.shard).filter(|owner| up.contains(owner)).count();
        sound > map.may_lack(place.shard)
    };
    map.is_lacking(mark.shard, mark.owner) && map.shard(mark.shard).is_some_and(is_enough)
}

/// The owners of a shard that are up, and can store rows.
fn up(cx: &NodeContext, shard: ShardId) -> Vec<NodeId> {
    let snapshot = cx.routing.current();
    let is_up =
        |owner: &NodeId| cx.is_up(*owner) && cx.condition_of(*owner) < PeerCondition::Withdrawn;
    let place = snapshot.shard(shard);
    place.map(|place| place.owners.iter().copied().filter(is_up).collect()).unwrap_or_default()
}

async fn end(repairs: &RepairService, seen: SeenMark) {
    let Mark { shard, owner, .. } = seen.mark;
    match repairs.marks.end(seen).await {
        Ok(()) => {
            tracing::info!(
                %shard,
                %owner,
                "the replicas of the shard agree; cleared its repair mark"
            );
            repairs.mark_ended(&seen.mark).await;
        }
        Err(error) => tracing::warn!(%shard, %owner, %error, "cannot clear a repair mark"),
    }
}

/// Ends an only owner's mark about its own damage, because an operator has accepted the loss.
pub(super) async fn accept_own_loss(
    repairs: &RepairService,
    shard: ShardId,
) -> Result<(), message::Failure> {
    let cx = &repairs.cx;
    let shards = &repairs.shards;
    if shards.damaged().contains(&shard) || shards.with_damaged_blocks().contains(&shard) {
        let detail = format!(
            "the only copy of shard {shard} has damaged files; help: stop its node, move the \
             shard's directory away, and start it"
        );
        return Err(cx.failure(Code::Io, detail));
    }
    if let Some(seen) = repairs.own_damage(shard) {
        repairs.marks.end(seen).await.map_err(|error| cx.failure(Code::Io, error.to_string()))?;
        tracing::warn!(%shard, "an operator has accepted the loss of the shard's missing points");
    }
    if repairs.has_damage(shard, i64::MIN, i64::MAX) {
        let detail = format!(
            "the node has not recorded the loss of shard {shard} yet; help: check that its disk has free \
             space, and try again"
        );
        return Err(cx.failure(Code::NotReady, detail));
    }
    repairs.forget_lost_records(shard).await;

    // Reads must work again even if the mark covered only a part of the shard's time range.
    if shards.lacks(shard) {
        repairs.mark_refilled(shard).await;
    }
    Ok(())
}

/// Gives the marks of a leaving node to other members. Returns whether none is left.
pub(crate) async fn hand_on(repairs: &RepairService) -> bool {
    let mut left = false;
    for seen in repairs.marks.seen() {
        let Mark { shard, owner, from, to, .. } = seen.mark;
        let request = message::Mark { shard, owner, from, to };
        let mut answers = Vec::new();
        for peer in repairs.cx.pool.up() {
            let deadline = Instant::now() + MARK_TIMEOUT;
            let answer = peer.request(&request, Bytes::new(), deadline).await;
            answers.push(
                answer
                    .map_or_else(|error| Some(error.code()), |(repaired, _)| repaired.answer.error),
            );
            if answers.last() == Some(&None) {
                break;
            }
        }
        left |= !may_drop_mark(&answers) || repairs.marks.end(seen).await.is_err();
    }
    !left
}

/// Whether the answers of peers let this node drop a mark: one peer has stored it, or all say that
/// the shard is gone or has other owners now. A single peer could say that wrongly, because its map
/// may be behind.
fn may_drop_mark(answers: &[Option<Code>]) -> bool {
    let needs_none =
        |answer: &Option<Code>| matches!(answer, Some(Code::ShardGone | Code::NotOwner));
    answers.contains(&None) || (!answers.is_empty() && answers.iter().all(needs_none))
}

/// Asks the owners to repair the marked times until they agree.
async fn repair_until_agreed(
    repairs: &Arc<RepairService>,
    mark: &Mark,
    since: Version,
) -> MarkAttemptOutcome {
    let snapshot = repairs.cx.routing.current();
    let owners = match owners_to_compare(&snapshot, repairs.cx.node, mark) {
        Ok(owners) => owners,
        Err(outcome) => return outcome,
    };

    let up = up(&repairs.cx, mark.shard);
    if owners.len() < 2 || !up.contains(&mark.owner) {
        return MarkAttemptOutcome::Unsettled;
    }

    // A slow owner is not waited for. Its own comparisons fetch the rows that it lacks.
    let others =
        up.iter().copied().filter(|node| *node != mark.owner && !repairs.cx.is_sick(*node));
    // The marked owner repairs first. `waits` is set if it may still lack rows that the digests
    // would not show.
    let mut waits = false;
    for owner in std::iter::once(mark.owner).chain(others) {
        match repair(repairs, owner, mark).await {
            Ok(done) => waits |= owner == mark.owner && done.early > 0,
            Err(why) if owner == mark.owner && is_busy(&why) => {
                return MarkAttemptOutcome::Postponed;
            }
            Err(why) => {
                waits |= owner == mark.owner;
                tracing::debug!(shard = %mark.shard, %owner, %why, "cannot repair a replica");
            }
        }
        if !waits && agree(repairs, mark, owners, since).await {
            return MarkAttemptOutcome::Settled;
        }
    }
    MarkAttemptOutcome::Unsettled
}

/// The owners of a marked shard, or the outcome if the map of `node` alone decides it.
fn owners_to_compare<'a>(
    snapshot: &'a RoutingSnapshot,
    node: NodeId,
    mark: &Mark,
) -> Result<&'a [NodeId], MarkAttemptOutcome> {
    // A node that rebuilds its metadata sees maps from before it joined.
    if snapshot.map.node(node).is_none() {
        return Err(MarkAttemptOutcome::Unsettled);
    }
    match snapshot.shard(mark.shard) {
        Some(place) if place.owners.contains(&mark.owner) => Ok(&place.owners),
        None if mark.shard.0 >= snapshot.map.next.shard => Err(MarkAttemptOutcome::Unsettled),
        // The shard is gone, or the marked node no longer owns it.
        _ => Err(MarkAttemptOutcome::Settled),
    }
}

fn is_busy(error: &ReconcileError) -> bool {
    match error {
        ReconcileError::Here(failure) => failure.code == Code::Busy,
        ReconcileError::There(error) => error.code() == Code::Busy,
        _ => false,
    }
}

/// Whether all owners of a marked shard have the same digest for the marked times.
async fn agree(repairs: &RepairService, mark: &Mark, owners: &[NodeId], up_to: Version) -> bool {
    let request = Digest {
        shard: mark.shard,
        meta_index: repairs.cx.routing.index(),
        from: mark.from,
        to: mark.to.saturating_add(1),
        bucket: 0,
        up_to,
    };
    let mut same = None;
    for owner in owners {
        let digest = digest(repairs, *owner, request).await;
        if digest.is_none() || (same.is_some() && same != digest) {
            return false;
        }
        same = digest;
    }
    true
}

async fn digest(repairs: &RepairService, owner: NodeId, request: Digest) -> Option<Bytes> {
    if owner == repairs.cx.node {
        return repairs.replicas.digest_of(request).await.ok();
    }
    let connection = repairs.cx.pool.peer(owner)?.connection()?;
    let deadline = Instant::now() + DIGEST_TIMEOUT;
    let answer = connection.exchange(&request, Bytes::new(), deadline, ANSWER_BYTES);
    let answer = repairs.cx.unless_peer_is(PeerCondition::Hung, owner, answer).await?;
    answer.ok().map(|(Digested { .. }, payload)| payload)
}

/// Asks an owner to repair the marked times of its copy. Returns its final progress.
async fn repair(
    repairs: &Arc<RepairService>,
    owner: NodeId,
    mark: &Mark,
) -> Result<Repaired, ReconcileError> {
    let is_exempt = matches!(mark.reason, MarkReason::Damaged | MarkReason::Asked);
    let task = RepairTask {
        shard: mark.shard,
        from: mark.from,
        to: mark.to.saturating_add(1),
        up_to: Version(u64::MAX),
        with: None,
        dry_run: false,
        pacing: if is_exempt { RepairPacing::Exempt } else { RepairPacing::Full },
    };
    if owner != repairs.cx.node {
        return request_repair(&repairs.cx, owner, task).await.map(|(done, _)| done);
    }
    let (progress, seen) = watch::channel(Repaired::default());
    repairs.pull_missing(task, &progress).await.map_err(ReconcileError::Here)?;
    let done = *seen.borrow();
    Ok(done)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::routing::testing::{SHARD, map_of_owners, snapshot_of};

    #[test]
    fn a_mark_is_not_over_because_one_peer_does_not_know_its_owner_yet() {
        let taken = None;
        let behind = Some(Code::NotOwner);
        let busy = Some(Code::DiskFull);
        assert!(
            may_drop_mark(&[taken])
                && may_drop_mark(&[behind, taken])
                && may_drop_mark(&[busy, taken])
        );
        assert!(!may_drop_mark(&[behind, busy]), "the second may know better");
        assert!(may_drop_mark(&[behind, Some(Code::ShardGone)]));
        assert!(!may_drop_mark(&[]));
    }

    #[test]
    fn a_refused_mark_is_dropped_only_if_its_shard_is_gone_or_has_other_owners() {
        for code in Code::ALL.iter().copied().chain([Code::Unknown(999)]) {
            let is_needless = matches!(code, Code::ShardGone | Code::NotOwner);
            assert_eq!(may_drop_mark(&[Some(code)]), is_needless, "{code:?}");
        }
    }

    #[test]
    fn a_map_ends_a_mark_only_if_it_knows_this_node_and_has_known_the_shard() {
        use MarkAttemptOutcome::{Settled, Unsettled};

        let owners = [NodeId(1), NodeId(2)];
        for (case, node, shard, owner, expected) in [
            ("an owner", 3, SHARD.0, 1, Ok(&owners[..])),
            ("a former owner", 3, SHARD.0, 4, Err(Settled)),
            ("a dropped shard", 3, SHARD.0 - 1, 1, Err(Settled)),
            ("a shard of a later map", 3, SHARD.0 + 1, 1, Err(Unsettled)),
            ("a map from before the join", 5, SHARD.0, 5, Err(Unsettled)),
        ] {
            let snapshot = snapshot_of(map_of_owners(&owners), NodeId(node));
            let shard = ShardId(shard);
            let reason = MarkReason::Damaged;
            let mark = Mark { shard, owner: NodeId(owner), reason, from: 0, to: 9 };
            assert_eq!(owners_to_compare(&snapshot, NodeId(node), &mark), expected, "{case}");
        }
    }
}
