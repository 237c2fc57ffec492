//! Nothing is lost: while nodes and the gateway are killed, stopped and started again, senders that
//! send again get every point onto every node.
//!
//! Invariant: what happens is drawn from a seed, one thing after the other, and each lasts until
//! all senders have met it. `QUORATE_SEED=N` runs one order alone.

use std::{collections::BTreeSet, time::Duration};

use quorate_client::{Client, Level, Query, transport::env::Entropy};
use quorate_protocol::id::NodeId;
use quorate_tests::harness::{
    history::first_difference,
    limit::{real, soak},
    observe::{export, exports, wait_drained, wait_for, wait_healthy},
    process::Processes,
    seams::Seeded,
};
use tokio::time::sleep;

use super::{
    process::{GatewayProcess, start_cluster},
    senders::{Habit, Met, Sender},
};

const SEED: u64 = 7_101;
/// Batches that each sender gets through after whatever happens, before the next thing does.
const BATCHES: usize = 3;
/// How long it may take until all nodes have the same. Readers look for rows that are half a minute
/// old: younger ones may be on their way.
const CONVERGENCE_TIMEOUT: Duration = Duration::from_secs(80);
/// Between two looks.
const POLL_INTERVAL: Duration = Duration::from_secs(2);

/// A few senders as people have them: small batches often, which share batches with others in the
/// gateway, and large ones.
const HABITS: [Habit; 4] = [
    habit("POST /write?db=metrics", true, 10, 50),
    habit("POST /api/v2/write?bucket=metrics&org=team", true, 10, 50),
    habit("POST /write?db=metrics&consistency=all", false, 1, 50),
    habit("POST /write?db=metrics&rp=autogen", true, 250, 250),
];

const fn habit(line: &'static str, gzip: bool, lines: usize, pause_ms: u64) -> Habit {
    Habit { line, gzip, lines, pause: Duration::from_millis(pause_ms) }
}

#[derive(Clone, Copy, Debug)]
enum Event {
    NodeKilled,
    NodeStopped,
    /// No write can reach its level.
    MajorityKilled,
    GatewayKilled,
    GatewayStopped,
}

const EVENTS: [Event; 5] = [
    Event::NodeKilled,
    Event::NodeStopped,
    Event::MajorityKilled,
    Event::GatewayKilled,
    Event::GatewayStopped,
];

struct Scene {
    cluster: Processes,
    gateway: GatewayProcess,
    senders: Vec<Sender>,
}

impl Scene {
    async fn start() -> Self {
        let cluster = start_cluster(3).await;
        let gateway = GatewayProcess::start(&cluster, &[]).await;
        let senders = HABITS.into_iter().enumerate();
        let senders = senders.map(|(number, habit)| Sender::start(gateway.addr(), number, habit));
        Self { senders: senders.collect(), cluster, gateway }
    }

    /// Waits until every sender has met more of something.
    async fn all_meet(&self, what: &str, count: impl Fn(&Met) -> usize, more: usize) {
        for sender in &self.senders {
            sender.meets(what, &count, more).await;
        }
    }

    /// Lets something happen, and ends it once the senders have met it.
    async fn suffer(&mut self, event: Event, nodes: &[NodeId]) {
        let first = nodes[0];
        let majority = &nodes[..2];

        match event {
            Event::NodeKilled => {
                self.cluster.kill(first).await;
                self.goes_on_without(first).await;
            }
            Event::NodeStopped => {
                self.cluster.terminate(first).await;
                self.goes_on_without(first).await;
            }
            Event::MajorityKilled => {
                self.cluster.kill_all(majority).await;
                self.all_meet("refusals", |met| met.refusals, 1).await;
                // Neither may become ready without the other.
                for node in majority {
                    self.cluster.respawn(*node);
                }
                for node in majority {
                    self.cluster.wait_ready(*node).await;
                }
            }
            Event::GatewayKilled => {
                self.gateway.kill().await;
                self.all_meet("silences", |met| met.silences, 1).await;
                self.gateway.restart().await;
            }
            Event::GatewayStopped => {
                self.gateway.terminate().await;
                self.all_meet("silences", |met| met.silences, 1).await;
                self.gateway.restart().await;
            }
        }

        self.all_meet("successes", |met| met.successes, BATCHES).await;
    }

    /// Two of three nodes are enough, except for the sender that wants all copies.
    async fn goes_on_without(&mut self, node: NodeId) {
        for (sender, habit) in self.senders.iter().zip(HABITS) {
            if !habit.line.contains("consistency=all") {
                sender.meets("successes", |met| met.successes, BATCHES).await;
            }
        }
        self.cluster.restart(node).await;
    }

    /// Stops the senders, and holds every node against what they have sent.
    async fn check(self) -> usize {
        let mut sent = BTreeSet::new();
        for sender in self.senders {
            sent.extend(sender.stop().await);
        }
        let ids = self.cluster.ids();
        let client = self.cluster.client().await;
        wait_healthy(&client, &ids).await;
        // Every success counts at once, whatever a single node lacks.
        compare("a read at quorum", &export(&client, "metrics", None).await.unwrap(), &sent);
        wait_drained(&client, &ids).await;
        // Nobody repairs anything: nodes fetch what they lack by themselves.
        let all = wait_for("the same on every node", CONVERGENCE_TIMEOUT, async || {
            let all = exports(&client, "metrics", &ids).await;
            let Some(difference) = first_difference(&all) else { return Ok(all) };
            read_everywhere(&client).await;
            sleep(POLL_INTERVAL).await;
            Err(difference)
        })
        .await;
        compare("every node", &all[0].1, &sent);
        client.close().await;
        sent.len()
    }
}

/// Reads what all owners have. A gateway that is killed takes along what it had still to bring to
/// the last node, and then only a reader notices that it is missing there.
async fn read_everywhere(client: &Client) {
    let query = Query { level: Level::All, ..Query::all("metrics") };
    let Ok(mut rows) = client.query(query).await else { return };
    while let Some(Ok(_)) = rows.next().await {}
}

/// Fails unless an export has exactly what was sent.
fn compare(what: &str, export: &str, sent: &BTreeSet<String>) {
    let found: BTreeSet<String> = export.lines().map(str::to_owned).collect();
    let [lost, invented] = [sent.difference(&found), found.difference(sent)].map(Iterator::count);
    let first = sent.symmetric_difference(&found).next();
    assert_eq!((lost, invented), (0, 0), "{what}: lost and invented points, such as {first:?}");
}

/// The same things in the order of a seed.
fn shuffled<T: Copy>(dice: &Seeded, all: &[T]) -> Vec<T> {
    let mut drawn: Vec<(u64, T)> = all.iter().map(|thing| (dice.next_u64(), *thing)).collect();
    drawn.sort_by_key(|(number, _)| *number);
    drawn.into_iter().map(|(_, thing)| thing).collect()
}

/// Half a minute, or a minute if a gateway has left something behind; twenty orders with
/// `QUORATE_SOAK`.
#[test]
#[ignore = "slow"]
fn no_point_is_lost_whatever_is_killed_or_stopped() {
    let chosen: Option<u64> = std::env::var("QUORATE_SEED").ok().map(|seed| seed.parse().unwrap());
    let seeds = match chosen {
        Some(seed) => seed..seed + 1,
        None => SEED..SEED + soak(1) as u64,
    };
    real(async {
        for seed in seeds {
            let dice = Seeded::new(seed);
            let mut scene = Scene::start().await;
            scene.all_meet("successes", |met| met.successes, 1).await;
            for event in shuffled(&dice, &EVENTS) {
                let nodes = shuffled(&dice, &scene.cluster.ids());
                println!("seed {seed}: {event:?}, nodes {nodes:?}");
                scene.suffer(event, &nodes).await;
            }
            println!("seed {seed}: {} points, none lost", scene.check().await);
        }
    });
}
