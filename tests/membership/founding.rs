//! The founding of a cluster. Nodes that start in any order, and are killed at any moment, end as
//! one cluster. A node that has lost its disk does not found a second one.

mod returning;

use std::{
    fs,
    future::Future,
    net::SocketAddr,
    path::PathBuf,
    pin::pin,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    task::Poll,
    time::Duration,
};

use quorate_certs::{Authority, Config, Role, UnixTime};
use quorate_client::{Client, Env, WriteOptions};
use quorate_node::{
    config::NodeConfig,
    start::{Node, NodeEnv, StartError, StartMode},
};
use quorate_protocol::{code::Code, id::NodeId};
use quorate_segment::disk::{Disk, FaultDisk, Keep, MemoryDisk};
use quorate_tests::harness::{
    cluster::{client_host, host},
    history::Ledger,
    limit::{real, simulated},
    load::{sample, write},
    net::SimNet,
    observe::{TIME_LIMIT, create_database, exports, wait_for, wait_healthy, wait_until},
    process::{Processes, isolated},
    seams::Seeded,
};
use tempfile::TempDir;
use tokio::time::{Instant, sleep};

const PORT: u16 = 7100;
const ALL: [NodeId; 3] = [NodeId(1), NodeId(2), NodeId(3)];

/// Simulated machines that have not been started yet.
struct World {
    net: SimNet,
    authority: Authority,
    root: TempDir,
    lives: AtomicU64,
}

/// The state of one machine that outlives its process.
struct Machine {
    name: String,
    number: u64,
    disk: MemoryDisk,
    members: Option<String>,
}

impl World {
    fn new(seed: u64) -> Self {
        let root = TempDir::with_prefix_in("quorate-test-", "/dev/shm").or_else(|_| TempDir::new());
        Self {
            net: SimNet::new(seed),
            authority: Authority::ephemeral("tested", Config::default(), UnixTime::now()).unwrap(),
            root: root.unwrap(),
            lives: AtomicU64::new(seed),
        }
    }

    fn machine(&self, number: u64) -> Machine {
        let name = format!("n{number}");
        let disk = MemoryDisk::new();
        Machine { name, number, disk, members: None }
    }

    fn env(&self, host: std::net::Ipv4Addr) -> Env {
        let life = self.lives.fetch_add(1, Ordering::Relaxed);
        let of_host = self.net.env(host);
        Env { clock: of_host.clock, entropy: Arc::new(Seeded::new(life)), sockets: of_host.sockets }
    }

    fn data(&self, machine: &Machine) -> PathBuf {
        self.root.path().join(format!("data-{}", machine.number))
    }

    /// The file beside a machine's certificates.
    fn file(&self, machine: &Machine) -> PathBuf {
        self.root.path().join(format!("cluster-{}.json", machine.number))
    }

    fn start(
        &self,
        machine: &Machine,
        mode: StartMode,
    ) -> impl Future<Output = Result<Node, StartError>> + Send + use<> {
        self.start_on(Arc::new(machine.disk.clone()), machine, mode)
    }

    fn start_on(
        &self,
        disk: Arc<dyn Disk>,
        machine: &Machine,
        mode: StartMode,
    ) -> impl Future<Output = Result<Node, StartError>> + Send + use<> {
        let mut config = NodeConfig {
            data: self.data(machine),
            listen: addr(machine.number),
            cluster_file: Some(self.file(machine)),
            members: machine.members.clone(),
            ..NodeConfig::default()
        };
        // Each start fills a segment in memory with zeros, and these tests start hundreds of nodes.
        config.journal.segment_bytes = 64 << 10;
        fs::create_dir_all(&config.data).unwrap();
        let credentials = self.authority.issue_node_in_memory(&machine.name, &[], UnixTime::now());
        let world = NodeEnv {
            env: self.env(host(NodeId(machine.number))),
            disk,
            inline: true,
            ..NodeEnv::system()
        };
        Node::start(config, credentials.unwrap(), world, mode)
    }

    /// Starts a machine as a service manager does: again and again, with the same command line.
    async fn keep_starting(&self, machine: &Machine, mode: StartMode) -> Node {
        wait_for("a start", TIME_LIMIT, async || {
            self.start(machine, mode.clone()).await.map_err(|error| error.to_string())
        })
        .await
    }

    /// The machine loses its data and keeps its certificates, with the file beside them.
    fn wipe(&self, machine: &mut Machine) {
        fs::remove_dir_all(self.data(machine)).unwrap();
        machine.disk = MemoryDisk::new();
    }

    async fn client(&self, seeds: &[u64]) -> Client {
        let roles = [Role::Admin, Role::Write, Role::Read].into_iter().collect();
        let credentials =
            self.authority.issue_client_in_memory("tester", roles, UnixTime::now()).unwrap();
        let number = usize::try_from(self.lives.load(Ordering::Relaxed) % 32).unwrap();
        let seeds = seeds.iter().map(|seed| addr(*seed).to_string());
        let client = Client::builder().seeds(seeds).credentials(credentials);
        client.env(self.env(client_host(number + 1))).connect().await.unwrap()
    }
}

fn addr(number: u64) -> SocketAddr {
    (host(NodeId(number)), PORT).into()
}

fn join(number: u64) -> StartMode {
    StartMode::Join(vec![addr(number).to_string()])
}

/// Polls a future, and drops it unfinished if it needs more than the given number of wake-ups.
async fn killed_after<T>(polls: usize, work: impl Future<Output = T>) -> Option<T> {
    let mut work = pin!(work);
    let mut left = polls;
    std::future::poll_fn(|context| {
        if left == 0 {
            return Poll::Ready(None);
        }
        left -= 1;
        work.as_mut().poll(context).map(Some)
    })
    .await
}

/// Pauses a future for a second after the given number of wake-ups. Returns whether it had finished
/// by then.
async fn held_up_after<T>(polls: usize, work: impl Future<Output = T>) -> (T, bool) {
    let mut work = pin!(work);
    if let Some(done) = killed_after(polls, work.as_mut()).await {
        return (done, true);
    }
    sleep(Duration::from_secs(1)).await;
    (work.await, false)
}

/// Others ask to join at every moment between the first step of a founder and its last.
#[test]
fn nobody_joins_before_the_founder_is_the_first_node() {
    let founded = async |steps: usize| {
        let world = World::new(9_050);
        let [one, two] = [1, 2].map(|number| world.machine(number));
        let founder = held_up_after(steps, world.start(&one, StartMode::Bootstrap));
        let ((founder, over), joiner) = tokio::join!(founder, world.start(&two, join(1)));
        let nodes = [founder.unwrap(), joiner.unwrap()];
        assert_eq!(nodes.each_ref().map(Node::id), ALL[..2], "held up after {steps} steps");
        for node in nodes {
            node.shutdown().await;
        }
        over
    };
    let steps = (1..).take_while(|steps| !simulated(founded(*steps))).count();
    // Raft begins, the cluster gets its id, the founder gets its place.
    assert!(steps >= 3, "only {steps} steps");
}

/// When a node is killed in its first start.
#[derive(Clone, Copy, Debug)]
enum Kill {
    /// After this many waits.
    Wait(usize),
    /// In the midst of this operation on its disk. LMDB's are not counted.
    Operation(u64),
}

impl World {
    /// A node that was killed in its first start, if that took so long, and was started again; and
    /// whether it was not.
    async fn start_twice(&self, machine: &Machine, mode: StartMode, kill: Kill) -> (Node, bool) {
        let disk = FaultDisk::new(Arc::new(machine.disk.clone()));
        if let Kill::Operation(last) = kill {
            disk.stop_after(last);
        }
        let start = self.start_on(Arc::new(disk.clone()), machine, mode.clone());
        let waits = if let Kill::Wait(most) = kill { most } else { usize::MAX };
        let started = killed_after(waits, start).await;
        let stopped = disk.injected().stopped > 0;
        match started {
            Some(Ok(node)) if !stopped => {
                disk.stop_after(u64::MAX);
                return (node, true);
            }
            Some(Ok(node)) => node.shutdown().await,
            Some(Err(error)) => assert!(stopped, "{error}"),
            None => {}
        }
        // The remains of the killed process must not change the files of its successor.
        let disk = machine.disk.crash(Keep::All);
        let reborn = Machine { disk, name: machine.name.clone(), members: None, ..*machine };
        (self.keep_starting(&reborn, mode).await, false)
    }
}

/// Starts three machines at once and kills one of them. Returns whether it had finished its start
/// by then.
async fn three_at_once(seed: u64, victim: usize, kill: Kill) -> bool {
    let world = World::new(seed);
    let machines = [1, 2, 3].map(|number| world.machine(number));
    let start = async |number: usize| {
        let machine = &machines[number];
        let mode = [StartMode::Bootstrap, join(1), join(1)];
        let mode = mode[number].clone();
        if number == victim {
            return world.start_twice(machine, mode, kill).await;
        }
        (world.keep_starting(machine, mode).await, false)
    };
    let started: [(Node, bool); 3] = tokio::join!(start(0), start(1), start(2)).into();
    assert_eq!(started[0].0.id(), NodeId(1), "the founder is the first node, {kill:?}");
    let client = world.client(&[1, 2, 3]).await;
    wait_healthy(&client, &ALL).await;
    client.close().await;
    let over = started.iter().any(|(_, over)| *over);
    for (node, _) in started {
        node.shutdown().await;
    }
    over
}

fn killed_anywhere(seed: u64, victim: usize) {
    let waits = (1..).take_while(|n| !simulated(three_at_once(seed, victim, Kill::Wait(*n))));
    let waits = waits.count();
    let disk = (0..).take_while(|n| !simulated(three_at_once(seed, victim, Kill::Operation(*n))));
    let operations = disk.count();
    println!("killed at {waits} waits and {operations} operations of the disk");
    // A founder waits for Raft, for the cluster and for its place in the map; a joiner for all
    // members.
    assert!(waits >= 3 && operations >= 10, "it was not killed everywhere");
}

#[test]
#[ignore = "slow"]
fn a_founder_killed_anywhere_in_its_first_start_makes_one_cluster() {
    killed_anywhere(9_100, 0);
}

#[test]
#[ignore = "slow"]
fn a_node_killed_anywhere_in_joining_a_cluster_that_is_being_made_is_its_member() {
    killed_anywhere(9_200, 1);
}

/// Three machines with a database and a point in it.
struct Scene {
    world: World,
    machines: [Machine; 3],
    nodes: Vec<Node>,
    client: Client,
    ledger: Ledger,
}

impl Scene {
    async fn start(seed: u64) -> Self {
        let world = World::new(seed);
        let machines = [1, 2, 3].map(|number| world.machine(number));
        let mut nodes = Vec::new();
        for (machine, mode) in machines.iter().zip([StartMode::Bootstrap, join(1), join(1)]) {
            let begun = Instant::now();
            nodes.push(world.start(machine, mode).await.unwrap());
            assert!(begun.elapsed() < Duration::from_secs(1), "{:?}", begun.elapsed());
        }
        let client = world.client(&[1, 2, 3]).await;
        wait_healthy(&client, &ALL).await;
        create_database(&client, "db", 3).await;
        let scene = Self { world, machines, nodes, client, ledger: Ledger::new() };
        scene.write(0).await;
        scene
    }

    async fn write(&self, n: u64) {
        let options = WriteOptions::default();
        write(&self.client, "db", &[sample(1, n)], &options, &self.ledger).await.unwrap();
    }

    /// The first node's disk dies; its certificates do not.
    async fn lose_first(&mut self) {
        self.nodes.remove(0).shutdown().await;
        self.world.wipe(&mut self.machines[0]);
    }

    /// Starts the first node with its old command line. It must found nothing, and get its data
    /// back.
    async fn first_knows_its_cluster(&mut self) {
        let start = self.world.start(&self.machines[0], StartMode::Bootstrap);
        let write = async {
            for n in 1..20 {
                self.write(n).await;
                sleep(Duration::from_secs(1)).await;
            }
        };
        let (started, ()) = tokio::join!(start, write);
        let node = started.unwrap();
        let id = node.id();
        assert!(!ALL.contains(&id), "its disk is new, and its id {id} is not");
        self.nodes.push(node);
        let nodes = [ALL[1], ALL[2], id];
        wait_healthy(&self.client, &nodes).await;
        let there = exports(&self.client, "db", &nodes).await;
        self.ledger.check(&there).assert_whole();
    }

    async fn finish(self) {
        self.client.close().await;
        for node in self.nodes {
            node.shutdown().await;
        }
    }
}

#[test]
fn a_first_node_that_lost_its_disk_makes_no_second_cluster_and_gets_its_data_back() {
    simulated(async {
        let mut scene = Scene::start(9_300).await;
        scene.lose_first().await;
        scene.first_knows_its_cluster().await;
        scene.write(20).await;
        scene.finish().await;
    });
}

#[test]
fn members_that_moved_find_a_first_node_that_lost_its_disk() {
    simulated(async {
        let mut scene = Scene::start(9_301).await;
        scene.lose_first().await;
        let file = scene.world.file(&scene.machines[0]);
        let text = fs::read_to_string(&file).unwrap();
        assert!(text.contains("10.0.0.2:7100") && text.contains("10.0.0.3:7100"), "{text}");
        fs::write(&file, text.replace("10.0.0.", "10.0.9.")).unwrap();
        scene.first_knows_its_cluster().await;
        scene.finish().await;
    });
}

#[test]
fn without_a_file_the_nodes_that_are_named_are_asked() {
    simulated(async {
        let mut scene = Scene::start(9_302).await;
        scene.lose_first().await;
        fs::remove_file(scene.world.file(&scene.machines[0])).unwrap();
        scene.machines[0].members = Some(format!("{},{}", addr(2), addr(3)));
        scene.first_knows_its_cluster().await;
        scene.finish().await;
    });
}

#[test]
fn machines_that_all_lack_their_disks_make_a_new_cluster_only_without_the_file() {
    simulated(async {
        let mut scene = Scene::start(9_303).await;
        for node in std::mem::take(&mut scene.nodes) {
            node.shutdown().await;
        }
        scene.client.close().await;
        let world = &scene.world;
        for machine in &mut scene.machines {
            world.wipe(machine);
        }

        let [one, two, three] = &scene.machines;
        let first = async {
            let refusal = world.start(one, StartMode::Bootstrap).await.err();
            assert!(matches!(refusal, Some(StartError::OnlyDataMissing { .. })), "{refusal:?}");

            fs::remove_file(world.file(one)).unwrap();
            world.start(one, StartMode::Bootstrap).await
        };
        let nodes = tokio::join!(first, world.start(two, join(1)), world.start(three, join(1)));
        scene.nodes = vec![nodes.0.unwrap(), nodes.1.unwrap(), nodes.2.unwrap()];
        scene.client = world.client(&[1, 2, 3]).await;
        wait_healthy(&scene.client, &ALL).await;
        scene.finish().await;
    });
}

#[test]
fn a_first_node_that_lost_its_disk_waits_for_members_that_are_down() {
    simulated(async {
        let mut scene = Scene::start(9_306).await;
        scene.lose_first().await;
        for node in std::mem::take(&mut scene.nodes) {
            node.shutdown().await;
        }
        let first = tokio::spawn(scene.world.start(&scene.machines[0], StartMode::Bootstrap));
        sleep(Duration::from_secs(200)).await;
        assert!(!first.is_finished(), "it has not waited");
        for machine in &scene.machines[1..] {
            scene.nodes.push(scene.world.start(machine, StartMode::Restart).await.unwrap());
        }
        let first = first.await.unwrap().unwrap();
        let nodes = [ALL[1], ALL[2], first.id()];
        scene.nodes.push(first);
        wait_healthy(&scene.client, &nodes).await;
        scene.ledger.check(&exports(&scene.client, "db", &nodes).await).assert_whole();
        scene.finish().await;
    });
}

#[test]
fn a_single_node_without_its_data_founds_no_cluster_even_after_asking_others() {
    simulated(async {
        let world = World::new(9_307);
        let mut machine = world.machine(1);
        let node = world.start(&machine, StartMode::Bootstrap).await.unwrap();
        wait_until("the cluster file", async || world.file(&machine).exists()).await;
        node.shutdown().await;
        world.wipe(&mut machine);

        for members in [None, Some(addr(2).to_string())] {
            machine.members = members;
            let refusal = world.start(&machine, StartMode::Bootstrap).await.err();
            assert!(matches!(refusal, Some(StartError::OnlyDataMissing { .. })), "{refusal:?}");
        }

        fs::remove_file(world.file(&machine)).unwrap();
        world.start(&machine, StartMode::Bootstrap).await.unwrap().shutdown().await;
    });
}

/// The first node has lost its cluster file too, and the others were down when it started.
#[test]
fn a_second_cluster_takes_no_writes_once_it_has_met_the_first() {
    simulated(async {
        let mut scene = Scene::start(9_304).await;
        scene.lose_first().await;
        for node in std::mem::take(&mut scene.nodes) {
            node.shutdown().await;
        }
        fs::remove_file(scene.world.file(&scene.machines[0])).unwrap();
        let second = scene.world.start(&scene.machines[0], StartMode::Bootstrap).await.unwrap();
        let other = scene.world.client(&[1]).await;
        create_database(&other, "db", 3).await;
        let options = WriteOptions::default();
        let late = Ledger::new();
        write(&other, "db", &[sample(2, 0)], &options, &late).await.unwrap();

        for machine in &scene.machines[1..] {
            scene.nodes.push(scene.world.start(machine, StartMode::Restart).await.unwrap());
        }
        let error = wait_for("a refusal", Duration::from_secs(10), async || {
            let written = write(&other, "db", &[sample(2, 1)], &options, &late).await;
            written.err().ok_or_else(|| "it is written".to_owned())
        })
        .await;
        assert_eq!(error.code(), Code::Unavailable);
        assert!(format!("{error:#}").contains("help: write to the original one"), "{error:#}");
        let report = other.admin().cluster_status(Duration::from_secs(2)).await.unwrap();
        let notices = report.members[0].1.as_ref().unwrap().notices.clone();
        let notice = notices.iter().find(|notice| notice.kind == "older_cluster").unwrap();
        assert!(
            notice.stops
                && notice.detail.contains("quorate export db --rp default --connect 10.0.0.1:7100")
        );

        // A client of the first cluster accepts nothing from the second.
        assert_ne!(other.map().cluster, scene.client.map().cluster);
        let both = async || scene.client.admin().connected_nodes().len() == 2;
        wait_until("connections to the first cluster", both).await;
        scene.write(1).await;
        assert_eq!(scene.client.admin().connected_nodes(), ALL[1..]);
        other.close().await;
        second.shutdown().await;
        scene.finish().await;
    });
}

#[test]
fn a_client_with_seeds_of_two_clusters_stays_with_one() {
    simulated(async {
        let world = World::new(9_305);
        let mut nodes = Vec::new();
        for number in [1, 2] {
            let machine = world.machine(number);
            nodes.push(world.start(&machine, StartMode::Bootstrap).await.unwrap());
        }
        for (seeds, home) in [([1, 2], 1), ([2, 1], 2)] {
            let client = world.client(&seeds).await;
            let own = world.client(&[home]).await;
            assert_eq!(client.map().cluster, own.map().cluster);
            assert_eq!(client.admin().foreign_seeds(), [addr(3 - home).to_string()]);
            create_database(&client, "db", 1).await;
            assert!(
                own.map().database_named("db").is_some() || {
                    own.query(quorate_client::Query::all("db")).await.is_ok()
                }
            );
            client.close().await;
            own.close().await;
        }
        for node in nodes {
            node.shutdown().await;
        }
    });
}

const BINARY: &str = env!("CARGO_BIN_EXE_quorate-under-test");

#[test]
fn a_single_node_leaves_an_empty_mount_point_alone_and_says_how_to_begin_afresh() {
    real(async {
        let only = NodeId(1);
        let mut cluster = Processes::start(BINARY, 1).await;
        let has_database = async |cluster: &Processes| {
            let listed = cluster.quorate(&["db", "ls"]).await;
            assert_eq!(listed.code, Some(0), "{}", listed.stderr);
            listed.stdout.contains("history")
        };
        assert_eq!(cluster.quorate(&["db", "create", "history"]).await.code, Some(0));

        let mount_point = cluster.data(only);
        let disk = cluster.root().join("disk");
        let start_unmounted = async |cluster: &mut Processes| {
            cluster.terminate(only).await;
            fs::rename(&mount_point, &disk).unwrap();
            fs::create_dir(&mount_point).unwrap();
            cluster.respawn(only);
            cluster.gone(only).await;
            assert_eq!(fs::read_dir(&mount_point).unwrap().count(), 0);
        };

        start_unmounted(&mut cluster).await;
        fs::rename(&disk, &mount_point).unwrap();
        cluster.restart(only).await;
        assert!(has_database(&cluster).await);

        start_unmounted(&mut cluster).await;
        let log = cluster.log(only);
        assert!(log.contains("mount it") && log.contains("delete that file"), "{log}");
        let file = log.split_whitespace().rfind(|word| word.ends_with("/cluster.json"));
        fs::remove_file(file.expect(&log)).unwrap();
        cluster.restart(only).await;
        assert!(!has_database(&cluster).await);
    });
}

/// All nodes were down, the first one's disk was lost, and its operator has started it afresh.
#[test]
#[ignore = "slow"]
fn the_commands_that_a_second_cluster_names_bring_its_data_over() {
    real(async {
        let mut cluster = Processes::start_with(BINARY, 3, "found_after_s = 1\n").await;
        // Until the last node has its vote, the others cannot elect a leader without the first.
        let formed = cluster.quorate(&["status", "--wait", "healthy", "--members", "3"]).await;
        assert_eq!(formed.code, Some(0), "{}", formed.stderr);
        cluster.kill_all(&ALL).await;
        fs::remove_dir_all(cluster.data(NodeId(1))).unwrap();
        cluster.respawn(NodeId(1));
        let file = wait_for("the advice", TIME_LIMIT, async || {
            let log = cluster.log(NodeId(1));
            let advice = log
                .split_once("stop this node and delete ")
                .and_then(|(_, rest)| rest.split_once(';'));
            advice.map(|(to_delete, _)| to_delete.to_owned()).ok_or(log.clone())
        })
        .await;
        cluster.kill(NodeId(1)).await;
        fs::remove_file(file).unwrap();
        cluster.restart(NodeId(1)).await;
        let client = cluster.client().await;
        create_database(&client, "db", 3).await;
        create_database(&client, "two", 2).await;
        let options = WriteOptions::default();
        let ledger = Ledger::new();
        write(&client, "db", &[sample(1, 0), sample(1, 1)], &options, &ledger).await.unwrap();
        write(&client, "two", &[sample(2, 0)], &options, &Ledger::new()).await.unwrap();
        client.close().await;

        for node in &ALL[1..] {
            cluster.respawn(*node);
        }
        for node in &ALL[1..] {
            cluster.wait_ready(*node).await;
        }
        let said = wait_for("the commands", TIME_LIMIT, async || {
            let log = cluster.log(NodeId(1));
            let line = log.lines().find_map(|line| line.split_once("empty its data directory: '"));
            let commands = line.and_then(|(_, commands)| commands.split('\'').next());
            commands.map(str::to_owned).ok_or(log.clone())
        })
        .await;
        // Runs the commands in a shell, as an operator would.
        let bin = cluster.root().join("bin");
        let root = cluster.root();
        fs::create_dir(&bin).unwrap();
        std::os::unix::fs::symlink(BINARY, bin.join("quorate")).unwrap();
        assert_eq!(cluster.quorate(&["db", "ls", "--json"]).await.code, Some(0));
        let mut shell = isolated("sh");
        shell.args(["-ec", &said]).env("QUORATE_CERTS", root.join("pki/operator"));
        let path = std::env::var("PATH").unwrap();
        let ended = shell.env("PATH", format!("{}:{path}", bin.display())).output().await.unwrap();
        let text = String::from_utf8_lossy(&ended.stderr).into_owned();
        assert!(ended.status.success(), "{said}\n{text}");

        cluster.kill(NodeId(1)).await;
        let client = cluster.client().await;
        ledger.check(&exports(&client, "db", &ALL[1..]).await).assert_whole();
        let copies = exports(&client, "two", &ALL[1..]).await;
        assert!(copies.iter().any(|(_, lines)| lines.contains("w2-0")), "{copies:?}");
        client.close().await;
    });
}
