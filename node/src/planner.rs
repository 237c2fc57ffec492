//! Decides which shards move where: lost copies first, then drains, then surplus copies, then
//! balance.
//!
//! Invariants: a plan is a pure function of the map and of what the members have reported. No plan
//! is stored, as in a reconciliation loop that compares the desired state with the actual one. The
//! leader plans again whenever a move ends, and begins only the first few moves ([`admit`]), so a
//! new leader needs no handover. Dry runs and reports show the same plan ([`report`]), and what
//! blocks it ([`obstacles`]).
//!
//! A *wish* is an operator's request that the map records, such as a drain or a rebalance.

pub(crate) mod admit;
mod balance;
mod copies;
mod layout;
mod obstacles;
mod report;

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

use quorate_protocol::{
    id::{NodeId, ShardId},
    map::{ClusterMap, MoveReason, ShardPlace},
    message::{Load, NodeForecast},
    restore::{Unfinished, is_loaded},
};

use self::layout::{PlannedLayout, PlannedNode};

/// The reports of the members that have answered.
pub type Loads = BTreeMap<NodeId, Load>;

/// A move of a plan.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ShardMove<'m> {
    place: ShardPlace<'m>,
    from: Option<NodeId>,
    to: Option<NodeId>,
    reason: MoveReason,
    bytes: u64,
    /// The part of `bytes` that the new owner has already.
    copied_bytes: u64,
}

/// Why a shard cannot get the owners that it should have, or an operator's request (a *wish*)
/// cannot be fulfilled.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum PlacementObstacle {
    /// Every other node that accepts shards already has a copy of a shard of this drained node.
    TooFewNodes(NodeId),
    /// No node has space for a shard of this drained node, at least not in a zone that keeps the
    /// copies apart.
    NoRoomForDrain(NodeId),
    /// No node has space for a missing copy of a shard that has, or will have, `copies` copies.
    NoRoomForCopy { copies: usize },
    /// This node is the emptiest, but has no space to receive shards in a rebalance.
    NoRoomForBalance(NodeId),
    /// A restore has not finished loading a shard into this drained node.
    Uploading(NodeId),
    /// This member does not answer.
    Silent(NodeId),
    /// So many owners of a shard have lost their copies that an operator must accept the loss.
    CopiesLost,
    /// This drained node is to leave, and no other member may vote.
    LastVoter(NodeId),
}

/// All moves that are needed to fulfil the wishes in a map.
#[derive(Debug)]
pub struct Plan<'m> {
    map: &'m ClusterMap,
    loads: &'m Loads,
    running: Vec<ShardMove<'m>>,
    /// The moves that have not begun, the most urgent first. A shard may have several, which run in
    /// this order.
    planned: Vec<ShardMove<'m>>,
    /// The shards for which an obstacle has prevented a move from being planned.
    obstacles: BTreeMap<PlacementObstacle, Vec<ShardId>>,
    nodes: Vec<NodeForecast>,
    /// Whether the running moves already make the nodes as even as a rebalance promises, and all
    /// planned moves only improve the balance.
    only_refines: bool,
}

impl<'m> Plan<'m> {
    /// Plans all moves. The time is about linear in the number of shards times the number of nodes.
    #[must_use]
    pub fn new(map: &'m ClusterMap, loads: &'m Loads) -> Self {
        let mut layout = PlannedLayout::new(map, loads);
        let mut obstacles = copies::plan(map, &mut layout);
        // A silent member may have the only copy whose size matters, and its free space is unknown.
        let balances = map.wishes.rebalance && layout.hosts.iter().all(|host| !host.is_silent);
        let only_refines = balances && balance::rebalance(&mut layout);
        if balances
            && layout.running.is_empty()
            && layout.planned.is_empty()
            && let Some(node) = balance::without_room(&mut layout)
        {
            obstacles.insert(PlacementObstacle::NoRoomForBalance(node), Vec::new());
        }
        let nodes = layout.hosts.iter().map(PlannedNode::forecast).collect();
        let PlannedLayout { running, planned, .. } = layout;
        Self { map, loads, running, planned, obstacles, nodes, only_refines }
    }

    /// Keeps a rebalance from running for ever while shards grow. `foreseen` is the number of moves
    /// that remain of its first plan, or `None` before that plan. Once they are used up, the
    /// rebalance ends as soon as the nodes are as even as promised.
    pub(crate) fn limit_rebalance(&mut self, foreseen: Option<usize>) -> Option<usize> {
        if self.only_refines && foreseen == Some(0) {
            self.planned.clear();
        }
        self.map.wishes.rebalance.then(|| foreseen.unwrap_or(self.planned.len()))
    }

    /// Whether a rebalance was asked for and has nothing more to do.
    pub(crate) fn has_balanced(&self) -> bool {
        let is_idle = self.running.is_empty() && self.planned.is_empty();
        self.map.wishes.rebalance && is_idle && self.silent_members().next().is_none()
    }

    fn silent_members(&self) -> impl Iterator<Item = NodeId> {
        self.map.active_nodes().map(|node| node.id).filter(|node| !self.loads.contains_key(node))
    }
}

/// Whether the leader has anything to plan or to watch. Unlike a plan, this needs no reports.
pub(crate) fn is_due(map: &ClusterMap) -> bool {
    let wishes = &map.wishes;
    let receivers = map.active_nodes().filter(|node| !map.is_draining(node.id)).count();
    // A shard is unsettled if it has a draining owner, too many owners, or fewer than the nodes
    // allow.
    let is_unsettled = |place: ShardPlace<'_>| {
        let owners = &place.shard.owners;
        let is_wrong = |wanted: usize| !(wanted.min(receivers)..=wanted).contains(&owners.len());
        wanted(map, &place).is_some_and(is_wrong)
            || owners.iter().any(|owner| map.is_draining(*owner))
    };
    wishes.rebalance
        || !map.moves.is_empty()
        || wishes.draining.iter().any(|draining| draining.leave)
        || (wishes.copies.is_some() && map.shards().any(is_unsettled))
}

/// The number of owners that a shard should have. Returns `None` if its owners must stay as they
/// are: before the first wish, and while a restore uploads the shard.
fn wanted(map: &ClusterMap, place: &ShardPlace<'_>) -> Option<usize> {
    let copies = map.copies_wanted(place.policy, place.group.id)?;
    (!is_uploading(place)).then_some(copies as usize)
}

/// Whether a restore has yet to load this shard.
fn is_uploading(place: &ShardPlace<'_>) -> bool {
    !is_loaded(place.shard) && Unfinished::of(place.database).is_some()
}
