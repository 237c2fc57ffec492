//! Decides which membership changes are safe, given the voters that are up.
//!
//! Invariant: a vote is taken away only if more than half of the voters that stay are up, so that
//! no command leaves a group that can decide nothing. The leader checks this before it proposes,
//! because the state machine cannot know which nodes are up. The functions here are pure.
//! [`super::membership`] and [`super::Meta::propose`] call them.

use std::collections::BTreeSet;

use quorate_protocol::{
    change::Change,
    id::NodeId,
    map::{ClusterMap, Node, NodeState},
    shell,
};

/// Whether more than half of these voters are up.
pub(super) fn majority(voters: &BTreeSet<u64>, up: &BTreeSet<u64>) -> bool {
    2 * voters.intersection(up).count() > voters.len()
}

/// Whether every configuration has a majority that is up: then they can elect a leader and commit.
pub(super) fn decides(configs: &[BTreeSet<u64>], up: &BTreeSet<u64>) -> bool {
    configs.iter().all(|voters| majority(voters, up))
}

/// The node whose vote a change takes away, if any.
pub(super) const fn loses_vote(change: &Change) -> Option<NodeId> {
    match change {
        Change::LeaveNode { node }
        | Change::Leave { node }
        | Change::Replace { old: node, .. }
        | Change::RemoveNode { node }
        | Change::SetVoting { node, votes: false } => Some(*node),
        _ => None,
    }
}

/// The reason, if any, why `node` must not lose its vote while only the nodes in `up` are up. The
/// message tells the operator what to do first.
pub(super) fn refusal(
    map: &ClusterMap,
    voters: &BTreeSet<u64>,
    node: NodeId,
    up: &BTreeSet<u64>,
) -> Option<String> {
    let may_vote = |id: u64| {
        id != node.0 && map.node(NodeId(id)).is_none_or(|node| node.state == NodeState::Active)
    };
    let asked = map.node(node)?;
    if asked.state != NodeState::Active || !voters.contains(&node.0) {
        return None;
    }

    let staying: BTreeSet<u64> = voters.iter().copied().filter(|id| may_vote(*id)).collect();
    if staying.is_empty() {
        // This is the last voter. That is fine if another node is up, because it gets a vote first.
        let mut others = map.nodes.iter().filter(|other| other.state == NodeState::Active);
        let next = others.any(|other| other.id != node && up.contains(&other.id.0));
        if next {
            return None;
        }

        let mut demoted = map.nodes.iter().filter(|other| other.state == NodeState::NonVoter);
        let remedy = match demoted.find(|other| up.contains(&other.id.0)) {
            Some(other) => {
                format!("run 'quorate node-ctl promote {}'", shell::operand(&other.name))
            }
            None => "start another node".to_owned(),
        };
        return Some(format!("{} is the only voter that is up; help: {remedy} first", asked.name));
    }
    if majority(&staying, up) {
        return None;
    }

    let down = |other: &&Node| staying.contains(&other.id.0) && !up.contains(&other.id.0);
    let down: Vec<&str> = map.nodes.iter().filter(down).map(|node| &node.name[..]).collect();
    let first = down.first()?;
    let names = down.join(" and ");
    let are = if down.len() == 1 { "is" } else { "are" };
    Some(format!(
        "{names} {are} down, and without {} too few voting nodes would be up; help: start {first}, \
         or remove it first with 'quorate node-ctl remove {}'",
        asked.name,
        shell::arguments(&[first], "--yes")
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn map(states: &[NodeState]) -> ClusterMap {
        let nodes = states.iter().zip(1..).map(|(state, id)| Node {
            id: NodeId(id),
            name: format!("n{id}"),
            addr: format!("host:{id}"),
            zone: None,
            state: *state,
            instance: u128::from(id),
        });
        ClusterMap { nodes: nodes.collect(), ..ClusterMap::default() }
    }

    const A: NodeState = NodeState::Active;

    fn refused(states: &[NodeState], voters: &[u64], node: u64, up: &[u64]) -> Option<String> {
        let set = |ids: &[u64]| ids.iter().copied().collect();
        refusal(&map(states), &set(voters), NodeId(node), &set(up))
    }

    #[test]
    fn a_vote_is_kept_while_those_that_stay_have_no_majority_and_the_dead_node_is_named() {
        let why = refused(&[A; 3], &[1, 2, 3], 2, &[1, 2]).unwrap();
        assert!(why.starts_with("n3 is down"), "{why}");
        assert!(why.ends_with("'quorate node-ctl remove n3 --yes'"), "{why}");
        assert_eq!(refused(&[A; 3], &[1, 2, 3], 3, &[1, 2]), None, "the dead one");
        assert_eq!(refused(&[A; 3], &[1, 2, 3], 2, &[1, 2, 3]), None);
        assert_eq!(refused(&[A; 4], &[1, 2, 3, 4], 4, &[1, 2, 4]), None);
        let why = refused(&[A; 5], &[1, 2, 3, 4, 5], 3, &[1, 2, 3]).unwrap();
        assert!(why.starts_with("n4 and n5 are down"), "{why}");
        // The order that it names works.
        assert_eq!(refused(&[A; 5], &[1, 2, 3, 4, 5], 4, &[1, 2, 3]), None);
        let gone = [A, A, A, NodeState::Removed, A];
        assert_eq!(refused(&gone, &[1, 2, 3, 5], 3, &[1, 2, 3]), None);
    }

    #[test]
    fn who_is_about_to_lose_its_vote_counts_as_gone() {
        let leaving = [A, NodeState::Removed, A, A];
        assert!(refused(&leaving, &[1, 2, 3, 4], 4, &[1, 2, 4]).is_some(), "n1 and n3 stay");
        assert_eq!(refused(&leaving, &[1, 2, 3, 4], 2, &[1]), None, "asked for again");
    }

    #[test]
    fn who_has_no_vote_may_go_and_the_only_voter_needs_a_successor() {
        assert_eq!(refused(&[A; 3], &[1, 2], 3, &[1]), None);
        assert_eq!(refused(&[A; 2], &[1], 1, &[1, 2]), None);
        assert!(refused(&[A; 2], &[1], 1, &[1]).is_some());
        let why = refused(&[A, NodeState::NonVoter], &[1], 1, &[1, 2]).unwrap();
        assert!(why.contains("'quorate node-ctl promote n2'"), "{why}");
    }
}
