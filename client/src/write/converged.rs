//! Waits until every owner has every part of a write, or every owner that is up.
//!
//! Invariants: a copy counts as stored only on a node's evidence. Either the owner acknowledged it,
//! or the holder of its hint reports the delivery. If the hint has moved to an unknown node, the
//! owner's digest over the part's time range must equal the digest of an owner that has the part.
//!
//! The wait fails at once if nothing in progress can deliver a copy. Copies are checked
//! concurrently, so a silent node does not delay the other checks.

use std::time::Duration;

use futures_util::StreamExt;
use quorate_protocol::{
    id::{NodeId, Sequence},
    message::Fate,
};
use quorate_transport::backoff::Backoff;
use tokio::time::{Instant, sleep};

use crate::{
    admin::{Admin, DigestRange},
    concurrent::concurrently,
    config::deadline_in,
    core::{ClientCore, HealthRank},
    error::{Lacking, NotConverged},
    receipt::{PartReceipt, Receipt},
};

/// The first delay between two checks. It doubles up to `LAST_PAUSE`.
const FIRST_PAUSE: Duration = Duration::from_millis(20);
const LAST_PAUSE: Duration = Duration::from_millis(500);
/// How long one node may take to answer.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(1);
/// The number of copies, and of hints per copy, that are checked concurrently.
const CONCURRENCY: usize = 16;

/// The result of checking one copy.
enum CopyStatus {
    Stored,
    /// The copy is missing for this reason, but may still arrive.
    NotYet(Lacking),
    Never(Lacking),
}

/// Waits until every owner has every part of a write.
pub(crate) async fn converged(
    core: &ClientCore,
    receipt: &Receipt,
    timeout: Duration,
) -> Result<(), NotConverged> {
    let deadline = deadline_in(timeout);
    let mut backoff = Backoff::new(FIRST_PAUSE, LAST_PAUSE);
    let mut left: Vec<(&PartReceipt, NodeId)> =
        receipt.parts.iter().flat_map(|part| owners(core, part)).collect();
    loop {
        let checks = left.iter().enumerate().map(|(at, (part, owner))| {
            let status = check(core, part, *owner, deadline);
            async move { (at, status.await) }
        });
        let mut checks = concurrently(checks.collect(), CONCURRENCY);

        let mut still = Vec::new();
        while let Some((at, status)) = checks.next().await {
            let (part, owner) = left[at];
            let no = |reason| NotConverged { owner, shard: part.shard, reason };
            match status {
                CopyStatus::Stored => {}
                CopyStatus::Never(reason) => return Err(no(reason)),
                CopyStatus::NotYet(reason) => still.push((at, no(reason))),
            }
        }

        still.sort_by_key(|(at, _)| *at);
        let Some((_, last)) = still.first() else { return Ok(()) };
        if core.cancel.is_cancelled() {
            return Err(NotConverged { reason: Lacking::Abandoned, ..*last });
        }
        if Instant::now() >= deadline {
            return Err(*last);
        }

        left = still.into_iter().map(|(at, _)| left[at]).collect();
        sleep(backoff.step().min(deadline.saturating_duration_since(Instant::now()))).await;
    }
}

/// Waits until no copy of a write is on its way to an owner that is up.
pub(crate) async fn live_replicas(core: &ClientCore, receipt: &Receipt) {
    let is_awaited = |part: &PartReceipt| {
        part.copies.iter().enumerate().any(|(at, copy)| {
            let progress = part.tracker.copy(at);
            let is_replaced = progress.marked.is_some() || !progress.hints.is_empty();
            let is_under_way =
                !(progress.held || progress.refused || progress.ended || is_replaced);
            is_under_way && core.rank(copy.owner) < HealthRank::Stalled
        })
    };

    let mut backoff = Backoff::new(Duration::from_millis(1), FIRST_PAUSE);
    while receipt.parts.iter().any(is_awaited) {
        sleep(backoff.step()).await;
    }
}

/// The nodes that must have a part: its owners in the newest map, or its original owners if the
/// shard is gone.
fn owners<'p>(core: &ClientCore, part: &'p PartReceipt) -> Vec<(&'p PartReceipt, NodeId)> {
    let map = core.topology.map();
    let sent = || part.copies.iter().map(|copy| copy.owner).collect();
    let owners: Vec<NodeId> =
        map.shard(part.shard).map_or_else(sent, |found| found.shard.owners.clone());
    owners.into_iter().map(|owner| (part, owner)).collect()
}

async fn check(
    core: &ClientCore,
    part: &PartReceipt,
    owner: NodeId,
    deadline: Instant,
) -> CopyStatus {
    let Some(at) = part.copies.iter().position(|copy| copy.owner == owner) else {
        return compare(core, part, owner, Lacking::NewOwner, deadline).await;
    };
    let copy = part.tracker.copy(at);
    if copy.held {
        return CopyStatus::Stored;
    }
    if let Some(holder) = copy.marked.filter(|_| copy.hints.is_empty()) {
        return CopyStatus::Never(Lacking::Marked { holder });
    }
    if copy.refused {
        return CopyStatus::Never(Lacking::Refused);
    }

    let mut status = if copy.ended {
        CopyStatus::Never(Lacking::Abandoned)
    } else {
        CopyStatus::NotYet(Lacking::UnderWay)
    };
    // The copy is lost only if none of its hints can be delivered and the client is placing no new
    // hint.
    let hints = copy
        .hints
        .into_iter()
        .map(|(holder, sequence)| follow(core, part, owner, holder, sequence, deadline));
    let mut hints = concurrently(hints.collect(), CONCURRENCY);
    while let Some(found) = hints.next().await {
        match (found, &status) {
            (CopyStatus::Stored, _) => return CopyStatus::Stored,
            (found @ CopyStatus::NotYet(_), _) | (found, CopyStatus::Never(_)) => status = found,
            (CopyStatus::Never(_), _) => {}
        }
    }

    status
}

/// Asks the holder of a hint whether it has delivered the hint.
async fn follow(
    core: &ClientCore,
    part: &PartReceipt,
    owner: NodeId,
    holder: NodeId,
    sequence: Sequence,
    deadline: Instant,
) -> CopyStatus {
    match Admin::new(core).hint_fate(holder, owner, sequence, request_timeout(deadline)).await {
        Ok(Fate::Delivered) => {
            // The hint was delivered, so the owner is alive. If the client has no connection to the
            // owner, redial it now.
            core.pool.nudge(owner);
            CopyStatus::Stored
        }
        Ok(Fate::Pending) => CopyStatus::NotYet(Lacking::Waiting { holder }),
        Ok(Fate::Quarantined) => CopyStatus::Never(Lacking::Quarantined { holder }),
        Ok(Fate::Discarded) => CopyStatus::Never(Lacking::Discarded { holder }),
        Ok(Fate::Expired) => CopyStatus::Never(Lacking::Expired { holder }),
        Ok(Fate::Retargeted | Fate::Unknown) => {
            compare(core, part, owner, Lacking::OnItsWay { holder }, deadline).await
        }
        Err(_) if core.topology.map().active_nodes().all(|node| node.id != holder) => {
            // The holder has left the cluster, and may have handed its hints to another node.
            match compare(core, part, owner, Lacking::HolderGone { holder }, deadline).await {
                CopyStatus::NotYet(reason) => CopyStatus::Never(reason),
                other => other,
            }
        }
        Err(_) => CopyStatus::NotYet(Lacking::HolderSilent { holder }),
    }
}

/// Compares the owner's digest over the part's time range with the digest of an owner that has the
/// part.
async fn compare(
    core: &ClientCore,
    part: &PartReceipt,
    owner: NodeId,
    otherwise: Lacking,
    deadline: Instant,
) -> CopyStatus {
    let range = DigestRange {
        from: part.tracker.from,
        to: part.tracker.to.saturating_add(1),
        ..DigestRange::default()
    };
    let holds = |(at, _): &(usize, _)| part.tracker.copy(*at).held;
    let others = part.copies.iter().enumerate().filter(holds).map(|(_, copy)| copy.owner);
    // Prefer a live owner, because the first one may have left since the write.
    let Some(other) = others.min_by_key(|node| !core.is_live(*node)) else {
        return CopyStatus::NotYet(otherwise);
    };
    let mut digests = Vec::new();
    for node in [other, owner] {
        let timeout = request_timeout(deadline);
        match Admin::new(core).shard_digest(part.shard, node, range, timeout).await {
            Ok(digest) => digests.push(digest),
            Err(_) => return CopyStatus::NotYet(otherwise),
        }
    }
    if digests[0] == digests[1] { CopyStatus::Stored } else { CopyStatus::NotYet(otherwise) }
}

/// The timeout of one request. It allows a short time even after the deadline.
fn request_timeout(deadline: Instant) -> Duration {
    let left = deadline.saturating_duration_since(Instant::now());
    left.clamp(Duration::from_millis(50), REQUEST_TIMEOUT)
}
