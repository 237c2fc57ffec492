//! A node whose data directory is an old copy vouches for no shard, so no copy comes or goes on its
//! word.

use quorate_tests::harness::{cluster::host, load::sample, observe::leader, raw};

use super::*;

const ONE: NodeId = NodeId(1);
const TWO: NodeId = NodeId(2);
const THREE: NodeId = NodeId(3);

/// Three nodes, of which the first `copies` own the shard. The directory of `old` is an old copy.
/// That node hears only the leader, so it gets no new id. Returns the leader too.
async fn beside_old_directory(copies: u32, old: NodeId, seed: u64) -> (Scene, NodeId) {
    let mut scene = Scene::begin(copies, PAST, seed).await;
    let Scene { cluster, client, .. } = &mut scene;
    for _ in copies..3 {
        cluster.join().await;
    }
    let mut nodes = cluster.ids();
    cluster.wait_healthy(client, &nodes).await;

    cluster.stop(old).await;
    let image = cluster.image(old);
    cluster.restart(old).await;
    cluster.wait_healthy(client, &nodes).await;
    create_database(client, "later", 3).await;
    let all = WriteOptions::at(Level::All);
    write(client, "later", &[sample(0, 0)], &all, &Ledger::new()).await.unwrap();
    sleep(Duration::from_secs(10)).await;
    cluster.stop(old).await;
    cluster.put_back(old, &image).await;

    nodes.retain(|node| *node != old);
    let leader = leader(client, &nodes).await;
    let unheard = nodes.into_iter().find(|node| *node != leader).unwrap();
    cluster.net().partition(host(old), host(unheard));
    cluster.restart(old).await;
    wait_until("the old copy", async || scene.notices().await.contains("old copy")).await;
    (scene, leader)
}

impl Scene {
    /// Begins to copy the shard to one more node.
    async fn add_copy(&mut self, to: NodeId) {
        let credentials = self.cluster.node_credentials("n1");
        let node = self.cluster.client_as(credentials, ClientConfig::default()).await.unwrap();
        let shard = self.shard;
        let epoch = node.map().shard(shard).unwrap().shard.epoch;
        let to = Some(to);
        let reason = MoveReason::LostCopy;
        let moves = vec![NewMove { shard, epoch, from: None, to, reason, counts_at_once: false }];
        node.admin().change_metadata(Change::BeginMoves { moves }).await.unwrap();
        node.close().await;
    }

    fn owners(&self) -> Vec<NodeId> {
        self.client.map().shard(self.shard).unwrap().shard.owners.clone()
    }
}

#[test]
fn a_node_does_not_leave_while_the_other_copy_is_in_an_old_directory() {
    simulated(async {
        let (mut scene, leader) = beside_old_directory(2, TWO, 4821).await;
        let credentials = scene.cluster.client_credentials("operator");
        let operator = raw::Raw::new(scene.cluster.client_env(), credentials);
        let connection = operator.connect(&scene.client.map(), leader).await;
        let refusal = raw::refusal_of(&connection, &Change::LeaveNode { node: ONE }, 20_000).await;
        assert!(refusal.contains("n2 cannot be read") && refusal.contains("old copy"), "{refusal}");
        scene.cluster.finish().await;
    });
}

#[test]
fn no_shard_moves_into_an_old_directory() {
    simulated(async {
        let (mut scene, _) = beside_old_directory(2, THREE, 4822).await;
        scene.add_copy(THREE).await;
        scene.a_move_waits_for("the destination node is an old copy").await;
        assert!(!scene.owners().contains(&THREE));
        scene.cluster.finish().await;
    });
}

#[test]
fn a_new_copy_does_not_count_while_the_owner_refuses_the_fence() {
    simulated(async {
        let (mut scene, leader) = beside_old_directory(1, ONE, 4823).await;
        scene.add_copy(leader).await;
        scene.a_move_waits_for("n1 does not answer").await;
        assert_eq!(scene.owners(), [ONE]);
        scene.cluster.finish().await;
    });
}

#[test]
fn a_surplus_copy_does_not_count_again_while_the_damaged_owner_refuses_the_fence() {
    simulated(async {
        let (mut scene, _) = beside_old_directory(2, TWO, 4824).await;
        scene.rot(TWO);
        scene.release_unread(ONE, true).await;
        wait_for("the kept copy", Duration::from_secs(30), async || {
            let notices = scene.notices().await;
            if notices.contains("copy_kept") {
                return Ok(());
            }
            let map = scene.client.map();
            Err(format!(
                "{notices}; owners {:?}; {:?}; {:?}",
                scene.owners(),
                map.moves,
                map.not_whole
            ))
        })
        .await;
        sleep(Duration::from_secs(2)).await;
        assert_eq!(scene.owners(), [TWO]);
        scene.cluster.finish().await;
    });
}
