//! Votes on metadata that are handed over, refused to be taken away, or needed until the others
//! have agreed to go on without them.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use quorate_client::{Client, Error, WriteOptions, admin::Wish};
use quorate_protocol::{change::Change, code::Code, id::NodeId, point::Point};
use quorate_tests::harness::{
    cluster::Cluster,
    disk::Keep,
    history::Ledger,
    limit::{simulated, soak},
    load::{EPOCH, write},
    observe::{TIME_LIMIT, create_database, exports, leader, statuses, wait_for, wait_healthy},
};
use tokio::time::{Instant, sleep, timeout};

const ONE: NodeId = NodeId(1);
const TWO: NodeId = NodeId(2);
const THREE: NodeId = NodeId(3);

/// The longest that metadata may be away while nodes are restarted one after the other.
const AWAY: Duration = Duration::from_millis(500);

/// Writes one point after the other, each into a group that nobody has made: it takes a command.
/// Returns how long the slowest took.
async fn write_new_groups(client: Client, ledger: Arc<Ledger>, stop: Arc<AtomicBool>) -> Duration {
    let mut longest = Duration::ZERO;
    let week = 7 * 24 * 3_600 * 1_000_000_000;
    for n in 1.. {
        if stop.load(Ordering::Relaxed) {
            break;
        }
        let point = Point::builder("cpu").tag("host", "old").field("usage", 1.0);
        let point = point.at(EPOCH - n * week).unwrap();
        let begun = Instant::now();
        write(&client, "db", &[point], &WriteOptions::default(), &ledger).await.unwrap();
        longest = longest.max(begun.elapsed());
        sleep(Duration::from_millis(20)).await;
    }
    longest
}

#[test]
#[ignore = "slow"]
fn a_rolling_restart_has_metadata_away_for_half_a_second_at_most() {
    simulated(async {
        let mut cluster = Cluster::simulated(3, 571).await;
        let client = cluster.client().await;
        let writes = cluster.client().await;
        create_database(&client, "db", 3).await;

        let ledger = Arc::new(Ledger::new());
        let stop = Arc::new(AtomicBool::new(false));
        let writer = tokio::spawn(write_new_groups(writes, Arc::clone(&ledger), Arc::clone(&stop)));

        let ids = cluster.ids();
        for round in 0..2 * soak(3) {
            // Always the one that leads, which is the worst order.
            let lead = leader(&client, &ids).await;
            cluster.stop(lead).await;
            sleep(Duration::from_millis(round as u64 * 700 % 5_000)).await;
            cluster.restart(lead).await;
            wait_healthy(&client, &ids).await;
        }

        stop.store(true, Ordering::Relaxed);
        let longest = writer.await.unwrap();
        println!("the slowest write into a new group took {longest:?}");
        assert!(longest <= AWAY, "metadata was away for {longest:?}");

        cluster.wait_up(&client, &ids).await;
        wait_for("the same everywhere", TIME_LIMIT, async || {
            let all = exports(&client, "db", &ids).await;
            if all.windows(2).all(|pair| pair[0].1 == pair[1].1) {
                Ok(())
            } else {
                Err(String::new())
            }
        })
        .await;
        ledger.check(&exports(&client, "db", &ids).await).assert_whole();
        cluster.finish().await;
    });
}

fn refused(outcome: Result<quorate_protocol::change::Outcome, Error>) -> String {
    match outcome {
        Err(error @ Error::Refused { code: Code::Invalid, .. }) => format!("{error:#}"),
        other => panic!("{other:?}"),
    }
}

#[test]
fn a_vote_is_not_taken_while_the_others_have_no_majority_and_the_order_that_works_is_named() {
    simulated(async {
        for crashed in [true, false] {
            let mut cluster = Cluster::simulated(3, 572).await;
            let client = cluster.client().await;
            create_database(&client, "db", 3).await;
            if crashed {
                cluster.crash(THREE, Keep::Synced);
            } else {
                cluster.stop(THREE).await;
            }
            for node in [ONE, TWO] {
                for change in [Change::LeaveNode { node }, Change::SetVoting { node, votes: false }]
                {
                    let why = refused(client.admin().change_metadata(change).await);
                    assert!(why.contains("n3 is down"), "{why}");
                    assert!(why.contains("quorate node-ctl remove n3"), "{why}");
                }
            }
            create_database(&client, "still", 2).await;
            client.admin().change_metadata(Change::LeaveNode { node: THREE }).await.unwrap();
            client.admin().change_metadata(Change::LeaveNode { node: TWO }).await.unwrap();
            assert!(has_left(&cluster, TWO, TIME_LIMIT).await, "it does not stop");
            cluster.stop(TWO).await;
            create_database(&client, "alone", 1).await;
            cluster.finish().await;
        }
    });
}

async fn has_left(cluster: &Cluster, node: NodeId, limit: Duration) -> bool {
    timeout(limit, cluster.node(node).left()).await.is_ok()
}

/// Of two nodes one leaves, and the other one ends at any moment of it: what the one has voted for,
/// the other may not know.
#[test]
#[ignore = "slow"]
fn who_leaves_votes_until_the_others_have_agreed_to_go_on_without_it() {
    for round in 0..soak(8) as u64 {
        simulated(async {
            let mut cluster = Cluster::simulated(2, 573 + round).await;
            let client = cluster.client().await;
            let lead = leader(&client, &cluster.ids()).await;
            let other = if lead == ONE { TWO } else { ONE };
            let (leaves, stays) = if round % 2 == 0 { (other, lead) } else { (lead, other) };

            let asked = tokio::spawn({
                let client = client.clone();
                async move { client.admin().change_metadata(Change::LeaveNode { node: leaves }).await }
            });
            sleep(Duration::from_millis(8 + round / 2 * 6)).await;
            cluster.crash(stays, Keep::Synced);

            // A process ends as soon as its node has left.
            let mut left = has_left(&cluster, leaves, Duration::from_secs(30)).await;
            if left {
                cluster.stop(leaves).await;
            }

            cluster.restart(stays).await;
            let _ = asked.await.unwrap();
            client.admin().change_metadata(Change::LeaveNode { node: leaves }).await.unwrap();
            if !left {
                left = has_left(&cluster, leaves, TIME_LIMIT).await;
                assert!(left, "it does not stop");
                cluster.stop(leaves).await;
            }

            wait_for("a leader", TIME_LIMIT, async || {
                let all = statuses(&client, &[stays]).await?;
                if all[&stays].leader == Some(stays) { Ok(()) } else { Err(format!("{all:?}")) }
            })
            .await;
            create_database(&client, "alone", 1).await;
            cluster.finish().await;
        });
    }
}

/// The ways in which an operator takes a node's vote away.
#[derive(Clone, Copy)]
enum Farewell {
    Leave,
    Demotion,
    Drain,
}

/// Returns as soon as the cluster reports that it is done.
async fn take_vote(client: &Client, node: NodeId, farewell: Farewell) {
    match farewell {
        Farewell::Leave => {
            client.admin().change_metadata(Change::LeaveNode { node }).await.unwrap();
        }
        Farewell::Demotion => {
            client.admin().change_metadata(Change::SetVoting { node, votes: false }).await.unwrap();
        }
        Farewell::Drain => {
            client.admin().wish(Wish::Drain { node, leave: true }).await.unwrap();
            while !client.admin().moves(TIME_LIMIT).await.is_ok_and(|plan| plan.is_settled()) {
                sleep(Duration::from_millis(1)).await;
            }
        }
    }
}

/// The leader drops a vote only after the change that asks for it, and its own after a handover.
#[test]
fn a_node_may_be_stopped_as_soon_as_its_leave_demotion_or_drain_has_succeeded() {
    for farewell in [Farewell::Leave, Farewell::Demotion, Farewell::Drain] {
        for is_leader in [true, false] {
            simulated(async move {
                let mut cluster = Cluster::simulated(2, 13_010).await;
                let client = cluster.client().await;
                let lead = leader(&client, &cluster.ids()).await;
                let node = if (lead == ONE) == is_leader { ONE } else { TWO };

                take_vote(&client, node, farewell).await;
                cluster.crash(node, Keep::Synced);

                wait_for("a change without that node", TIME_LIMIT, async || {
                    client.admin().create_database("alone").await.map_err(|why| why.to_string())
                })
                .await;
                cluster.finish().await;
            });
        }
    }
}

/// The texts of the notices on too few voters, from all members.
async fn few_voters_notices(client: &Client) -> Vec<String> {
    let report = client.admin().cluster_status(TIME_LIMIT).await.unwrap();
    let answers = report.members.into_iter().map(|(_, answer)| answer.unwrap());
    let notices = answers.flat_map(|answer| answer.notices);
    notices.filter(|notice| notice.kind == "few_voters").map(|notice| notice.detail).collect()
}

#[test]
fn a_leave_after_a_demotion_names_the_promotion_that_lets_three_nodes_survive_a_failure() {
    simulated(async {
        let mut cluster = Cluster::simulated(4, 577).await;
        let client = cluster.client().await;
        client
            .admin()
            .change_metadata(Change::SetVoting { node: TWO, votes: false })
            .await
            .unwrap();
        assert_eq!(few_voters_notices(&client).await, [""; 0]);

        client.admin().change_metadata(Change::LeaveNode { node: NodeId(4) }).await.unwrap();
        cluster.retire(NodeId(4)).await;
        let notices = few_voters_notices(&client).await;
        assert_eq!(notices.len(), 1, "{notices:?}");
        assert!(notices[0].ends_with("run 'quorate node-ctl promote n2'"), "{notices:?}");

        client.admin().change_metadata(Change::SetVoting { node: TWO, votes: true }).await.unwrap();
        wait_healthy(&client, &[ONE, TWO, THREE]).await;
        assert_eq!(few_voters_notices(&client).await, [""; 0]);

        cluster.crash(THREE, Keep::Synced);
        create_database(&client, "db", 2).await;
        cluster.finish().await;
    });
}
