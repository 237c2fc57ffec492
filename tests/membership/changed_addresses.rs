//! Nodes whose addresses change, one or all, with or without anybody telling them where the others
//! are: the cluster is whole again by itself, and the map says where everybody is.

use std::{
    collections::BTreeMap,
    net::Ipv4Addr,
    sync::{Arc, Mutex},
    time::Duration,
};

use quorate_client::{Client, WriteOptions};
use quorate_node::start::StartMode;
use quorate_protocol::{change::Change, id::NodeId};
use quorate_tests::harness::{
    cluster::{Cluster, Plan},
    history::Ledger,
    limit::simulated,
    load::{sample, write},
    observe::{create_database, exports, leader, wait_drained, wait_for, wait_healthy},
};
use tokio::time::sleep;

const ONE: NodeId = NodeId(1);
const TWO: NodeId = NodeId(2);
const THREE: NodeId = NodeId(3);
/// How soon a cluster must be whole once all nodes are up.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(20);

/// Another host of a node.
fn elsewhere(node: NodeId) -> Ipv4Addr {
    Ipv4Addr::new(10, 0, 3, u8::try_from(node.0).unwrap())
}

fn addr(host: Ipv4Addr) -> String {
    format!("{host}:7100")
}

async fn says(client: &Client, node: NodeId, addr: &str) {
    wait_for("the address in the map", RECOVERY_TIMEOUT, async || {
        let map = client.map();
        let known = &map.node(node).unwrap().addr;
        if known == addr { Ok(()) } else { Err(format!("node {node} at {known}")) }
    })
    .await;
}

/// Everything that was written is on all nodes, and more can be.
async fn whole(client: &Client, nodes: &[NodeId], ledger: &Ledger) {
    wait_healthy(client, nodes).await;
    write(client, "db", &[sample(9, 9)], &WriteOptions::default(), ledger).await.unwrap();
    assert!(client.settle(Duration::from_secs(60)).await);
    wait_drained(client, nodes).await;
    ledger.check(&exports(client, "db", nodes).await).assert_whole();
}

async fn begin(plan: Plan, seed: u64) -> (Cluster, Client, Ledger) {
    let mut cluster = Cluster::simulated_with(plan, seed).await;
    let client = cluster.client().await;
    let copies = u32::try_from(cluster.ids().len()).unwrap();
    create_database(&client, "db", copies).await;
    let ledger = Ledger::new();
    write(&client, "db", &[sample(0, 0)], &WriteOptions::default(), &ledger).await.unwrap();
    (cluster, client, ledger)
}

#[test]
fn all_nodes_move_and_are_told_of_each_other() {
    simulated(async {
        let (mut cluster, _, ledger) = begin(Plan::of(3), 900).await;
        let ids = cluster.ids();
        for id in &ids {
            cluster.stop(*id).await;
            cluster.relocate(*id, elsewhere(*id));
        }
        let others: Vec<String> = ids.iter().map(|id| addr(elsewhere(*id))).collect();
        for id in &ids {
            cluster.restart_through(*id, others.clone()).await;
        }
        let client = cluster.client().await;
        for id in &ids {
            says(&client, *id, &addr(elsewhere(*id))).await;
        }
        whole(&client, &ids, &ledger).await;
        cluster.finish().await;
    });
}

/// Each of those that moved is told of one other, in a ring: nobody knows all.
#[test]
fn nodes_that_moved_hear_of_each_other_through_others() {
    simulated(async {
        let (mut cluster, _, ledger) = begin(Plan::of(5), 901).await;
        let ids = cluster.ids();
        for id in &ids {
            cluster.stop(*id).await;
            cluster.relocate(*id, elsewhere(*id));
        }
        for id in &ids {
            let next = NodeId(id.0 % 5 + 1);
            cluster.restart_through(*id, vec![addr(elsewhere(next))]).await;
        }
        let client = cluster.client().await;
        for id in &ids {
            says(&client, *id, &addr(elsewhere(*id))).await;
        }
        whole(&client, &ids, &ledger).await;
        cluster.finish().await;
    });
}

/// The first node keeps its command line, which has `--bootstrap` and, by `members`, the others.
#[test]
fn the_first_node_looks_for_the_others_where_its_settings_say() {
    simulated(async {
        let others = [TWO, THREE].map(|id| addr(elsewhere(id))).join(", ");
        let plan = Plan::of(3).configured(move |id, config| {
            config.members = (id == ONE).then(|| others.clone());
        });
        let (mut cluster, _, ledger) = begin(plan, 907).await;
        let ids = cluster.ids();
        for id in &ids {
            cluster.stop(*id).await;
            cluster.relocate(*id, elsewhere(*id));
        }
        // Nobody is told where the first one is.
        cluster.restart_through(TWO, vec![addr(elsewhere(THREE))]).await;
        cluster.restart_through(THREE, vec![addr(elsewhere(TWO))]).await;
        cluster.try_restart_as(ONE, StartMode::Bootstrap).await.unwrap();
        let client = cluster.client().await;
        for id in &ids {
            says(&client, *id, &addr(elsewhere(*id))).await;
        }
        whole(&client, &ids, &ledger).await;
        cluster.finish().await;
    });
}

#[test]
fn two_of_three_move_at_once_and_find_each_other_through_the_third() {
    simulated(async {
        let (mut cluster, client, ledger) = begin(Plan::of(3), 902).await;
        for stays in [ONE, TWO, THREE] {
            let move_to = |id: NodeId| Ipv4Addr::new(10, 0, 3 + stays.0 as u8, id.0 as u8);
            let gone: Vec<NodeId> = cluster.ids().into_iter().filter(|id| *id != stays).collect();
            for id in &gone {
                cluster.stop(*id).await;
                cluster.relocate(*id, move_to(*id));
            }
            for id in &gone {
                cluster.restart(*id).await;
            }
            for id in &gone {
                says(&client, *id, &addr(move_to(*id))).await;
            }
            whole(&client, &cluster.ids(), &ledger).await;
        }
        cluster.finish().await;
    });
}

/// Its own map is old, and the leader that it knew leads no more.
#[test]
fn a_node_that_moved_while_the_leader_changed_comes_back() {
    simulated(async {
        let (mut cluster, client, ledger) = begin(Plan::of(3), 903).await;
        let lead = leader(&client, &cluster.ids()).await;
        let moves = cluster.ids().into_iter().rfind(|id| *id != lead).unwrap();
        cluster.stop(moves).await;
        cluster.relocate(moves, elsewhere(moves));
        cluster.stop(lead).await;
        sleep(Duration::from_secs(8)).await;
        cluster.restart(lead).await;
        let zone = Some("other".to_owned());
        client.admin().change_metadata(Change::SetZone { node: lead, zone }).await.unwrap();
        cluster.restart(moves).await;
        says(&client, moves, &addr(elsewhere(moves))).await;
        whole(&client, &cluster.ids(), &ledger).await;
        cluster.finish().await;
    });
}

/// Where nodes say that they are, by node.
type Advertised = Arc<Mutex<BTreeMap<NodeId, String>>>;

fn advertising(nodes: u64) -> (Plan, Advertised) {
    let advertised = Advertised::default();
    let of = Arc::clone(&advertised);
    let plan = Plan::of(nodes).configured(move |id, config| {
        config.advertise = of.lock().unwrap().get(&id).cloned();
    });
    (plan, advertised)
}

#[test]
fn a_mistyped_address_is_named_and_costs_nothing_and_its_correction_counts() {
    simulated(async {
        let (plan, advertised) = advertising(3);
        let (mut cluster, client, ledger) = begin(plan, 904).await;
        let wrong = addr(Ipv4Addr::new(10, 0, 9, 9));
        cluster.stop(THREE).await;
        advertised.lock().unwrap().insert(THREE, wrong.clone());
        cluster.restart(THREE).await;
        says(&client, THREE, &wrong).await;
        wait_for("a notice", Duration::from_secs(60), async || {
            let report = client
                .admin()
                .cluster_status(Duration::from_secs(2))
                .await
                .map_err(|e| e.to_string())?;
            let notices = report.members.iter().filter_map(|(_, said)| said.as_ref().ok());
            let notices: Vec<_> = notices.flat_map(|said| said.notices.clone()).collect();
            let named = |detail: &str| detail.contains("n3") && detail.contains("--advertise");
            let found =
                notices.iter().any(|notice| notice.kind == "address" && named(&notice.detail));
            if found { Ok(()) } else { Err(format!("{notices:?}")) }
        })
        .await;
        // The others have it where it comes from.
        let other = sample(1, 1);
        write(&client, "db", &[other], &WriteOptions::default(), &ledger).await.unwrap();

        cluster.stop(THREE).await;
        advertised.lock().unwrap().clear();
        cluster.restart(THREE).await;
        says(&client, THREE, &addr(Ipv4Addr::new(10, 0, 0, 3))).await;
        whole(&client, &cluster.ids(), &ledger).await;
        cluster.finish().await;
    });
}

#[test]
fn a_node_that_joins_with_a_mistyped_address_is_a_member_and_can_be_corrected() {
    simulated(async {
        let (plan, advertised) = advertising(3);
        let (mut cluster, client, _) = begin(plan, 906).await;
        let four = NodeId(4);
        advertised.lock().unwrap().insert(four, addr(Ipv4Addr::new(10, 0, 9, 9)));
        assert_eq!(cluster.join().await, four);
        wait_for("its answer", RECOVERY_TIMEOUT, async || {
            let report = client
                .admin()
                .cluster_status(Duration::from_secs(2))
                .await
                .map_err(|e| e.to_string())?;
            let said = report.members.iter().find(|(node, _)| *node == four);
            let status = said.ok_or("no member")?.1.as_ref().map_err(Clone::clone)?;
            if status.status.leader.is_some() { Ok(()) } else { Err("no leader".to_owned()) }
        })
        .await;
        cluster.stop(four).await;
        advertised.lock().unwrap().clear();
        cluster.restart(four).await;
        says(&client, four, &addr(Ipv4Addr::new(10, 0, 0, 4))).await;
        wait_healthy(&client, &cluster.ids()).await;
        cluster.finish().await;
    });
}

#[test]
fn names_that_lead_elsewhere_than_before_are_followed() {
    simulated(async {
        let (plan, advertised) = advertising(3);
        let (mut cluster, client, ledger) = begin(plan, 905).await;
        for id in cluster.ids() {
            let name = format!("n{id}.db");
            cluster.net().set_name(&name, Ipv4Addr::new(10, 0, 0, id.0 as u8));
            advertised.lock().unwrap().insert(id, format!("{name}:7100"));
            cluster.stop(id).await;
            cluster.restart(id).await;
            says(&client, id, &format!("{name}:7100")).await;
        }
        wait_healthy(&client, &cluster.ids()).await;
        // All at once, the last two into each other's place.
        for id in cluster.ids() {
            cluster.stop(id).await;
        }
        for (id, to) in [(ONE, elsewhere(ONE)), (TWO, elsewhere(THREE)), (THREE, elsewhere(TWO))] {
            cluster.relocate(id, to);
            cluster.net().set_name(&format!("n{id}.db"), to);
        }
        for id in cluster.ids() {
            cluster.restart(id).await;
        }
        // The client has run all the time.
        whole(&client, &cluster.ids(), &ledger).await;
        cluster.finish().await;
    });
}
