//! A cluster in one process: over loopback UDP in real time, or over [`SimNet`] in virtual time.
//!
//! Invariants: node `n` is the `n`th that was started and keeps its name, address and disk over
//! restarts; a simulated cluster draws everything from one seed, and its nodes keep their files in
//! memory (LMDB excepted), so that [`Cluster::crash`] can take away what was not synced. Every node
//! has a [`FaultDisk`]. Used within [`super::limit::real`] or [`super::limit::simulated`].

mod disks;

use std::{
    collections::BTreeMap,
    net::{IpAddr, Ipv4Addr, SocketAddr},
    path::PathBuf,
    sync::Arc,
    time::Duration,
};

use quorate::writers::Clients;
use quorate_certs::{Authority, Config as CertsConfig, Credentials, Role, UnixTime};
use quorate_client::{Client, ClientConfig, Env, Error};
use quorate_node::{
    Writers,
    config::NodeConfig,
    disk::{Disk, FaultDisk, Keep, MemoryDisk, SystemDisk},
    start::{Node, NodeEnv, StartError, StartMode},
};
use quorate_protocol::{hello::MINOR, id::NodeId};
use tempfile::TempDir;
use tokio::{task::JoinHandle, time::sleep};

pub use self::disks::Image;
use super::{
    damage::copy,
    net::SimNet,
    observe,
    seams::{Seeded, Skewed},
};

/// The name of every cluster here.
pub const NAME: &str = "tested";
/// Port of every simulated node; each has a host of its own.
const PORT: u16 = 7100;

/// Changes a node's settings before one of its starts.
pub type Configure = Arc<dyn Fn(NodeId, &mut NodeConfig) + Send + Sync>;

/// What a cluster shall be.
#[derive(Clone)]
pub struct Plan {
    /// How many nodes.
    pub nodes: u64,
    /// Changes a node's settings before each of its starts.
    pub configure: Configure,
    /// How far each node's wall clock is ahead, in ms; simulated clusters only. See [`Cluster::set_clock`].
    pub skew_ms: BTreeMap<NodeId, i64>,
    /// How far clients' wall clocks are ahead, in ms; simulated clusters only.
    pub client_skew_ms: i64,
    /// Seconds on all wall clocks for each one of the runtime's; simulated clusters only. Timers
    /// follow the runtime: more than 1 makes whatever is decided by age come sooner.
    pub clock_rate: u32,
    /// The clients' settings.
    pub client: ClientConfig,
}

impl Plan {
    /// So many nodes with default settings.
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

    /// With these changes to every node's settings, after those that there are.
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

    /// With the clocks of nodes up to so many ms apart, also of those that join later.
    #[must_use]
    pub fn clocks_apart(mut self, ms: i64) -> Self {
        let ahead = |id: u64| ms / 2 * i64::try_from(id % 3).unwrap();
        self.skew_ms = (1..=u64::from(u8::MAX)).map(|id| (NodeId(id), ahead(id))).collect();
        self
    }
}

/// A running cluster.
pub struct Cluster {
    /// Goes last: nodes have files in it.
    members: BTreeMap<NodeId, Member>,
    clients: Vec<Client>,
    /// What nodes say that they speak, where it is not what they do.
    minors: BTreeMap<NodeId, u16>,
    /// Wall clocks of simulated nodes, over restarts.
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
    /// The host of its first start, which it keeps when it gets another id.
    host: Ipv4Addr,
    memory: MemoryDisk,
    disk: FaultDisk,
    running: Option<Node>,
    /// How it was started first, for as long as no start has succeeded.
    first: Option<StartMode>,
    /// A crashed node that is still being torn down.
    dying: Option<JoinHandle<()>>,
    /// Its folder was put back from an old copy or damaged, so that it may come up as another node.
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

/// The moment that certificates are made and judged at: the system's, in simulations too.
fn now() -> UnixTime {
    UnixTime::now()
}

/// A directory of its own. LMDB's files of a simulated cluster lie in memory where the system has
/// such a place: its syncs would be the only thing that takes real time.
fn directory(simulated: bool) -> TempDir {
    let memory = std::path::Path::new("/dev/shm");
    if simulated && let Ok(directory) = TempDir::with_prefix_in("quorate-test-", memory) {
        return directory;
    }
    TempDir::with_prefix("quorate-test-").unwrap()
}

/// How long a crashed node is away at least, so that everybody has noticed when it is back.
const BACK_AFTER: Duration = Duration::from_secs(5);

impl Cluster {
    /// So many nodes over loopback UDP, all voting.
    pub async fn real(nodes: u64) -> Self {
        Self::real_with(Plan::of(nodes)).await
    }

    /// A cluster over loopback UDP.
    pub async fn real_with(plan: Plan) -> Self {
        Self::start_all(World::Loopback, plan).await
    }

    /// So many nodes over a simulated network, all voting.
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

    /// One more node joins; its id.
    pub async fn join(&mut self) -> NodeId {
        let (id, started) = self.try_join().await;
        started.unwrap();
        id
    }

    /// One more node is to join: its id, and how its start ended. One that did not start is started as it was
    /// by [`Self::restart`].
    pub async fn try_join(&mut self) -> (NodeId, Result<(), StartError>) {
        let last = self.members.keys().next_back().map_or(0, |id| id.0);
        (NodeId(last + 1), self.add(NodeId(last + 1)).await)
    }

    /// A new member: the first founds the cluster, the others join it.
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

    /// Starts a node that is down with its certificate and an empty disk, in another machine; the id of whoever has
    /// taken its place.
    pub async fn replace(&mut self, lost: NodeId) -> NodeId {
        let (id, started) = self.try_replace(lost).await;
        started.unwrap();
        id
    }

    /// As [`Self::replace`]; one that did not start is started as it was by [`Self::restart`].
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
        let (addr, disk): (_, Arc<dyn Disk>) = match &self.world {
            World::Loopback => (SocketAddr::from(([127, 0, 0, 1], 0)), Arc::new(SystemDisk)),
            World::Simulated { .. } => {
                (SocketAddr::from((host(id), PORT)), Arc::new(memory.clone()))
            }
        };
        let member = Member {
            data: self.root.path().join(format!("n{id}")),
            credentials,
            addr,
            host: host(id),
            memory,
            disk: FaultDisk::new(disk),
            running: None,
            first: Some(first),
            dying: None,
            was_put_back: false,
        };
        // What is not a durable file goes past the disk seam: LMDB, and the lock.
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
        (self.plan.configure)(id, &mut config);
        let writers: Option<Arc<dyn Writers>> = Some(Arc::new(Clients));
        let world = NodeEnv { env, disk: Arc::new(member.disk.clone()), inline, minor, writers };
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

    /// How a node is started: as it was first, for as long as no start has succeeded.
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

    /// Gives a simulated node that is down another host. [`Self::isolate`] goes on to mean its first one.
    pub fn relocate(&mut self, id: NodeId, to: Ipv4Addr) {
        let member = self.members.get_mut(&id).unwrap();
        assert!(member.running.is_none(), "node {id} runs");
        member.addr = SocketAddr::from((to, PORT));
    }

    /// Starts a node again that was stopped, and names it these addresses of others.
    pub async fn restart_through(&mut self, id: NodeId, others: Vec<String>) {
        self.launch(id, StartMode::Join(others)).await.unwrap();
    }

    /// Starts another process of a simulated node, on a copy of its folder and on another host.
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
        let world = NodeEnv { env, disk: Arc::new(disk), inline: true, minor: MINOR, writers };
        let credentials = member.credentials.clone();
        tokio::spawn(Node::start(config, credentials, world, StartMode::Restart))
    }

    /// The world as one host sees it. Every life of a host draws other numbers.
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

    /// What signs this cluster's certificates.
    #[must_use]
    pub const fn authority(&self) -> &Authority {
        &self.authority
    }

    /// A client with every role.
    pub async fn client(&mut self) -> Client {
        let config = self.plan.client.clone();
        self.client_with(config).await
    }

    /// A client with these settings.
    pub async fn client_with(&mut self, config: ClientConfig) -> Client {
        let credentials = self.client_credentials("tester");
        let client = self.client_as(credentials, config).await.unwrap();
        self.clients.push(client.clone());
        client
    }

    /// Credentials of a client of this cluster with every role.
    #[must_use]
    pub fn client_credentials(&self, name: &str) -> Credentials {
        let roles = [Role::Admin, Role::Write, Role::Read].into_iter().collect();
        self.authority.issue_client_in_memory(name, roles, now()).unwrap()
    }

    /// Credentials of a node of this cluster, also of one that is no member yet.
    #[must_use]
    pub fn node_credentials(&self, name: &str) -> Credentials {
        self.authority.issue_node_in_memory(name, &["127.0.0.1".to_owned()], now()).unwrap()
    }

    /// A client of an authority that this cluster does not know, which has this cluster name.
    ///
    /// # Errors
    /// It is refused, if all is well.
    pub async fn client_of_other_ca(&mut self, cluster: &str) -> Result<Client, Error> {
        let other = Authority::ephemeral(cluster, CertsConfig::default(), now()).unwrap();
        let roles = [Role::Admin].into_iter().collect();
        let credentials = other.issue_client_in_memory("stranger", roles, now()).unwrap();
        let config = self.plan.client.clone();
        self.client_as(credentials, config).await
    }

    /// A client with these credentials.
    ///
    /// # Errors
    /// As [`ClientBuilder::connect`](quorate_client::ClientBuilder::connect).
    pub async fn client_as(
        &mut self,
        credentials: Credentials,
        config: ClientConfig,
    ) -> Result<Client, Error> {
        let env = self.client_env();
        let client = Client::builder().seeds(self.seeds()).credentials(credentials);
        client.config(config).env(env).connect().await
    }

    /// The world of one more client.
    pub fn client_env(&mut self) -> Env {
        let number = self.clients.len() + 1;
        self.clocks.remove(&client_host(number));
        self.env(client_host(number), self.plan.client_skew_ms)
    }

    /// A client whose clock is so much ahead, in ms; simulated clusters only.
    pub async fn client_ahead(&mut self, skew_ms: i64) -> Client {
        let usual = std::mem::replace(&mut self.plan.client_skew_ms, skew_ms);
        let client = self.client().await;
        self.plan.client_skew_ms = usual;
        client
    }

    /// Sets the wall clock of a simulated node to so much ahead, in ms; it runs or not.
    pub fn set_clock(&mut self, id: NodeId, skew_ms: i64) {
        self.plan.skew_ms.insert(id, skew_ms);
        if let Some(clock) = self.clocks.get(&self.home(id)) {
            clock.set(skew_ms);
        }
    }

    /// Stops a node as an operator would.
    pub async fn stop(&mut self, id: NodeId) {
        let node = self.members.get_mut(&id).unwrap().running.take();
        node.unwrap().shutdown().await;
    }

    /// Forgets a node that is down and will not come back.
    pub fn forget(&mut self, id: NodeId) {
        let member = self.members.remove(&id).unwrap();
        assert!(member.running.is_none(), "node {id} runs");
    }

    /// Waits until a node has left the cluster, and stops it for good.
    pub async fn retire(&mut self, id: NodeId) {
        let left = tokio::time::timeout(observe::PATIENCE, self.node(id).left()).await;
        assert!(left.is_ok(), "node {id} does not leave");
        self.stop(id).await;
        self.members.remove(&id);
    }

    /// Ends a simulated node in the middle of whatever it does, starting among it: nothing it says gets out any more,
    /// nothing it writes is kept, and of what it wrote `keep` is what the next start finds.
    pub fn crash(&mut self, id: NodeId, keep: Keep) {
        self.end(id, |memory| memory.crash(keep));
    }

    /// As [`Self::crash`], but the machine runs on: all that was written can be read, and what was not
    /// synced is in the cache alone, until a power cut takes it.
    pub fn kill(&mut self, id: NodeId) {
        self.end(id, MemoryDisk::kill);
    }

    fn end(&mut self, id: NodeId, image: impl FnOnce(&MemoryDisk) -> MemoryDisk) {
        self.isolate(id);
        let member = self.members.get_mut(&id).unwrap();
        let image = image(&member.memory);
        member.disk.stop_after(0);
        member.memory = image.clone();
        member.disk = FaultDisk::new(Arc::new(image));
        let node = member.running.take();
        assert!(node.is_some() || member.first.is_some(), "node {id} is down");
        member.dying = Some(tokio::spawn(async {
            if let Some(node) = node {
                node.shutdown().await;
            }
        }));
    }

    /// Waits until nothing is left of a node that has crashed, and everybody has noticed.
    pub async fn bury(&mut self, id: NodeId) {
        if let Some(dying) = self.members.get_mut(&id).unwrap().dying.take() {
            dying.await.unwrap();
            sleep(BACK_AFTER).await;
            self.rejoin(id);
        }
    }

    /// Cuts a simulated node off from everybody, silently.
    pub fn isolate(&self, id: NodeId) {
        self.others(id, SimNet::partition);
    }

    /// Ends [`Self::isolate`], and every other partition of this node.
    pub fn rejoin(&self, id: NodeId) {
        self.others(id, SimNet::heal);
    }

    fn others(&self, id: NodeId, act: impl Fn(&SimNet, Ipv4Addr, Ipv4Addr)) {
        let own = self.members.get(&id).map_or(host(id), |member| member.host);
        let nodes = self.members.values().map(|member| member.host).filter(|other| *other != own);
        let clients = (1..=32).map(client_host);
        nodes.chain(clients).for_each(|other| act(self.net(), own, other));
    }

    /// Makes a node another version from its next start on, as far as it says so.
    pub fn set_minor(&mut self, id: NodeId, minor: u16) {
        self.minors.insert(id, minor);
    }

    /// Starts a node again that was stopped or crashed.
    pub async fn restart(&mut self, id: NodeId) {
        self.try_restart(id).await.unwrap();
    }

    /// Starts a node again that was stopped or crashed.
    ///
    /// # Errors
    /// As [`Node::start`].
    pub async fn try_restart(&mut self, id: NodeId) -> Result<(), StartError> {
        self.try_restart_as(id, self.mode(id)).await
    }

    /// Starts a node again that was stopped or crashed, with the addresses of all nodes on its command line.
    ///
    /// # Errors
    /// As [`Node::start`].
    pub async fn try_restart_among_all(&mut self, id: NodeId) -> Result<(), StartError> {
        let all = self.members.values().map(|member| member.addr.to_string()).collect();
        self.try_restart_as(id, StartMode::Join(all)).await
    }

    /// Starts a node again that was stopped or crashed, with this on its command line.
    ///
    /// # Errors
    /// As [`Node::start`].
    pub async fn try_restart_as(&mut self, id: NodeId, mode: StartMode) -> Result<(), StartError> {
        self.bury(id).await;
        self.launch(id, mode).await
    }

    /// Has the newest survivor go on without a majority, as `quorate node-ctl recover` does.
    ///
    /// # Errors
    /// Why that is refused.
    pub async fn recover(&mut self, client: &Client) -> Result<NodeId, String> {
        const ANSWER: Duration = Duration::from_secs(5);
        let looked = client.recovery(ANSWER).await.map_err(|error| error.to_string())?.0;
        let begun = match looked.refused {
            None => {
                client.recover(looked.newest, ANSWER).await.map_err(|error| error.to_string())?
            }
            Some(_) => looked,
        };
        if let Some(why) = begun.refused {
            return Err(why);
        }
        self.renew().await;
        let first = begun.newest;
        observe::wait_for("a leader without the lost nodes", observe::PATIENCE, async || {
            let status = client.node_status(first, ANSWER).await.map_err(|why| why.to_string())?;
            if status.leader == Some(first) { Ok(first) } else { Err(format!("{status:?}")) }
        })
        .await;
        Ok(first)
    }

    /// Starts nodes anew whose cluster goes on as another one, as the command does.
    pub async fn renew(&mut self) {
        for id in self.ids() {
            let Some(node) = &self.members[&id].running else { continue };
            let outlived = tokio::select! {
                biased;
                () = node.outlived() => true,
                () = std::future::ready(()) => false,
            };
            if outlived {
                self.stop(id).await;
                self.restart(id).await;
            }
        }
    }

    /// Waits until a cluster is healthy whose nodes may have to go over to another one first.
    pub async fn wait_healthy(&mut self, client: &Client, nodes: &[NodeId]) {
        observe::wait_for("a healthy cluster", observe::PATIENCE, async || {
            self.renew().await;
            observe::healthy(client, nodes).await
        })
        .await;
    }

    /// Waits until a client has connections to exactly these nodes.
    pub async fn wait_up(&self, client: &Client, nodes: &[NodeId]) {
        observe::wait_for("connections", observe::PATIENCE, async || {
            let up = client.up();
            if up == nodes { Ok(()) } else { Err(format!("connected to {up:?}, not {nodes:?}")) }
        })
        .await;
    }

    /// Closes clients and nodes; hangs if one of them cannot be closed.
    pub async fn finish(mut self) {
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
