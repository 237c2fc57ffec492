//! Working repair marks off: whoever is marked gets what it lacks, and the mark ends.
//!
//! Invariants: a mark ends only if all owners, the marked one among them, have answered for all of its times with
//! one digest, and nothing was added to it meanwhile; or if its shard is gone, or its owner owns it no more. What is
//! written later does not count: a shard that is always written to has one digest of what came before. Rows that the
//! marked owner cannot take yet, since they are ahead of its clock, are in no such digest, so it says itself whether
//! there are any. An owner whose blocks are damaged has no digest, and one that is alone has nobody to agree with.
//! Nobody is asked again for what could not be done until an owner has come or gone, or a while has passed: a digest
//! reads all that a shard has.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use bytes::Bytes;
use quorate_protocol::{
    code::Code,
    id::{NodeId, ShardId, Version},
    map::ShardPlace,
    message::{self, Digest, Digested, Repaired},
};
use tokio::{
    sync::watch,
    time::{Instant, sleep},
};

use super::{Task, ask_for_repair};
use crate::{
    core::Core,
    handoff::{Mark, MarkReason, SeenMark},
};

/// How often it is looked whether something can be done for a mark.
const LOOK: Duration = Duration::from_secs(1);
/// How soon something that could not be done is tried again, twice as late each time, and at the latest.
const SOON: Duration = Duration::from_secs(10);
const SELDOM: Duration = Duration::from_secs(600);
/// How long another node may take to write a mark down.
const MARK: Duration = Duration::from_secs(5);
/// How long one owner may take for a digest, and how much it may say: there is one bucket.
const PATIENCE: Duration = Duration::from_secs(600);
const ANSWER_BYTES: usize = 1024;

/// What was last done for a mark.
struct Tried {
    /// How often it had been added to.
    added: u64,
    /// The owners that were up.
    up: Vec<NodeId>,
    next: Instant,
    pause: Duration,
    /// Versions that come later were written since: what may have been lacking has an earlier one.
    since: Version,
    /// Whether it could not end yet, whatever the copies have.
    is_left: bool,
}

/// Works marks off for as long as the node runs.
pub(crate) async fn work_off(core: Arc<Core>) {
    let mut tried: BTreeMap<(ShardId, NodeId, MarkReason), Tried> = BTreeMap::new();
    loop {
        let marks = core.marks.seen();
        tried.retain(|key, _| marks.iter().any(|seen| seen.mark.key() == *key));
        if marks.is_empty() {
            core.marks.added().await;
        }
        sleep(LOOK).await;
        for seen in marks {
            let up = up(&core, seen.mark.shard);
            if is_gathered(&core, &seen.mark, &up) {
                continue;
            }
            let is_left = is_left_to_whole(&core, &seen.mark);
            // Whoever reads a damaged block notes it again, this task too: that is no news.
            let is_own = seen.mark.owner == core.node && seen.mark.reason == MarkReason::Damaged;
            let last = tried.get(&seen.mark.key());
            let same = last
                .filter(|last| (is_own || last.added == seen.added) && last.up == up)
                .filter(|last| last.is_left == is_left);
            if same.is_some_and(|last| Instant::now() < last.next) {
                continue;
            }
            let pause = same.map_or(SOON, |last| (last.pause * 2).min(SELDOM));
            let known = last.filter(|last| last.added == seen.added);
            let since = known.map_or_else(|| latest(&core), |last| last.since);
            if is_settled(&core, &seen.mark, since).await && !is_left_to_whole(&core, &seen.mark) {
                end(&core, seen).await;
            } else {
                let (added, next) = (seen.added, Instant::now() + pause);
                tried.insert(seen.mark.key(), Tried { added, up, next, pause, since, is_left });
            }
        }
    }
}

/// Whether a marked owner lacks the shard by the map, or does as soon as the cluster knows what it has lost: then equal
/// copies are not enough, and [`super::whole`] comes first.
fn is_left_to_whole(core: &Core, mark: &Mark) -> bool {
    // Before the map is looked at, which has the losses by the time that they count as told.
    let is_untold =
        mark.owner == core.node && core.has_untold_losses() && core.shards.lacks(mark.shard);
    is_untold || core.directory.current().map.is_lacking(mark.shard, mark.owner)
}

/// Whether [`super::whole`] gets a marked owner what it lacks. It gets nothing before enough sound owners are up.
fn is_gathered(core: &Core, mark: &Mark, up: &[NodeId]) -> bool {
    let map = Arc::clone(&core.directory.current().map);
    let is_enough = |place: ShardPlace<'_>| {
        let sound = map.trusted(place.shard).filter(|owner| up.contains(owner)).count();
        sound > map.may_lack(place.shard)
    };
    map.is_lacking(mark.shard, mark.owner) && map.shard(mark.shard).is_some_and(is_enough)
}

/// The highest version that anything can have that was written until now.
fn latest(core: &Core) -> Version {
    Version(core.clocks.latest().saturating_add(core.config.max_clock_skew_ns()))
}

/// The owners of a shard that can be asked.
fn up(core: &Core, shard: ShardId) -> Vec<NodeId> {
    let snapshot = core.directory.current();
    let is_up = |owner: &NodeId| {
        *owner == core.node
            || core.pool.peer(*owner).is_some_and(|peer| peer.connection().is_some())
    };
    let place = snapshot.shard(shard);
    place.map(|place| place.owners.iter().copied().filter(is_up).collect()).unwrap_or_default()
}

async fn end(core: &Core, seen: SeenMark) {
    let Mark { shard, owner, .. } = seen.mark;
    match core.marks.end(seen).await {
        Ok(()) => {
            tracing::info!(%shard, %owner, "its owners hold the same; a repair mark is over");
            core.mark_ended(&seen.mark).await;
        }
        Err(error) => tracing::warn!(%shard, %owner, %error, "a repair mark could not be ended"),
    }
}

/// Gives the marks of a node that leaves to members that stay; whether none is left here.
pub(crate) async fn hand_on(core: &Core) -> bool {
    let mut left = false;
    for seen in core.marks.seen() {
        let Mark { shard, owner, from, to, .. } = seen.mark;
        let request = message::Mark { shard, owner, from, to };
        let mut answers = Vec::new();
        for peer in core.pool.up() {
            let deadline = Instant::now() + MARK;
            let answer = peer.request(&request, Bytes::new(), deadline).await;
            answers.push(answer.map_or_else(|error| Some(error.code()), |(it, _)| it.answer.error));
            if answers.last() == Some(&None) {
                break;
            }
        }
        left |= !is_over(&answers) || core.marks.end(seen).await.is_err();
    }
    !left
}

/// Whether nobody needs a mark here any more, by what peers have answered to it: one has taken it, or all say that its
/// owner owns the shard no more, or that the shard is gone. One whose map is behind may say so wrongly.
fn is_over(answers: &[Option<Code>]) -> bool {
    let needs_none =
        |answer: &Option<Code>| matches!(answer, Some(Code::ShardGone | Code::NotOwner));
    answers.contains(&None) || !answers.is_empty() && answers.iter().all(needs_none)
}

/// Whether nobody lacks anything of what is marked any more, after whoever did has been asked to repair its copy.
async fn is_settled(core: &Arc<Core>, mark: &Mark, since: Version) -> bool {
    let snapshot = core.directory.current();
    // A node whose metadata begins anew sees maps from before its time.
    if snapshot.map.node(core.node).is_none() {
        return false;
    }
    let Some(place) = snapshot.shard(mark.shard) else {
        return mark.shard.0 < snapshot.map.next.shard;
    };
    if !place.owners.contains(&mark.owner) {
        return true;
    }
    let up = up(core, mark.shard);
    if place.owners.len() < 2 || !up.contains(&mark.owner) {
        return false;
    }
    let others = up.iter().copied().filter(|owner| *owner != mark.owner);
    let mut waits = false;
    for owner in std::iter::once(mark.owner).chain(others) {
        match repair(core, owner, mark).await {
            Ok(done) => waits |= owner == mark.owner && done.early > 0,
            Err(why) => {
                // One of an earlier version cannot be asked, and has what hints bring.
                waits |= owner == mark.owner && can_repair(core, owner);
                tracing::debug!(shard = %mark.shard, %owner, %why, "a copy could not be repaired");
            }
        }
        if !waits && agree(core, mark, &place.owners, since).await {
            return true;
        }
    }
    false
}

/// Whether an owner runs a version that repairs its copy when it is asked to.
fn can_repair(core: &Core, owner: NodeId) -> bool {
    let connection = core.pool.peer(owner).and_then(|peer| peer.connection());
    owner == core.node || connection.is_none_or(|it| it.welcome().minor >= message::Repair::MINOR)
}

/// Whether all owners of a marked shard have one digest of the marked times.
async fn agree(core: &Core, mark: &Mark, owners: &[NodeId], up_to: Version) -> bool {
    let request = Digest {
        shard: mark.shard,
        meta_index: core.directory.index(),
        from: mark.from,
        to: mark.to.saturating_add(1),
        bucket: 0,
        up_to,
    };
    let mut same = None;
    for owner in owners {
        let digest = digest(core, *owner, request).await;
        if digest.is_none() || same.is_some() && same != digest {
            return false;
        }
        same = digest;
    }
    true
}

async fn digest(core: &Core, owner: NodeId, request: Digest) -> Option<Bytes> {
    if owner == core.node {
        return core.digest_of(request).await.ok();
    }
    let connection = core.pool.peer(owner)?.connection()?;
    let deadline = Instant::now() + PATIENCE;
    let answer = connection.exchange(&request, Bytes::new(), deadline, ANSWER_BYTES).await;
    answer.ok().map(|(Digested { .. }, payload)| payload)
}

/// Has an owner repair its copy of what is marked; what that came to.
async fn repair(core: &Arc<Core>, owner: NodeId, mark: &Mark) -> Result<Repaired, String> {
    let task = Task {
        shard: mark.shard,
        from: mark.from,
        to: mark.to.saturating_add(1),
        up_to: Version(u64::MAX),
        with: None,
        dry_run: false,
    };
    if owner != core.node {
        return ask_for_repair(core, owner, task).await.map(|(done, _)| done);
    }
    let (progress, seen) = watch::channel(Repaired::default());
    core.mend(task, &progress).await.map_err(|failure| failure.detail)?;
    let done = *seen.borrow();
    Ok(done)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_mark_is_not_over_because_one_peer_does_not_know_its_owner_yet() {
        let (taken, behind, busy) = (None, Some(Code::NotOwner), Some(Code::DiskFull));
        assert!(is_over(&[taken]) && is_over(&[behind, taken]) && is_over(&[busy, taken]));
        assert!(!is_over(&[behind, busy]), "the second may know better");
        assert!(is_over(&[behind, Some(Code::ShardGone)]));
        assert!(!is_over(&[]));
    }
}
