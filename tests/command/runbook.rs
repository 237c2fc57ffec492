//! Each row of the manual's runbook, with real processes.
//!
//! Invariant: the commands come from the page. Afterwards every point is there, every shard has its
//! copies, and no disk keeps a shard that its node does not own.

use std::fs;

use quorate_client::{Batch, Client, Level, Point, WriteOptions, admin::PolicyOptions};
use quorate_protocol::id::NodeId;
use quorate_tests::harness::{
    limit::real,
    moves::{assert_copies, settled},
    observe::{TIME_LIMIT, export, wait_for, wait_healthy},
    process::Processes,
};

const BINARY: &str = env!("CARGO_BIN_EXE_quorate-under-test");
const PAGE: &str = include_str!("../../docs/operating/runbook.md");
const WEEK: i64 = 7 * 86_400_000_000_000;

/// A cluster with the database `metrics`.
struct Scene {
    cluster: Processes,
    client: Client,
    points: String,
}

/// The commands of the row that begins with these words, each without `quorate`.
fn commands(happened: &str) -> Vec<&'static str> {
    let row = PAGE.lines().find(|line| line.starts_with(&format!("| {happened}"))).unwrap();
    let cell = row.split('|').nth(3).unwrap();
    let code = cell.split('`').skip(1).step_by(2);
    code.map(|command| command.strip_prefix("quorate ").unwrap()).collect()
}

impl Scene {
    /// Writes eight series into each of `weeks` shard groups.
    async fn new(nodes: u64, copies: u32, weeks: i64) -> Self {
        let cluster = Processes::start(BINARY, nodes).await;
        let client = cluster.client().await;
        let policy = PolicyOptions::default().replication(copies);
        client.admin().create_database_with("metrics", &policy).await.unwrap();
        let mut batch = Batch::new();
        for n in 0..8 * weeks {
            let point = Point::builder("m").tag("host", (n % 8).to_string()).field("v", n);
            batch.push(&point.at(n / 8 * WEEK).unwrap());
        }
        let options = WriteOptions::at(Level::All).retry_for(TIME_LIMIT);
        client.write("metrics", &batch, &options).await.unwrap();
        let points = export(&client, "metrics", None).await.unwrap();
        assert_eq!(points.lines().count(), batch.rows());
        Self { cluster, client, points }
    }

    async fn add_node(&mut self) {
        let node = self.cluster.join();
        self.cluster.wait_ready(node).await;
        wait_healthy(&self.client, &self.cluster.ids()).await;
    }

    async fn lose_disks(&mut self, nodes: &[NodeId]) {
        self.cluster.kill_all(nodes).await;
        for node in nodes {
            fs::remove_dir_all(self.cluster.data(*node)).unwrap();
            self.cluster.respawn(*node);
        }
        // Each node comes back under a new id.
        wait_for("new ids", TIME_LIMIT, async || {
            let map = self.client.map();
            let is_old = map.active_nodes().any(|node| nodes.contains(&node.id));
            if is_old { Err(format!("{:?}", map.nodes)) } else { Ok(()) }
        })
        .await;
    }

    /// Types a command until it succeeds, as an operator does who is told to ask again in a moment.
    async fn type_in(&self, command: &str) {
        let words: Vec<&str> = command.split(' ').collect();
        wait_for(command, TIME_LIMIT, async || {
            let ended = self.cluster.quorate(&words).await;
            if ended.code == Some(0) { Ok(()) } else { Err(format!("{ended:?}")) }
        })
        .await;
    }

    async fn follow(&self, happened: &str) {
        for command in commands(happened) {
            self.type_in(command).await;
        }
    }

    /// The number of shards of the member with this name; none if it is no member.
    fn shards_of(&self, name: &str) -> Option<usize> {
        let map = self.client.map();
        let node = map.member_named(name)?.id;
        Some(map.shards().filter(|place| place.shard.owners.contains(&node)).count())
    }

    async fn check(&self, copies: usize) {
        let root = self.cluster.root();
        wait_for("the end of the moves", TIME_LIMIT, async || {
            settled(&self.client, |node| root.join(format!("data-{}", node.name))).await
        })
        .await;
        assert_copies(&self.client, copies);
        assert_eq!(export(&self.client, "metrics", None).await.unwrap(), self.points);
        self.client.close().await;
    }
}

#[test]
fn a_disk_died() {
    real(async {
        let mut scene = Scene::new(3, 3, 2).await;
        scene.lose_disks(&[NodeId(3)]).await;
        scene.follow("A disk died").await;
        let own = export(&scene.client, "metrics", Some(NodeId(4))).await.unwrap();
        assert_eq!(own, scene.points);
        scene.check(3).await;
    });
}

#[test]
fn a_host_died() {
    real(async {
        let mut scene = Scene::new(4, 3, 1).await;
        scene.cluster.kill(NodeId(3)).await;
        scene.follow("A host died").await;
        scene.check(3).await;
        assert_eq!(scene.shards_of("n3"), None);
    });
}

#[test]
#[ignore = "slow"]
fn two_hosts_died() {
    real(async {
        let mut scene = Scene::new(5, 3, 1).await;
        let map = scene.client.map();
        let dead = [NodeId(4), NodeId(5)];
        let hit =
            map.shards().filter(|place| dead.iter().all(|node| place.shard.owners.contains(node)));
        let hit: Vec<String> = hit.map(|place| place.shard.id.to_string()).collect();
        assert!(!hit.is_empty());
        scene.lose_disks(&dead).await;
        let [accept, wait] = commands("Two hosts died")[..] else { panic!("the row has changed") };
        for shard in hit {
            // The flag stands for the answer that the command asks for on a terminal.
            scene.type_in(&(accept.replace("SHARD", &shard) + " --yes")).await;
        }
        scene.type_in(wait).await;
        scene.check(3).await;
    });
}

#[test]
fn the_disks_fill_up() {
    real(async {
        let mut scene = Scene::new(1, 1, 4).await;
        scene.add_node().await;
        let dry = scene.cluster.quorate(&["node-ctl", "rebalance", "--dry-run"]).await;
        assert!(dry.stdout.contains("planned") && dry.stdout.contains("dry run: "), "{dry:?}");
        assert!(scene.client.admin().moves(TIME_LIMIT).await.unwrap().is_settled());
        scene.follow("The disks fill up").await;
        scene.check(1).await;
        // The sizes of such small shards depend on whether they have files yet.
        assert!(matches!(scene.shards_of("n2"), Some(1..=3)), "{:?}", scene.client.map());
    });
}

#[test]
fn the_cluster_has_grown() {
    real(async {
        let mut scene = Scene::new(1, 1, 2).await;
        scene.add_node().await;
        scene.add_node().await;
        assert_copies(&scene.client, 1);
        scene.follow("The cluster has grown").await;
        scene.check(3).await;
    });
}

#[test]
fn the_cluster_is_to_shrink() {
    real(async {
        let mut scene = Scene::new(4, 3, 1).await;
        scene.follow("The cluster is to shrink").await;
        scene.cluster.ended(NodeId(4)).await;
        let refused = scene.cluster.quorate(&["node-ctl", "drain", "n3"]).await;
        assert_eq!(refused.code, Some(1), "three copies need three nodes: {refused:?}");
        scene.check(3).await;
    });
}

#[test]
fn a_node_is_to_move_to_another_zone() {
    real(async {
        let mut scene = Scene::new(3, 3, 2).await;
        scene.add_node().await;
        scene.follow("A node is to move").await;
        scene.check(3).await;
        assert_eq!(["n3", "n4"].map(|name| scene.shards_of(name)), [None, Some(2)]);
    });
}

#[test]
fn a_node_that_leaves_is_drained_first() {
    real(async {
        let mut scene = Scene::new(2, 1, 1).await;
        assert_eq!(scene.shards_of("n2"), Some(1));
        let left = scene.cluster.quorate(&["node-ctl", "leave", "n2", "--json"]).await;
        assert_eq!(left.code, Some(0), "{left:?}");
        let result = left.stdout.lines().last().unwrap();
        let result: serde_json::Value = serde_json::from_str(result).unwrap();
        assert!(result["left"] == 2 && result["moved"].is_u64(), "{result}");
        scene.cluster.ended(NodeId(2)).await;
        scene.check(1).await;
    });
}

#[test]
fn moves_that_wait_say_why_and_can_be_taken_back() {
    real(async {
        let mut scene = Scene::new(3, 1, 2).await;
        let before = ["n1", "n2", "n3"].map(|name| scene.shards_of(name));
        scene.cluster.kill(NodeId(3)).await;
        for (wish, stop) in [
            ("node-ctl rebalance", "node-ctl rebalance --stop"),
            ("node-ctl drain n3 --leave", "node-ctl moves --cancel"),
        ] {
            scene.type_in(wish).await;
            let shown = scene.cluster.quorate(&["node-ctl", "moves"]).await;
            assert!(shown.stdout.contains("does not answer"), "{shown:?}");
            scene.type_in(stop).await;
            scene.type_in("node-ctl moves --watch").await;
        }
        scene.cluster.respawn(NodeId(3));
        wait_healthy(&scene.client, &scene.cluster.ids()).await;
        scene.check(1).await;
        assert_eq!(["n1", "n2", "n3"].map(|name| scene.shards_of(name)), before);
    });
}
