//! A cluster in one process: over loopback UDP in real time, or over [`SimNet`] in virtual time.
//!
//! Invariants: node `n` is the `n`th that was started and keeps its name, address and disk over
//! restarts; a simulated cluster draws everything from one seed, and its nodes keep their files in
//! memory (LMDB excepted), so that [`Cluster::crash`] can take away what was not synced. Every node
//! has a [`FaultDisk`]. Used within [`super::limit::real`] or [`super::limit::simulated`].

mod clients;
mod disks;
mod faults;

use std::{
    collections::BTreeMap,
    net::{IpAddr, Ipv4Addr, SocketAddr},
    path::PathBuf,
    sync::Arc,
};

use quorate::writers::Clients;
use quorate_certs::{Authority, Config as CertsConfig, Credentials, UnixTime};
use quorate_client::{Client, Env, config::ClientConfig};
use quorate_node::{
    Writers,
    config::NodeConfig,
    start::{Node, NodeEnv, StartError, StartMode},
};
pub use quorate_node_disk::disk_watch::DiskFault;
use quorate_protocol::{hello::MINOR, id::NodeId};
use quorate_segment::disk::{Disk, FaultDisk, MemoryDisk, SystemDisk};
use tempfile::TempDir;
use tokio::task::JoinHandle;

pub use self::disks::Image;
use super::{
    damage::copy,
    net::SimNet,
    observe,
    ports::ReservedPort,
    seams::{Seeded, Skewed},
};

/// The name of every cluster here.
pub const NAME: &str = "tested";
/// Port of every simulated node; each has a host of its own.
const PORT: u16 = 7100;

/// Changes a node's settings before one of its starts.
pub type Configure = Arc<dyn Fn(NodeId, &mut NodeConfig) + Send + Sync>;

/// The description of a cluster that is to be started.
#[derive(Clone)]
pub struct Plan {
    /// How many nodes.
    pub nodes: u64,
    /// Changes a node's settings before each of its starts.
    pub configure: Configure,
    /// How far each node's wall clock is ahead, in ms; simulated clusters only. See
    /// [`Cluster::set_clock`].
    pub skew_ms: BTreeMap<NodeId, i64>,
    /// How far clients' wall clocks are ahead, in ms; simulated clusters only.
    pub client_skew_ms: i64,
    /// Seconds that pass on all wall clocks for each second of the runtime; simulated clusters
    /// only. Timers follow the runtime, so a rate above 1 only speeds up decisions by age, such as
    /// expiry.
    pub clock_rate: u32,
    /// The clients' settings.
    pub client: ClientConfig,
}

impl Plan {
    /// A plan for `nodes` nodes with default settings.
    #[must_use]
    pub fn of(nodes: u64) -> Self {
        Self {
            nodes,
            configure: Arc::new(|_, _| {}),
            skew_ms: BTreeMap::new(),
            client_skew_ms: 0,
            clock_rate: 1,
            client: ClientConfig::default(),
        }
    }

    /// Adds changes to the settings of every node. They apply after the earlier ones.
    #[must_use]
    pub fn configured(
        mut self,
        configure: impl Fn(NodeId, &mut NodeConfig) + Send + Sync + 'static,
    ) -> Self {
        let before = self.configure;
        self.configure = Arc::new(move |node: NodeId, config: &mut NodeConfig| {
            before(node, config);
            configure(node, config);
        });
        self
    }

    /// Sets the clocks of the nodes up to `ms` apart, including those of nodes that join later.
    #[must_use]
    pub fn clocks_apart(mut self, ms: i64) -> Self {
        let ahead = |id: u64| ms / 2 * i64::try_from(id % 3).unwrap();
        self.skew_ms = (1..=u64::from(u8::MAX)).map(|id| (NodeId(id), ahead(id))).collect();
        self
    }
}

/// A running cluster.
pub struct Cluster {
    /// Declared before `root`, so that the nodes are dropped before their directory.
    members: BTreeMap<NodeId, Member>,
    clients: Vec<Client>,
    /// Minor protocol versions that nodes announce in place of their real one.
    minors: BTreeMap<NodeId, u16>,
    /// Wall clocks of simulated nodes. They outlive restarts.
    clocks: BTreeMap<Ipv4Addr, Skewed>,
    authority: Authority,
    world: World,
    plan: Plan,
    root: TempDir,
}

enum World {
    Loopback,
    Simulated { net: SimNet, seed: u64, lives: u64 },
}

struct Member {
    data: PathBuf,
    credentials: Credentials,
    addr: SocketAddr,
    /// Keeps a real node's port from other tests while the node is down.
    _port: Option<ReservedPort>,
    /// The host of its first start, which it keeps when it gets another id.
    host: Ipv4Addr,
    memory: MemoryDisk,
    disk: FaultDisk,
    running: Option<Node>,
    /// The mode of its first start. It is used again until a start succeeds.
    first: Option<StartMode>,
    /// A crashed node that is still being torn down.
    dying: Option<JoinHandle<()>>,
    /// Its directory was put back from an old copy or damaged, so that it may come up as another
    /// node.
    was_put_back: bool,
}

/// Where a simulated node lives.
#[must_use]
pub fn host(node: NodeId) -> Ipv4Addr {
    Ipv4Addr::new(10, 0, 0, u8::try_from(node.0).unwrap())
}

/// Where a simulated client lives, by order of connecting.
#[must_use]
pub fn client_host(number: usize) -> Ipv4Addr {
    Ipv4Addr::new(10, 0, 1, u8::try_from(number).unwrap())
}

/// The time at which certificates are issued and checked. It is the system's time, even in
/// simulations.
fn now() -> UnixTime {
    UnixTime::now()
}

/// Creates a temporary directory. A simulated cluster uses shared memory where the system has it,
/// because the syncs of LMDB would take real time.
fn directory(simulated: bool) -> TempDir {
    let memory = std::path::Path::new("/dev/shm");
    if simulated && let Ok(directory) = TempDir::with_prefix_in("quorate-test-", memory) {
        return directory;
    }
    TempDir::with_prefix("quorate-test-").unwrap()
}

impl Cluster {
    /// Starts `nodes` voting nodes over loopback UDP.
    pub async fn real(nodes: u64) -> Self {
        Self::real_with(Plan::of(nodes)).await
    }

    /// A cluster over loopback UDP.
    pub async fn real_with(plan: Plan) -> Self {
        Self::start_all(World::Loopback, plan).await
    }

    /// Starts `nodes` voting nodes over a simulated network.
    pub async fn simulated(nodes: u64, seed: u64) -> Self {
        Self::simulated_with(Plan::of(nodes), seed).await
    }

    /// A cluster over a simulated network.
    pub async fn simulated_with(plan: Plan, seed: u64) -> Self {
        let net = SimNet::new(seed);
        net.set_clock_rate(plan.clock_rate);
        Self::start_all(World::Simulated { net, seed, lives: 0 }, plan).await
    }

    async fn start_all(world: World, plan: Plan) -> Self {
        let mut cluster = Self {
            members: BTreeMap::new(),
            clients: Vec::new(),
            minors: BTreeMap::new(),
            clocks: BTreeMap::new(),
            authority: Authority::ephemeral(NAME, CertsConfig::default(), now()).unwrap(),
            root: directory(matches!(world, World::Simulated { .. })),
            world,
            plan,
        };
        for id in 1..=cluster.plan.nodes {
            cluster.add(NodeId(id)).await.unwrap();
        }
        observe::wait_healthy(&cluster.client().await, &cluster.ids()).await;
        cluster
    }

    /// Adds a node to the cluster and returns its id.
    pub async fn join(&mut self) -> NodeId {
        let (id, started) = self.try_join().await;
        started.unwrap();
        id
    }

    /// Tries to add a node, and returns its id and the result of its start. [`Self::restart`]
    /// repeats a start that failed.
    pub async fn try_join(&mut self) -> (NodeId, Result<(), StartError>) {
        let last = self.members.keys().next_back().map_or(0, |id| id.0);
        (NodeId(last + 1), self.add(NodeId(last + 1)).await)
    }

    /// Starts a new member. The first member founds the cluster, and the others join it.
    async fn add(&mut self, id: NodeId) -> Result<(), StartError> {
        let name = format!("n{id}");
        let sans = ["127.0.0.1".to_owned()];
        let credentials = self.authority.issue_node_in_memory(&name, &sans, now()).unwrap();
        let first = match self.seeds() {
            seeds if seeds.is_empty() => StartMode::Bootstrap,
            seeds => StartMode::Join(seeds),
        };
        self.add_as(id, credentials, first).await
    }

    /// Starts a node that is down on another machine, with its certificate and an empty disk.
    /// Returns its new id.
    pub async fn replace(&mut self, lost: NodeId) -> NodeId {
        let (id, started) = self.try_replace(lost).await;
        started.unwrap();
        id
    }

    /// As [`Self::replace`], but returns the result of the start. [`Self::restart`] repeats a start
    /// that failed.
    pub async fn try_replace(&mut self, lost: NodeId) -> (NodeId, Result<(), StartError>) {
        let last = self.members.keys().next_back().map_or(0, |id| id.0);
        let Member { running, dying, credentials, .. } = self.members.remove(&lost).unwrap();
        assert!(running.is_none(), "node {lost} runs");
        if let Some(dying) = dying {
            dying.await.unwrap();
        }
        // Its command line names the others, up or not.
        let others = self.members.values().map(|member| member.addr.to_string()).collect();
        let first = StartMode::Join(others);
        (NodeId(last + 1), self.add_as(NodeId(last + 1), credentials, first).await)
    }

    async fn add_as(
        &mut self,
        id: NodeId,
        credentials: Credentials,
        first: StartMode,
    ) -> Result<(), StartError> {
        let memory = MemoryDisk::new();
        let port = matches!(self.world, World::Loopback).then(ReservedPort::any);
        let (addr, disk): (_, Arc<dyn Disk>) = match &port {
            Some(port) => (port.addr(), Arc::new(SystemDisk)),
            None => (SocketAddr::from((host(id), PORT)), Arc::new(memory.clone())),
        };

        let member = Member {
            data: self.root.path().join(format!("n{id}")),
            credentials,
            addr,
            _port: port,
            host: host(id),
            memory,
            disk: FaultDisk::new(disk),
            running: None,
            first: Some(first),
            dying: None,
            was_put_back: false,
        };

        // LMDB and the lock file bypass the simulated disk, so they need a real directory.
        std::fs::create_dir_all(&member.data).unwrap();
        self.members.insert(id, member);
        self.launch(id, self.mode(id)).await
    }

    async fn launch(&mut self, id: NodeId, mode: StartMode) -> Result<(), StartError> {
        let home = self.home(id);
        let env = self.env(home, self.plan.skew_ms.get(&id).copied().unwrap_or(0));
        let inline = matches!(self.world, World::Simulated { .. });
        let minor = self.minors.get(&id).copied().unwrap_or(MINOR);
        let member = self.members.get_mut(&id).unwrap();
        assert!(member.running.is_none(), "node {id} runs already");

        let mut config =
            NodeConfig { data: member.data.clone(), listen: member.addr, ..NodeConfig::default() };
        if inline {
            // Segments are preallocated in memory, and a crash copies them. At their default sizes,
            // that would be a third of the work of many tests.
            config.journal.segment_bytes = 4 << 20;
            config.handoff.segment_bytes = 1 << 20;
        } else {
            // Other tests would starve threads of a low priority.
            config.shard.fold_nice = 0;
            config.shard.merge_nice = 0;
            config.shard.repair_nice = 0;
        }
        (self.plan.configure)(id, &mut config);

        let writers: Option<Arc<dyn Writers>> = Some(Arc::new(Clients));
        let world = NodeEnv {
            env,
            disk: Arc::new(member.disk.clone()),
            inline,
            minor,
            writers,
            ..NodeEnv::system()
        };
        let node = Node::start(config, member.credentials.clone(), world, mode).await?;
        let now = node.id();
        assert!(now == id || member.was_put_back, "node {id} comes up as node {now}");

        member.first = None;
        member.addr = node.addr();
        member.running = Some(node);
        if let Some(member) = self.members.remove(&id) {
            self.members.insert(now, member);
        }
        Ok(())
    }

    /// The start mode of a node: its first mode until a start has succeeded, and `Restart` from
    /// then on.
    fn mode(&self, id: NodeId) -> StartMode {
        self.members[&id].first.clone().unwrap_or(StartMode::Restart)
    }

    /// Where a node lives now.
    fn home(&self, id: NodeId) -> Ipv4Addr {
        match self.members[&id].addr.ip() {
            IpAddr::V4(home) if matches!(self.world, World::Simulated { .. }) => home,
            _ => host(id),
        }
    }

    /// Moves a simulated node that is down to another host. [`Self::isolate`] still refers to its
    /// first host.
    pub fn relocate(&mut self, id: NodeId, to: Ipv4Addr) {
        let member = self.members.get_mut(&id).unwrap();
        assert!(member.running.is_none(), "node {id} runs");
        member.addr = SocketAddr::from((to, PORT));
    }

    /// Restarts a stopped node with these addresses to join through.
    pub async fn restart_through(&mut self, id: NodeId, others: Vec<String>) {
        self.launch(id, StartMode::Join(others)).await.unwrap();
    }

    /// Starts another process of a simulated node, on a copy of its directory and on another host.
    pub fn duplicate(&mut self, id: NodeId, at: Ipv4Addr) -> JoinHandle<Result<Node, StartError>> {
        let env = self.env(at, 0);
        let data = self.root.path().join(format!("copy-{id}-{at}"));
        let member = &self.members[&id];
        copy(&member.data, &data);
        let listen = SocketAddr::from((at, PORT));
        let mut config = NodeConfig { data, listen, ..NodeConfig::default() };
        (self.plan.configure)(id, &mut config);
        let disk = MemoryDisk::new();
        for path in member.memory.paths() {
            let to = config.data.join(path.strip_prefix(&member.data).unwrap());
            disk.create_directory(to.parent().unwrap()).unwrap();
            disk.replace(&to, member.memory.content(&path).unwrap());
        }
        let writers: Option<Arc<dyn Writers>> = Some(Arc::new(Clients));
        let world = NodeEnv {
            env,
            disk: Arc::new(disk),
            inline: true,
            minor: MINOR,
            writers,
            ..NodeEnv::system()
        };
        let credentials = member.credentials.clone();
        tokio::spawn(Node::start(config, credentials, world, StartMode::Restart))
    }

    /// The clock, entropy and sockets of a host. Each start of a host gets other random numbers.
    fn env(&mut self, host: Ipv4Addr, skew_ms: i64) -> Env {
        match &mut self.world {
            World::Loopback => Env::system(),
            World::Simulated { net, seed, lives } => {
                *lives += 1;
                let of_host = net.env(host);
                let clock = || Skewed::new(of_host.clock, skew_ms);
                Env {
                    clock: Arc::new(self.clocks.entry(host).or_insert_with(clock).clone()),
                    entropy: Arc::new(Seeded::new(*seed ^ (*lives << 32))),
                    sockets: of_host.sockets,
                }
            }
        }
    }

    /// All node ids, running or not.
    #[must_use]
    pub fn ids(&self) -> Vec<NodeId> {
        self.members.keys().copied().collect()
    }

    /// The addresses of the nodes that run.
    #[must_use]
    pub fn seeds(&self) -> Vec<String> {
        let running = self.members.values().filter(|member| member.running.is_some());
        running.map(|member| member.addr.to_string()).collect()
    }

    /// A running node.
    #[must_use]
    pub fn node(&self, id: NodeId) -> &Node {
        self.members[&id].running.as_ref().unwrap()
    }

    /// Whether a node runs.
    #[must_use]
    pub fn runs(&self, id: NodeId) -> bool {
        self.members.get(&id).is_some_and(|member| member.running.is_some())
    }

    /// The disk of a node; a restart after a crash brings a new one.
    #[must_use]
    pub fn disk(&self, id: NodeId) -> &FaultDisk {
        &self.members[&id].disk
    }

    /// The data directory of a node, with the files that do not go through its disk.
    #[must_use]
    pub fn data(&self, id: NodeId) -> &std::path::Path {
        &self.members[&id].data
    }

    /// The files of a simulated node.
    #[must_use]
    pub fn memory(&self, id: NodeId) -> &MemoryDisk {
        &self.members[&id].memory
    }

    /// Bytes of these simulated nodes' files whose path contains `part`, from the first occurrence
    /// of `mark` to the last byte that is not zero; none if it occurs nowhere.
    #[must_use]
    pub fn disk_bytes(&self, ids: &[NodeId], part: &str, mark: &[u8]) -> Option<u64> {
        let mut sum = None;
        for id in ids {
            let memory = self.memory(*id);
            for path in memory.paths().iter().filter(|path| path.to_string_lossy().contains(part)) {
                let bytes = memory.content(path).unwrap_or_default();
                let Some(first) = bytes.windows(mark.len()).position(|at| at == mark) else {
                    continue;
                };
                let last = bytes.iter().rposition(|byte| *byte != 0).unwrap_or(first);
                *sum.get_or_insert(0) += (last - first) as u64;
            }
        }
        sum
    }

    /// The simulated network.
    #[must_use]
    pub fn net(&self) -> &SimNet {
        match &self.world {
            World::Simulated { net, .. } => net,
            World::Loopback => panic!("a real network cannot be told what to do"),
        }
    }

    /// The authority that signs this cluster's certificates.
    #[must_use]
    pub const fn authority(&self) -> &Authority {
        &self.authority
    }

    /// Waits until the cluster is healthy. Meanwhile it restarts nodes that must switch to a
    /// recovered cluster.
    pub async fn wait_healthy(&mut self, client: &Client, nodes: &[NodeId]) {
        observe::wait_for("a healthy cluster", observe::TIME_LIMIT, async || {
            self.renew().await;
            observe::healthy(client, nodes).await
        })
        .await;
    }

    /// Waits until a client has connections to exactly these nodes.
    pub async fn wait_up(&self, client: &Client, nodes: &[NodeId]) {
        observe::wait_for("connections", observe::TIME_LIMIT, async || {
            let up = client.admin().connected_nodes();
            if up == nodes { Ok(()) } else { Err(format!("connected to {up:?}, not {nodes:?}")) }
        })
        .await;
    }

    /// Closes clients and nodes; hangs if one of them cannot be closed.
    pub async fn finish(mut self) {
        for id in self.ids() {
            self.heal_disk(id);
        }
        for client in &self.clients {
            client.close().await;
        }
        for (_, member) in std::mem::take(&mut self.members) {
            if let Some(node) = member.running {
                node.shutdown().await;
            }
            if let Some(dying) = member.dying {
                dying.await.unwrap();
            }
        }
    }
}
