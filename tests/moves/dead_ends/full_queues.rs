//! Waits after an outage in which the hint queues were full: `status --wait drained`, and
//! `node-ctl leave`.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use quorate_client::{Level, WriteOptions};
use quorate_protocol::{
    id::{NodeId, Version},
    message::Mark,
};
use quorate_tests::harness::{
    cluster::Plan,
    disk::Keep,
    history::Ledger,
    limit::simulated,
    load::{EPOCH, Writer, sample, write, write_some},
    observe::{TIME_LIMIT, export, exports, queues, total},
    raw::{Raw, encode, hint_only_copy},
};
use tokio::time::{Instant, sleep};

use super::{DRAINED, operator::Operator};

const ONE: NodeId = NodeId(1);
const TWO: NodeId = NodeId(2);
const THREE: NodeId = NodeId(3);
const FOUR: NodeId = NodeId(4);

/// Creates the fields of the load, and then stops node three.
async fn begin_outage(plan: Plan, seed: u64, ledger: &Ledger) -> Operator {
    let mut operator = Operator::start_with(plan, seed).await;
    let all = WriteOptions::at(Level::All);
    write(&operator.client, "db", &[sample(0, 0)], &all, ledger).await.unwrap();

    operator.cluster.stop(THREE).await;
    let mut others = operator.cluster.ids();
    others.retain(|node| *node != THREE);
    operator.cluster.wait_up(&operator.client, &others).await;
    operator
}

fn raw(operator: &mut Operator) -> Raw {
    Raw::new(operator.cluster.client_env(), operator.cluster.client_credentials("raw"))
}

#[test]
fn drained_waits_for_the_points_that_repair_marks_stand_for() {
    simulated(async {
        let plan = Plan::of(3).configured(|_, config| {
            config.handoff.max_bytes = 1;
            // Only the marks can bring the node what it lacks.
            config.compare_s = 0;
        });
        let ledger = Ledger::new();
        let mut operator = begin_outage(plan, 12_010, &ledger).await;
        write_some(&operator.client, 1, &ledger).await;
        operator.cluster.restart(THREE).await;

        operator.cluster.wait_up(&operator.client, &[ONE, TWO, THREE]).await;
        assert!(!operator.client.admin().repair_marks(ONE, TIME_LIMIT).await.unwrap().is_empty());

        operator.must(DRAINED).await;
        let replicas = exports(&operator.client, "db", &[ONE, THREE]).await;
        assert!(replicas[0].1 == replicas[1].1, "node three lacks points");
    });
}

#[test]
fn drained_ends_beside_marks_that_never_do() {
    simulated(async {
        let mut operator = Operator::start(3, 12_011).await;
        operator.create("single", 1).await;
        let map = operator.client.map();
        let holder = raw(&mut operator).connect(&map, ONE).await;

        // Nobody can repair an only copy, and the other mark is renewed as by a load that is too
        // much for its owner.
        let shards = map.shards().map(|place| place.shard);
        let marks: Vec<Mark> = shards
            .filter(|shard| shard.owners.contains(&THREE))
            .map(|shard| Mark { shard: shard.id, owner: THREE, from: EPOCH, to: EPOCH })
            .collect();
        assert_eq!(marks.len(), 2);
        let renew_marks = async {
            loop {
                for mark in &marks {
                    holder.request(mark, Bytes::new(), Instant::now() + TIME_LIMIT).await.unwrap();
                }
            }
        };

        let wait = async {
            sleep(Duration::from_secs(1)).await;
            let why = operator.type_in("status --wait drained --timeout 4s").await.unwrap_err();
            assert!(why.contains("n3 is being repaired in 1 shard ("), "{why}");
            operator.must("status --wait drained").await;
        };
        tokio::select! {
            () = renew_marks => {}
            () = wait => {}
        }
    });
}

#[test]
fn a_node_leaves_although_no_other_has_space_for_its_hints() {
    simulated(async {
        let plan = Plan::of(4).configured(|node, config| {
            config.compare_s = 0;
            if node != FOUR {
                config.handoff.max_bytes = 1;
            }
        });
        let ledger = Ledger::new();
        let mut operator = begin_outage(plan, 12_012, &ledger).await;
        let map = operator.client.map();
        let holder = raw(&mut operator).connect(&map, FOUR).await;

        // Only these hints have the points, so a repair mark alone would lose them.
        let mut expected = Vec::new();
        for writer in 1..=20 {
            let point = sample(writer, 1);
            let (request, batch) = encode(&map, "db", std::slice::from_ref(&point), Version(1));
            if map.shard(request.shard).unwrap().shard.owners.contains(&THREE) {
                hint_only_copy(&holder, THREE, request, batch).await;
                expected.push(String::from_utf8(point.to_line()).unwrap());
            }
        }
        assert!(!expected.is_empty());

        // The shards that n4 shares with n3 have their quorum only with n4.
        let why = operator.type_in("node-ctl leave n4 --timeout 10s").await.unwrap_err();
        assert!(why.contains("no quorum without n4, because node n3 is down"), "{why}");
        assert!(why.contains("--yes leaves anyway"), "{why}");

        operator.must("node-ctl leave n4 --timeout 10s --yes").await;
        operator.cluster.crash(FOUR, Keep::Synced);
        operator.cluster.restart(THREE).await;
        operator.cluster.wait_up(&operator.client, &[ONE, TWO, THREE]).await;
        operator.must("status --wait healthy --timeout 5m").await;
        operator.must(DRAINED).await;
        let stored = export(&operator.client, "db", Some(THREE)).await.unwrap();
        for line in expected {
            assert!(stored.contains(&line), "node three lacks {line}");
        }
    });
}

#[test]
fn hints_are_handed_on_while_a_load_brings_new_ones() {
    simulated(async {
        let ledger = Arc::new(Ledger::new());
        let operator = begin_outage(Plan::of(3), 12_013, &ledger).await;
        let client = &operator.client;
        let start = |number| {
            Writer::start(client, "db", number, 1, Duration::ZERO, WriteOptions::default(), &ledger)
        };
        let writers: Vec<Writer> = (1..=16).map(start).collect();
        writers[0].acked(10).await;

        let before = total(&queues(client, &[TWO]).await.unwrap());
        let handed = client.admin().transfer_hints(TWO, Duration::from_secs(2)).await.unwrap();
        assert!(handed.pending == 0 && handed.moved >= before.pending, "{handed:?} of {before:?}");
        for writer in writers {
            writer.stop().await;
        }
    });
}
