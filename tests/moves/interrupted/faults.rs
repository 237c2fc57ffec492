//! What strikes a move, and what must hold while it lasts.
//!
//! Invariant: each fault is over when [`Scene::strike`] returns, so the move must then end by
//! itself.

use std::time::Duration;

use quorate_client::{
    WriteOptions,
    admin::{DeleteQuery, PolicyOptions, RepairRange},
};
use quorate_protocol::{
    change::Change,
    id::NodeId,
    map::{Move, MoveStep, Wish},
    message::RepairMode,
};
use quorate_tests::harness::{
    cluster::{client_host, host},
    disk::Keep,
    load::{EPOCH, sample, write},
    loaded::DATABASE,
    observe::{CONVERGENCE, export, wait_for},
};
use tokio::time::sleep;

use super::scene::{PAST, Scene};

/// How long a fault lasts that the nodes must have noticed.
const A_WHILE: Duration = Duration::from_secs(12);

/// A node by its part in the move.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Role {
    New,
    Old,
    /// An owner that stays.
    Other,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Fault {
    /// A client hears nothing until the move is over, and then writes and reads at once.
    StaleClient,
    /// The node loses its power, and starts again.
    Crash(Role),
    /// The same, but it stays away for long.
    Outage(Role),
    /// The node loses its disk, and starts with an empty one.
    Wipe(Role),
    /// The node dies, and an operator removes it.
    Remove(Role),
    /// An owner that stays loses its disk, and so does the node that is not needed at this step.
    WipeTwo,
    /// Two of the first three owners lose their disks, and an operator accepts the loss where the
    /// cluster asks for that.
    LoseMost,
    /// Each further command of the move finds another leader.
    NewLeaders,
    /// The nodes cannot reach each other, but clients reach them.
    NoLeader,
    /// Most voters lose their power. The cluster is recovered without them, and then they come
    /// back.
    Recover,
    FullDisk,
    Cancel,
    /// The open group ends among the times that are being written.
    Truncate,
    Delete,
    Expire,
    DeleteGroup,
    DropDatabase,
}

impl Fault {
    /// Whether all nodes keep working, and every shard stays.
    pub(super) const fn is_harmless(self) -> bool {
        matches!(self, Self::StaleClient | Self::Cancel | Self::Truncate | Self::Delete)
    }
}

impl Scene {
    /// Begins the move, and strikes at the moment of the case.
    pub(super) async fn strike(&mut self) {
        if self.case.fault == Fault::StaleClient {
            return self.stale_client().await;
        }

        self.drain();
        let moving = self.reach(self.case.step).await;
        let old = moving.from.unwrap();
        let new = moving.to.unwrap();
        let other =
            self.owners(&moving).into_iter().find(|owner| ![old, new].contains(owner)).unwrap();
        let node = |role| match role {
            Role::New => new,
            Role::Old => old,
            Role::Other => other,
        };

        // Which node is not needed changes with the step, so that fault strikes at once.
        if self.case.fault != Fault::WipeTwo {
            sleep(self.case.delay).await;
        }
        self.story.tell(format!("the fault strikes at {:?}", self.map().moves));

        match self.case.fault {
            Fault::StaleClient => {}
            Fault::Crash(role) => {
                self.cluster.crash(node(role), Keep::Synced);
                self.cluster.restart(node(role)).await;
            }
            Fault::Outage(role) => self.outage(node(role), &moving).await,
            Fault::Wipe(role) => self.wipe(&[node(role)]).await,
            Fault::Remove(role) => self.remove(node(role)).await,
            Fault::WipeTwo if moving.step == MoveStep::Releasing => self.wipe(&[old, other]).await,
            Fault::WipeTwo => self.wipe(&[new, other]).await,
            Fault::LoseMost => self.lose_most(&[old, other]).await,
            Fault::NewLeaders => self.new_leaders(&moving).await,
            Fault::NoLeader => {
                for node in self.cluster.ids() {
                    self.cut_from_nodes(node);
                }
                sleep(A_WHILE / 2).await;
                self.cluster.net().heal_all();
            }
            Fault::Recover => self.recover().await,
            Fault::Truncate => self.truncate().await,
            Fault::FullDisk => {
                self.cluster.disk(new).set_room(Some(0));
                self.check_waits().await;
                self.cluster.disk(new).set_room(None);
            }
            Fault::Cancel => {
                self.client.admin().wish(Wish::StopAll).await.unwrap();
            }
            Fault::Delete => self.delete().await,
            Fault::Expire => self.expire(new).await,
            Fault::DeleteGroup => {
                let group = self.map().policies().next().unwrap().group_at(PAST).unwrap().id;
                self.client.admin().change_metadata(Change::DeleteGroup { group }).await.unwrap();
                self.fixed.retain(|line| !line.starts_with("past"));
            }
            Fault::DropDatabase => self.client.admin().drop_database(DATABASE).await.unwrap(),
        }
    }

    async fn stale_client(&mut self) {
        let stale = self.cluster.client().await;
        self.cluster.wait_up(&stale, &self.cluster.ids()).await;
        self.drain();
        let moving = self.reach(MoveStep::Filling).await;
        // The cluster and the load have the first two clients.
        for node in self.cluster.ids() {
            self.cluster.net().block(host(node), client_host(3));
        }
        self.watch("end of the move", |scene| {
            scene.map().move_of(moving.shard).is_none().then_some(())
        })
        .await;
        let epochs =
            [stale.map(), self.map()].map(|map| map.shard(moving.shard).unwrap().shard.epoch);
        assert_eq!(epochs[0].0 + 2, epochs[1].0);
        self.cluster.net().heal_all();
        let points: Vec<_> = (0..8).map(|n| sample(3, n)).collect();
        let options = WriteOptions::default();
        let acknowledged = self.ledger.now();
        let (written, read) = tokio::join!(
            write(&stale, DATABASE, &points, &options, &self.ledger),
            export(&stale, DATABASE, None)
        );
        written.unwrap();
        let verdict = acknowledged.check(&[(NodeId(0), read.unwrap())]);
        assert!(verdict.missing.is_empty(), "{verdict}");
    }

    /// Waits a while, and checks that each move that has begun and not ended says why.
    async fn check_waits(&mut self) {
        sleep(A_WHILE).await;
        wait_for("a reason for each move that waits", A_WHILE, async || {
            let plan = self.client.admin().moves(A_WHILE).await.map_err(|why| why.to_string())?;
            let silent = plan
                .moves
                .iter()
                .find(|planned| planned.step.is_some() && planned.waits_for.is_none());
            silent.map_or(Ok(()), |silent| Err(format!("{silent:?}")))
        })
        .await;
    }

    async fn outage(&mut self, node: NodeId, moving: &Move) {
        self.cluster.crash(node, Keep::Synced);
        self.check_waits().await;
        // While a node that is down counts, one more fault would stop the writes.
        wait_for("a quorum that needs no dead new owner", CONVERGENCE, async || {
            let counting = self.map().move_at(moving.shard, MoveStep::Counting).copied();
            counting
                .filter(|pending| pending.to == Some(node))
                .map_or(Ok(()), |pending| Err(format!("{pending:?}")))
        })
        .await;
        self.cluster.restart(node).await;
    }

    async fn wipe(&mut self, nodes: &[NodeId]) {
        for node in nodes {
            self.cluster.crash(*node, Keep::Synced);
        }
        for node in nodes {
            self.cluster.bury(*node).await;
            let new = self.cluster.replace(*node).await;
            self.story.tell(format!("node {new} has replaced node {node}"));
        }
    }

    async fn lose_most(&mut self, nodes: &[NodeId]) {
        self.wipe(nodes).await;
        // Reads must be whole or fail until the loss is accepted.
        sleep(A_WHILE).await;
        self.stop_load().await;
        let accept = RepairRange { mode: RepairMode::Accept, ..RepairRange::default() };
        let map = self.map();
        let lost = map
            .shards()
            .map(|place| place.shard)
            .filter(|shard| !map.is_enough(shard, &shard.owners));
        for shard in lost {
            wait_for("an accepted loss", CONVERGENCE, async || {
                let done = self
                    .client
                    .admin()
                    .repair_shard(shard.id, shard.owners[0], accept, |_| {})
                    .await;
                done.map(drop).map_err(|error| error.to_string())
            })
            .await;
        }
    }

    async fn remove(&mut self, node: NodeId) {
        self.cluster.crash(node, Keep::Synced);
        self.cluster.bury(node).await;
        wait_for("the removal", CONVERGENCE, async || {
            let left = self.client.admin().change_metadata(Change::LeaveNode { node }).await;
            left.map(drop).map_err(|error| error.to_string())
        })
        .await;
        self.cluster.forget(node);
    }

    fn cut_from_nodes(&self, node: NodeId) {
        let others = self.cluster.ids().into_iter().filter(|other| *other != node);
        for other in others {
            self.cluster.net().partition(host(node), host(other));
        }
    }

    /// The node that leads in the highest term.
    fn leader(&self) -> Option<(u64, NodeId)> {
        let ids = self.cluster.ids().into_iter();
        ids.filter_map(|node| Some((self.cluster.node(node).leads()?, node))).max()
    }

    async fn new_leaders(&mut self, moving: &Move) {
        let step = |scene: &Self| scene.map().move_of(moving.shard).map(|known| known.step);
        while let Some(before) = step(self) {
            let (term, leader) = self.watch("leader", Self::leader).await;
            self.story.tell(format!("node {leader} is deposed while {before:?}"));
            self.cut_from_nodes(leader);
            self.watch("new leader", |scene| scene.leader().filter(|(next, _)| *next > term)).await;
            self.cluster.net().heal_all();
            self.watch("next step", |scene| (step(scene) != Some(before)).then_some(())).await;
        }
    }

    async fn recover(&mut self) {
        // These are a majority both of the first three nodes and of all five.
        let lost = [1, 2, 3 + self.case.seed / 3 % 3].map(NodeId);
        for node in &lost {
            self.cluster.crash(*node, Keep::Synced);
        }
        let cluster = &mut self.cluster;
        let client = &self.client;
        let first =
            wait_for("a recovery", CONVERGENCE, async || cluster.recover(client).await).await;
        self.story.tell(format!("node {first} goes on without {lost:?}"));
        for node in lost {
            self.cluster.restart(node).await;
        }
        self.cluster.wait_healthy(&self.client, &self.cluster.ids()).await;
    }

    async fn truncate(&self) {
        let database = DATABASE.to_owned();
        let name = "default".to_owned();
        let truncate = Change::TruncateGroups { database, name, at: EPOCH + 20_000_000 };
        self.client.admin().change_metadata(truncate).await.unwrap();
        let has_next =
            |scene: &Self| (scene.map().policies().next()?.groups.len() > 2).then_some(());
        self.watch("group behind the truncated one", has_next).await;
    }

    async fn delete(&mut self) {
        self.client.admin().delete(&DeleteQuery::all(DATABASE).tag("t", "3")).await.unwrap();
        self.client.admin().drop_field(DATABASE, "present", "v").await.unwrap();
        self.fixed.retain(|line| line.starts_with("past") && !line.contains("t=3"));
        let read = export(&self.client, DATABASE, None).await.unwrap();
        assert_eq!(
            read.lines().filter(|line| !line.starts_with("cpu")).collect::<Vec<_>>(),
            self.fixed
        );
    }

    /// Expiry takes some seconds, so the new owner is cut off to hold the move at its step.
    async fn expire(&mut self, new: NodeId) {
        self.cut_from_nodes(new);
        let week = PolicyOptions::default().retention(Duration::from_secs(7 * 86_400));
        wait_for("an expired group", CONVERGENCE, async || {
            let altered = self.client.admin().alter_policy(DATABASE, "default", &week).await;
            altered.map_err(|error| error.to_string())?;
            sleep(Duration::from_secs(1)).await;
            let group = self.map().policies().next().unwrap().group_at(PAST).map(|group| group.id);
            group.map_or(Ok(()), |group| Err(format!("group {group} is there")))
        })
        .await;
        self.cluster.net().heal_all();
        self.fixed.retain(|line| !line.starts_with("past"));
    }
}
