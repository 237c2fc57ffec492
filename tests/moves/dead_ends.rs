//! Whatever waits says what it waits for, and the command that it names ends the wait. These are
//! the known cases, and [`sequences`] draws others.

mod full_queues;
pub(super) mod operator;
mod sequences;

use std::time::Duration;

use quorate_client::{
    Point,
    admin::{DeleteQuery, Wish},
};
use quorate_protocol::{
    change::{Change, NewField},
    code::Code,
    deletion::{DeletionRequest, Predicate},
    id::{NodeId, Version},
    map::Database,
    message::Delete,
    schema::FieldType,
    select::Condition,
};
use quorate_tests::harness::{
    cluster::host,
    limit::simulated,
    load::EPOCH,
    observe::{TIME_LIMIT, export, leader, wait_until},
    raw::{Raw, encode},
};
use tokio::time::{Instant, sleep};

use self::operator::{LOW_ROOM, Operator, commands};

const DRAINED: &str = "status --wait drained --timeout 5m";
const REPLICATED: &str = "status --wait replicated --timeout 5m";

async fn lines(operator: &Operator, database: &str) -> String {
    export(&operator.client, database, None).await.unwrap()
}

#[test]
fn a_restore_does_not_wait_for_a_copy_that_no_node_will_get() {
    simulated(async {
        let mut operator = Operator::start(3, 1).await;
        operator.back_up().await;
        operator.cluster.disk(NodeId(3)).set_room(LOW_ROOM);
        let begun = Instant::now();
        operator.must("restore").await;
        assert!(begun.elapsed() < Duration::from_secs(60));
        assert_eq!(operator.copies("copy"), [2]);
        assert_eq!(lines(&operator, "copy").await, lines(&operator, "db").await);
        let why = operator.type_in("status --wait replicated --timeout 4s").await.unwrap_err();
        assert!(why.contains("free some space on n3"), "{why}");
        operator.cluster.disk(NodeId(3)).set_room(None);
        operator.must(REPLICATED).await;
        assert_eq!(operator.copies("copy"), [3]);

        // A drained node is up and has room, but gets no copy either.
        operator.must("db drop copy").await;
        operator.must("db drop db").await;
        operator.must("node-ctl drain n3").await;
        operator.must("restore").await;
        assert_eq!(operator.copies("copy"), [2]);
        operator.cluster.finish().await;
    });
}

#[test]
#[ignore = "slow"]
fn both_ways_around_a_dead_sole_owner_work() {
    for keeps_the_rest in [false, true] {
        simulated(async {
            let mut operator = Operator::start(4, 2).await;
            operator.create("scratch", 1).await;
            let all = lines(&operator, "db").await;
            let scratch = lines(&operator, "scratch").await;

            operator.cluster.stop(NodeId(4)).await;
            let refusal = operator.type_in("node-ctl remove n4 --yes").await.unwrap_err();
            let [drain, delete, remove, start] = &commands(&refusal)[..] else {
                panic!("{refusal}")
            };

            // The drain cannot end, and gives the same advice.
            operator.must(drain).await;
            let waits = operator.obstacle("node n4 does not answer").await;
            assert_eq!(commands(&waits), commands(&refusal)[1..]);

            if keeps_the_rest {
                operator.must(start).await;
                let lost = operator.obstacle("too many copies were lost").await;
                operator.must(&commands(&lost)[0]).await;
                operator.must(DRAINED).await;
                let left = lines(&operator, "scratch").await.lines().count();
                assert!((1..scratch.lines().count()).contains(&left), "{left}");
            } else {
                operator.must(delete).await;
                // A writer creates the group again.
                operator.put("scratch", "v", EPOCH).await.unwrap();
                operator.must(remove).await;
            }

            operator.must(REPLICATED).await;
            assert!(operator.copies("db").iter().all(|copies| *copies == 3));
            assert_eq!(lines(&operator, "db").await, all);
            operator.cluster.finish().await;
        });
    }
}

#[test]
#[ignore = "slow"]
fn a_drain_and_a_zone_outlive_a_new_disk_and_the_leader() {
    simulated(async {
        let mut operator = Operator::start(5, 3).await;
        let all = lines(&operator, "db").await;
        let five = NodeId(5);
        operator.must("node-ctl zone n5 rack").await;
        operator.cluster.stop(five).await;
        operator.must("node-ctl drain n5 --leave").await;
        let first = leader(&operator.client, &[1, 2, 3, 4].map(NodeId)).await;

        // The leader is cut off as soon as the new id is known.
        let net = operator.cluster.net().clone();
        let mut maps = operator.client.watch();
        let cut = async {
            maps.wait_for(|map| map.node(NodeId(6)).is_some()).await.unwrap();
            let others = [1, 2, 3, 4, 6].map(NodeId).into_iter().filter(|node| *node != first);
            for other in others {
                net.partition(host(first), host(other));
            }
        };
        let (new, ()) = tokio::join!(operator.cluster.replace(five), cut);
        assert_eq!(operator.client.map().node(new).unwrap().zone.as_deref(), Some("rack"));
        sleep(Duration::from_secs(10)).await;
        operator.cluster.rejoin(first);
        operator.must("node-ctl moves --watch").await;
        assert_eq!(operator.member("n5"), None);
        assert_eq!(lines(&operator, "db").await, all);
        operator.cluster.finish().await;
    });
}

#[test]
#[ignore = "slow"]
fn a_node_stays_drained_when_an_old_directory_gives_it_a_new_id() {
    simulated(async {
        let mut operator = Operator::start(4, 4).await;
        let four = NodeId(4);
        let old = operator.cluster.image(four);
        operator.put("db", "v", EPOCH + 1).await.unwrap();
        operator.must("node-ctl drain n4").await;
        operator.must(DRAINED).await;
        operator.cluster.stop(four).await;
        operator.cluster.put_back(four, &old).await;
        operator.cluster.restart(four).await;
        wait_until("a new id", async || {
            operator.cluster.renew().await;
            operator.cluster.runs(NodeId(5))
        })
        .await;
        sleep(Duration::from_secs(5)).await;
        operator.create("later", 1).await;
        assert!(
            operator.client.map().shards().all(|place| !place.shard.owners.contains(&NodeId(5)))
        );

        operator.must("node-ctl drain n4 --stop").await;
        operator.cluster.join().await;
        sleep(Duration::from_secs(10)).await;
        assert_eq!(operator.plan().await.draining, [], "a node that replays the log revives it");
        operator.cluster.finish().await;
    });
}

/// Writes and deletes as a released client does, which does not check for a restore itself.
async fn refusals_of_nodes(operator: &mut Operator, database: &Database) -> Vec<String> {
    let map = operator.client.map();
    let env = operator.cluster.client_env();
    let version = Version(env.clock.wall_ns());
    let deadline = Instant::now() + TIME_LIMIT;
    let raw = Raw::new(env, operator.cluster.client_credentials("released"));
    let point = Point::builder("m").field("v", 1_i64).at(EPOCH).unwrap();
    let (write, batch) = encode(&map, &database.name, &[point], version);
    let owner = raw.connect(&map, map.shard(write.shard).unwrap().shard.owners[0]).await;
    let mut refusals = vec![owner.request(&write, batch, deadline).await.unwrap_err().to_string()];

    let tags = Condition::default();
    let from = i64::MIN;
    let to = i64::MAX;
    let predicate = Predicate { policy: None, measurement: None, field: None, tags, from, to };
    let all = DeletionRequest { nonce: 1, database: database.id, predicate, drops: false };
    let delete = Delete { meta_index: map.index, deadline_ms: 10_000 };
    let deleted = owner.request(&delete, postcard::to_vec(&all).unwrap().into(), deadline);
    refusals.push(deleted.await.unwrap_err().to_string());

    let field = NewField { measurement: "m".into(), field: "new".into(), kind: FieldType::Float };
    for change in [
        Change::RegisterFields { database: database.id, fields: vec![field] },
        Change::CreateGroups { policy: database.default_policy, times: vec![0] },
    ] {
        let refusal = operator.client.admin().change_metadata(change).await.unwrap_err();
        refusals.push(format!("{refusal:#}"));
    }
    refusals
}

#[test]
fn an_unfinished_restore_takes_no_changes_and_tells_a_drain_what_to_do() {
    simulated(async {
        let mut operator = Operator::start(4, 5).await;
        operator.back_up().await;
        let working = operator.interrupt_restore().await.unwrap();
        let client = operator.client.clone();
        let ways = ["restore", &format!("db drop {working}")];
        let before = client.map().database_named(&working).unwrap().clone();
        let group = before.policies[0].groups[0].id;

        let mut refusals = refusals_of_nodes(&mut operator, &before).await;
        refusals.push(format!("{:#}", operator.put(&working, "v", EPOCH).await.unwrap_err()));
        let deleted = client.admin().delete(&DeleteQuery::all(&working)).await.unwrap_err();
        assert_eq!(deleted.code(), Code::Invalid);
        refusals.push(format!("{deleted:#}"));
        for command in [
            format!("rp delete-group {working} {group} --yes"),
            format!("rp alter {working} default --retention 1h --yes"),
            format!("rp create {working} other"),
        ] {
            refusals.push(operator.type_in(&command).await.unwrap_err());
        }
        for refusal in refusals {
            assert_eq!(commands(&refusal), ways, "{refusal}");
        }
        assert_eq!(client.map().database_named(&working), Some(&before));

        operator.must("node-ctl drain n1 --leave").await;
        let waits = operator.obstacle("is being restored").await;
        assert_eq!(commands(&waits)[..2], ways);
        operator.must(ways[0]).await;
        operator.must(DRAINED).await;
        assert_eq!(operator.member("n1"), None);
        assert_eq!(lines(&operator, "copy").await, lines(&operator, "db").await);
        operator.put("copy", "other", 0).await.unwrap();
        operator.cluster.finish().await;
    });
}

#[test]
fn waiting_ends_only_when_the_copies_are_made_and_the_node_is_empty() {
    simulated(async {
        let mut operator = Operator::start(1, 6).await;
        let why = operator.type_in("status --wait replicated --timeout 4s").await.unwrap_err();
        assert!(why.contains("db.default needs 3 nodes"), "{why}");
        for _ in 0..2 {
            operator.cluster.join().await;
        }
        operator.must(REPLICATED).await;
        let all = lines(&operator, "db").await;
        for node in operator.cluster.ids() {
            assert_eq!(export(&operator.client, "db", Some(node)).await.unwrap(), all);
        }

        let four = operator.cluster.join().await;
        operator.client.admin().wish(Wish::Drain { node: NodeId(1), leave: false }).await.unwrap();
        operator.cluster.disk(four).set_room(Some(0));
        let why = operator.type_in("status --wait drained --timeout 4s").await.unwrap_err();
        assert!(why.contains("node n1 is being drained and still has 1 shard"), "{why}");
        operator.cluster.disk(four).set_room(None);
        operator.must(DRAINED).await;
        assert!(operator.plan().await.is_settled());
        assert_eq!(export(&operator.client, "db", Some(four)).await.unwrap(), all);
        operator.cluster.finish().await;
    });
}

#[test]
fn neither_votes_nor_the_removal_of_another_node_end_a_drain_silently() {
    simulated(async {
        let mut operator = Operator::start(3, 7).await;
        operator.must("db drop db").await;
        for command in ["drain n1", "drain n2"] {
            operator.must(&format!("node-ctl {command}")).await;
        }
        operator.cluster.stop(NodeId(3)).await;
        let refusal = operator.type_in("node-ctl remove n3 --yes").await.unwrap_err();
        assert_eq!(commands(&refusal), ["node-ctl drain n1 --stop"]);
        operator.must("node-ctl drain n1 --stop").await;

        // Without the vote of n2, too few voters would be up.
        operator.must("node-ctl drain n2 --leave").await;
        let waits = operator.obstacle("the removal of a node").await;
        operator.must(&commands(&waits)[0]).await;
        operator.must(DRAINED).await;
        assert_eq!(operator.client.map().active_nodes().count(), 1);
        operator.cluster.finish().await;
    });
}

#[test]
fn a_refused_leave_offers_no_force_that_the_voters_would_refuse() {
    // A shard of three copies would lose its quorum, and one of two its last replica that is up.
    for (copies, advice) in [(3, "node-ctl remove n3 --yes"), (2, "status")] {
        simulated(async {
            let mut operator = Operator::start(3, 8).await;
            operator.must("db drop db").await;
            operator.create("kept", copies).await;
            let all = lines(&operator, "kept").await;
            operator.cluster.stop(NodeId(3)).await;

            let refusal = operator.type_in("node-ctl leave n2 --timeout 1s").await.unwrap_err();
            assert!(!refusal.contains("--yes leaves"), "{refusal}");
            assert_eq!(commands(&refusal), [advice], "{refusal}");
            operator.must(advice).await;
            if copies == 2 {
                operator.cluster.restart(NodeId(3)).await;
                operator.must("status --wait healthy").await;
            }
            operator.must("node-ctl leave n2").await;
            operator.cluster.retire(NodeId(2)).await;
            assert_eq!(lines(&operator, "kept").await, all);
            operator.cluster.finish().await;
        });
    }
}

#[test]
fn a_refused_leave_offers_force_if_the_member_that_is_down_has_no_vote() {
    simulated(async {
        let mut operator = Operator::start(3, 9).await;
        operator.must("node-ctl demote n3").await;
        operator.cluster.stop(NodeId(3)).await;

        let refusal = operator.type_in("node-ctl leave n2 --timeout 1s").await.unwrap_err();
        assert!(refusal.contains("--yes leaves anyway"), "{refusal}");
        operator.must("node-ctl leave n2 --timeout 1s --yes").await;
    });
}

#[test]
fn the_advice_for_a_dead_sole_owner_spares_groups_that_lost_nothing() {
    const WEEK: i64 = 7 * 86_400_000_000_000;
    simulated(async {
        let mut operator = Operator::start(4, 2).await;
        operator.must("db create scratch --replication 1 --shard-duration 7d").await;
        for week in 0..9 {
            operator.put("scratch", "v", EPOCH - week * WEEK).await.unwrap();
        }
        operator.cluster.stop(NodeId(4)).await;
        operator.must("node-ctl drain n4").await;
        operator.put("scratch", "v", EPOCH - 20 * WEEK).await.unwrap();
        let refusal = operator.type_in("node-ctl remove n4 --yes").await.unwrap_err();
        // The last command is the alternative, which starts the node again.
        for command in commands(&refusal).split_last().unwrap().1 {
            operator.must(command).await;
        }
        assert_eq!(lines(&operator, "scratch").await.lines().count(), 16);
        operator.cluster.finish().await;
    });
}
