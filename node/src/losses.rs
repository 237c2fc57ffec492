//! Turns everything that this node finds damaged or missing into durable repair marks.
//!
//! Invariant: a loss stays in [`Losses`] until there is a durable mark for each shard that it may concern.
//! Reporting a loss is cheap and needs no map: whoever reads a journal, a shard or a hint queue calls
//! [`Losses::note`], from any thread. A task of the node does the rest ([`keep_marks`]). If it is unknown what
//! was lost, the mark covers everything that it may have been. Repair then compares more than necessary, and
//! misses nothing.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use quorate_protocol::{
    id::{NodeId, ShardId},
    message::Notice,
};
use tokio::{sync::Notify, time::sleep};

use crate::{
    core::Core,
    handoff::{Mark, MarkReason},
    health::notices::notice,
    shard::ShardError,
};

/// Pause after a mark could not be written.
const RETRY: Duration = Duration::from_secs(5);

/// Whose copy lacks something.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Owner {
    /// This node.
    Here,
    /// The node that a hint was for.
    At(NodeId),
}

/// Earliest and latest time of the points that were lost; none: any of the shard.
type Range = Option<(i64, i64)>;

/// Losses that no mark stands for yet. Clones are the same.
#[derive(Clone, Debug, Default)]
pub(crate) struct Losses(Arc<Noted>);

#[derive(Debug, Default)]
struct Noted {
    /// By who lacks it and the shard; without a shard, any that this owner has.
    waiting: Mutex<BTreeMap<(Owner, Option<ShardId>), Range>>,
    wanted: Notify,
    /// Shards whose files on this node may be damaged, and how often that was reported.
    suspects: Mutex<BTreeMap<ShardId, u64>>,
}

impl Losses {
    /// Notes that an owner may lack points of these times. Returns at once.
    pub(crate) fn note(&self, who: Owner, shard: Option<ShardId>, range: Range) {
        if let (Owner::Here, Some(shard)) = (who, shard) {
            self.suspect(shard);
        }
        let mut waiting = self.waiting();
        let known = waiting.entry((who, shard)).or_insert(range);
        *known = known.zip(range).map(|(a, b)| (a.0.min(b.0), a.1.max(b.1)));
        drop(waiting);
        self.0.wanted.notify_one();
    }

    /// Notes that the files of a shard may be damaged. The shard uses no stored digests until it is verified.
    pub(crate) fn suspect(&self, shard: ShardId) {
        *self.suspects().entry(shard).or_default() += 1;
    }

    /// How often a shard was suspected since it was last verified; `None` if it was not.
    pub(crate) fn suspicion(&self, shard: ShardId) -> Option<u64> {
        self.suspects().get(&shard).copied()
    }

    /// A verification has found the shard intact. It stays suspect if it was reported again since `suspicion` was read.
    pub(crate) fn clear_suspicion(&self, shard: ShardId, suspicion: u64) {
        let mut suspects = self.suspects();
        if suspects.get(&shard) == Some(&suspicion) {
            suspects.remove(&shard);
        }
    }

    fn suspects(&self) -> MutexGuard<'_, BTreeMap<ShardId, u64>> {
        self.0.suspects.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn waiting(&self) -> MutexGuard<'_, BTreeMap<(Owner, Option<ShardId>), Range>> {
        self.0.waiting.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// What became of a loss.
enum Kept {
    /// Marks stand for it, or nobody needs them.
    Done,
    /// The map has not heard of its shard yet.
    Unknown,
    /// A mark could not be written.
    Failed,
}

/// Makes marks of losses, for as long as the node runs.
pub(crate) async fn keep_marks(core: Arc<Core>) {
    let mut maps = core.directory.changes();
    loop {
        maps.borrow_and_update();
        let (mut unknown, mut failed) = (false, false);
        let waiting = core.losses.waiting().clone();
        for ((who, shard), range) in waiting {
            match keep(&core, who, shard, range).await {
                Kept::Done => {
                    let mut waiting = core.losses.waiting();
                    // It may have grown meanwhile.
                    if waiting.get(&(who, shard)) == Some(&range) {
                        waiting.remove(&(who, shard));
                    }
                }
                Kept::Unknown => unknown = true,
                Kept::Failed => failed = true,
            }
        }
        tokio::select! {
            () = core.losses.0.wanted.notified() => {}
            changed = maps.changed(), if unknown => if changed.is_err() { return },
            () = sleep(RETRY), if failed => {}
        }
    }
}

async fn keep(core: &Core, who: Owner, shard: Option<ShardId>, range: Range) -> Kept {
    let snapshot = core.directory.current();
    // A node whose metadata begins anew sees maps from before its time.
    if snapshot.map.node(core.node).is_none() {
        return Kept::Unknown;
    }
    let owner = match who {
        Owner::Here => core.node,
        Owner::At(node) => node,
    };
    let shards = match shard {
        Some(shard) if snapshot.shard(shard).is_some() => vec![shard],
        Some(shard) if shard.0 >= snapshot.map.next.shard => return Kept::Unknown,
        // It was dropped: nobody lacks anything.
        Some(_) => Vec::new(),
        None => snapshot.map.shards().map(|place| place.shard.id).collect(),
    };
    let owned = shards.iter().filter_map(|shard| Some((*shard, snapshot.shard(*shard)?)));
    for (shard, place) in owned.filter(|(_, place)| place.owners.contains(&owner)) {
        let all = (place.start, place.end - 1);
        // What breaks the rules may say any times.
        let within = |(from, to): (i64, i64)| (from.max(all.0), to.min(all.1));
        let (from, to) = range.map(within).filter(|(from, to)| from <= to).unwrap_or(all);
        let mark = Mark { shard, owner, reason: MarkReason::Damaged, from, to };
        if let Err(error) = core.marks.add(mark).await {
            tracing::warn!(%shard, %owner, %error, "what was lost could not be marked; trying again");
            return Kept::Failed;
        }
    }
    Kept::Done
}

impl Core {
    /// Whether this node is known to have lost data of a shard between two times, of which the second is excluded.
    pub(crate) fn has_damage(&self, shard: ShardId, (from, to): (i64, i64)) -> bool {
        let overlaps = |(first, last): (i64, i64)| first < to && from <= last;
        // A loss leaves this list only after its mark exists, so the list is read first.
        let is_waiting = [None, Some(shard)].into_iter().any(|shard| {
            let waiting = self.losses.waiting();
            waiting.get(&(Owner::Here, shard)).is_some_and(|range| range.is_none_or(overlaps))
        });
        let mark = self.marks.get((shard, self.node, MarkReason::Damaged));
        is_waiting || mark.is_some_and(|mark| overlaps((mark.from, mark.to)))
    }

    /// What was damaged or gone here, as far as its shards still have the owners that may lack it.
    pub(crate) fn damage_notice(&self) -> Option<Notice> {
        let snapshot = self.directory.current();
        let mut marks = self.marks.list();
        marks.retain(|mark| {
            let place = snapshot.shard(mark.shard);
            mark.reason == MarkReason::Damaged
                && place.is_some_and(|place| place.owners.contains(&mark.owner))
        });
        let first = marks.first()?;
        let (shard, owner, count) = (first.shard, first.owner, marks.len());
        let alone = snapshot.shard(shard).is_some_and(|place| place.owners.len() == 1);
        let is_stopped = self.shards.damaged().contains(&shard);
        let remedy = if alone && owner == self.node && self.shards.lacks(shard) && !is_stopped {
            "no other node has them, so reads are answered without them: load them from an export with \
             'quorate write DB FILE'"
                .to_owned()
        } else if alone {
            "no other node has them: load them from an export with 'quorate write DB FILE'"
                .to_owned()
        } else if owner == self.node {
            format!(
                "they come back from its other owners by themselves; if those are up and this stays, stop the node, \
                 move shards/{shard} in its data directory away, and start it"
            )
        } else {
            "they come back by themselves once all owners are up".to_owned()
        };
        let others = if count > 1 { format!(" and {} more", count - 1) } else { String::new() };
        let owner = self.name_of(owner);
        let detail = format!(
            "something on this node's disk was damaged or gone: node {owner} may lack points of shard {shard}\
             {others}; 'quorate hints ls --marks' lists what; {remedy}"
        );
        Some(notice("damaged", false, detail))
    }

    /// Shards that take no writes, each until somebody has seen to it.
    pub(crate) fn stopped_shards_notice(&self) -> Option<Notice> {
        let (count, first) = self.shards.stopped()?;
        let others =
            if count > 1 { format!(" (and {} more shards)", count - 1) } else { String::new() };
        let has_others = |shard| {
            let snapshot = self.directory.current();
            snapshot.shard(shard).is_some_and(|place| place.owners.len() > 1)
        };
        let shorter = match &first {
            ShardError::Poisoned { shard, .. } if has_others(*shard) => {
                "; if its other owners are up, a restart of this node is enough"
            }
            _ => "",
        };
        Some(notice("shards_stopped", true, format!("{first}{shorter}{others}")))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_lost_again_and_again_is_one_loss_that_covers_all() {
        let losses = Losses::default();
        let shard = Some(ShardId(3));
        losses.note(Owner::Here, shard, Some((5, 9)));
        losses.note(Owner::Here, shard, Some((1, 6)));
        losses.note(Owner::At(NodeId(2)), shard, Some((7, 7)));
        assert_eq!(losses.waiting()[&(Owner::Here, shard)], Some((1, 9)));
        losses.note(Owner::Here, shard, None);
        losses.note(Owner::Here, shard, Some((2, 3)));
        assert_eq!(losses.waiting()[&(Owner::Here, shard)], None);
        assert_eq!(losses.waiting()[&(Owner::At(NodeId(2)), shard)], Some((7, 7)));
    }
}
