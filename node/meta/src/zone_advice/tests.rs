//! Tests that the advice on zones appears exactly when a command helps.

use proptest::prelude::*;

use super::*;

/// Nodes in these zones, one letter for each. A capital letter is a demoted node, and a dot is a
/// node without a zone.
fn map(zones: &str) -> ClusterMap {
    let nodes = zones.chars().zip(1..).map(|(zone, id)| Node {
        id: NodeId(id),
        name: format!("n{id}"),
        addr: format!("host:{id}"),
        zone: (zone != '.').then(|| zone.to_lowercase().to_string()),
        state: if zone.is_uppercase() { NodeState::NonVoter } else { NodeState::Active },
        instance: u128::from(id),
    });
    ClusterMap { nodes: nodes.collect(), ..ClusterMap::default() }
}

/// The advice while the first nodes that may vote have the votes, and the first of them leads.
fn advice(zones: &str, max_voters: usize) -> Option<String> {
    let map = map(zones);
    let eligible = map.nodes.iter().filter(|node| may_vote(node));
    let voters: BTreeSet<NodeId> = eligible.map(|node| node.id).take(max_voters).collect();
    let leader = *voters.first().unwrap();
    zone_risk(&map, &VoterConfig { voters, leader, max_voters })
}

/// The zones after the commands of an advice have run.
fn after_following(zones: &str, advice: &str) -> String {
    let change = |(zone, id): (char, u64)| {
        if advice.contains(&format!("'quorate node-ctl promote n{id}'")) {
            zone.to_ascii_lowercase()
        } else if advice.contains(&format!("'quorate node-ctl demote n{id}'")) {
            zone.to_ascii_uppercase()
        } else {
            zone
        }
    };
    zones.chars().zip(1..).map(change).collect()
}

#[test]
fn the_advice_names_the_zone_and_the_fewest_commands() {
    let expected = "without zone a, which has 2 of 4 votes, the cluster would have no leader: \
                    run 'quorate node-ctl demote n2'";
    assert_eq!(advice("aabc", 5).unwrap(), expected);

    let followed = |zones| after_following(zones, &advice(zones, 5).unwrap());
    assert_eq!(followed("aaaabc"), "aAAAbc");
    assert_eq!(followed("aabBc"), "aabbc");
    assert_eq!(followed("aaabbCC"), "aaabbcC");
    assert_eq!(followed("aabC"), "aAbc");
}

#[test]
fn there_is_no_advice_if_the_leader_spreads_the_votes_or_if_nothing_helps() {
    for zones in ["abc", "aaabbcc", "aaaaabbbbbccccc", "aabc.", "aaabb", "aab.", "....."] {
        assert_eq!(advice(zones, 5), None, "{zones}");
    }
    assert_eq!(advice("abc", 1), None);
    assert_eq!(advice("abc", 2), None);
}

#[test]
fn promotions_are_named_exactly_if_they_raise_the_voters_to_three() {
    let expected = "the cluster has only 2 voters, so it would have no leader if a voter failed: \
                    run 'quorate node-ctl promote n2'";
    assert_eq!(too_few_voters(&map("aAb"), 5).unwrap(), expected);

    let followed = |zones| after_following(zones, &too_few_voters(&map(zones), 3).unwrap());
    assert_eq!(followed("..A"), "..a");
    assert_eq!(followed("aAA"), "aaa");
    assert_eq!(followed("aABBC"), "aAbBc");

    for (zones, max_voters) in [("abc", 5), ("aaaA", 5), ("ab", 5), ("aB", 5), ("abC", 2)] {
        assert_eq!(too_few_voters(&map(zones), max_voters), None, "{zones}");
    }

    let mut map = map("abC");
    let draining = quorate_protocol::map::Draining { node: NodeId(3), leave: false };
    std::sync::Arc::make_mut(&mut map.wishes).draining.push(draining);
    assert_eq!(too_few_voters(&map, 5), None);
}

#[test]
fn a_shard_gets_the_remedy_that_its_zones_allow() {
    let remedy = |zones: &str, owners: &[u64]| {
        let owners: Vec<NodeId> = owners.iter().copied().map(NodeId).collect();
        shard_risk(&map(zones), &owners).map(|risk| risk.remedy)
    };
    assert_eq!(remedy("aabc", &[1, 3, 4]), None);
    assert_eq!(remedy("aabc", &[1, 2, 3]), Some(ShardRemedy::Rebalance));
    assert_eq!(remedy("aabbcc", &[1, 2, 3, 4, 5]), None);
    assert_eq!(remedy("aabbcc", &[1, 2, 3, 5]), Some(ShardRemedy::Replication(5)));
    assert_eq!(remedy("aaabc", &[1, 2, 3, 4, 5]), Some(ShardRemedy::Replication(3)));

    // No shard can move to a disk that is nearly full.
    let mut map = map("aabc");
    std::sync::Arc::make_mut(&mut map.wishes).nearly_full.push(NodeId(4));
    assert!(shard_risk(&map, &[NodeId(1), NodeId(2), NodeId(3)]).is_none());
}

proptest! {
    #[test]
    fn after_the_advice_every_choice_of_the_leader_keeps_a_majority_without_any_zone(
        zones in "a[bB][cC][abcdABCD]{0,6}",
        max_voters in 3usize..8,
    ) {
        let zones = match advice(&zones, max_voters) {
            Some(advice) => after_following(&zones, &advice),
            None => zones,
        };
        prop_assert_eq!(advice(&zones, max_voters), None);

        // The leader's swaps end at a choice whose fullest zone is as small as possible.
        let eligible: Vec<char> = zones.chars().filter(char::is_ascii_lowercase).collect();
        let votes = max_voters.min(eligible.len());
        let choices = (0u32..1 << eligible.len()).filter(|bits| bits.count_ones() as usize == votes);
        let fullest = |bits: u32| {
            let chosen = (0..eligible.len()).filter(|at| bits & (1 << at) != 0);
            let in_zone = |zone| chosen.clone().filter(|at| eligible[*at] == zone).count();
            ('a'..='d').map(in_zone).max().unwrap()
        };
        prop_assert!(2 * choices.map(fullest).min().unwrap() < votes, "{}", zones);
    }
}
