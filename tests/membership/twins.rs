//! Two processes of one node. One of them serves nothing, and a copy or a displaced original stays
//! back until an operator lets it take over. Nothing but the other process holds a node back.

use std::{
    fs,
    net::Ipv4Addr,
    path::PathBuf,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use quorate_client::Client;
use quorate_node::{Node, tools::copies};
use quorate_protocol::id::NodeId;
use quorate_tests::harness::{
    cluster::{Cluster, Plan, host},
    history::Ledger,
    limit::simulated,
    load::write_some,
    observe::{TIME_LIMIT, create_database, exports, wait_drained, wait_for, wait_healthy},
};
use tokio::time::{Instant, sleep, timeout};

const ONE: NodeId = NodeId(1);
const TWO: NodeId = NodeId(2);
const THREE: NodeId = NodeId(3);
/// The host of the copy.
const AWAY: Ipv4Addr = Ipv4Addr::new(10, 0, 4, 1);
const NAMED: &str = "db:7100";
/// How long a process is watched to see that it waits.
const WHILE: Duration = Duration::from_secs(15);

fn data_of_copy(cluster: &Cluster, node: NodeId) -> PathBuf {
    cluster.data(node).with_file_name(format!("copy-{node}-{AWAY}"))
}

/// Waits for a notice of two processes, and returns its text.
async fn two_processes(client: &Client) -> String {
    wait_for("the notice", TIME_LIMIT, async || {
        let report =
            client.admin().cluster_status(TIME_LIMIT).await.map_err(|error| error.to_string())?;
        let reports = report.members.into_iter().filter_map(|(_, report)| report.ok());
        let mut notices = reports.flat_map(|report| report.notices);
        let found = notices.find(|notice| notice.kind == "two_processes");
        found.map(|notice| notice.detail).ok_or_else(|| "there is none".to_owned())
    })
    .await
}

/// Starts a copy of the last node beside it. With `keeps_address`, the copy advertises the address
/// of its original.
async fn a_copy_stays_back(nodes: u64, keeps_address: bool) {
    let plan = Plan::of(nodes).configured(move |node, config| {
        config.advertise = keeps_address.then(|| format!("{}:7100", host(node)));
    });
    let mut cluster = Cluster::simulated_with(plan, 910 + nodes).await;
    let client = cluster.client().await;
    create_database(&client, "db", u32::try_from(nodes).unwrap()).await;
    let ledger = Ledger::new();
    write_some(&client, 1, &ledger).await;
    let node = NodeId(nodes);
    let data = data_of_copy(&cluster, node);
    let mut copy = cluster.duplicate(node, AWAY);
    assert!(timeout(WHILE * 2, &mut copy).await.is_err(), "it does not wait");
    let home = format!("{}:7100", host(node));
    let notice = two_processes(&client).await;
    assert!(notice.contains(&home) && notice.contains(&AWAY.to_string()), "{notice}");

    // The command overrides no living process.
    assert!(copies::forget_twin(&data).unwrap());
    assert!(timeout(WHILE, &mut copy).await.is_err(), "it serves beside its original");
    for member in cluster.ids() {
        cluster.stop(member).await;
        sleep(Duration::from_secs(5)).await;
        cluster.restart(member).await;
        wait_healthy(&client, &cluster.ids()).await;
    }
    write_some(&client, 2, &ledger).await;
    wait_drained(&client, &cluster.ids()).await;
    ledger.check(&exports(&client, "db", &cluster.ids()).await).assert_whole();
    assert_eq!(client.map().node(node).unwrap().addr, home);
    assert_eq!(copies::held_back(cluster.data(node)), None);

    cluster.stop(node).await;
    assert!(timeout(WHILE, &mut copy).await.is_err(), "it takes over by itself");
    assert!(copies::held_back(&data).unwrap().contains("quorate take-over"));

    // A last `rsync --delete` removes the record before it has copied everything, and replaces the
    // lock file.
    fs::remove_file(data.join("twin.json")).unwrap();
    fs::remove_file(data.join("LOCK")).unwrap();
    assert!(timeout(WHILE, &mut copy).await.is_err(), "it opens a half-copied directory");

    copies::forget_twin(&data).unwrap();
    let copy = timeout(WHILE, copy).await.unwrap().unwrap().unwrap();
    assert!(data.join("LOCK").exists(), "it has not taken the lock again");
    assert_eq!(copy.id(), node);
    assert_eq!(copies::copied_from(&data), None);
    copy.shutdown().await;
    cluster.finish().await;
}

#[test]
fn a_copy_of_a_single_node_stays_back_until_it_may_take_over() {
    for keeps_address in [false, true] {
        simulated(a_copy_stays_back(1, keeps_address));
    }
}

#[test]
#[ignore = "slow"]
fn a_copy_of_a_member_stays_back_until_it_may_take_over() {
    for keeps_address in [false, true] {
        simulated(a_copy_stays_back(3, keeps_address));
    }
}

#[test]
fn a_copy_that_only_the_members_expose_steps_back() {
    simulated(async {
        let mut cluster = Cluster::simulated(3, 914).await;
        let client = cluster.client().await;
        wait_healthy(&client, &cluster.ids()).await;
        for node in cluster.ids() {
            cluster.net().partition(AWAY, host(node));
        }
        let copy = cluster.duplicate(THREE, AWAY).await.unwrap().unwrap();
        cluster.net().heal(AWAY, host(ONE));
        timeout(TIME_LIMIT, copy.superseded()).await.unwrap();
        timeout(TIME_LIMIT, copy.outlived()).await.unwrap();
        assert!(timeout(WHILE, copy.reinstated()).await.is_err(), "the original still serves");
        timeout(WHILE, cluster.node(THREE).reinstated()).await.expect("it was never refused");
        assert!(copies::held_back(&data_of_copy(&cluster, THREE)).is_some());
        copy.shutdown().await;
        wait_healthy(&client, &cluster.ids()).await;
        cluster.finish().await;
    });
}

/// Moves the third node to another host, and returns its process there. The directory on the old
/// host stays.
async fn move_away(cluster: &mut Cluster) -> Node {
    cluster.stop(THREE).await;
    let moved = cluster.duplicate(THREE, AWAY).await.unwrap().unwrap();
    wait_for("the new address in the map", TIME_LIMIT, async || {
        let addr = moved.map().node(THREE).unwrap().addr.clone();
        if addr == moved.addr().to_string() { Ok(()) } else { Err(addr) }
    })
    .await;

    moved
}

#[test]
fn a_forgotten_old_host_stays_back_whatever_its_clock_says() {
    for skew_ms in [0, -600_000] {
        simulated(async {
            let mut cluster = Cluster::simulated(3, 921).await;
            let moved = move_away(&mut cluster).await;
            sleep(Duration::from_secs(1)).await;

            cluster.set_clock(THREE, skew_ms);
            cluster.restart(THREE).await;
            timeout(WHILE, cluster.node(THREE).outlived()).await.unwrap();
            let advice = copies::held_back(cluster.data(THREE)).unwrap();
            assert!(advice.contains(&format!("has moved to {}", moved.addr())), "{advice}");
            assert!(timeout(WHILE, moved.superseded()).await.is_err(), "the moved node gives way");

            // The old host does not use a restart of the moved node, but an operator can move the
            // node back.
            cluster.stop(THREE).await;
            moved.shutdown().await;
            assert!(
                timeout(WHILE, cluster.restart(THREE)).await.is_err(),
                "it takes over by itself"
            );
            assert!(copies::forget_twin(cluster.data(THREE)).unwrap());
            cluster.restart(THREE).await;
            cluster.finish().await;
        });
    }
}

/// The second node has missed the move. It prefers the old host, while the majority prefers the new
/// one.
#[test]
fn a_member_with_a_stale_map_does_not_hold_the_moved_node_back() {
    simulated(async {
        let mut cluster = Cluster::simulated(5, 922).await;
        cluster.stop(TWO).await;
        let moved = move_away(&mut cluster).await;

        // The second node meets the old host first, and cannot catch up.
        cluster.net().partition(host(TWO), AWAY);
        for other in [ONE, NodeId(4), NodeId(5)] {
            cluster.net().partition(host(TWO), host(other));
            cluster.net().partition(host(THREE), host(other));
        }
        cluster.restart(TWO).await;
        cluster.restart(THREE).await;
        sleep(Duration::from_secs(2)).await;
        cluster.net().heal(host(TWO), AWAY);

        // Its map names the old host, but the moved node has a newer one.
        timeout(WHILE, moved.superseded()).await.unwrap();
        assert!(timeout(WHILE, moved.reinstated()).await.is_err(), "the old host still runs");
        assert_eq!(copies::held_back(&data_of_copy(&cluster, THREE)), None);

        cluster.stop(THREE).await;
        timeout(WHILE, moved.reinstated()).await.unwrap();
        timeout(WHILE, moved.outlived()).await.unwrap();
        assert_eq!(copies::held_back(&data_of_copy(&cluster, THREE)), None);
        moved.shutdown().await;
        cluster.finish().await;
    });
}

#[test]
fn a_node_that_has_served_at_its_new_place_is_no_copy_any_more() {
    simulated(async {
        let mut cluster = with_a_name(3, host(THREE)).await;
        cluster.stop(THREE).await;
        cluster.net().set_name("db", AWAY);
        let moved = cluster.duplicate(THREE, AWAY).await.unwrap().unwrap();
        sleep(WHILE).await;

        // Both advertise the map's address, so the clocks decide, and that of the old host is
        // behind.
        cluster.net().set_name("db", host(THREE));
        cluster.set_clock(THREE, -600_000);
        cluster.restart(THREE).await;
        timeout(WHILE, moved.superseded()).await.unwrap();
        assert!(timeout(WHILE, moved.outlived()).await.is_err(), "it starts again too early");

        // A member that is down says nothing about the other process.
        cluster.stop(ONE).await;
        cluster.stop(TWO).await;
        assert!(timeout(WHILE, moved.outlived()).await.is_err(), "silence ends the refusal");

        cluster.stop(THREE).await;
        cluster.restart(ONE).await;
        timeout(WHILE * 2, moved.outlived()).await.unwrap();
        assert_eq!(copies::held_back(&data_of_copy(&cluster, THREE)), None);
        moved.shutdown().await;
        cluster.finish().await;
    });
}

/// A cluster whose last node advertises the name `db`, which leads to `target`.
async fn with_a_name(nodes: u64, target: Ipv4Addr) -> Cluster {
    let last = NodeId(nodes);
    let has_name = Arc::new(AtomicBool::new(false));
    let uses_name = Arc::clone(&has_name);
    let plan = Plan::of(nodes).configured(move |node, config| {
        if node == last && uses_name.load(Ordering::Relaxed) {
            config.advertise = Some(NAMED.to_owned());
        }
    });
    let mut cluster = Cluster::simulated_with(plan, 915 + nodes).await;
    cluster.net().set_name("db", target);
    has_name.store(true, Ordering::Relaxed);
    cluster.stop(last).await;
    cluster.restart(last).await;
    wait_for("the name in the map", TIME_LIMIT, async || {
        let addr = cluster.node(last).map().node(last).unwrap().addr.clone();
        if addr == NAMED { Ok(()) } else { Err(addr) }
    })
    .await;
    cluster
}

#[test]
fn an_original_waits_for_an_unrecognised_copy_and_does_not_remember_it() {
    simulated(async {
        // The name is that of a load balancer, which now leads to the copy.
        let mut cluster = with_a_name(1, AWAY).await;
        cluster.stop(ONE).await;
        let copy = cluster.duplicate(ONE, AWAY).await.unwrap().unwrap();
        let begun = Instant::now();
        let stop_copy = async {
            sleep(WHILE).await;
            copy.shutdown().await;
        };
        let waited = async {
            cluster.restart(ONE).await;
            begun.elapsed()
        };
        let (waited, ()) = tokio::join!(waited, stop_copy);
        assert!(waited >= WHILE, "{waited:?}");
        assert_eq!(copies::held_back(cluster.data(ONE)), None);
        cluster.finish().await;
    });
}

#[test]
fn no_name_and_no_silence_holds_a_node_back() {
    simulated(async {
        let mut cluster = with_a_name(3, host(THREE)).await;
        // The name leads to the node itself, to another member, and to nobody. The times are
        // simulated ones.
        for (target, most_ms) in [(host(THREE), 20), (host(ONE), 100), (AWAY, 520)] {
            cluster.stop(THREE).await;
            cluster.net().set_name("db", target);
            let begun = Instant::now();
            cluster.restart(THREE).await;
            let took = begun.elapsed();
            assert!(took <= Duration::from_millis(most_ms), "{target}: {took:?}");
        }
        cluster.finish().await;
    });
}
