//! What a destination gets while the forwarding node dies or restarts, and in which order.
//!
//! Invariant: every node has a gateway, and each line has a number that ascends with its time.

use std::{
    cell::{Cell, RefCell},
    collections::{BTreeMap, BTreeSet},
};

use futures_util::future::join_all;
use quorate_client::{Client, subscribe::Event};
use quorate_gateway::Gateway;
use quorate_node::config::NodeConfig;
use quorate_protocol::id::NodeId;
use quorate_tests::harness::{
    cluster::{DiskFault, Plan, host},
    gauges::Gauges,
    limit::simulated,
    net::Link,
    observe::{wait_for, wait_healthy},
};
use tokio::time::sleep;

use super::{
    delivery::{Receiver, dropped, subscribe},
    *,
};
use crate::gateway::{
    downsampling::{MINUTE, pass},
    http::Request,
};

/// A cluster that forwards `metrics` to the receiver.
struct Scene {
    cluster: Cluster,
    client: Client,
    gateways: BTreeMap<NodeId, (Gateway, Client)>,
    receiver: Arc<Receiver>,
}

impl Scene {
    async fn start(plan: Plan, seed: u64) -> Self {
        let copies = u32::try_from(plan.nodes).unwrap();
        let mut cluster = Cluster::simulated_with(plan, seed).await;
        let client = cluster.client().await;
        let (receiver, url) = Receiver::start(&[]).await;
        create_database(&client, "metrics", copies).await;
        put(&client, "default", "before v=1 1\nm n=0i,pad=\"\" 1").await.unwrap();
        let mut scene = Self { cluster, client, gateways: BTreeMap::new(), receiver };
        for node in scene.cluster.ids() {
            scene.start_gateway(node).await;
        }
        subscribe(&scene.client, "s", "metrics", &url).await;
        pass(5).await;
        scene
    }

    async fn start_gateway(&mut self, node: NodeId) {
        // The queue and the buffer of the follower together take far less than the backlog of a
        // takeover.
        let config = GatewayConfig { buffer_bytes: 1 << 20, ..GatewayConfig::default() };
        let client = self.cluster.gateway(node);
        self.gateways.insert(node, (gateway(&client, config).await, client));
    }

    /// The node whose gateway has the turn.
    async fn runner(&self) -> NodeId {
        wait_for("a gateway with the turn", MINUTE, async || {
            let known =
                self.client.admin().definitions().await.map_err(|error| error.to_string())?;
            let name = &known.runs.turn_at(known.now_ns).ok_or("none has it")?.name;
            let mut gateways = self.gateways.iter();
            let found = gateways
                .find(|(_, (gateway, _))| name.starts_with(&format!("{} ", gateway.addr())));
            found.map(|(node, _)| *node).ok_or_else(|| name.clone())
        })
        .await
    }

    async fn kill(&mut self, node: NodeId) {
        self.cluster.kill(node);
        let (gateway, client) = self.gateways.remove(&node).unwrap();
        drop(gateway);
        client.close().await;
    }

    async fn stop(&mut self, node: NodeId) {
        self.gateways.remove(&node).unwrap().0.close().await;
        self.cluster.stop(node).await;
    }

    async fn restart(&mut self, node: NodeId) {
        self.cluster.restart(node).await;
        self.start_gateway(node).await;
        wait_healthy(&self.client, &self.cluster.ids()).await;
    }

    /// Writes a line every 100 ms from each of two tasks while the faults run, and returns the
    /// acknowledged numbers.
    async fn write_during(
        &mut self,
        bytes: usize,
        faults: impl AsyncFnOnce(&mut Self),
    ) -> Vec<u64> {
        let client = self.client.clone();
        let pad = "x".repeat(bytes);
        let last = Cell::new(0);
        let is_over = Cell::new(false);
        let stored = RefCell::new(Vec::new());
        let write = async |_| {
            while !is_over.get() {
                let n = last.replace(last.get() + 1) + 1;
                if put(&client, "default", &format!("m n={n}i,pad=\"{pad}\" {n}")).await.is_ok() {
                    stored.borrow_mut().push(n);
                }
                sleep(Duration::from_millis(100)).await;
            }
        };
        let faults = async {
            pass(3).await;
            faults(self).await;
            is_over.set(true);
        };
        tokio::join!(faults, join_all([0, 1].map(write)));
        pass(10).await;
        stored.into_inner()
    }

    /// The numbers of the lines that have arrived, in their order.
    fn arrived(&self) -> Vec<u64> {
        let number = |line: &String| line[4..].split('i').next().unwrap().parse().unwrap();
        self.receiver.lines("m n=").iter().map(number).collect()
    }

    fn missing(&self, stored: &[u64]) -> Vec<u64> {
        let arrived = BTreeSet::from_iter(self.arrived());
        stored.iter().copied().filter(|n| !arrived.contains(n)).collect()
    }

    async fn notice(&self) -> String {
        notices(&self.client, "subscription").await
    }

    async fn finish(self) {
        drop(self.gateways);
        self.cluster.finish().await;
    }
}

/// The counters that the shipped alert watches.
fn losses(gauges: &Gauges) -> u64 {
    gauges.count("quorate_gateway_subscription_gaps_total")
        + gauges.count("quorate_gateway_subscription_dropped_total")
}

#[test]
#[ignore = "slow"]
fn every_write_arrives_although_the_forwarding_node_dies_again_and_again() {
    simulated(async {
        let gauges = Gauges::install();
        let mut scene = Scene::start(Plan::of(3), 7_701).await;
        let faults = async |scene: &mut Scene| {
            // The second node is back before the takeover, and knows no position. The last takeover
            // meets a jump of the clocks.
            for (down_for, ahead_ms) in [(25, 0), (1, 0), (25, 30_000)] {
                let runner = scene.runner().await;
                scene.kill(runner).await;
                scene.cluster.set_all_clocks(ahead_ms);
                pass(down_for).await;
                scene.restart(runner).await;
                pass(30 - down_for).await;
            }
        };
        let stored = scene.write_during(2_000, faults).await;
        assert_eq!(scene.missing(&stored), [0; 0]);
        assert!(
            scene.arrived().len() < stored.len() + 3 * 80,
            "more than four seconds were repeated"
        );
        assert_eq!((scene.notice().await, losses(&gauges)), (String::new(), 0));
        scene.finish().await;
    });
}

#[test]
#[ignore = "slow"]
fn a_rolling_restart_loses_and_repeats_nothing() {
    simulated(async {
        let gauges = Gauges::install();
        let mut scene = Scene::start(Plan::of(3), 7_702).await;
        // This destination never answers, and must not make the other one get anything twice.
        let (silent, url) = Receiver::start(&[]).await;
        let faults = async |scene: &mut Scene| {
            for round in 0..5 {
                if round == 4 {
                    assert_eq!((scene.notice().await, losses(&gauges)), (String::new(), 0));
                    std::mem::forget(silent.gate.lock().await);
                    subscribe(&scene.client, "silent", "metrics", &url).await;
                    pass(3).await;
                }
                let runner = scene.runner().await;
                scene.stop(runner).await;
                scene.restart(runner).await;
                pass(4).await;
            }
        };
        let mut stored = scene.write_during(10, faults).await;
        let mut arrived = scene.arrived();
        stored.sort_unstable();
        arrived.sort_unstable();
        assert_eq!(arrived, stored);
        assert!(dropped(&scene.client).await > 0 && scene.notice().await.contains("\"silent\""));
        scene.finish().await;
    });
}

#[test]
fn a_stopping_gateway_leaves_to_the_next_what_its_destination_has_not_taken() {
    simulated(async {
        let mut scene = Scene::start(Plan::of(3), 7_703).await;
        let faults = async |scene: &mut Scene| {
            let receiver = Arc::clone(&scene.receiver);
            let runner = scene.runner().await;
            let _closed = receiver.gate.lock().await;
            pass(6).await;
            scene.stop(runner).await;
        };
        let stored = scene.write_during(10, faults).await;
        assert_eq!((scene.missing(&stored), scene.notice().await), (vec![], String::new()));
        scene.finish().await;
    });
}

#[test]
#[ignore = "slow"]
fn neither_a_hung_disk_nor_a_deletion_costs_writes_at_a_change_of_the_turn() {
    simulated(async {
        let mut scene = Scene::start(Plan::of(3), 7_709).await;
        let faults = async |scene: &mut Scene| {
            // One of the three owners is the source.
            for node in scene.cluster.ids() {
                let runner = scene.runner().await;
                scene.cluster.spoil_disk(node, DiskFault::HungSyncs);
                scene.gateways.remove(&runner).unwrap().0.stop().await;
                scene.start_gateway(runner).await;
                pass(5).await;
                scene.cluster.heal_disk(node);
                wait_healthy(&scene.client, &scene.cluster.ids()).await;
                ql(&scene.client, "DELETE FROM m WHERE time < 10s").await;
            }
        };
        let stored = scene.write_during(10, faults).await;
        assert_eq!(scene.missing(&stored), [0; 0]);
        scene.finish().await;
    });
}

#[test]
fn a_single_node_goes_on_after_a_restart_and_reports_a_crash() {
    simulated(async {
        let mut scene = Scene::start(Plan::of(1), 7_704).await;
        let node = NodeId(1);
        let write = async |client: &Client, n| {
            put(client, "default", &format!("m n={n}i {n}")).await.unwrap()
        };
        write(&scene.client, 1).await;
        scene.stop(node).await;
        scene.cluster.restart(node).await;
        wait_healthy(&scene.client, &[node]).await;
        write(&scene.client, 2).await;
        scene.cluster.node(node).fold().await;
        pass(90).await;
        scene.start_gateway(node).await;
        pass(10).await;
        assert_eq!((scene.arrived(), scene.notice().await), (vec![1, 2], String::new()));

        scene.kill(node).await;
        scene.restart(node).await;
        write(&scene.client, 3).await;
        scene.cluster.node(node).fold().await;
        pass(30).await;
        assert_eq!(scene.arrived(), [1, 2, 3]);
        assert!(scene.notice().await.contains("may not have been"));

        // The loss outlasts a clean restart, in the notice and in the metrics of the new process.
        scene.stop(node).await;
        let gauges = Gauges::install();
        scene.restart(node).await;
        pass(30).await;
        assert!(scene.notice().await.contains("may not have been") && losses(&gauges) > 0);

        // A new subscription does not go on where a dropped one has ended.
        ql(&scene.client, "DROP SUBSCRIPTION s ON metrics.\"default\"").await;
        pass(5).await;
        write(&scene.client, 4).await;
        let url;
        (scene.receiver, url) = Receiver::start(&[]).await;
        subscribe(&scene.client, "s", "metrics", &url).await;
        pass(5).await;
        write(&scene.client, 5).await;
        pass(5).await;
        assert_eq!((scene.arrived(), scene.notice().await), (vec![5], String::new()));
        scene.finish().await;
    });
}

#[test]
#[ignore = "slow"]
fn a_backlog_that_the_nodes_could_not_keep_is_a_notice() {
    simulated(async {
        let plan = Plan::of(3).configured(|_, config| config.feed.shard_bytes = 20_000);
        let gauges = Gauges::install();
        let mut scene = Scene::start(plan, 7_705).await;
        let faults = async |scene: &mut Scene| {
            let runner = scene.runner().await;
            scene.kill(runner).await;
            pass(25).await;
        };
        let stored = scene.write_during(10, faults).await;
        assert!(!scene.missing(&stored).is_empty() && losses(&gauges) > 0);
        assert!(scene.notice().await.contains("because of a gap"));
        scene.finish().await;
    });
}

#[test]
fn successive_writes_arrive_in_order_although_an_owner_stores_the_later_one_first() {
    simulated(async {
        let mut scene = Scene::start(Plan::of(3), 7_706).await;
        let other = scene.cluster.client().await;
        let address = scene.cluster.last_client_host();
        // One of the three owners is the source.
        for node in scene.cluster.ids() {
            let n = 2 * node.0;
            scene.cluster.net().block(address, host(node));
            put(&other, "default", &format!("m n={}i {}", n - 1, n - 1)).await.unwrap();
            put(&scene.client, "default", &format!("m n={n}i {n}")).await.unwrap();
            sleep(Duration::from_millis(600)).await;
            scene.cluster.net().heal_all();
            pass(10).await;
        }
        assert_eq!(scene.arrived(), [1, 2, 3, 4, 5, 6]);
        scene.finish().await;
    });
}

#[test]
fn a_write_that_an_owner_stores_after_a_clean_stop_is_not_repeated() {
    simulated(async {
        let mut scene = Scene::start(Plan::of(3), 7_707).await;
        let other = scene.cluster.client().await;
        let address = scene.cluster.last_client_host();
        scene.cluster.net().block(address, host(NodeId(3)));
        put(&other, "default", "m n=1i 1").await.unwrap();
        let runner = scene.runner().await;
        scene.gateways.remove(&runner).unwrap().0.close().await;
        scene.cluster.net().heal_all();
        pass(15).await;
        assert_eq!(scene.arrived(), [1]);
        scene.finish().await;
    });
}

#[test]
fn the_lines_of_a_small_request_stay_together() {
    simulated(async {
        let scene = Scene::start(Plan::of(3), 7_708).await;
        scene
            .cluster
            .net()
            .set_link(Link { latency: Duration::from_millis(10), ..Link::default() });
        let mut batches = scene.client.subscribe("metrics", None).await.unwrap();
        let write = async |body: &str| {
            let request = Request::new("POST /write?db=metrics").body(body);
            let answer = ask(scene.gateways[&NodeId(1)].0.addr(), &request).await.unwrap();
            assert_eq!(answer.status, 204);
        };
        write("m n=1i 1\nm n=2i 2\nm n=3i 3").await;
        let event = batches.next().await.unwrap().unwrap();
        assert!(matches!(&event, Event::Batch(batch) if batch.header().rows == 3), "{event:?}");
        // The line in the middle has to wait for its new field.
        write("m n=4i 4\nm n=5i,new=1 5\nm n=6i 6").await;
        pass(5).await;
        assert_eq!(scene.arrived(), [1, 2, 3, 4, 5, 6]);
        scene.finish().await;
    });
}

#[test]
fn the_default_memory_holds_the_backlog_that_the_manual_states() {
    // The share of a node with a gateway in 1,280 MiB.
    let feed = NodeConfig::for_memory(677 << 20).feed;
    // A node that is over its limit goes an eighth below it.
    assert!(feed.shard_bytes.min(feed.total_bytes / 8 * 7) >= 30 * 10_000 * 180);
}
