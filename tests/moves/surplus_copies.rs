//! A node whose shard has moved away deletes its copy only after the owner has stored the points
//! that only this copy has.

use std::time::Duration;

use quorate_client::{Client, Point, WriteOptions, config::ClientConfig};
use quorate_protocol::{
    change::Change,
    consistency::Level,
    id::{NodeId, ShardId, Version},
    map::{MoveReason, NewMove, Node, Wish},
};
use quorate_tests::harness::{
    cluster::{Cluster, Plan},
    history::Ledger,
    limit::simulated,
    load::{large, sample, write},
    moves::settled,
    observe::{CONVERGENCE, create_database, export, wait_for},
    raw::{self, Raw},
};
use tokio::time::sleep;

/// A shard with one owner, and a former owner that has more points.
struct Scene {
    cluster: Cluster,
    client: Client,
    owner: NodeId,
    points: usize,
}

impl Scene {
    /// The version of the additional point is `ahead` of the clocks.
    async fn begin(seed: u64, ahead: Duration) -> Self {
        Self::with(seed, ahead, &[sample(0, 0)], &[sample(0, 8)]).await
    }

    /// Both nodes have the `common` points. All points must be of one series.
    async fn with(seed: u64, ahead: Duration, common: &[Point], additional: &[Point]) -> Self {
        let (mut scene, former) = Self::before_return(3, seed, ahead, common, additional).await;
        scene.cluster.restart(former).await;
        scene
    }

    /// As [`Self::with`], but the former owner is still down, and is returned too.
    async fn before_return(
        nodes: u64,
        seed: u64,
        ahead: Duration,
        common: &[Point],
        additional: &[Point],
    ) -> (Self, NodeId) {
        // Anti-entropy would copy the point before the move.
        let plan = Plan::of(nodes).configured(|_, config| config.compare_s = 0);
        let mut cluster = Cluster::simulated_with(plan, seed).await;
        let client = cluster.client().await;
        create_database(&client, "db", 2).await;
        let all = WriteOptions::at(Level::All);
        let receipt = write(&client, "db", common, &all, &Ledger::new()).await.unwrap();
        sleep(Duration::from_secs(5)).await;

        // A hint is stored whatever its version is.
        let map = client.map();
        let version = Version(receipt.version.0 + u64::try_from(ahead.as_nanos()).unwrap());
        let shard = raw::encode(&map, "db", &common[..1], version).0.shard;
        let owners = &map.shard(shard).unwrap().shard.owners;
        let [owner, former] = owners[..] else { panic!("{owners:?}") };
        let holder = Raw::new(cluster.client_env(), cluster.node_credentials(&format!("n{owner}")));
        let connection = holder.connect(&map, former).await;
        for point in additional.chunks(1) {
            let (request, batch) = raw::encode(&map, "db", point, version);
            assert_eq!(raw::deliver(&connection, &request, batch).await, None);
        }

        cluster.stop(former).await;
        let mut scene = Self { cluster, client, owner, points: common.len() + additional.len() };
        scene.take_away(shard, former).await;
        (scene, former)
    }

    /// Takes a shard from an owner that is down.
    async fn take_away(&mut self, shard: ShardId, from: NodeId) {
        let credentials = self.cluster.node_credentials("n1");
        let node = self.cluster.client_as(credentials, ClientConfig::default()).await.unwrap();
        let epoch = || node.map().shard(shard).unwrap().shard.epoch;

        let from = Some(from);
        let reason = MoveReason::Surplus;
        let moves =
            vec![NewMove { shard, epoch: epoch(), from, to: None, reason, counts_at_once: false }];
        node.admin().change_metadata(Change::BeginMoves { moves }).await.unwrap();
        let shards = vec![(shard, epoch())];
        let whole = Change::Whole { shards, agreed: self.cluster.ids(), confirmed: false };
        node.admin().change_metadata(whole).await.unwrap();
        node.close().await;

        let policy = self.client.map().policies().next().unwrap().id;
        self.client.admin().wish(Wish::Copies { policy, copies: 1 }).await.unwrap();
    }

    async fn points_of_owner(&self) -> usize {
        export(&self.client, "db", Some(self.owner)).await.unwrap().lines().count()
    }

    /// Waits until the surplus copy is deleted. The owner must then have all points.
    async fn finish(self) {
        let data = |node: &Node| self.cluster.data(node.id).to_owned();
        wait_for("the point", CONVERGENCE, async || match self.points_of_owner().await {
            points if points == self.points => Ok(()),
            points => Err(format!("the owner has {points}")),
        })
        .await;
        wait_for("the moves", CONVERGENCE, async || settled(&self.client, data).await).await;
        self.cluster.finish().await;
    }
}

#[test]
fn a_surplus_copy_hands_over_the_point_that_only_it_has() {
    simulated(async {
        Scene::begin(4811, Duration::ZERO).await.finish().await;
    });
}

#[test]
fn a_surplus_copy_stays_while_the_owner_refuses_its_point() {
    simulated(async {
        // The owner refuses rows whose version is more than a minute ahead.
        let scene = Scene::begin(4812, Duration::from_secs(110)).await;
        sleep(Duration::from_secs(15)).await;
        assert_eq!(scene.points_of_owner().await, 1);
        scene.finish().await;
    });
}

#[test]
fn a_surplus_copy_hands_over_more_than_fits_into_a_frame() {
    simulated(async {
        let additional: Vec<_> = (1..=24).map(|n| large(n, 200_000)).collect();
        Scene::with(4813, Duration::ZERO, &[large(0, 1)], &additional).await.finish().await;
    });
}

#[test]
fn a_surplus_copy_hands_over_one_point_among_many_that_the_owner_has() {
    simulated(async {
        // The last point is so far away that all others fall into one cell of the comparison.
        let times = (0..1_500).map(|n| 2 * n).chain([1_000_000_000]);
        let common: Vec<_> = times.map(|n| large(n, 1)).collect();
        Scene::with(4814, Duration::ZERO, &common, &[large(777, 1)]).await.finish().await;
    });
}

#[test]
fn a_copy_is_not_surplus_by_a_map_from_before_the_start() {
    simulated(async {
        let (mut scene, former) =
            Scene::before_return(4, 4815, Duration::ZERO, &[sample(0, 0)], &[sample(0, 8)]).await;
        let Scene { cluster, client, owner, .. } = &mut scene;
        let mut others = cluster.ids();
        others.retain(|node| ![*owner, former].contains(node));

        // The former owner learns of the move, and keeps its copy because the owner is down.
        sleep(Duration::from_secs(5)).await;
        cluster.stop(*owner).await;
        cluster.restart(former).await;
        sleep(Duration::from_secs(10)).await;
        cluster.stop(former).await;
        cluster.restart(*owner).await;
        sleep(Duration::from_secs(10)).await;

        // Without a majority, it cannot know whether it has become an owner again.
        for node in &others {
            cluster.stop(*node).await;
        }
        cluster.restart(former).await;
        sleep(Duration::from_secs(15)).await;
        assert_eq!(export(client, "db", Some(*owner)).await.unwrap().lines().count(), 1);

        for node in others {
            cluster.restart(node).await;
        }
        scene.finish().await;
    });
}
