//! Seeded faults on real processes: nodes and a gateway are killed, stopped and frozen, and data
//! directories are cut, flipped, restored and erased. Meanwhile the [`Workload`] runs with
//! [`SmallLimits`] through the client library and through the gateway, and on five nodes each round
//! asks for moves.
//!
//! Invariants: every read at quorum agrees with the models of the load, or fails. After the last
//! fault the cluster becomes healthy and all replicas become equal, without a command. A node that
//! has lost data counts as lost until it has been compared, and no other node fails while it runs.
//! A seed decides the faults, but not the timing of the processes. Odd seeds have three nodes and
//! even seeds five. `tests/random_faults/README.md` has the commands.

mod growing;
mod priorities;

use std::{
    collections::BTreeSet,
    env, fs,
    panic::catch_unwind,
    path::PathBuf,
    sync::Mutex,
    thread,
    time::{Duration, SystemTime},
};

use quorate_client::{Client, config::ClientConfig};
use quorate_protocol::{
    id::NodeId,
    map::{Node, Wish},
};
use quorate_tests::harness::{
    damage::{Harm, copy},
    dice::{Dice, Story},
    disk::MemoryDisk,
    limit::real_within,
    moves::{settled_or_stopped, wish_anything},
    observe::{CONVERGENCE, TIME_LIMIT, compared, equal, wait_for},
    process::Processes,
};
use tempfile::TempDir;
use tokio::time::sleep;

use self::priorities::Priorities;
use crate::{
    gateway::process::{BINARY, GatewayProcess},
    random_faults::{
        small_limits::SmallLimits,
        workload::{Chore, DATABASE, Disks, Route, Workload, Writer},
    },
};

/// The seed that always runs. In its rounds, all nodes fail, one is restored, the gateway is
/// killed, and a file is cut.
const SHORT_SEED: u64 = 39;
const SHORT_ROUNDS: u64 = 2;
/// The rounds of a seed that was asked for.
const ROUNDS: u64 = 8;
/// Small files, and folds, dense passes and verifications that happen within a run.
const CONFIG: &str = "
[journal]
segment_bytes = 262144
spare_segments = 2
[handoff]
[shard]
fold_age_ms = 1000
dense_idle_ms = 3000
verify_interval_s = 4
";
/// A pass of verification begins and ends within this time.
const VERIFICATION_PASS_TIME: Duration = Duration::from_secs(6);
/// The number of busy writers, which come first.
const BUSY: usize = 2;
const READ_PAUSE: Duration = Duration::from_millis(400);

/// A fault that loses no data.
#[derive(Clone, Debug)]
enum Outage {
    Kill(Vec<NodeId>),
    Stop(Vec<NodeId>),
    Freeze(Vec<NodeId>),
    /// The gateway is killed with the copies that it still had to send, and started again.
    KillGateway,
}

/// What happens to the data directory of a node that is down.
#[derive(Clone, Debug)]
enum Loss {
    Harm(Harm),
    /// The backup from before the round of this number takes its place.
    Restore(u64),
    Erase,
}

struct Scene {
    load: Workload,
    gateway: GatewayProcess,
    cluster: Processes,
    client: Client,
    dice: Dice,
    /// Wishes have their own dice, so that they do not change the faults of a seed.
    wishes: Dice,
    down: BTreeSet<NodeId>,
    frozen: BTreeSet<NodeId>,
    /// The node that has lost data, until it has been compared.
    lost: Option<NodeId>,
    priorities: Priorities,
    story: Story,
}

/// Starts a busy client, a busy sender to the gateway, two idle clients, the deleter and a client
/// that resends. One reader keeps its client, and another is a new client of a random node each
/// time.
async fn start_load(
    cluster: &Processes,
    client: &Client,
    gateway: &GatewayProcess,
    seed: u64,
) -> Workload {
    let writers = vec![
        Writer::busy(Route::Library(client.clone()), 150),
        Writer::busy(Route::Gateway(gateway.addr()), 150),
        Writer::idle(cluster.client().await, 1_000),
        Writer::idle(cluster.client().await, 4_000),
    ];
    let deleter = [cluster.client().await, client.clone()];
    let backups = cluster.root().join("backups");
    let mut load = Workload::start(writers, deleter, backups, Disks::Lossy, seed);
    load.keep_resending(client.clone(), seed);

    let client = client.clone();
    load.keep_reading(move |checker| {
        let client = client.clone();
        async move {
            drop(checker.read(&client, "a read by the busy client").await);
            sleep(READ_PAUSE).await;
        }
    });

    let nodes: Vec<String> = cluster.ids().iter().map(|id| cluster.addr(*id).into()).collect();
    let credentials = cluster.client_credentials();
    let dice = Dice::new(!seed);
    load.keep_reading(move |checker| {
        let node = dice.one(&nodes).unwrap();
        let client = Client::builder().seed(&node).credentials(credentials.clone());
        async move {
            if let Ok(client) = client.connect_timeout(Duration::from_secs(3)).connect().await {
                drop(checker.read(&client, &format!("a read by a new client of {node}")).await);
                client.close().await;
            }
            sleep(READ_PAUSE).await;
        }
    });
    load
}

impl Scene {
    async fn start(seed: u64, nodes: u64, priorities: Priorities) -> Self {
        let mut root = TempDir::with_prefix(format!("quorate-chaos-{seed}-")).unwrap();
        root.disable_cleanup(true);
        let mut story = Story::new(seed);
        story.tell(format!("{nodes} nodes; logs and data are kept in {}", root.path().display()));

        let limits = SmallLimits::draw(seed);
        story.tell(format!("{limits:?}"));
        let settings = priorities.settings(&limits.add_to_file(CONFIG));
        let cluster = Processes::start_in(root, BINARY, nodes, &settings).await;

        let made = cluster.quorate(&["db", "create", DATABASE, "--replication", "3"]).await;
        assert_eq!(made.code, Some(0), "{}", made.stderr);
        let gateway = GatewayProcess::start(&cluster, &[]).await;
        let client = cluster.client_with(limits.client(ClientConfig::default())).await;
        let load = start_load(&cluster, &client, &gateway, seed).await;

        let dice = Dice::new(seed);
        let down = BTreeSet::new();
        let frozen = BTreeSet::new();
        let wishes = Dice::new(seed.rotate_left(16));
        Self {
            load,
            gateway,
            cluster,
            client,
            dice,
            wishes,
            down,
            frozen,
            lost: None,
            priorities,
            story,
        }
    }

    fn tell(&mut self, event: &str) {
        self.story.tell(format!("{} {:.3?} {event}", time_of_day(), self.load.checker.elapsed()));
    }

    /// The data directory of a member, whose id may have changed since its first start.
    fn data_of(&self, node: &Node) -> PathBuf {
        self.cluster.data(NodeId(node.name.trim_start_matches('n').parse().unwrap()))
    }

    fn backup(&self, node: NodeId, round: u64) -> PathBuf {
        self.cluster.root().join(format!("backup-n{node}-{round}"))
    }

    /// Copies all data directories, lets up to three outages overlap, mostly takes data from one
    /// node, and starts all again. A chore begins with each fault. In one round of five, the shards
    /// have a single copy during the outages.
    async fn round(&mut self, round: u64) {
        self.tell(&format!("round {round}"));
        self.load.progress(BUSY).await;

        // A truncation succeeds only while all members are up.
        if round.is_multiple_of(3) {
            let truncation = self.load.operator.draw_truncation();
            self.load.operator.begin(truncation, &self.client);
        }

        let nodes = self.cluster.ids();
        for node in &nodes {
            self.cluster.back_up(*node, &self.backup(*node, round));
        }
        if nodes.len() > 3 {
            let wished = wish_anything(&self.client, &self.wishes).await;
            self.tell(&wished);
            sleep(Duration::from_millis(self.wishes.below(2_000))).await;
        }

        let is_thin = self.wishes.below(5) == 0;
        if is_thin {
            self.tell("the shards keep one copy");
            self.load.operator.begin(Chore::Copies(1), &self.client);
            sleep(Duration::from_millis(self.wishes.below(5_000))).await;
        }

        for _ in 0..=self.dice.below(3) {
            let Some(outage) = self.draw_outage() else { break };
            let outage = self.priorities.outage(outage);
            self.begin_chore();
            self.tell(&format!("{outage:?}"));
            self.suffer(outage).await;
            sleep(Duration::from_millis(self.dice.below(3_000))).await;
        }

        if is_thin {
            self.start_all(&nodes).await;
            self.regain_copies().await;
        }

        self.begin_chore();
        let loss = match self.dice.below(8) {
            0..3 => Loss::Harm(Harm::draw(&self.dice)),
            3 | 4 => Loss::Restore(self.dice.below(round + 1)),
            5 => Loss::Erase,
            _ => return self.start_all(&nodes).await,
        };
        self.lose(self.dice.one(&nodes).unwrap(), self.priorities.loss(loss)).await;
    }

    fn begin_chore(&mut self) {
        let chore = self.load.operator.draw(self.cluster.ids().len());
        self.load.operator.begin(chore, &self.client);
    }

    /// Gives every shard three whole copies again, so that a disk may be lost.
    async fn regain_copies(&mut self) {
        self.load.operator.wait(&self.client).await;
        let admin = self.client.admin();
        let map = self.client.map();
        let policy = map.database_named(DATABASE).unwrap().default_policy;
        // Drains may have left fewer than three nodes for the copies.
        for wish in [Wish::StopAll, Wish::Copies { policy, copies: 3 }] {
            wait_for("a wish", TIME_LIMIT, async || {
                admin.wish(wish).await.map_err(|why| why.to_string())
            })
            .await;
        }
        self.wait_settled().await;
        self.wait_compared().await;
    }

    async fn wait_settled(&mut self) {
        self.wait_unless_starved(async |scene| {
            settled_or_stopped(&scene.client, |node| scene.data_of(node)).await
        })
        .await;
        wait_for("a settled cluster", CONVERGENCE, async || {
            settled_or_stopped(&self.client, |node| self.data_of(node)).await
        })
        .await;
    }

    fn draw_outage(&self) -> Option<Outage> {
        let mut up = self.cluster.ids();
        up.retain(|node| !self.down.contains(node) && !self.frozen.contains(node));
        let nodes = (!up.is_empty()).then(|| self.dice.some(&up))?;
        Some(match self.dice.below(8) {
            0..4 => Outage::Kill(nodes),
            4 => Outage::Stop(nodes),
            5 => Outage::Freeze(nodes),
            _ => Outage::KillGateway,
        })
    }

    async fn suffer(&mut self, outage: Outage) {
        match outage {
            Outage::Kill(nodes) => {
                self.cluster.kill_all(&nodes).await;
                self.down.extend(nodes);
            }
            Outage::Stop(nodes) => {
                for node in nodes {
                    self.cluster.terminate(node).await;
                    self.down.insert(node);
                }
            }
            Outage::Freeze(nodes) => {
                for node in &nodes {
                    self.cluster.freeze(*node);
                }
                self.frozen.extend(nodes);
            }
            Outage::KillGateway => {
                self.gateway.kill().await;
                self.gateway.restart().await;
            }
        }
    }

    /// Takes data from a node, starts it after all others, and waits until it has been compared.
    async fn lose(&mut self, node: NodeId, loss: Loss) {
        self.tell(&format!("{loss:?} on n{node}"));
        self.lost = Some(node);
        if self.down.insert(node) {
            self.frozen.remove(&node);
            self.cluster.kill(node).await;
        }
        let data = self.cluster.data(node);
        if let Loss::Harm(harm) = loss {
            self.tell(&harm.apply(&data, &MemoryDisk::new()));
        } else {
            fs::remove_dir_all(&data).unwrap();
        }
        if let Loss::Restore(round) = loss {
            copy(&self.backup(node, round), &data);
        }
        let others: Vec<NodeId> = self.cluster.ids().into_iter().filter(|id| *id != node).collect();
        self.start_all(&others).await;
        self.start_all(&[node]).await;
        self.load.operator.wait(&self.client).await;
        self.wait_compared().await;
        if matches!(loss, Loss::Harm(Harm::Flip(_))) {
            sleep(VERIFICATION_PASS_TIME).await;
            self.wait_compared().await;
        }
        self.lost = None;
    }

    /// Thaws or starts those of these nodes that need it, all at once.
    async fn start_all(&mut self, nodes: &[NodeId]) {
        for node in nodes.iter().filter(|node| self.frozen.remove(node)) {
            self.cluster.thaw(*node);
        }
        let down: Vec<NodeId> =
            nodes.iter().copied().filter(|node| self.down.remove(node)).collect();
        self.tell(&format!("Start({down:?})"));
        for node in &down {
            self.cluster.respawn(*node);
        }
        for node in down {
            self.cluster.wait_ready(node).await;
        }
    }

    async fn wait_compared(&mut self) {
        self.wait_unless_starved(async |scene| compared(&scene.client).await).await;
        wait_for("a compared cluster", CONVERGENCE, async || {
            sleep(Duration::from_millis(200)).await;
            self.load.check();
            compared(&self.client).await
        })
        .await;
        self.tell("all replicas are compared");
    }

    /// Checks the end state, and says what was tested.
    async fn finish(mut self) -> String {
        self.load.progress(BUSY).await;
        self.tell("the writers stop");
        self.end_low_priorities().await;
        self.load.stop(&self.client).await;
        self.wait_settled().await;
        wait_for("equal replicas", CONVERGENCE, async || equal(&self.client).await).await;
        let members = self.client.map().active_nodes().count().to_string();
        let wait = ["status", "--wait", "healthy", "--timeout", "30s", "--members", &members];
        let status = self.cluster.quorate(&wait).await;
        assert_eq!(status.code, Some(0), "{}{}", status.stdout, status.stderr);
        let summary = self.load.check_end(&self.client).await;
        for log in self.cluster.ids().into_iter().map(|node| self.cluster.log(node)) {
            assert!(!log.contains("panicked at"), "a node has panicked:\n{log}");
        }
        self.client.close().await;
        let root = self.cluster.root().to_owned();
        drop((self.gateway, self.cluster));
        fs::remove_dir_all(root).unwrap();
        summary
    }
}

/// The time as the logs of the nodes have it.
fn time_of_day() -> String {
    let now = SystemTime::UNIX_EPOCH.elapsed().unwrap();
    let s = now.as_secs();
    let ms = now.subsec_millis();
    format!("{:02}:{:02}:{:02}.{ms:03}", s / 3_600 % 24, s / 60 % 60, s % 60)
}

fn run(seed: u64, rounds: u64, priorities: Priorities) {
    let limit = CONVERGENCE * (u32::try_from(rounds).unwrap() + 2);
    let nodes =
        numbers("QUORATE_NODES").map_or(if seed % 2 == 1 { 3 } else { 5 }, |(first, _)| first);
    let summary = real_within(limit, async {
        let mut scene = Scene::start(seed, nodes, priorities).await;
        for round in 0..rounds {
            scene.round(round).await;
        }
        scene.finish().await
    });
    eprintln!("seed {seed} has passed: {summary}");
}

/// The numbers in a variable of the environment: `7`, or `1-30`.
pub(super) fn numbers(name: &str) -> Option<(u64, u64)> {
    let text = env::var(name).ok()?;
    let (first, last) = text.split_once('-').unwrap_or((&text, &text));
    let numbers = first.parse().ok().zip(last.parse().ok()).filter(|(first, last)| first <= last);
    Some(
        numbers
            .unwrap_or_else(|| panic!("{name} is {text:?}, not a number or a range such as 1-30")),
    )
}

/// Runs the seeds that were asked for, or else `short_seed` for `short_rounds` rounds.
fn run_seeds(short_seed: u64, short_rounds: u64, priorities: Priorities) {
    let number = |name, default| numbers(name).map_or(default, |(first, _)| first);
    let Some((first, last)) = numbers("QUORATE_SEED") else {
        return run(short_seed, short_rounds, priorities);
    };
    let rounds = number("QUORATE_ROUNDS", ROUNDS);
    let seeds = Mutex::new(first..=last);
    let work = || -> Vec<u64> {
        let next = std::iter::from_fn(|| seeds.lock().unwrap().next());
        next.filter(|seed| catch_unwind(|| run(*seed, rounds, priorities)).is_err()).collect()
    };
    let failed: BTreeSet<u64> = thread::scope(|scope| {
        let jobs: Vec<_> =
            (0..number("QUORATE_JOBS", 1).max(1)).map(|_| scope.spawn(work)).collect();
        jobs.into_iter().flat_map(|job| job.join().unwrap()).collect()
    });
    assert!(failed.is_empty(), "seeds {failed:?} have failed; the events of each are above");
}

#[test]
#[ignore = "slow"]
fn registers_keep_their_values_whatever_happens_to_the_processes() {
    run_seeds(SHORT_SEED, SHORT_ROUNDS, Priorities::Equal);
}
