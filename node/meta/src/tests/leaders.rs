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
            let voters: Vec<u64> = other.membership().unwrap().voter_ids().collect();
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

/// The announcement of a handover overrides the lease, but not the comparison of logs.
#[tokio::test(start_paused = true)]
async fn an_announced_vote_is_taken_and_grants_nothing_to_a_shorter_log() {
    use command::TermVote;
    use message::{AppendAnswer, PeerError, VoteMessage};
    use quorate_protocol::encoding::{from_bytes, to_vec};

    let cluster = Cluster::start(3, MetaConfig::default()).await;
    let index = cluster.propose(database("one")).await.index;
    cluster.same_everywhere(index).await;
    cluster.net.cut.lock().unwrap().extend([1, 2, 3]);
    let term = cluster.leader().unwrap().term();
    let vote = TermVote::new(term + 1, 3);

    // Node 1 leads, and node 2 holds its lease.
    for meta in &cluster.metas()[..2] {
        let announce = async |vote| -> Result<AppendAnswer, PeerError> {
            let request = to_vec(&message::announcement(vote)).unwrap();
            from_bytes(&meta.serve(RaftOp::Append, &request).await.unwrap()).unwrap()
        };
        let is_granted = async |last_log_id| {
            let request = to_vec(&VoteMessage { vote, last_log_id }).unwrap();
            let answer: Result<openraft::raft::VoteResponse<Types>, PeerError> =
                from_bytes(&meta.serve(RaftOp::Vote, &request).await.unwrap()).unwrap();
            answer.unwrap().vote_granted
        };
        let last = meta.store().unwrap().record_cache.get().last.unwrap();
        assert!(!is_granted(last).await, "the lease lasts");

        assert_eq!(announce(vote).await, Ok(AppendAnswer::Conflict));
        assert_eq!(meta.store().unwrap().get(log::VOTE_KEY).unwrap(), Some(vote));
        assert_eq!(announce(TermVote::new(term, 3)).await, Ok(AppendAnswer::HigherVote(vote)));

        let shorter = last.map(|id| command::LogId::new(id.leader_id, id.index - 1));
        assert!(!is_granted(shorter).await);
        assert!(is_granted(last).await);
        assert_eq!(meta.leads(), None);
        assert_eq!(meta.failure(), None);
    }
}

/// For one election timeout, openraft refuses what this node does not refuse yet.
#[tokio::test(start_paused = true)]
async fn a_change_waits_while_no_majority_has_confirmed_the_leader_lately() {
    let cluster = Cluster::start(3, MetaConfig::default()).await;
    let leader = cluster.leader().unwrap();
    let timers = leader.raft.get().unwrap().1.runtime_config();
    timers.tick(false);
    tokio::time::sleep(Duration::from_millis(1_600)).await;

    let resume = async {
        tokio::time::sleep(Duration::from_millis(300)).await;
        timers.tick(true);
    };
    let (proposed, ()) = tokio::join!(biased; leader.propose(database("late"), soon()), resume);
    assert_eq!(proposed.unwrap().outcome, Outcome::Database(DatabaseId(1)));
}

#[tokio::test(start_paused = true)]
async fn a_former_leader_needs_a_new_election_after_a_restart() {
    let mut cluster = Cluster::start(3, MetaConfig::default()).await;
    let term = cluster.leader().unwrap().term();
    cluster.kill(1);
    let back = cluster.restart(1).await;
    tokio::time::sleep(Duration::from_millis(500)).await;
    assert_eq!((back.leads(), back.known_leader(), back.term()), (None, None, term));

    until("a leader", || cluster.leader().is_some()).await;
    assert!(cluster.leader().unwrap().term() > term);
}

#[tokio::test(start_paused = true)]
async fn a_shutdown_closes_the_store_while_entries_are_on_their_way() {
    let cluster = Cluster::start(3, MetaConfig::default()).await;
    let leader = cluster.leader().unwrap();
    cluster.net.slow_ms.store(25_000, std::sync::atomic::Ordering::Relaxed);
    let policy = quorate_protocol::id::PolicyId(99);
    let long = Change::CreateGroups { policy, times: vec![i64::MIN; 100] };
    let pending = leader.propose(long, Instant::now() + Duration::from_secs(1)).await;
    assert!(matches!(pending, Err(MetaError::Deadline)), "{pending:?}");

    let is_closed = leader.store().unwrap().close();
    leader.shutdown().await;
    assert!(is_closed());
    assert_eq!(leader.failure(), None);
}
