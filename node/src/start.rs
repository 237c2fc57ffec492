//! Starts and stops a node.
//!
//! A start has these steps:
//! 1. It locks the data directory, checks its owner, and moves damaged files away.
//! 2. It binds the port, waits while another process serves as this node, and joins or founds a
//!    cluster if the node is no member yet. After a wait, it begins again with step 1.
//! 3. It opens the shards, replays the journal into them, and opens the hint queues.
//! 4. It starts the metadata, where a founder creates the cluster, and begins to answer requests.
//!
//! Invariants: the node answers nothing before the whole journal is visible. No node joins a
//! cluster before its founder is node 1 in the map. After an interrupted start, the same command
//! line continues from there. A cancelled start leaves nothing running. A stop reverses these steps
//! and flushes nothing, because acknowledged writes are durable already.

mod bootstrap;
mod certificates;
mod contacts;
mod error;
mod exit_history;
mod join;
mod metadata_copy;
mod open;
mod pending_hints;
mod salvage;
mod spawn;
mod stand_in;
mod startup_service;
mod stop;
mod succession;

use std::{net::SocketAddr, sync::Arc, time::Duration};

use futures_util::FutureExt;
use quorate_certs::Credentials;
use quorate_memory::MutexExt;
use quorate_protocol::{
    boxed,
    hello::{Introduction, MINOR},
    id::NodeId,
    map::ClusterMap,
    message::{ConfirmTime, Notice, OpenGateway},
};
use quorate_transport::{
    connection::{Dialer, Local},
    env::Env,
    pool::{PeerHandle, Pool},
};
use tokio::{
    sync::Notify,
    time::{Instant, sleep},
};

use self::{
    bootstrap::enter, join::join_again, open::open, spawn::spawn_tasks,
    startup_service::StartupService,
};
use crate::{
    config::NodeConfig,
    context::NodeContext,
    data::{DataDir, NodeIdentity, place::DirectoryLocation},
    disk::Disk,
    disk_watch::DiskFault,
    endpoint::{self, BindError, Port, ResetKey},
    members::{
        addresses,
        duplicates::{
            self, probe,
            waiting::{self, Obstacle, StartVerdict, StartingProcess},
        },
        rewrite_lost_shards::Writers,
    },
    meta::NewNode,
    server::Server,
    service::{NodeService, NodeServices, health::View},
};

pub use self::{error::StartError, stand_in::StandIn};

/// How long the first election and the first commands of a cluster may take.
const BOOTSTRAP_TIMEOUT: Duration = Duration::from_secs(30);

/// How often [`Node::broken`] checks the node.
const POLL_INTERVAL: Duration = Duration::from_secs(5);

/// How a node that is not a member yet becomes one, and where a member looks for the others.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum StartMode {
    /// The node is a member already. It looks for the others at their last addresses.
    Restart,
    /// The node founds a cluster. It joins a running cluster instead if `cluster_file` says that it
    /// belongs to one, or if the nodes in `members` do. It refuses to start without its data if
    /// that file says that it was the only member. A member also looks for the others at the
    /// addresses in `members`.
    Bootstrap,
    /// The node asks one of these members, `HOST:PORT` each, or those of its `cluster_file`. A
    /// member also looks for the others at these addresses.
    Join(Vec<String>),
}

/// The clock, sockets and disk of a node. Programs pass [`NodeEnv::system`], and Quorate's own
/// simulations replace them.
#[derive(Clone)]
pub struct NodeEnv {
    /// Clock, randomness and sockets.
    #[doc(hidden)]
    pub env: Env,
    /// Files, apart from LMDB's.
    #[doc(hidden)]
    pub disk: Arc<dyn Disk>,
    /// Whether disk work runs in the calling task. This is only for simulations under a paused
    /// clock, whose time must not advance while a thread works.
    #[doc(hidden)]
    pub inline: bool,
    /// The highest minor version of the protocol that the node announces, normally [`MINOR`]. Other
    /// values are only for simulated upgrades, and add no features.
    #[doc(hidden)]
    pub minor: u16,
    /// Creates the clients with which a lost node, once it is back, rewrites data that the
    /// recovered cluster never knew; see `quorate::writers::Clients`. With `None`, the default, the
    /// node keeps such data and raises a notice.
    #[doc(hidden)]
    pub writers: Option<Arc<dyn Writers>>,
    /// Learns why the start waits for another process of the node.
    #[doc(hidden)]
    pub obstacle: Obstacle,
}

impl NodeEnv {
    /// The environment of the operating system.
    #[must_use]
    pub fn system() -> Self {
        Self {
            env: Env::system(),
            disk: Arc::new(crate::disk::PrivateDisk),
            inline: false,
            minor: MINOR,
            writers: None,
            obstacle: Obstacle::default(),
        }
    }
}

/// A running node.
pub struct Node {
    pub(crate) services: Arc<NodeServices>,
    pub(crate) server: Arc<Server>,
    name: String,
    addr: SocketAddr,
    port: Port,
    /// Wakes the task that follows the certificate directory.
    certificates_changed: Arc<Notify>,
}

impl Node {
    /// Starts a node and returns when it answers requests. The calling thread opens the files, and
    /// waits for the disk meanwhile. The start also waits while another process serves as this
    /// node. A directory that has given way to such a process, as a copy or because the node has
    /// moved, waits until `quorate take-over` is run for it.
    ///
    /// # Errors
    /// See [`StartError`]; each says what to do.
    #[boxed]
    pub async fn start(
        config: NodeConfig,
        credentials: Credentials,
        world: NodeEnv,
        mode: StartMode,
    ) -> Result<Self, StartError> {
        crate::platform::warn_unless_linux();

        loop {
            let attempt =
                Self::try_start(config.clone(), credentials.clone(), world.clone(), mode.clone());
            if let Some(node) = attempt.await? {
                return Ok(node);
            }
        }
    }

    /// Returns `None` if the start has met another process of the node, and must begin again.
    /// Everything is closed in that case.
    async fn try_start(
        mut config: NodeConfig,
        credentials: Credentials,
        world: NodeEnv,
        mode: StartMode,
    ) -> Result<Option<Self>, StartError> {
        config.transport = config.transport.bounded();
        let owner = credentials.identity();
        if !owner.is_node() {
            return Err(StartError::NotANode(owner.to_string()));
        }
        let cluster_name = owner.cluster.clone();
        let name = owner.name().to_owned();

        bootstrap::check_before_opening(&config, &mode, &cluster_name, &name)?;
        let data = DataDir::open(&config.data, Arc::clone(&world.disk))?;
        data.check_rights()?;
        data.check_unshared()?;
        data.make_queues_private();
        metadata_copy::restore_if_lost(&data)?;
        let mut identity = salvage::identity(&data, &world, &cluster_name, &name)?;
        if identity.left {
            return Err(StartError::Left { name });
        }
        succession::begin(&data, &mut identity)?;

        let key = ResetKey::open(&config.data, &*world.env.entropy)
            .inspect_err(|error| {
                let data = config.data.display();
                tracing::warn!(
                    "cannot use {data}/reset.key ({error}): peers will be slow to notice a \
                     restart of this node"
                );
            })
            .ok();

        let listen = config.listen;
        let transport = &config.transport;
        let bind =
            || endpoint::bind_with(&world.env, listen, &credentials, transport, key.as_ref());
        let (endpoint, port) = endpoint::once_free(bind).await?;
        let addr = endpoint
            .local_addr()
            .map_err(|source| BindError::Io { addr: config.listen, source })?;
        let advertise = match &config.advertise {
            Some(advertise) => advertise.clone(),
            None if addr.ip().is_unspecified() => return Err(StartError::NoAdvertise(addr)),
            None => addr.to_string(),
        };

        let dialer = Dialer::new(
            world.env.clone(),
            endpoint.clone(),
            credentials.clone(),
            config.transport.clone(),
        );
        let dialer = Arc::new(dialer.map_err(BindError::from)?);
        let minor = world.minor;
        dialer.set_local(Local { minor, ..Local::default() });
        let start = world.env.next_u128();
        data.note_start(start);
        dialer.set_introduction(Introduction {
            addr: advertise.clone(),
            start,
            since_ms: world.env.clock.wall_ns() / 1_000_000,
        });

        // A node without an id is *outside*: it has yet to found or join a cluster. Any other node
        // uses `extra_addresses` to find its members.
        let is_outside = identity.node == NodeId(0);
        let extra_addresses = match &mode {
            StartMode::Join(addresses) => addresses.clone(),
            StartMode::Bootstrap if !is_outside => config.member_addresses(),
            StartMode::Bootstrap | StartMode::Restart => Vec::new(),
        };
        // The founder is a member, even if its map does not say so yet.
        let is_founder = identity.founder && mode == StartMode::Bootstrap;
        let rejoin_addresses = if is_outside || is_founder {
            identity.members.clone()
        } else {
            [&extra_addresses[..], &identity.members].concat()
        };
        if is_outside && mode == StartMode::Restart && !identity.rejoins {
            return Err(StartError::NoCluster);
        }

        let startup = Arc::new(StartupService::new(Arc::clone(&dialer), is_outside));
        let serve = {
            let transport = config.transport.clone();
            let limits = config.limits.clone();
            let endpoint = endpoint.clone();
            let service = Arc::clone(&startup);
            move || {
                let endpoint = endpoint.clone();
                let credentials = credentials.clone();
                let transport = transport.clone();
                let limits = limits.clone();
                let service = Arc::clone(&service);
                Arc::new(Server::start_with(endpoint, credentials, transport, limits, service))
            }
        };

        // Two signs of a copy: the advertised address is not the one listened on (`is_elsewhere`),
        // or the directory is not where it last served (`is_away`).
        let is_elsewhere = probe::is_elsewhere(&world.env, addr, &advertise).await;
        let place = DirectoryLocation::of(&config.data).map_err(|error| data.failed(error))?;
        let place = place.advertising(&advertise, is_elsewhere);
        let recorded = DirectoryLocation::recorded(&config.data);
        let is_away =
            !is_outside && recorded.as_ref().is_some_and(|recorded| place.is_away_from(recorded));
        // Serve early in two cases. Other nodes without a cluster may be waiting to hear that this
        // node has none either. And a node that probes its advertised address must be able to
        // answer itself.
        let early_server = (is_outside || is_elsewhere).then(&serve);

        // Wait for any other process of this node, enter a cluster if necessary, and open the
        // stores.
        let obstacle = world.obstacle.clone();
        let opened = async {
            let starting = StartingProcess {
                data: &config.data,
                dialer: &dialer,
                ids: Local { minor, cluster: identity.cluster(), node: identity.node },
                elsewhere: is_elsewhere.then_some(advertise.as_str()),
                is_away,
            };
            if waiting::before_opening(starting, &obstacle).await? == StartVerdict::StartAgain {
                return Ok(None);
            }

            if is_outside {
                // The identity is saved before any peer hears of it, so that a second attempt is
                // the same node.
                data.save_identity(&identity)?;
                enter(&config, &dialer, &startup, &mut identity, &advertise, mode).await?;
                data.save_identity(&identity)?;
            }
            let has_forgotten = salvage::metadata(&config, &data, &identity, &dialer).await?;
            dialer.set_local(Local { minor, cluster: identity.cluster(), node: identity.node });
            let pool = Arc::new(Pool::new(Arc::clone(&dialer)));
            open(config, world, data, &identity, pool, has_forgotten).await.map(Some)
        };

        let services = match opened.await {
            Ok(Some(services)) => services,
            unopened => {
                if let Some(server) = early_server {
                    server.shutdown().await;
                }
                port.release(endpoint).await;
                return unopened.map(|_| None);
            }
        };

        // This ends the tasks if the start is cancelled. Otherwise they would hold the directory
        // and the port for ever.
        let unfinished = services.cx.cancel.clone().drop_guard();
        services.cx.meta.note_minor(services.cx.node, minor).await;
        addresses::add_fallback_addresses(&services.membership, extra_addresses, &identity.members);
        services.membership.hold_elections();
        services.membership.duplicates.set_away(is_away);
        let verdict = waiting::before_serving(&services.membership, &advertise, &obstacle).await;
        let server = early_server.unwrap_or_else(serve);
        services.limit_watch.follow_connections(server.limits());
        let node =
            Self { services, server, name, addr, port, certificates_changed: Arc::default() };

        if !matches!(verdict, Ok(StartVerdict::Continue)) {
            // Close the connections first. A stop would otherwise report this directory's extent to
            // the members.
            node.services.cx.pool.shutdown().await;
            node.shutdown().await;
            return Ok(verdict.map(|_| None)?);
        }

        if recorded.as_ref() != Some(&place)
            && let Err(error) = place.save(&node.services.cx.config.data)
        {
            tracing::warn!(%error, "cannot record the location of the data directory");
        }
        certificates::follow_revocations(&node.services.cx, &node.server);
        spawn_tasks(&node.services);
        if let Err(error) = become_member(&node.services, &identity, &advertise).await {
            node.shutdown().await;
            return Err(error);
        }

        // The node answers requests from here on.
        unfinished.disarm();
        startup.open(NodeService::new(Arc::clone(&node.services)));
        let has_no_map = node.services.cx.meta.map().node(identity.node).is_none();
        if !rejoin_addresses.is_empty() && has_no_map && !node.services.cx.meta.has_forgotten() {
            let services = Arc::clone(&node.services);
            node.services
                .cx
                .tasks
                .spawn(join_again(services, identity, advertise, rejoin_addresses).boxed());
        }
        Ok(Some(node))
    }

    /// The node's id.
    #[doc(hidden)]
    #[must_use]
    pub fn id(&self) -> NodeId {
        self.services.cx.node
    }

    /// The node's name.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.name
    }

    /// The address that the node serves on.
    #[must_use]
    pub const fn addr(&self) -> SocketAddr {
        self.addr
    }

    /// Waits until this node has left the cluster and other nodes have its hints. Then shut it
    /// down. It does not start again.
    #[doc(hidden)]
    #[boxed]
    pub async fn left(&self) {
        let mut left = self.services.departure.left.subscribe();
        // The node holds the sender, so the channel cannot close.
        let _ = left.wait_for(|left| *left).await;
    }

    /// Waits until this node must restart: its cluster has a successor, or its data directory was
    /// an old copy and it has a new id, or that directory was gone and has come back, or members
    /// have refused this process for another one of the node. Then shut the node down, and start it
    /// again as a member on the same files and at the same address. It answers nothing until then.
    #[doc(hidden)]
    #[boxed]
    pub async fn outlived(&self) {
        let mut outlived = self.services.membership.restart_needed.subscribe();
        // The node holds the sender, so the channel cannot close.
        let _ = outlived.wait_for(|outlived| *outlived).await;
    }

    /// Waits until the members refuse this process, because another one serves as its node. A
    /// gateway in this process must stop then. [`Self::outlived`] says when to start again.
    #[doc(hidden)]
    #[boxed]
    pub async fn superseded(&self) {
        self.services.membership.duplicates.until_taken().await;
    }

    /// Waits until no member refuses this process any more. A process that was refused serves only
    /// after a new start. If its directory is held back, only [`Self::outlived`] returns.
    #[doc(hidden)]
    #[boxed]
    pub async fn reinstated(&self) {
        self.services.membership.duplicates.until_not_refused().await;
    }

    /// Waits until this process has failed in a way that a restart may cure, and returns the
    /// reason. Then shut the node down and start it again. This returns at most once in ten
    /// minutes, also across restarts.
    #[boxed]
    pub async fn broken(&self) -> String {
        loop {
            sleep(POLL_INTERVAL).await;
            let NodeContext { meta, env, .. } = &*self.services.cx;
            let data = &self.services.data;
            let now = env.clock.wall_ns();
            if let Some(why) = meta.failure().filter(|_| meta.restart_helps())
                && let Ok(true) =
                    data.run(move |data| Ok(exit_history::may_restart(data, now))).await
            {
                return why;
            }
        }
    }

    /// Whether the node has a second copy of its metadata, with which a restart repairs damage.
    #[doc(hidden)]
    #[must_use]
    pub fn has_metadata_copy(&self) -> bool {
        self.services.cx.meta.has_copy()
    }

    /// Tells the node of a gateway in its process, so that the status shows which nodes that
    /// gateway reaches. `peers` returns the handle that the gateway's client has for a node.
    #[doc(hidden)]
    pub fn host_gateway(
        &self,
        peers: impl Fn(NodeId) -> Option<PeerHandle> + Send + Sync + 'static,
    ) {
        self.services.membership.gateway.set(Arc::new(peers));
    }

    /// Lets the node report the nodes that the gateway in its process has found slow. `slow_nodes`
    /// returns them.
    #[doc(hidden)]
    pub fn report_slow_nodes(&self, slow_nodes: impl Fn() -> Vec<NodeId> + Send + Sync + 'static) {
        self.services.membership.gateway.set_slow_nodes(Arc::new(slow_nodes));
    }

    /// Adds a notice about the machine, which lasts until it is ended. It replaces one of the same
    /// kind.
    #[doc(hidden)]
    pub fn report_host(&self, notice: Notice) {
        self.end_host_notice(&notice.kind);
        self.services.host_notices.locked().push(notice);
    }

    /// Ends a notice of [`Self::report_host`].
    #[doc(hidden)]
    pub fn end_host_notice(&self, kind: &str) {
        self.services.host_notices.locked().retain(|notice| notice.kind != kind);
    }

    /// Makes the node report that the gateway in its process needs no login, which a restore asks
    /// for. Calls after the first are ignored.
    #[doc(hidden)]
    pub fn report_open_gateway(&self, cause: OpenGateway) {
        let _ = self.services.open_gateway.set(cause);
    }

    /// A handle for health checks and metrics, which may outlive the node.
    #[doc(hidden)]
    #[must_use]
    pub fn view(&self) -> View {
        View {
            services: Arc::downgrade(&self.services),
            limits: Arc::downgrade(&self.server.limits()),
        }
    }

    /// Applies the settings that can change while the node runs, which are `[hint_delivery]`.
    /// Returns the names of the other settings that differ, which need a restart.
    #[doc(hidden)]
    pub fn reload(&self, config: &NodeConfig) -> Vec<String> {
        self.services.deliveries.reconfigure(&config.hint_delivery);
        self.services.cx.config.differences(config)
    }

    /// The term in which this node leads the metadata group, if it does; for tests of elections.
    #[doc(hidden)]
    #[must_use]
    pub fn leads(&self) -> Option<u64> {
        self.services.cx.meta.leads()
    }

    /// The node's map, with the parts that clients do not get; for tests of moves.
    #[doc(hidden)]
    #[must_use]
    pub fn map(&self) -> Arc<ClusterMap> {
        self.services.cx.meta.map()
    }

    /// Members that this node has dialled, and the minor version agreed on with each; for tests of
    /// versions side by side.
    #[doc(hidden)]
    #[must_use]
    pub fn minors(&self) -> Vec<(NodeId, u16)> {
        let up = self.services.cx.pool.up();
        up.iter().map(|connection| (connection.node(), connection.welcome().minor)).collect()
    }

    /// Bytes of batches that are kept for followers; for tests of what they cost.
    #[doc(hidden)]
    #[must_use]
    pub fn followed_bytes(&self) -> u64 {
        self.services.feeds.kept_bytes()
    }

    /// Bytes of the seats that reads have taken; for tests that none is left behind.
    #[doc(hidden)]
    #[must_use]
    pub fn seated_bytes(&self) -> usize {
        self.services.shards.seated_bytes()
    }

    /// Folds all fresh batches into LMDB now; for tests of stored data.
    #[doc(hidden)]
    #[boxed]
    pub async fn fold(&self) {
        for shard in self.services.shards.shards() {
            if let Err(error) = self.services.shards.flush(shard).await {
                tracing::warn!(
                    %shard,
                    %error,
                    "cannot flush the shard's data from memory to its file; the journal still has \
                     it"
                );
            }
        }
    }

    /// Begins or ends a simulated fault of the disk. The next start has a healthy disk.
    #[doc(hidden)]
    pub fn set_disk_fault(&self, fault: Option<DiskFault>) {
        self.services.cx.disk.set_fault(fault);
    }

    /// Trusts the median of the clocks, and returns whether the node knows one; for simulations.
    #[doc(hidden)]
    #[boxed]
    pub async fn confirm_time(&self) -> bool {
        self.services.confirm_time(ConfirmTime { up_to_ns: u64::MAX }).await.is_ok()
    }
}

/// Starts the metadata: the founder creates the cluster, and any other node starts as a member.
async fn become_member(
    services: &Arc<NodeServices>,
    identity: &NodeIdentity,
    advertise: &str,
) -> Result<(), StartError> {
    if identity.founder
        && services.cx.meta.identity()?.is_none()
        && !services.cx.meta.has_forgotten()
    {
        let me = NewNode {
            name: identity.name.clone(),
            addr: advertise.to_owned(),
            zone: services.cx.config.zone.clone(),
            instance: identity.instance(),
        };
        let deadline = Instant::now() + BOOTSTRAP_TIMEOUT;
        services
            .cx
            .meta
            .bootstrap(identity.cluster(), &identity.cluster_name, me, deadline)
            .await?;
    } else {
        services.cx.meta.start(identity.node).await?;
    }
    if identity.fresh {
        // This is saved before the node answers, because from then on the cluster may count on its
        // metadata.
        services.data.run(|data| data.update_identity(|identity| identity.fresh = false)).await?;
    } else if let Err(error) = services.data.run(DataDir::add_identity_checksum).await {
        tracing::warn!(%error, "cannot add a checksum to identity.json");
    }
    let membership = Arc::clone(&services.membership);
    services.cx.spawn(duplicates::announce_until_taken(membership, advertise.to_owned()));
    Ok(())
}
