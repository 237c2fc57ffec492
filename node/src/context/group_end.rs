//! Decides whether a shard group can end while some members are silent, and reports the groups that a point keeps from ending.
//!
//! Invariants: only a group that fills a nearly full disk ends without an answer of every member. The owners that do answer
//! know every write that was acknowledged at quorum, so the end lies after all of those. A silent member may hold later
//! points of writes at `one` or `any`, so it must run a version that moves them when it returns.

use std::{collections::BTreeMap, sync::Mutex};

use quorate_memory::MutexExt;
use quorate_protocol::{
    id::{GroupId, NodeId},
    map::{ClusterMap, Group, Shard},
    message::Notice,
};

use super::Context;
use crate::notice::notice;

/// From this minor version on, a node moves the points and hints that it holds after the end of a group.
const STRAYS_MINOR: u16 = 4;

/// Why a group should end early.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Cause {
    Outdated,
    Large,
}

/// What to tell of each group that a point in the future keeps from ending.
#[derive(Default)]
pub(crate) struct HeldGroups(Mutex<BTreeMap<Cause, BTreeMap<GroupId, String>>>);

impl HeldGroups {
    pub(crate) fn replace(&self, cause: Cause, texts: BTreeMap<GroupId, String>) {
        self.0.locked().insert(cause, texts);
    }

    pub(crate) fn notice(&self) -> Option<Notice> {
        const NAMED: usize = 3;
        let all = self.0.locked();
        let texts = BTreeMap::from_iter(all.values().rev().flatten());
        let mut parts = Vec::from_iter(texts.values().take(NAMED).map(|it| (*it).clone()));
        if texts.len() > NAMED {
            parts.push(format!("and {} more", texts.len() - NAMED));
        }
        (!parts.is_empty()).then(|| notice("group_held", false, parts.join("; ")))
    }
}

impl Context {
    /// One of the `silent` members without whose answer a group cannot end, if there is one.
    pub(crate) fn needed_to_end(
        &self,
        map: &ClusterMap,
        group: &Group,
        silent: &[NodeId],
    ) -> Option<NodeId> {
        let mut owners = group.shards.iter().flat_map(|shard| &shard.owners);
        if !owners.any(|it| map.is_nearly_full(*it)) || !self.meta.all_speak(map, STRAYS_MINOR) {
            return silent.iter().copied().min();
        }
        let needed = |shard: &Shard| {
            let (mute, heard): (Vec<NodeId>, Vec<NodeId>) =
                shard.owners.iter().partition(|owner| silent.contains(owner));
            // A node that has just left the shard may stand in for an owner, so it counts as one here.
            let former = silent.iter().copied().find(|it| map.releasing(shard.id) == Some(*it));
            mute.first().copied().or(former).filter(|_| !map.is_enough(shard, &heard))
        };
        group.shards.iter().find_map(needed)
    }
}
