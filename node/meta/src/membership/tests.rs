//! Tests of the leader's choice of the next change of members.

use proptest::prelude::*;

use super::*;
use crate::command::{LeaderId, LogId};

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

fn members(voters: &[&[u64]], all: &[u64]) -> RaftMembership {
    let configs = voters.iter().map(|ids| ids.iter().copied().collect());
    let nodes: BTreeMap<u64, BasicNode> =
        all.iter().map(|id| (*id, BasicNode::default())).collect();
    let at = LogId::new(LeaderId { term: 1, node_id: 1 }, 10);
    RaftMembership::new(Some(at), openraft::Membership::new(configs.collect(), nodes).unwrap())
}

fn step(
    states: &[NodeState],
    members: &RaftMembership,
    matched: &[(u64, u64)],
) -> Option<MembershipStep> {
    step_while(&[1, 2, 3, 4, 5], states, members, matched)
}

/// With these nodes up, of which node 1 leads.
fn step_while(
    up: &[u64],
    states: &[NodeState],
    members: &RaftMembership,
    matched: &[(u64, u64)],
) -> Option<MembershipStep> {
    let matched = matched.iter().copied().collect();
    let up = up.iter().copied().collect();
    let progress = ReplicationProgress { leader: 1, last_index: 20, matched, up };
    next_step(&map(states), members, &progress, 3)
}

const A: NodeState = NodeState::Active;
const R: NodeState = NodeState::Removed;

#[test]
fn a_new_node_follows_first_and_votes_when_it_has_caught_up() {
    let one = members(&[&[1]], &[1]);
    assert_eq!(step(&[A, A], &one, &[]), Some(MembershipStep::AddLearner(2, "host:2".to_owned())));
    let following = members(&[&[1]], &[1, 2]);
    assert_eq!(step(&[A, A], &following, &[]), Some(MembershipStep::Wait));
    assert_eq!(step(&[A, A], &following, &[(2, 9)]), Some(MembershipStep::Wait));
    assert_eq!(step(&[A, A], &following, &[(2, 10)]), Some(MembershipStep::Promote(2)));
}

#[test]
fn nodes_are_on_their_way_until_they_follow_and_vote_if_they_may() {
    let unsettled = |states: &[NodeState], members| unsettled(&map(states), &members, 3);
    assert_eq!(unsettled(&[A, A, A], members(&[&[1]], &[1, 2])), [NodeId(2), NodeId(3)]);
    assert_eq!(unsettled(&[A, A], members(&[&[1], &[1, 2]], &[1, 2])), [NodeId(2)], "joint");
    assert_eq!(unsettled(&[A, A, R], members(&[&[1, 2]], &[1, 2])), []);
    assert_eq!(unsettled(&[A, NodeState::NonVoter], members(&[&[1]], &[1, 2])), []);
    assert_eq!(unsettled(&[A, A, A, A], members(&[&[1, 2, 3]], &[1, 2, 3, 4])), [], "enough");
    assert_eq!(unsettled(&[A, A, A, A], members(&[&[1, 2, 3]], &[1, 2, 3])), [NodeId(4)]);
}

#[test]
fn a_silent_learner_does_not_hold_up_the_next() {
    let following = members(&[&[1]], &[1, 2, 3]);
    assert_eq!(step(&[A, A, A], &following, &[(3, 20)]), Some(MembershipStep::Promote(3)));
}

#[test]
fn voters_are_limited() {
    let full = members(&[&[1, 2, 3]], &[1, 2, 3, 4]);
    assert_eq!(step(&[A, A, A, A], &full, &[(4, 20)]), None);
}

#[test]
fn who_has_left_is_dropped_but_never_the_last_voter() {
    let three = members(&[&[1, 2]], &[1, 2, 3]);
    assert_eq!(step(&[A, R, A], &three, &[(3, 20)]), Some(MembershipStep::RemoveVoter(2)));
    assert_eq!(step(&[A, A, R], &three, &[]), Some(MembershipStep::RemoveLearner(3)));
    assert_eq!(step(&[R], &members(&[&[1]], &[1]), &[]), None);
}

#[test]
fn a_demoted_node_follows_without_a_vote_until_it_is_promoted() {
    const N: NodeState = NodeState::NonVoter;
    let two = members(&[&[1, 2]], &[1, 2]);
    assert_eq!(step(&[A, N], &two, &[(2, 20)]), Some(MembershipStep::Demote(2)));
    let one = members(&[&[1]], &[1, 2]);
    assert_eq!(step(&[A, N], &one, &[(2, 20)]), None);
    assert_eq!(step(&[A, A], &one, &[(2, 20)]), Some(MembershipStep::Promote(2)));
    assert_eq!(step(&[N, N], &one, &[(2, 20)]), None, "never the last voter");
    let alone = members(&[&[1]], &[1]);
    assert_eq!(
        step(&[A, N], &alone, &[]),
        Some(MembershipStep::AddLearner(2, "host:2".to_owned()))
    );
}

#[test]
fn an_unfinished_change_is_finished_and_strangers_are_left_alone() {
    let joint = members(&[&[1], &[1, 2]], &[1, 2]);
    let both = BTreeSet::from([1, 2]);
    assert_eq!(step(&[A, A], &joint, &[]), Some(MembershipStep::LeaveJoint(both)));
    assert_eq!(step(&[], &members(&[&[1]], &[1]), &[]), None);
}

#[test]
fn a_change_that_lost_its_new_majority_is_taken_back() {
    let joint = members(&[&[1, 2, 3], &[1, 2]], &[1, 2, 3]);
    let states = [A, A, R];
    let old = BTreeSet::from([1, 2, 3]);
    assert_eq!(step_while(&[1, 3], &states, &joint, &[]), Some(MembershipStep::LeaveJoint(old)));
    assert_eq!(step_while(&[1], &states, &joint, &[]), Some(MembershipStep::Wait));
}

#[test]
fn dead_voters_go_first_and_nobody_goes_without_a_majority_that_stays() {
    let three = members(&[&[1, 2, 3]], &[1, 2, 3]);
    assert_eq!(step_while(&[1, 2], &[A, R, R], &three, &[]), Some(MembershipStep::RemoveVoter(3)));
    let two = members(&[&[1, 2]], &[1, 2]);
    assert_eq!(step_while(&[1, 2], &[A, R, R], &two, &[]), Some(MembershipStep::RemoveVoter(2)));
    // What an earlier version has let through waits for n3, or for its removal.
    assert_eq!(step_while(&[1, 2], &[A, R, A], &three, &[]), Some(MembershipStep::Wait));
    assert_eq!(
        step_while(&[1, 2], &[A, NodeState::NonVoter, A], &three, &[]),
        Some(MembershipStep::Wait)
    );
    assert_eq!(
        step_while(&[1, 2, 3], &[A, R, A], &three, &[]),
        Some(MembershipStep::RemoveVoter(2))
    );
}

#[test]
fn a_node_that_is_down_gets_no_vote() {
    let following = members(&[&[1]], &[1, 2]);
    assert_eq!(step_while(&[1], &[A, A], &following, &[(2, 20)]), Some(MembershipStep::Wait));
}

#[test]
fn a_leader_that_loses_its_vote_hands_over_first_and_goes_last() {
    let three = members(&[&[1, 2, 3]], &[1, 2, 3]);
    assert_eq!(step(&[R, A, A], &three, &[]), Some(MembershipStep::HandOver));
    assert_eq!(step(&[NodeState::NonVoter, A, A], &three, &[]), Some(MembershipStep::HandOver));
    assert_eq!(step(&[R, R, A], &three, &[]), Some(MembershipStep::RemoveVoter(2)));
    // An earlier leader has begun it.
    let joint = members(&[&[1, 2], &[2]], &[1, 2]);
    assert_eq!(step(&[R, A], &joint, &[]), Some(MembershipStep::HandOver));
}

/// Nodes in these zones, one letter for each. A capital letter is a demoted node, and a dot is a
/// node without a zone.
fn zoned(zones: &str) -> ClusterMap {
    let state = |zone: char| if zone.is_uppercase() { NodeState::NonVoter } else { A };
    let mut map = map(&zones.chars().map(state).collect::<Vec<_>>());
    for (node, zone) in map.nodes.iter_mut().zip(zones.chars()) {
        node.zone = (zone != '.').then(|| zone.to_lowercase().to_string());
    }
    map
}

/// The next step towards five voters, while node 1 leads and all nodes have caught up.
fn zoned_step(zones: &str, voters: &[u64], down: &[u64]) -> Option<MembershipStep> {
    let all: Vec<u64> = (1..=zones.len() as u64).collect();
    let matched = all.iter().map(|id| (*id, 20)).collect();
    let up = all.iter().copied().filter(|id| !down.contains(id)).collect();
    let progress = ReplicationProgress { leader: 1, last_index: 20, matched, up };
    next_step(&zoned(zones), &members(&[voters], &all), &progress, 5)
}

#[test]
fn a_free_vote_goes_to_the_zone_with_the_fewest() {
    assert_eq!(zoned_step("aaabbcc", &[1, 2, 4], &[]), Some(MembershipStep::Promote(6)));
    assert_eq!(zoned_step("aaabbcc", &[1, 2, 4, 6], &[]), Some(MembershipStep::Promote(5)));
    assert_eq!(zoned_step(".......", &[1, 2, 4], &[]), Some(MembershipStep::Promote(3)));
}

#[test]
fn a_vote_is_swapped_only_while_all_voters_are_up_and_never_to_a_demoted_node() {
    let first = [1, 2, 3, 4, 5];
    let swap = |voters: [u64; 5]| Some(MembershipStep::Swap(voters.into()));
    assert_eq!(zoned_step("aaabbcc", &first, &[]), swap([1, 2, 4, 5, 6]));
    assert_eq!(zoned_step("aaabbcc", &first, &[6]), swap([1, 2, 4, 5, 7]));
    assert_eq!(zoned_step("aaabbCc", &first, &[]), swap([1, 2, 4, 5, 7]));

    assert_eq!(zoned_step("aaabbcc", &first, &[5]), None);
    assert_eq!(zoned_step("aaabbcc", &first, &[6, 7]), None);
    assert_eq!(zoned_step("aaabbCC", &first, &[]), None);
    assert_eq!(zoned_step(".......", &first, &[]), None);
}

#[test]
fn the_learner_of_a_swap_is_awaited_until_the_swap_has_ended() {
    let all = [1, 2, 3, 4, 5, 6];
    let incoming = |voters: &[&[u64]]| incoming_voter(&zoned("aaabbc"), &members(voters, &all), 1);
    assert_eq!(incoming(&[&[1, 2, 3, 4, 5]]), Some(NodeId(6)));
    assert_eq!(incoming(&[&[1, 2, 3, 4, 5], &[1, 2, 4, 5, 6]]), Some(NodeId(6)));
    assert_eq!(incoming(&[&[1, 2, 4, 5, 6]]), None);
}

proptest! {
    #[test]
    fn swaps_keep_the_leader_and_the_number_of_votes_and_end_at_the_best_spread(
        zones in "[abcd.]{5}[abcdAB.]{0,7}",
    ) {
        let mut voters = vec![1, 2, 3, 4, 5];
        for _ in 0..voters.len() {
            if let Some(MembershipStep::Swap(next)) = zoned_step(&zones, &voters, &[]) {
                prop_assert!(next.len() == 5 && next.contains(&1));
                voters = next.into_iter().collect();
            }
        }
        prop_assert_eq!(zoned_step(&zones, &voters, &[]), None);

        // No other choice of five nodes has fewer in its fullest zone.
        let zone_of = |id: u64| zones.as_bytes()[id as usize - 1];
        let fullest = |ids: &[u64]| {
            let in_zone = |zone| ids.iter().filter(|id| zone_of(**id) == zone).count();
            b"abcd".iter().copied().map(in_zone).fold(1, usize::max)
        };
        let eligible: Vec<u64> =
            (1..=zones.len() as u64).filter(|id| !zone_of(*id).is_ascii_uppercase()).collect();
        prop_assert!(voters.iter().all(|voter| eligible.contains(voter)));
        for bits in (0u32..1 << eligible.len()).filter(|bits| bits.count_ones() == 5) {
            let chosen = (0..eligible.len()).filter(|at| bits & (1 << at) != 0);
            let chosen: Vec<u64> = chosen.map(|at| eligible[at]).collect();
            prop_assert!(fullest(&voters) <= fullest(&chosen), "{:?} beats {:?}", chosen, voters);
        }
    }
}
