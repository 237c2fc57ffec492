//! A cluster in three zones works without any one of them.
//!
//! A seed draws the sizes of the zones, the order in which their nodes start, and some changes of
//! the members. An operator then runs the commands that the notice `zone_risk` names, and no
//! others. After that, each zone fails in turn. `QUORATE_SEED=N` or `QUORATE_SEED=1-200` chooses
//! the seeds.
//!
//! Invariant: once the other zones have a leader, every write and every read at quorum succeeds at
//! its first attempt, also if it needs a new field or shard group. No read lacks an acknowledged
//! point.

use std::{panic::catch_unwind, time::Duration};

use quorate_client::{Client, Point, WriteOptions, admin::Wish};
use quorate_protocol::{change::Change, id::NodeId, message::RaftRole};
use quorate_tests::harness::{
    cluster::{Cluster, Plan, host},
    dice::{Dice, Story},
    disk::Keep,
    history::Ledger,
    limit::{simulated, soak_or},
    load::{EPOCH, sample, write},
    observe::{
        CONVERGENCE, TIME_LIMIT, compared, create_database, equal, export, statuses, wait_for,
    },
};
use tokio::time::sleep;

use super::{chaos::numbers, workload::WEEK};

const ZONES: [&str; 3] = ["a", "b", "c"];
/// The changes of members before the first zone fails.
const MEMBER_CHANGES: u64 = 2;
/// The writes, each followed by a read, while one zone is away.
const WRITES: u64 = 4;
const ANSWER_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Clone, Copy, Debug)]
enum Outage {
    Stop,
    PowerCut,
    /// The nodes of the zone reach only each other.
    Partition,
}

struct ZonedCluster {
    cluster: Cluster,
    client: Client,
    dice: Dice,
    story: Story,
    ledger: Ledger,
    writes: u64,
}

/// The zone of each node, in the order of their starts. Odd seeds start zone by zone, which gives
/// the first zone the most votes at first.
fn draw_zones(seed: u64, dice: &Dice) -> Vec<&'static str> {
    let sizes = [3, 1 + dice.below(2), 1 + dice.below(2)];
    let mut zones = Vec::new();
    for (zone, size) in ZONES.into_iter().zip(sizes) {
        for _ in 0..size {
            let end = zones.len();
            let at = if seed % 2 == 1 { end } else { dice.below(end as u64 + 1) as usize };
            zones.insert(at, zone);
        }
    }
    zones
}

impl ZonedCluster {
    async fn start(seed: u64) -> Self {
        let dice = Dice::new(seed);
        let zones = draw_zones(seed, &dice);
        let mut story = Story::new(seed);
        story.tell(format!("the nodes start in the zones {zones:?}"));

        let plan = Plan::of(zones.len() as u64).configured(move |node, config| {
            config.zone = zones.get(node.0 as usize - 1).map(|zone| (*zone).to_owned());
            // Small segments make a power cut fast, because it copies the node's files.
            config.journal.segment_bytes = 64 << 10;
        });
        let mut cluster = Cluster::simulated_with(plan, seed).await;
        let client = cluster.client().await;
        create_database(&client, "db", 3).await;

        let mut zoned = Self { cluster, client, dice, story, ledger: Ledger::new(), writes: 0 };
        zoned.write_and_read(true).await;
        zoned
    }

    fn nodes_in(&self, zone: &str) -> Vec<NodeId> {
        let map = self.client.map();
        let nodes = map.active_nodes().filter(|node| node.zone.as_deref() == Some(zone));
        nodes.map(|node| node.id).collect()
    }

    /// Writes into an existing group, and perhaps a new field into a new one. Then reads all.
    async fn write_and_read(&mut self, changes_metadata: bool) {
        self.writes += 1;
        let number = self.writes;
        let mut points: Vec<Point> = (0..8).map(|series| sample(0, 8 * number + series)).collect();
        if changes_metadata {
            let point = Point::builder("news").tag("t", "t").field(format!("f{number}"), 1.0);
            points.push(point.at(EPOCH - number.cast_signed() * WEEK).unwrap());
        }
        let options = WriteOptions::default();
        write(&self.client, "db", &points, &options, &self.ledger).await.unwrap();

        let read = export(&self.client, "db", None).await.unwrap();
        self.ledger.check(&[(NodeId(0), read)]).assert_whole();
    }

    /// Waits until every member is up, the votes have settled, and all replicas are equal.
    async fn settle(&mut self) {
        let members = self.cluster.ids();
        self.cluster.wait_healthy(&self.client, &members).await;
        self.cluster.wait_up(&self.client, &members).await;

        wait_for("settled votes and equal replicas", CONVERGENCE, async || {
            sleep(Duration::from_secs(1)).await;
            let report = self
                .client
                .admin()
                .cluster_status(ANSWER_TIMEOUT)
                .await
                .map_err(|why| why.to_string())?;
            let mut answers = report.members.iter().flat_map(|(_, answer)| answer);
            if answers.any(|answer| !answer.joining.is_empty()) {
                return Err("a node is still joining".to_owned());
            }

            let plan =
                self.client.admin().moves(TIME_LIMIT).await.map_err(|why| why.to_string())?;
            if plan.count > 0 {
                return Err(format!("{} moves are left", plan.count));
            }
            compared(&self.client).await?;
            equal(&self.client).await
        })
        .await;
    }

    async fn change_members(&mut self) {
        let zone = self.dice.one(&ZONES).unwrap();
        let nodes = self.nodes_in(zone);
        let node = self.dice.one(&nodes).unwrap();

        match self.dice.below(4) {
            0 => {
                self.story.tell(format!("node {node} loses its disk"));
                self.cluster.stop(node).await;
                self.cluster.replace(node).await;
            }
            1 if nodes.len() > 1 => {
                self.story.tell(format!("node {node} leaves"));
                self.client.admin().change_metadata(Change::Leave { node }).await.unwrap();
                self.cluster.retire(node).await;
            }
            2 => {
                self.story.tell(format!("node {node} is demoted"));
                self.client
                    .admin()
                    .change_metadata(Change::SetVoting { node, votes: false })
                    .await
                    .unwrap();
            }
            _ => {
                // Groups that are made before the node has its zone may put two copies there.
                let node = self.cluster.join().await;
                self.story.tell(format!("node {node} joins, and is then put into zone {zone}"));
                self.write_and_read(true).await;
                let zone = Some(zone.to_owned());
                self.client.admin().change_metadata(Change::SetZone { node, zone }).await.unwrap();
            }
        }
        self.settle().await;
    }

    /// The texts of all notices on zones.
    async fn zone_notices(&self) -> Vec<String> {
        let report = self.client.admin().cluster_status(ANSWER_TIMEOUT).await.unwrap();
        let answers = report.members.into_iter().map(|(_, answer)| answer.unwrap());
        let notices = answers.flat_map(|answer| answer.notices);
        notices.filter(|notice| notice.kind == "zone_risk").map(|notice| notice.detail).collect()
    }

    /// Runs the commands of the notice, which must end it.
    async fn follow_notice(&mut self) {
        let mut notices = self.zone_notices().await;
        let Some(notice) = notices.pop() else { return };
        assert!(notices.is_empty(), "several nodes have the notice");
        self.story.tell(notice.clone());

        for command in notice.split('\'').skip(1).step_by(2) {
            match command.split(' ').collect::<Vec<_>>()[..] {
                ["quorate", "node-ctl", "rebalance"] => {
                    self.client.admin().wish(Wish::Rebalance).await.unwrap();
                }
                ["quorate", "node-ctl", verb @ ("promote" | "demote"), name] => {
                    let node = self.client.map().member_named(name).unwrap().id;
                    let votes = verb == "promote";
                    self.client
                        .admin()
                        .change_metadata(Change::SetVoting { node, votes })
                        .await
                        .unwrap();
                }
                _ => panic!("an unexpected command: {command}"),
            }
        }
        self.settle().await;
        assert_eq!(self.zone_notices().await, [""; 0]);
    }

    async fn lose_zone(&mut self, zone: &str) {
        let lost = self.nodes_in(zone);
        let outage = self.dice.one(&[Outage::Stop, Outage::PowerCut, Outage::Partition]).unwrap();
        self.story.tell(format!("{outage:?} of zone {zone}, with the nodes {lost:?}"));
        for node in &lost {
            match outage {
                Outage::Stop => self.cluster.stop(*node).await,
                Outage::PowerCut => self.cluster.crash(*node, Keep::Synced),
                Outage::Partition => self.cluster.isolate(*node),
            }
        }
        for pair in lost.windows(2) {
            self.cluster.net().heal(host(pair[0]), host(pair[1]));
        }

        let mut others = self.cluster.ids();
        others.retain(|node| !lost.contains(node));
        wait_for("a leader in the other zones", TIME_LIMIT, async || {
            let all = statuses(&self.client, &others).await?;
            let leader = all.values().find(|status| status.role == RaftRole::Leader);
            let leader = leader.ok_or("no node leads")?.node;
            let is_followed = all.values().all(|status| status.leader == Some(leader));
            if is_followed { Ok(()) } else { Err(format!("not all follow node {leader}")) }
        })
        .await;
        for number in 0..WRITES {
            self.write_and_read(number == 1).await;
            sleep(Duration::from_millis(self.dice.below(1_000))).await;
        }

        self.cluster.net().heal_all();
        for node in lost {
            if !self.cluster.runs(node) {
                self.cluster.restart(node).await;
            }
        }
        self.settle().await;
    }
}

async fn play(seed: u64) {
    let mut zoned = ZonedCluster::start(seed).await;
    zoned.settle().await;
    for _ in 0..MEMBER_CHANGES {
        zoned.change_members().await;
    }
    zoned.follow_notice().await;

    for zone in ZONES {
        zoned.lose_zone(zone).await;
    }
    zoned.cluster.finish().await;
}

#[test]
#[ignore = "slow"]
fn the_loss_of_any_one_of_three_zones_fails_no_call_at_quorum() {
    let (first, last) = numbers("QUORATE_SEED").unwrap_or((1, soak_or(2, 200)));
    let fails = |seed: &u64| catch_unwind(|| simulated(play(*seed))).is_err();
    let failed: Vec<u64> = (first..=last).filter(fails).collect();
    assert!(failed.is_empty(), "seeds {failed:?}; QUORATE_SEED=N runs one alone");
}
