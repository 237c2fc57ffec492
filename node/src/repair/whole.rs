//! Making shards whole again: after a disk was replaced, and after an owner has left.
//!
//! For each shard that the map calls not whole, one owner gathers what the others have, the others get from it what
//! they lack, and then one command says that all who took part agree. Invariants, each of which the search in
//! `tests/owner_changes.rs` shows to be needed: every owner first ends the writes that older maps have let in
//! ([`crate::service::fence`]), and only then is compared; what was agreed in one epoch counts for no other; owners
//! that lack something, or whose folder is an old copy, vouch for nothing. Nothing is remembered: the map says what is
//! to be done, and whoever is interrupted finds most of it done. Who gathers is told by the map and by who is up.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Range,
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use quorate_protocol::{
    change::{Change, Outcome},
    code::Code,
    id::{Epoch, MetaIndex, NodeId, ShardId, Version},
    map::{ClusterMap, NotWhole, ShardPlace},
    message::{Failure, Fence, Propose, Repaired},
};
use tokio::{
    sync::watch,
    time::{Instant, sleep},
};

use super::{Task, ask_for_repair, bulk};
use crate::{
    core::Core,
    handoff::{Mark, MarkReason},
    service::survey::reach,
};

/// How soon it is looked again after something could not be done.
const AGAIN: Duration = Duration::from_secs(2);
/// How soon, at the latest, owners are compared again that were there and did not agree: that reads all they have.
const SELDOM: Duration = Duration::from_secs(60);
/// The longest pause after something that may pass at any moment, as when nobody leads the metadata.
const SOON: Duration = Duration::from_secs(15);
/// How long an owner may take for the writes that it has under way.
const FENCE: Duration = Duration::from_secs(60);
/// How long it takes at most to find out that an owner is away.
const REACH: Duration = Duration::from_secs(10);
/// How long the leader may take for the command.
const COMMAND_MS: u32 = 10_000;

/// A shard that is to be made whole.
#[derive(Clone, Debug)]
struct Work {
    shard: ShardId,
    epoch: Epoch,
    /// All owners but this one.
    others: Vec<NodeId>,
    /// How many of those that take part must lack nothing by the map.
    needed: usize,
}

impl Work {
    const fn key(&self) -> (ShardId, Epoch) {
        (self.shard, self.epoch)
    }

    fn of(core: &Core, map: &ClusterMap, place: &ShardPlace<'_>) -> Self {
        let others = place.shard.owners.iter().copied().filter(|owner| *owner != core.node);
        Self {
            shard: place.shard.id,
            epoch: place.shard.epoch,
            others: others.collect(),
            needed: map.may_lack(place.shard) + 1,
        }
    }
}

/// A shard whose owners were there and did not agree is left alone for a while.
struct Rest {
    until: Instant,
    pause: Duration,
    /// For people, if owners did not agree.
    why: Option<String>,
}

/// Why a shard is not whole yet.
#[derive(Debug, thiserror::Error)]
enum Unready {
    #[error("its owners have changed")]
    Changed,
    /// Are there, or agree, if somebody did not.
    #[error("{there} of the {needed} sound ones that it takes agree{}", .why.as_deref().unwrap_or_default())]
    TooFew { there: usize, needed: usize, why: Option<String> },
    /// Somebody has said that those who are away are lost, and this one is not.
    #[error(
        "node {owner} is up, and what only it has would be given up, since its copy cannot be compared ({why}): see to \
         that, or stop the node if its copy is lost"
    )]
    Unheard { owner: String, why: String },
    #[error("{0}")]
    Failed(String),
}

/// Makes shards whole for as long as the node runs.
pub(crate) async fn restore(core: Arc<Core>) {
    let mut maps = core.directory.changes();
    let mut rests: BTreeMap<(ShardId, Epoch), Rest> = BTreeMap::new();
    loop {
        maps.borrow_and_update();
        let map = Arc::clone(&core.directory.current().map);
        let work = work(&core, &map);
        if !rests.is_empty() {
            let keys: BTreeSet<_> = work.iter().map(Work::key).collect();
            rests.retain(|key, _| keys.contains(key));
        }
        let mut left = work.len();
        core.refill.left(left);
        let mut stuck = None;
        for one in work {
            let rest = rests.get(&one.key());
            if let Some(rest) = rest.filter(|rest| Instant::now() < rest.until) {
                if let Some(why) = &rest.why {
                    stuck.get_or_insert((one.shard, Some(why.clone())));
                }
                continue;
            }
            let (core, map, work, progress) = (&core, &map, &one, core.refill.progress());
            let round = Round { core, map, work, progress, accepts: false, why: None };
            match round.run().await {
                Ok(()) => {
                    left -= 1;
                    core.refill.done();
                }
                Err(Unready::TooFew { why: None, .. }) => {
                    stuck.get_or_insert((one.shard, None));
                }
                Err(why @ Unready::TooFew { .. }) => {
                    let pause = rest.map_or(AGAIN, |rest| (rest.pause * 2).min(SELDOM));
                    let (until, why) = (Instant::now() + pause, why.to_string());
                    stuck.get_or_insert((one.shard, Some(why.clone())));
                    rests.insert(one.key(), Rest { until, pause, why: Some(why) });
                }
                Err(Unready::Changed) => {}
                Err(why) => {
                    tracing::debug!(shard = %one.shard, %why, "a shard is not whole yet");
                    // Everything may have been read for it, as when nobody leads the metadata.
                    let pause = rest.map_or(AGAIN, |rest| (rest.pause * 2).min(SOON));
                    let until = Instant::now() + pause;
                    rests.insert(one.key(), Rest { until, pause, why: None });
                }
            }
        }
        core.refill.left(left);
        core.refill.stuck(stuck);
        let waits = !core.directory.current().map.not_whole.is_empty();
        tokio::select! {
            changed = maps.changed() => if changed.is_err() { return },
            () = sleep(AGAIN), if waits => {}
        }
    }
}

/// Makes a shard whole with the owners that are there, also if a write that was acknowledged may be on none of them:
/// somebody has said that the others are lost. Refused if one of them is up and cannot be compared.
pub(super) async fn accept(
    core: &Arc<Core>,
    shard: ShardId,
    progress: &watch::Sender<Repaired>,
) -> Result<(), Failure> {
    core.owned(shard, core.directory.index()).await?;
    let map = Arc::clone(&core.directory.current().map);
    let Some(place) = map.shards().find(|place| place.shard.id == shard) else {
        return Err(core.failure(Code::ShardGone, format!("shard {shard}")));
    };
    if map.not_whole_of(shard).is_none() {
        return Ok(());
    }
    let work = Work::of(core, &map, &place);
    // One that came up a moment ago is there, too.
    for peer in work.others.iter().filter_map(|other| core.pool.peer(*other)) {
        let _ = reach(&peer, Instant::now() + REACH).await;
    }
    let round = Round { core, map: &map, work: &work, progress, accepts: true, why: None };
    round.run().await.map_err(|why| core.failure(Code::NotReady, format!("shard {shard}: {why}")))
}

/// The shards that this node shall gather, oldest first.
fn work(core: &Core, map: &ClusterMap) -> Vec<Work> {
    if map.not_whole.is_empty() || core.past.is_old() {
        return Vec::new();
    }
    let mut all: Vec<(i64, Work)> = Vec::new();
    // While those who lack something are away, nothing can be agreed on that the map does not say already.
    let is_worth_it =
        |known: &NotWhole| known.gone > 0 || known.lacking.iter().any(|owner| is_up(core, *owner));
    let wanted = |place: &ShardPlace<'_>| map.not_whole_of(place.shard.id).is_some_and(is_worth_it);
    for place in map.shards().filter(wanted) {
        let owners: Vec<NodeId> =
            place.shard.owners.iter().copied().filter(|owner| is_up(core, *owner)).collect();
        if gatherer(map, &place, &owners) == Some(core.node) {
            all.push((place.group.start, Work::of(core, map, &place)));
        }
    }
    all.sort_by_key(|(start, work)| (*start, work.shard));
    all.into_iter().map(|(_, work)| work).collect()
}

pub(super) fn is_up(core: &Core, node: NodeId) -> bool {
    node == core.node || core.pool.peer(node).is_some_and(|peer| peer.connection().is_some())
}

/// Who gathers: the first owner that lacks something, since it needs most, or the first of all.
fn gatherer(map: &ClusterMap, place: &ShardPlace<'_>, up: &[NodeId]) -> Option<NodeId> {
    let mut lacking = up.iter().filter(|owner| map.is_lacking(place.shard.id, **owner));
    lacking.next().or(up.first()).copied()
}

/// One attempt to make a shard whole.
struct Round<'a> {
    core: &'a Arc<Core>,
    map: &'a ClusterMap,
    work: &'a Work,
    progress: &'a watch::Sender<Repaired>,
    /// Whatever no owner has that is there is given up.
    accepts: bool,
    /// The first reason why somebody who is there has not agreed.
    why: Option<String>,
}

impl Round<'_> {
    /// Gathers, gives, and has the metadata say that it is whole.
    async fn run(mut self) -> Result<(), Unready> {
        let (core, work) = (self.core, self.work);
        let epoch = core.directory.current().shard(work.shard).map(|place| place.epoch);
        if epoch != Some(work.epoch) {
            return Err(Unready::Changed);
        }
        let all = std::iter::once(core.node).chain(work.others.iter().copied()).collect();
        let mut agreed = self.fence(all).await?;
        for times in self.fetch_bulk(&agreed).await {
            let gathered = self.gather(agreed, &times).await?;
            agreed = self.give(gathered, &times).await?;
        }
        // That may have taken hours: whoever has started again meanwhile may have lost what it had.
        let mut agreed = self.fence(agreed).await?;
        agreed.sort_unstable();
        self.mark_others(&agreed).await?;
        let shards = vec![(work.shard, work.epoch)];
        let change = Change::Whole { shards, agreed, confirmed: self.accepts };
        let done = propose(core, change).await;
        done.map(drop).map_err(|failure| Unready::Failed(failure.detail))
    }

    /// Those who have ended the writes that maps before this one have let in, and vouch for what they have.
    async fn fence(&self, owners: Vec<NodeId>) -> Result<Vec<NodeId>, Unready> {
        let mut there = Vec::new();
        for owner in owners {
            match fence(self.core, owner, self.map.index).await {
                Ok(()) => there.push(owner),
                Err(why) if self.accepts && is_up(self.core, owner) => {
                    return Err(Unready::Unheard { owner: self.map.name_of(owner), why });
                }
                Err(why) if owner == self.core.node => return Err(Unready::Failed(why)),
                Err(why) => tracing::debug!(%owner, why, "an owner cannot vouch for anything"),
            }
        }
        self.if_enough(there)
    }

    /// Fetches most of what this copy lacks; the times at which the owners may still differ.
    async fn fetch_bulk(&self, owners: &[NodeId]) -> Vec<Range<i64>> {
        let (core, shard) = (self.core, self.work.shard);
        let others: Vec<NodeId> = owners.iter().copied().filter(|it| *it != core.node).collect();
        bulk::fetch(core, shard, &others, self.progress).await.unwrap_or_else(|why| {
            // Agreeing in pairs finds out whose fault it is, and whether the others are enough.
            tracing::debug!(%shard, %why, "owners could not be compared all at once");
            std::iter::once(i64::MIN..i64::MAX).collect()
        })
    }

    /// Takes over what the others have; those who have given it.
    async fn gather(
        &mut self,
        owners: Vec<NodeId>,
        times: &Range<i64>,
    ) -> Result<Vec<NodeId>, Unready> {
        let mut gathered = vec![self.core.node];
        for other in owners.into_iter().filter(|owner| *owner != self.core.node) {
            let unheard = self.core.mend(self.task(other, times), self.progress).await;
            match unheard.map_err(|failure| Unready::Failed(failure.detail))?.pop() {
                None => gathered.push(other),
                Some((_, why)) => self.disagrees(other, why)?,
            }
        }
        self.if_enough(gathered)
    }

    /// Has the others get what they lack from here: what one of them has, all have then.
    async fn give(
        &mut self,
        owners: Vec<NodeId>,
        times: &Range<i64>,
    ) -> Result<Vec<NodeId>, Unready> {
        let mut agreed = vec![self.core.node];
        for other in owners.into_iter().filter(|owner| *owner != self.core.node) {
            let asked = ask_for_repair(self.core, other, self.task(self.core.node, times)).await;
            match asked.map(|(_, unheard)| unheard.into_iter().next()) {
                Ok(None) => agreed.push(other),
                Ok(Some((_, why))) | Err(why) => self.disagrees(other, why)?,
            }
        }
        self.if_enough(agreed)
    }

    /// Marks the owners that count as having everything, and that nobody has compared: they are, once they are there.
    async fn mark_others(&self, agreed: &[NodeId]) -> Result<(), Unready> {
        let snapshot = self.core.directory.current();
        let place = snapshot.shard(self.work.shard).ok_or(Unready::Changed)?;
        let (shard, from, to) = (self.work.shard, place.start, place.end - 1);
        let others = self.work.others.iter().filter(|owner| !agreed.contains(owner));
        for owner in others.filter(|owner| !self.map.is_lacking(shard, **owner)) {
            let mark = Mark { shard, owner: *owner, reason: MarkReason::Asked, from, to };
            let added = self.core.marks.add(mark).await;
            added.map_err(|error| Unready::Failed(error.to_string()))?;
        }
        Ok(())
    }

    fn task(&self, with: NodeId, times: &Range<i64>) -> Task {
        Task {
            shard: self.work.shard,
            from: times.start,
            to: times.end,
            // A write that was acknowledged may have a version that is ahead of this node's clock.
            up_to: Version(u64::MAX),
            with: Some(with),
            dry_run: false,
        }
    }

    /// Gives these owners back if so many of them lack nothing by the map that they can go on.
    fn if_enough(&self, owners: Vec<NodeId>) -> Result<Vec<NodeId>, Unready> {
        let is_sound = |owner: &&NodeId| !self.map.is_lacking(self.work.shard, **owner);
        let (there, needed) = (owners.iter().filter(is_sound).count(), self.work.needed);
        if there >= needed || self.accepts {
            return Ok(owners);
        }
        Err(Unready::TooFew { there, needed, why: self.why.clone() })
    }

    /// Takes note of why somebody who is there does not agree. Such an owner's copy is never given up.
    fn disagrees(&mut self, owner: NodeId, why: String) -> Result<(), Unready> {
        tracing::debug!(shard = %self.work.shard, %owner, why, "not compared");
        if self.accepts {
            return Err(Unready::Unheard { owner: self.map.name_of(owner), why });
        }
        self.why.get_or_insert_with(|| format!(" (node {}: {why})", self.map.name_of(owner)));
        Ok(())
    }
}

/// Has an owner end the writes that maps before this one have let in.
pub(super) async fn fence(core: &Arc<Core>, owner: NodeId, index: MetaIndex) -> Result<(), String> {
    if owner == core.node {
        return core.fence(index).await.map(drop).map_err(|failure| failure.detail);
    }
    let connection = core.pool.peer(owner).and_then(|peer| peer.connection());
    let connection = connection.ok_or("it is not connected")?;
    if connection.welcome().minor < Fence::MINOR {
        return Err("it runs an earlier version".to_owned());
    }
    let request = Fence { meta_index: index };
    let answer = connection.request(&request, Bytes::new(), Instant::now() + FENCE).await;
    answer.map(drop).map_err(|error| error.to_string())
}

/// Proposes a change; the index of the map that has it.
pub(super) async fn propose(core: &Core, change: Change) -> Result<MetaIndex, Failure> {
    let request =
        Propose { deadline_ms: COMMAND_MS, forwarded: false, after: core.directory.index() };
    let (proposed, _) = core.propose(None, request, change).await?;
    match proposed.outcome {
        Outcome::Refused { code, detail } | Outcome::Partly { code, detail } => {
            Err(core.failure(code, detail))
        }
        _ => Ok(proposed.index),
    }
}
