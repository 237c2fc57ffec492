//! What an owner of a shard lacks comes back from the others.

use std::time::Duration;

use quorate_client::{
    Client, WriteOptions,
    admin::{RepairRange, RepairReport},
};
use quorate_protocol::{
    consistency::Level,
    id::{NodeId, ShardId},
    message::{HintAction, HintsDo, RepairMode},
};
use quorate_tests::harness::{
    cluster::{Cluster, Plan},
    history::Ledger,
    limit::simulated,
    load::{sample, write, write_some},
    observe::{TIME_LIMIT, create_database, export, exports, wait_drained, wait_for, wait_healthy},
};
use tokio::time::{Instant, sleep};

const ONE: NodeId = NodeId(1);
const TWO: NodeId = NodeId(2);
const THREE: NodeId = NodeId(3);

/// Three nodes that do not compare themselves, so that only marks and commands repair them.
fn plan() -> Plan {
    Plan::of(3).configured(|_, config| config.compare_s = 0)
}

fn only_shard(client: &Client) -> ShardId {
    client.map().shards().next().unwrap().shard.id
}

async fn repair(client: &Client, node: NodeId, mode: RepairMode) -> RepairReport {
    let range = RepairRange { mode, ..RepairRange::default() };
    client.admin().repair_shard(only_shard(client), node, range, |_| {}).await.unwrap()
}

/// An operator drops what is kept for the last node.
async fn drop_hints(client: &Client) {
    for holder in [ONE, TWO] {
        let target = THREE;
        let action = HintAction::Drop;
        let drop = HintsDo { target, action, shard: None, force_any: false };
        client.admin().retry_or_drop_hints(holder, drop, TIME_LIMIT).await.unwrap();
    }
}

/// Three nodes, of which the last has missed some writes, whose hints an operator has dropped.
async fn behind(seed: u64) -> (Cluster, Client, Ledger) {
    let mut cluster = Cluster::simulated_with(plan(), seed).await;
    let client = cluster.client().await;
    create_database(&client, "db", 3).await;
    let ledger = Ledger::new();
    write_some(&client, 1, &ledger).await;
    cluster.stop(THREE).await;
    cluster.wait_up(&client, &[ONE, TWO]).await;
    write_some(&client, 2, &ledger).await;
    assert!(client.settle(TIME_LIMIT).await);
    drop_hints(&client).await;
    cluster.restart(THREE).await;
    wait_healthy(&client, &cluster.ids()).await;
    wait_drained(&client, &cluster.ids()).await;
    let all = exports(&client, "db", &cluster.ids()).await;
    assert_ne!(all[0].1, all[2].1, "nothing is lacking");
    (cluster, client, ledger)
}

#[test]
fn a_repair_brings_what_an_owner_lacks_and_a_look_changes_nothing() {
    simulated(async {
        let (cluster, client, ledger) = behind(2401).await;
        let before = exports(&client, "db", &[THREE]).await;
        let seen = repair(&client, THREE, RepairMode::Look).await;
        assert!(
            seen.done.lacking >= 20 && seen.done.rows == 0 && seen.unheard.is_empty(),
            "{seen:?}"
        );
        assert_eq!(exports(&client, "db", &[THREE]).await, before);

        let done = repair(&client, THREE, RepairMode::Now).await;
        assert!(done.done.rows >= 20 && done.unheard.is_empty(), "{done:?}");
        ledger.check(&exports(&client, "db", &cluster.ids()).await).assert_whole();
        let again = repair(&client, THREE, RepairMode::Now).await;
        assert_eq!((again.done.lacking, again.done.rows), (0, 0));
        cluster.finish().await;
    });
}

#[test]
fn a_repair_that_is_asked_for_later_is_done_by_itself_and_quickly() {
    simulated(async {
        let (cluster, client, ledger) = behind(2402).await;
        let begun = Instant::now();
        repair(&client, THREE, RepairMode::Later).await;
        wait_for("the end of the mark", Duration::from_secs(5), async || {
            let marks = client
                .admin()
                .repair_marks(THREE, TIME_LIMIT)
                .await
                .map_err(|error| error.to_string())?;
            if marks.is_empty() { Ok(()) } else { Err(format!("{marks:?}")) }
        })
        .await;
        assert!(begun.elapsed() < Duration::from_secs(5), "{:?}", begun.elapsed());
        ledger.check(&exports(&client, "db", &cluster.ids()).await).assert_whole();
        cluster.finish().await;
    });
}

#[test]
fn an_owner_that_is_down_is_named_and_its_mark_stays_until_it_is_back() {
    simulated(async {
        let (mut cluster, client, ledger) = behind(2403).await;
        cluster.stop(TWO).await;
        cluster.wait_up(&client, &[ONE, THREE]).await;
        let report = repair(&client, THREE, RepairMode::Now).await;
        assert!(report.done.rows >= 20, "{report:?}");
        assert!(
            matches!(&report.unheard[..], [(TWO, why)] if why.contains("not connected")),
            "{report:?}"
        );
        repair(&client, THREE, RepairMode::Later).await;
        tokio::time::sleep(TIME_LIMIT).await;
        assert_eq!(client.admin().repair_marks(THREE, TIME_LIMIT).await.unwrap().len(), 1);
        cluster.restart(TWO).await;
        wait_for("the end of the mark", TIME_LIMIT, async || {
            let marks = client
                .admin()
                .repair_marks(THREE, TIME_LIMIT)
                .await
                .map_err(|error| error.to_string())?;
            if marks.is_empty() { Ok(()) } else { Err(format!("{marks:?}")) }
        })
        .await;
        ledger.check(&exports(&client, "db", &cluster.ids()).await).assert_whole();
        cluster.finish().await;
    });
}

/// Hints that are too old end as marks, and marks as rows.
#[test]
#[ignore = "slow"]
fn what_hints_were_too_old_for_comes_by_repair() {
    simulated(async {
        let plan = plan().configured(|_, config| config.handoff.max_age_seconds = 60);
        let mut cluster = Cluster::simulated_with(plan, 2404).await;
        let client = cluster.client().await;
        create_database(&client, "db", 3).await;
        let ledger = Ledger::new();
        let options = WriteOptions::at(Level::Quorum);

        cluster.stop(THREE).await;
        cluster.wait_up(&client, &[ONE, TWO]).await;
        for n in 0..20 {
            write(&client, "db", &[sample(0, n)], &options, &ledger).await.unwrap();
        }
        assert!(client.settle(TIME_LIMIT).await);
        wait_for("marks", TIME_LIMIT * 10, async || {
            let marks = client
                .admin()
                .repair_marks(ONE, TIME_LIMIT)
                .await
                .map_err(|error| error.to_string())?;
            if marks.is_empty() { Err("none".to_owned()) } else { Ok(()) }
        })
        .await;

        cluster.restart(THREE).await;
        wait_healthy(&client, &cluster.ids()).await;
        for holder in [ONE, TWO] {
            wait_for("the end of the marks", TIME_LIMIT, async || {
                let marks = client.admin().repair_marks(holder, TIME_LIMIT).await;
                let marks = marks.map_err(|error| error.to_string())?;
                if marks.is_empty() { Ok(()) } else { Err(format!("{marks:?}")) }
            })
            .await;
        }
        ledger.check(&exports(&client, "db", &cluster.ids()).await).assert_whole();
        cluster.finish().await;
    });
}

/// What comes is what was lost, and not the shard.
#[test]
#[ignore = "slow"]
fn a_lost_batch_costs_little_more_than_itself() {
    simulated(async {
        let mut cluster = Cluster::simulated_with(plan(), 2_405).await;
        let client = cluster.client().await;
        create_database(&client, "db", 3).await;
        let ledger = Ledger::new();
        let options = WriteOptions::default();

        let batch = |n: u64| -> Vec<_> { (0..500).map(|series| sample(series, n * 100)).collect() };
        for n in 0..100 {
            if n == 70 {
                assert!(client.settle(TIME_LIMIT).await);
                cluster.stop(THREE).await;
                cluster.wait_up(&client, &[ONE, TWO]).await;
            }
            write(&client, "db", &batch(n), &options, &ledger).await.unwrap();
            if n == 70 {
                assert!(client.settle(TIME_LIMIT).await);
                drop_hints(&client).await;
                cluster.restart(THREE).await;
                cluster.wait_up(&client, &cluster.ids()).await;
            }
        }

        assert!(client.settle(TIME_LIMIT).await);
        wait_drained(&client, &cluster.ids()).await;
        let done = repair(&client, THREE, RepairMode::Now).await.done;
        assert!((500..=1_500).contains(&done.rows), "{done:?}");
        assert!(done.bytes < (64 << 10) + 3 * 500 * 64, "{done:?}");
        ledger.check(&exports(&client, "db", &cluster.ids()).await).assert_whole();
        cluster.finish().await;
    });
}

/// Three nodes, of which the last has missed a row whose version is half a minute ahead of its
/// clock, and believes none of these; `others`: and other rows too.
async fn ahead(seed: u64, others: bool) -> (Cluster, Client, Ledger) {
    let plan = plan().configured(|node, config| {
        if node == THREE {
            config.max_clock_skew_s = 1;
        }
    });
    let mut cluster = Cluster::simulated_with(plan, seed).await;
    let client = cluster.client().await;
    create_database(&client, "db", 3).await;
    let ledger = Ledger::new();
    write_some(&client, 1, &ledger).await;
    cluster.stop(THREE).await;
    cluster.wait_up(&client, &[ONE, TWO]).await;
    if others {
        write_some(&client, 2, &ledger).await;
    }
    let fast = cluster.client_ahead(30_000).await;
    let options = WriteOptions::default();
    write(&fast, "db", &[sample(3, 0)], &options, &ledger).await.unwrap();
    assert!(client.settle(TIME_LIMIT).await && fast.settle(TIME_LIMIT).await);
    drop_hints(&client).await;
    cluster.restart(THREE).await;
    wait_healthy(&client, &cluster.ids()).await;
    repair(&client, THREE, RepairMode::Later).await;
    (cluster, client, ledger)
}

/// The mark stays until that row has come, and then all is there.
async fn comes_later(cluster: Cluster, client: &Client, ledger: &Ledger) {
    assert_eq!(
        client.admin().repair_marks(THREE, TIME_LIMIT).await.unwrap().len(),
        1,
        "the mark is over too early"
    );
    wait_for("the end of the mark", TIME_LIMIT * 3, async || {
        let marks = client
            .admin()
            .repair_marks(THREE, TIME_LIMIT)
            .await
            .map_err(|error| error.to_string())?;
        if marks.is_empty() { Ok(()) } else { Err(format!("{marks:?}")) }
    })
    .await;
    ledger.check(&exports(client, "db", &cluster.ids()).await).assert_whole();
    cluster.finish().await;
}

#[test]
fn a_mark_stays_while_a_row_is_ahead_of_its_owners_clock() {
    simulated(async {
        let (cluster, client, ledger) = ahead(2_407, false).await;
        sleep(Duration::from_secs(5)).await;
        comes_later(cluster, &client, &ledger).await;
    });
}

#[test]
fn a_row_ahead_of_an_owners_clock_holds_up_no_others() {
    simulated(async {
        let (cluster, client, ledger) = ahead(2_408, true).await;
        wait_for("all other rows", Duration::from_secs(5), async || {
            let own =
                export(&client, "db", Some(THREE)).await.map_err(|error| error.to_string())?;
            if own.lines().count() == 40 { Ok(()) } else { Err(own) }
        })
        .await;
        comes_later(cluster, &client, &ledger).await;
    });
}
