//! Spreads the votes over the zones, so that the voters keep a majority without any one zone.
//!
//! Invariants: a node without a zone is a zone of its own, so a cluster without zones never swaps a
//! vote. A swap moves a vote to a zone that has at least two fewer, which narrows the difference,
//! so the swaps end. The zone that gives up a vote has two or more, so the leader always keeps its
//! own. The functions here are pure, and [`super::membership`] carries out what they decide.

use std::{cmp::Reverse, collections::BTreeSet};

use quorate_protocol::{
    id::NodeId,
    map::{ClusterMap, Node},
};

/// The failure domain of a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum FailureDomain<'m> {
    Named(&'m str),
    OfOneNode(NodeId),
}

impl<'m> FailureDomain<'m> {
    pub(super) fn of(node: &'m Node) -> Self {
        node.zone.as_deref().map_or(Self::OfOneNode(node.id), Self::Named)
    }
}

/// One change of voters, in which a learner takes the place of a voter.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct VoteSwap {
    pub(super) promoted: u64,
    pub(super) demoted: u64,
}

/// The number of voters in the zone of a node.
fn votes_in_zone(map: &ClusterMap, voters: &BTreeSet<u64>, node: &Node) -> usize {
    let known = voters.iter().filter_map(|id| map.node(NodeId(*id)));
    known.filter(|voter| FailureDomain::of(voter) == FailureDomain::of(node)).count()
}

/// The learner whose zone has the fewest voters. Among equals, it is the first.
pub(super) fn next_voter<'m>(
    map: &ClusterMap,
    voters: &BTreeSet<u64>,
    learners: impl Iterator<Item = &'m Node>,
) -> Option<&'m Node> {
    learners.min_by_key(|learner| votes_in_zone(map, voters, learner))
}

/// A swap with one of these learners that spreads the votes better, if there is one.
pub(super) fn better_swap<'m>(
    map: &ClusterMap,
    voters: &BTreeSet<u64>,
    leader: u64,
    learners: impl Iterator<Item = &'m Node>,
) -> Option<VoteSwap> {
    let votes = |node: &Node| votes_in_zone(map, voters, node);
    let followers = voters.iter().filter(|id| **id != leader);
    let followers = followers.filter_map(|id| map.node(NodeId(*id)));
    let demoted = followers.min_by_key(|node| Reverse((votes(node), node.id)))?;
    let promoted = next_voter(map, voters, learners)?;

    let is_better = votes(demoted) >= votes(promoted) + 2;
    is_better.then_some(VoteSwap { promoted: promoted.id.0, demoted: demoted.id.0 })
}
