//! Before a copy goes, the copies that stay are read. A damaged one is repaired from the others,
//! and the change then ends.

mod old_directories;

use std::{fs, os::unix::fs::FileExt, time::Duration};

use quorate_client::{Client, WriteOptions, admin::RepairRange, config::ClientConfig};
use quorate_protocol::{
    change::Change,
    code::Code,
    consistency::Level,
    id::{NodeId, ShardId},
    map::{MoveReason, NewMove, Wish},
    message::RepairMode,
    point::Point,
};
use quorate_tests::harness::{
    cluster::{Cluster, Plan},
    history::Ledger,
    limit::simulated,
    load::{EPOCH, write},
    moves::settled,
    observe::{TIME_LIMIT, create_database, export, wait_for, wait_until},
};
use tokio::time::sleep;

use super::dead_ends::operator::Operator;

const PAST: i64 = EPOCH - 30 * 86_400_000_000_000;
const TEXT: &str = "in a block";

/// A cluster with one point, whose shard is finished if its time is `PAST`.
struct Scene {
    cluster: Cluster,
    client: Client,
    shard: ShardId,
    written: String,
}

impl Scene {
    async fn begin(copies: u32, time: i64, seed: u64) -> Self {
        let plan = Plan::of(copies.into()).configured(|_, config| {
            config.housekeeping_s = 1;
            config.shard.fold_age_ms = 500;
            config.shard.dense_after_ms = 0;
            config.shard.dense_idle_ms = 1_000;
        });
        let mut cluster = Cluster::simulated_with(plan, seed).await;
        let client = cluster.client().await;
        create_database(&client, "db", copies).await;
        let point = Point::builder("m").field("text", TEXT).at(time).unwrap();
        write(&client, "db", &[point], &WriteOptions::at(Level::All), &Ledger::new())
            .await
            .unwrap();
        sleep(Duration::from_secs(6)).await;
        let written = export(&client, "db", None).await.unwrap();
        assert!(written.contains(TEXT));
        let shard = client.map().shards().next().unwrap().shard.id;
        Self { cluster, client, shard, written }
    }

    /// Flips a bit in the block of a running node, which does not notice.
    fn rot(&self, node: NodeId) {
        let path = self.cluster.data(node).join(format!("shards/{}/data.mdb", self.shard));
        let bytes = fs::read(&path).unwrap();
        let file = fs::File::options().write(true).open(path);
        let mut places =
            (0..bytes.len()).filter(|at| bytes[*at..].starts_with(TEXT.as_bytes())).peekable();
        assert!(places.peek().is_some(), "the text is not stored as it is");
        for at in places {
            file.as_ref().unwrap().write_all_at(&[bytes[at] ^ 1], at as u64).unwrap();
        }
    }

    fn one_copy(&self) -> Wish {
        Wish::Copies { policy: self.client.map().policies().next().unwrap().id, copies: 1 }
    }

    /// Takes an owner away without a reading, as a leader of an earlier release does. With `ends`,
    /// the move also ends so.
    async fn release_unread(&mut self, from: NodeId, ends: bool) {
        let credentials = self.cluster.node_credentials("n1");
        let node = self.cluster.client_as(credentials, ClientConfig::default()).await.unwrap();
        let shard = self.shard;
        let epoch = || node.map().shard(self.shard).unwrap().shard.epoch;
        let from = Some(from);
        let reason = MoveReason::Surplus;
        let moves =
            vec![NewMove { shard, epoch: epoch(), from, to: None, reason, counts_at_once: false }];
        self.client.admin().wish(self.one_copy()).await.unwrap();
        node.admin().change_metadata(Change::BeginMoves { moves }).await.unwrap();
        if ends {
            let shards = vec![(shard, epoch())];
            let agreed = self.cluster.ids();
            node.admin()
                .change_metadata(Change::Whole { shards, agreed, confirmed: false })
                .await
                .unwrap();
        }
        node.close().await;
    }

    async fn notices(&self) -> String {
        let report = self.client.admin().cluster_status(TIME_LIMIT).await.unwrap();
        let notices = report.members.into_iter().filter_map(|(_, said)| Some(said.ok()?.notices));
        format!("{:?}", notices.flatten().collect::<Vec<_>>())
    }

    async fn a_move_waits_for(&self, words: &str) {
        wait_for(words, TIME_LIMIT, async || {
            let plan = format!("{:?}", self.client.admin().moves(TIME_LIMIT).await.unwrap());
            if plan.contains(words) { Ok(()) } else { Err(plan) }
        })
        .await;
    }

    /// Waits until all moves have ended. The shard must then have this many copies, all of them
    /// sound.
    async fn ends_with(self, copies: usize) {
        let Self { cluster, client, shard, written } = &self;
        let data = |node: &quorate_protocol::map::Node| cluster.data(node.id).to_owned();
        wait_for("the moves", 2 * TIME_LIMIT, async || settled(client, data).await).await;
        let owners = client.map().shard(*shard).unwrap().shard.owners.clone();
        assert_eq!(owners.len(), copies);
        for owner in owners {
            assert_eq!(
                client.admin().verify_shard(*shard, owner, TIME_LIMIT).await.unwrap().found,
                0
            );
            assert_eq!(&export(client, "db", Some(owner)).await.unwrap(), written);
        }
        wait_until("the end of the notices", async || !self.notices().await.contains("damaged"))
            .await;
        self.cluster.finish().await;
    }
}

#[test]
fn fewer_copies_keep_no_damaged_one() {
    for (copies, time) in [(3, PAST), (2, PAST), (2, EPOCH)] {
        simulated(async {
            let scene = Scene::begin(copies, time, 4801).await;
            let admin = scene.client.admin();
            let wish = scene.one_copy();
            let plan = admin.preview_wish(wish).await.unwrap();
            let stays =
                |node: &NodeId| plan.moves.iter().all(|planned| planned.from != Some(*node));
            scene.rot(scene.cluster.ids().into_iter().find(stays).unwrap());
            admin.wish(wish).await.unwrap();
            scene.a_move_waits_for("is damaged").await;
            assert_eq!(
                export(&scene.client, "db", Some(plan.moves[0].from.unwrap())).await.unwrap(),
                scene.written
            );
            scene.ends_with(1).await;
        });
    }
}

#[test]
fn a_drain_repairs_the_copy_that_does_not_move() {
    simulated(async {
        let mut scene = Scene::begin(2, PAST, 4802).await;
        scene.cluster.join().await;
        let nodes = scene.cluster.ids();
        scene.cluster.wait_healthy(&scene.client, &nodes).await;
        scene.rot(NodeId(1));
        scene.client.admin().wish(Wish::Drain { node: NodeId(2), leave: false }).await.unwrap();
        scene.a_move_waits_for("n1 is damaged").await;
        scene.ends_with(2).await;
    });
}

#[test]
fn a_node_leaves_only_after_the_other_copy_is_repaired() {
    simulated(async {
        let mut scene = Scene::begin(2, PAST, 4803).await;
        scene.rot(NodeId(1));
        let node = NodeId(2);
        let admin = scene.client.admin();
        while let Err(error) = admin.change_metadata(Change::LeaveNode { node }).await {
            assert!(
                error.code() == Code::NotReady && error.to_string().contains("n1 is damaged"),
                "{error}"
            );
        }
        scene.cluster.retire(node).await;
        scene.ends_with(1).await;
    });
}

#[test]
fn the_command_leave_verifies_the_other_copies_although_a_member_is_down() {
    leave_beside_damage(&[NodeId(1), NodeId(3)]);
}

#[test]
fn a_damaged_copy_holds_up_a_leave_although_another_one_is_intact() {
    leave_beside_damage(&[NodeId(1)]);
}

fn leave_beside_damage(damaged: &[NodeId]) {
    simulated(async {
        let mut scene = Scene::begin(4, PAST, 4806).await;
        scene.cluster.stop(NodeId(4)).await;
        for &node in damaged {
            scene.rot(node);
        }

        let Scene { cluster, client, shard, written } = scene;
        let mut operator = Operator::at(cluster, client);
        let refusal = operator.type_in("node-ctl leave n2").await.unwrap_err();
        assert!(refusal.contains("is damaged, and must be repaired first"), "{refusal}");
        assert!(operator.member("n2").is_some());

        // The repair needs the member that is down, so the damaged block stays until then.
        let verified =
            operator.client.admin().verify_shard(shard, NodeId(1), TIME_LIMIT).await.unwrap();
        assert_ne!(verified.found, 0);
        operator.cluster.restart(NodeId(4)).await;
        operator.cluster.wait_up(&operator.client, &operator.cluster.ids()).await;
        operator.must("node-ctl leave n2").await;
        operator.cluster.retire(NodeId(2)).await;
        for &node in damaged {
            let verified =
                operator.client.admin().verify_shard(shard, node, TIME_LIMIT).await.unwrap();
            assert_eq!(verified.found, 0);
            assert_eq!(export(&operator.client, "db", Some(node)).await.unwrap(), written);
        }
        operator.cluster.finish().await;
    });
}

#[test]
fn an_only_owner_is_repaired_from_the_owner_that_is_being_released() {
    simulated(async {
        let mut scene = Scene::begin(2, PAST, 4804).await;
        scene.rot(NodeId(1));
        scene.release_unread(NodeId(2), false).await;
        scene.a_move_waits_for("n1 is damaged").await;
        assert_eq!(scene.client.map().shard(scene.shard).unwrap().shard.owners, [NodeId(1)]);
        scene.ends_with(1).await;
    });
}

#[test]
fn a_surplus_copy_counts_again_if_the_only_owner_is_damaged() {
    simulated(async {
        let mut scene = Scene::begin(2, PAST, 4805).await;
        scene.rot(NodeId(1));
        scene.release_unread(NodeId(2), true).await;
        let advice = async || {
            let notices = scene.notices().await;
            if notices.contains("--accept-loss") { Ok(()) } else { Err(notices) }
        };
        wait_for("the advice", 3 * TIME_LIMIT, advice).await;
        let range = RepairRange { mode: RepairMode::Accept, ..RepairRange::default() };
        scene.client.admin().repair_shard(scene.shard, NodeId(1), range, |_| {}).await.unwrap();
        scene.ends_with(1).await;
    });
}

#[test]
fn the_only_copy_keeps_its_damaged_block_and_accepts_no_loss() {
    simulated(async {
        let scene = Scene::begin(1, EPOCH, 4807).await;
        let Scene { client, shard, .. } = &scene;
        scene.rot(NodeId(1));
        export(client, "db", None).await.unwrap_err();

        sleep(Duration::from_secs(15)).await;
        assert_ne!(
            client.admin().verify_shard(*shard, NodeId(1), TIME_LIMIT).await.unwrap().found,
            0
        );
        let range = RepairRange { mode: RepairMode::Accept, ..RepairRange::default() };
        let refusal =
            client.admin().repair_shard(*shard, NodeId(1), range, |_| {}).await.unwrap_err();
        assert!(refusal.to_string().contains("has damaged files"), "{refusal}");
        scene.cluster.finish().await;
    });
}
