//! Tests of the ranking rules, and of the rate limit on hedges and probes.

use super::*;

const NODE: NodeId = NodeId(1);
const MS: Duration = Duration::from_millis(1);

/// Ranks nodes from their probe results, given as (round trip, sync time, blocked read time) in ms.
fn ranks(nodes: &[(u32, u32, u32)]) -> Vec<HealthRank> {
    let found: Vec<_> = nodes
        .iter()
        .map(|&(took, sync_ms, blocked_read_ms)| {
            let vitals = Vitals { sync_ms, blocked_read_ms, ..Vitals::default() };
            (NODE, ProbeFinding { took: MS * took, vitals, ..ProbeFinding::default() })
        })
        .collect();
    let usual = ProbeFinding::usual(&found, found.len()).unwrap();
    found.iter().map(|(_, finding)| finding.rank(&usual)).collect()
}

#[test]
fn a_node_is_sick_only_in_comparison_with_the_others() {
    use HealthRank::{Slow, Stalled, Well};
    assert_eq!(ranks(&[(1, 500, 0), (1, 4, 0), (1, 9, 0)]), [Slow, Well, Well]);
    assert_eq!(ranks(&[(1, 5, 200), (400, 4, 0), (1, 9, 0)]), [Stalled, Stalled, Well]);
    assert_eq!(ranks(&[(1, 5, 0), (400, 5, 0)]), [Well, Stalled]);
    assert_eq!(ranks(&[(900, 5_000, 3_000)]), [Well], "a single node");
    assert_eq!(ranks(&[(1, 900, 300), (1, 500, 700), (1, 700, 0)]), [Well; 3], "one slow store");
    assert_eq!(ranks(&[(1, 5, 0), (180, 5, 0), (250, 5, 0)]), [Well; 3], "three regions");
    assert!(ProbeFinding::usual(&[(NODE, ProbeFinding::default())], 3).is_none());
}

#[test]
fn a_sick_node_needs_two_good_probes_and_an_idle_client_sends_none() {
    let mut ranking = HealthRanking::default();
    let now = Instant::now();
    ranking.demote(NODE, HealthRank::Stalled, now);
    ranking.demote(NODE, HealthRank::Doubted, now);
    ranking.requested(now + FIRST_PAUSE / 2);
    assert_eq!((ranking.rank(NODE), ranking.wanted.len()), (HealthRank::Stalled, 0));
    let later = now + LONGEST_PAUSE * 100;
    for _ in 0..10 {
        ranking.requested(later);
    }
    assert_eq!(ranking.wanted, [NODE]);
    for rank in [HealthRank::Doubted, HealthRank::Well] {
        ranking.promote(NODE, HealthRank::Well, later);
        assert_eq!(ranking.rank(NODE), rank);
    }
}

#[test]
fn a_node_with_a_narrow_link_stays_doubted_for_a_while_although_its_probes_are_good() {
    for (downloaded, rank) in [(0, HealthRank::Well), (5_000, HealthRank::Doubted)] {
        let mut ranking = HealthRanking::default();
        let now = Instant::now();
        ranking.compared(NODE, 1, HealthRank::Stalled, downloaded, now);
        ranking.demote(NODE, HealthRank::Stalled, now);
        for step in 1..4 {
            ranking.promote(NODE, HealthRank::Well, now + FIRST_PAUSE * step);
        }
        assert_eq!(ranking.rank(NODE), rank);
        ranking.promote(NODE, HealthRank::Well, now + LONGEST_PAUSE);
        assert_eq!(ranking.rank(NODE), HealthRank::Well);
    }
}

#[test]
fn hedges_and_probes_add_less_than_a_twentieth_when_every_request_is_late() {
    let mut ranking = HealthRanking::default();
    let begun = Instant::now();
    let mut extra = 0;
    for request in 0..10_000 {
        let now = begun + MS * 10 * request;
        ranking.requested(now);
        extra += u32::from(ranking.try_hedge(NODE, now));
        ranking.suspect(NODE, MS, now);
        if ranking.wanted.pop().is_some() {
            ranking.spend_probe();
            extra += 1;
        }
    }
    assert!((200..500).contains(&extra), "{extra}");
}

#[test]
fn a_client_that_earns_nothing_still_probes() {
    let mut ranking = HealthRanking::default();
    let begun = Instant::now();
    for _ in 0..1_000 {
        ranking.spend_probe();
    }
    for step in 0..120 {
        ranking.suspect(NODE, MS, begun + MS * 100 * step);
    }
    assert_eq!(ranking.wanted.len(), 3);
}
