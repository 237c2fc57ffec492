//! How a lead ends: by a handover, or because no majority confirms it.

use super::*;

#[tokio::test(start_paused = true)]
async fn a_leader_hands_over_within_some_round_trips_and_nothing_that_is_proposed_fails() {
    let cluster = Cluster::start(3, MetaConfig::default()).await;
    until("a leader", || cluster.leader().is_some()).await;
    let mut terms = Terms::default();
    for round in 0..40 {
        terms.look(&cluster);
        let old = cluster.leader().unwrap();
        let proposed: Vec<_> = (0..10)
            .map(|n| {
                let old = Arc::clone(&old);
                tokio::spawn(async move {
                    tokio::time::sleep(Duration::from_micros(n * 700)).await;
                    old.propose(database(&format!("d{round}-{n}")), soon()).await
                })
            })
            .collect();
        tokio::time::sleep(Duration::from_millis(round % 5)).await;

        let begun = Instant::now();
        old.hand_over().await;
        let took = begun.elapsed();
        assert!(took < Duration::from_millis(30), "{took:?}");

        terms.look(&cluster);
        let new = cluster.leader().unwrap();
        assert_ne!(id_of(&new), id_of(&old));
        for proposed in proposed {
            match proposed.await.unwrap() {
                Ok(proposed) => assert!(matches!(proposed.outcome, Outcome::Database(_))),
                Err(MetaError::Forward { leader }) => assert_eq!(leader.id.0, id_of(&new)),
                Err(error) => panic!("{error}"),
            }
        }

        let next = cluster.propose(database(&format!("d{round}"))).await;
        cluster.same_everywhere(next.index).await;
        // Also right after another one.
        tokio::time::sleep(Duration::from_millis(round * 97 % 2_000)).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_handover_that_fails_takes_a_bounded_moment() {
    let config = MetaConfig::default();
    let limit = Duration::from_millis(config.handover_ms + config.election_timeout_ms);
    let cluster = Cluster::start(3, config).await;
    until("a leader", || cluster.leader().is_some()).await;
    let old = cluster.leader().unwrap();
    let others =
        cluster.metas().into_iter().map(|meta| id_of(&meta)).filter(|id| *id != id_of(&old));
    let others: Vec<u64> = others.collect();
    for cut in [1, 2] {
        cluster.net.cut.lock().unwrap().extend(&others[..cut]);
        let begun = Instant::now();
        old.hand_over().await;
        assert!(begun.elapsed() <= limit, "{:?}", begun.elapsed());
        assert!(old.leads().is_some(), "nobody else could");
        cluster.net.cut.lock().unwrap().clear();
        tokio::time::sleep(Duration::from_secs(5)).await;
    }
}

/// The last entry that says so must not be on the node that leaves alone.
#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn a_leader_that_leaves_a_group_of_two_takes_no_configuration_along() {
    for cut_after in 0..24 {
        let cluster = Cluster::start(2, MetaConfig::default()).await;
        until("a leader", || cluster.leader().is_some()).await;
        let old = cluster.leader().unwrap();
        let node = NodeId(id_of(&old));
        let left = old.propose(Change::LeaveNode { node }, soon()).await.unwrap();
        assert_eq!(left.outcome, Outcome::Done);
        tokio::time::sleep(Duration::from_micros(cut_after * 500)).await;
        cluster.net.cut.lock().unwrap().insert(node.0);
        tokio::time::sleep(Duration::from_secs(10)).await;
        cluster.net.cut.lock().unwrap().clear();
        let other = cluster.metas().into_iter().find(|meta| id_of(meta) != node.0).unwrap();
        let alone = || {
            let metrics = other.raft.get().unwrap().1.metrics();
            let voters: Vec<u64> = metrics.borrow().membership_config.voter_ids().collect();
            other.leads().is_some() && voters == [id_of(&other)]
        };
        until(&format!("cut off after {cut_after} half milliseconds"), alone).await;
        other.propose(database("alone"), soon()).await.unwrap();
        assert_eq!(other.voters().await, Some(vec![NodeId(id_of(&other))]));
    }
}

#[tokio::test(start_paused = true)]
async fn a_leader_that_is_cut_off_steps_down_and_follows_when_it_is_back() {
    let cluster = Cluster::start(3, MetaConfig::default()).await;
    let old = cluster.leader().unwrap();
    cluster.net.cut.lock().unwrap().insert(id_of(&old));
    tokio::time::sleep(Duration::from_secs(6)).await;
    assert_eq!(old.leads(), None);
    assert!(old.leader().is_none() && old.failure().is_none());
    tokio::time::sleep(Duration::from_secs(30)).await;
    let new = cluster.leader().unwrap();
    let term = new.leads();
    cluster.net.cut.lock().unwrap().clear();
    let proposed = cluster.propose(database("afterwards")).await;
    cluster.same_everywhere(proposed.index).await;
    assert_eq!(new.leads(), term, "the return has caused an election");
}

/// Node 2 helps node 3 to commit, loses its metadata, and then reaches only the former leader.
#[tokio::test(start_paused = true)]
async fn a_former_leader_commits_nothing_with_a_voter_that_has_forgotten_the_election() {
    let mut cluster = Cluster::start(3, MetaConfig::default()).await;
    let old = cluster.leader().unwrap();
    assert_eq!(id_of(&old), 1);
    cluster.net.torn.lock().unwrap().extend([(1, 2), (1, 3)]);
    until("another leader", || cluster.leader().is_some_and(|new| id_of(&new) != 1)).await;
    cluster.propose(database("first")).await;
    tokio::time::sleep(Duration::from_secs(3)).await;

    cluster.kill(2);
    let _lost = cluster.dirs.remove(&2);
    let forgetful = cluster.open(2).await;
    // The node refuses votes before they reach its metadata. Here, the network drops them.
    cluster.net.no_votes.lock().unwrap().insert(2);
    forgetful.hold_elections(true);
    *cluster.net.torn.lock().unwrap() = [(1, 3), (2, 3)].into();
    forgetful.start(NodeId(2)).await.unwrap();
    for _ in 0..10 {
        let second = old.propose(database("second"), soon()).await;
        assert!(second.is_err(), "a second history: {second:?}");
        tokio::time::sleep(Duration::from_secs(2)).await;
    }

    cluster.net.torn.lock().unwrap().clear();
    let proposed = cluster.propose(database("third")).await;
    cluster.same_everywhere(proposed.index).await;
    assert!(
        old.map().database_named("first").is_some() && old.map().database_named("second").is_none()
    );
}
