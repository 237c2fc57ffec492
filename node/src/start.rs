//! Starting and stopping a node.
//!
//! Order of a start: the data directory is locked, its owner checked, and what is damaged there put aside; the port is bound; the
//! node becomes a member if it is not one; the shards open, the journal is replayed into them, the
//! hint queues open; metadata starts, and a founder makes the cluster; requests are answered. Invariants:
//! nothing is answered before everything the journal holds is visible, and nobody joins a cluster before its
//! founder is node 1 in the map; whatever ends a start half-way, the same command line goes on from there, and
//! a start that is given up leaves nothing running. Stopping runs the other way, and flushes nothing: what
//! was acknowledged is durable already.

pub(crate) mod ends;
mod error;
mod found;
mod join;
mod lobby;
mod open;
pub(crate) mod salvage;

use std::{net::SocketAddr, sync::Arc, time::Duration};

use quorate_certs::Credentials;
use quorate_protocol::{
    hello::{Introduction, MINOR},
    id::NodeId,
};
use quorate_transport::{
    connection::{Dialer, Local},
    env::{BoxFuture, Env},
    pool::Pool,
};
use tokio::time::{Instant, sleep};

pub use self::error::StartError;
use self::{found::enter, join::join_again, lobby::Lobby, open::open};
use crate::{
    anti_entropy,
    config::NodeConfig,
    core::Core,
    data::{DataDir, Identity},
    disk::Disk,
    endpoint::{self, BindError, Port, ResetKey},
    health::View,
    members::{addresses, adopt::Writers, contact, rivals, succession},
    meta::NewNode,
    server::Server,
    service::NodeService,
    tasks,
};

/// How long the first election and the first commands of a cluster may take.
const BOOTSTRAP_TIMEOUT: Duration = Duration::from_secs(30);

/// How often it is looked whether a node is broken.
const LOOK: Duration = Duration::from_secs(5);

/// How a node that is not a member yet becomes one, and where a member looks for the others.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum StartMode {
    /// It is a member already. It looks for the others where they were.
    Restart,
    /// It makes a new cluster, unless one lives that it belongs to by `cluster_file`, or that the nodes in
    /// `members` belong to: it joins that one. A member looks for the others at the addresses in `members` too.
    Bootstrap,
    /// It asks one of these members, `HOST:PORT` each. A member looks for the others at these addresses too.
    Join(Vec<String>),
}

/// The world around a node.
#[derive(Clone)]
pub struct NodeEnv {
    /// Clock, randomness and sockets.
    pub env: Env,
    /// Files, apart from LMDB's.
    pub disk: Arc<dyn Disk>,
    /// Whether disk work runs in the calling task. Only for simulations under a paused clock,
    /// whose time must not run on while a thread works.
    pub inline: bool,
    /// The highest minor version of the protocol that the node says it speaks, [`MINOR`]. Another one only for
    /// simulations of upgrades: it brings nothing that this version does not have.
    pub minor: u16,
    /// Writes again what only lost nodes knew, once this one is back: `quorate::writers::Clients` does. None, the
    /// default, keeps it here and says so.
    pub writers: Option<Arc<dyn Writers>>,
}

impl NodeEnv {
    /// The real world.
    #[must_use]
    pub fn system() -> Self {
        Self {
            env: Env::system(),
            disk: Arc::new(crate::disk::SystemDisk),
            inline: false,
            minor: MINOR,
            writers: None,
        }
    }
}

/// A running node.
pub struct Node {
    pub(crate) core: Arc<Core>,
    pub(crate) server: Arc<Server>,
    name: String,
    addr: SocketAddr,
    port: Port,
}

impl Node {
    /// Starts a node and returns when it answers requests.
    ///
    /// # Errors
    /// See [`StartError`]; each says what to do.
    pub async fn start(
        config: NodeConfig,
        credentials: Credentials,
        world: NodeEnv,
        mode: StartMode,
    ) -> Result<Self, StartError> {
        Self::starting(config, credentials, world, mode).await
    }

    /// The body of an `async fn` is compiled by each crate that awaits it, here with all of Raft. In a box it is compiled once.
    #[inline(never)]
    fn starting(
        config: NodeConfig,
        credentials: Credentials,
        world: NodeEnv,
        mode: StartMode,
    ) -> BoxFuture<'static, Result<Self, StartError>> {
        Box::pin(Self::start_parts(config, credentials, world, mode))
    }

    async fn start_parts(
        config: NodeConfig,
        credentials: Credentials,
        world: NodeEnv,
        mode: StartMode,
    ) -> Result<Self, StartError> {
        let owner = credentials.identity();
        if !owner.is_node() {
            return Err(StartError::NotANode(owner.to_string()));
        }
        let (cluster_name, name) = (owner.cluster.clone(), owner.name().to_owned());
        let data = DataDir::open(&config.data, Arc::clone(&world.disk))?;
        data.check_rights()?;
        let mut identity = salvage::identity(&data, &world, &cluster_name, &name)?;
        if identity.left {
            return Err(StartError::Left { name });
        }
        succession::begin(&data, &mut identity)?;

        let key = ResetKey::open(&config.data, &*world.env.entropy)
            .inspect_err(|error| {
                let data = config.data.display();
                tracing::warn!(
                    "cannot use {data}/reset.key ({error}): peers notice a restart late"
                );
            })
            .ok();
        let (listen, transport) = (config.listen, &config.transport);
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
        dialer.set_introduction(Introduction {
            addr: advertise.clone(),
            start,
            since_ms: world.env.clock.wall_ns() / 1_000_000,
        });

        let outside = identity.node == NodeId(0);
        let further = match &mode {
            StartMode::Join(addresses) => addresses.clone(),
            StartMode::Bootstrap if !outside => config.member_addresses(),
            StartMode::Bootstrap | StartMode::Restart => Vec::new(),
        };
        // Who made the cluster is in it, even if its map does not say so yet.
        let is_founder = identity.founder && mode == StartMode::Bootstrap;
        let again = if outside || is_founder {
            identity.members.clone()
        } else {
            [&further[..], &identity.members].concat()
        };
        if outside && mode == StartMode::Restart && !identity.rejoins {
            return Err(StartError::NoCluster);
        }
        let lobby = Arc::new(Lobby::new(Arc::clone(&dialer), outside));
        let serve = {
            let (transport, limits) = (config.transport.clone(), config.limits.clone());
            let (endpoint, service) = (endpoint.clone(), Arc::clone(&lobby));
            move || {
                let (endpoint, credentials) = (endpoint.clone(), credentials.clone());
                let (transport, limits) = (transport.clone(), limits.clone());
                let service = Arc::clone(&service);
                Arc::new(Server::start_with(endpoint, credentials, transport, limits, service))
            }
        };
        // Others that are in no cluster may wait for this node to say that it is in none either.
        let early = outside.then(&serve);
        let opened = async {
            if outside {
                // Before anybody hears of this node, so that a second attempt is the same node.
                data.save_identity(&identity)?;
                enter(&config, &dialer, &lobby, &mut identity, &advertise, mode).await?;
                data.save_identity(&identity)?;
            }
            let has_forgotten = salvage::metadata(&config, &data, &identity, &dialer).await?;
            dialer.set_local(Local { minor, cluster: identity.cluster(), node: identity.node });
            let pool = Arc::new(Pool::new(Arc::clone(&dialer)));
            open(config, world, data, &identity, pool, has_forgotten).await
        };
        let core = match opened.await {
            Ok(core) => core,
            Err(error) => {
                if let Some(server) = early {
                    server.shutdown().await;
                }
                port.release(endpoint).await;
                return Err(error);
            }
        };
        // Ends the tasks if this start is given up: they would keep the directory and the port for ever.
        let unfinished = core.cancel.clone().drop_guard();
        core.meta.note_minor(core.node, minor).await;
        addresses::look_at(&core, further, &identity.members);
        core.hold_elections();
        rivals::wait(&core, &advertise).await;
        let server = early.unwrap_or_else(serve);
        tasks::start(&core);
        let node = Self { core, server, name, addr, port };
        if let Err(error) = become_member(&node.core, &identity, &advertise).await {
            node.shutdown().await;
            return Err(error);
        }
        unfinished.disarm();
        lobby.open(NodeService::new(Arc::clone(&node.core)));
        let is_unmet = node.core.meta.map().node(identity.node).is_none();
        if !again.is_empty() && is_unmet && !node.core.meta.has_forgotten() {
            let core = Arc::clone(&node.core);
            node.core.tasks.spawn(join_again(core, identity, advertise, again));
        }
        Ok(node)
    }

    /// The node's id.
    #[must_use]
    pub fn id(&self) -> NodeId {
        self.core.node
    }

    /// The node's name.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.name
    }

    /// The address it serves on.
    #[must_use]
    pub const fn addr(&self) -> SocketAddr {
        self.addr
    }

    /// Waits until this node is no member of the cluster any more and others have its hints: then
    /// shut it down. It does not start again.
    pub async fn left(&self) {
        let mut left = self.core.left.subscribe();
        // The sender is in the core, so it cannot be gone.
        let _ = left.wait_for(|left| *left).await;
    }

    /// Waits until this process cannot do its part any more while another one on the same files might, and
    /// returns why: then shut it down, and have it started again. It returns once in ten minutes at most,
    /// restarts included.
    pub async fn broken(&self) -> String {
        loop {
            sleep(LOOK).await;
            let Core { meta, data, env, .. } = &*self.core;
            if let Some(why) = meta.failure().filter(|_| meta.restart_helps())
                && ends::may_restart(data, env.clock.wall_ns())
            {
                return why;
            }
        }
    }

    /// For whoever watches the node, also when it is gone.
    #[doc(hidden)]
    #[must_use]
    pub fn view(&self) -> View {
        View { core: Arc::downgrade(&self.core), limits: Arc::downgrade(&self.server.limits()) }
    }

    /// Takes those settings that can change while the node runs, which are all of `[drain]`. Returns
    /// the names of others that differ: they need a restart.
    pub fn reload(&self, config: &NodeConfig) -> Vec<String> {
        self.core.drain.send_if_modified(|drain| {
            let differs = *drain != config.drain;
            drain.clone_from(&config.drain);
            differs
        });
        self.core.config.differences(config)
    }

    /// The term in which this node leads the metadata group, if it does; for tests of elections.
    #[must_use]
    pub fn leads(&self) -> Option<u64> {
        self.core.meta.leads()
    }

    /// Members that this node has dialled, and the minor version agreed on with each; for tests of versions
    /// side by side.
    #[must_use]
    pub fn minors(&self) -> Vec<(NodeId, u16)> {
        let up = self.core.pool.up();
        up.iter().map(|connection| (connection.node(), connection.welcome().minor)).collect()
    }

    /// Bytes of batches that are kept for followers; for tests of what they cost.
    #[must_use]
    pub fn followed_bytes(&self) -> u64 {
        self.core.feeds.kept_bytes()
    }

    /// Folds everything that is fresh into LMDB, now; for tests of what is at rest.
    pub async fn fold(&self) {
        for shard in self.core.shards.shards() {
            if let Err(error) = self.core.shards.flush(shard).await {
                tracing::warn!(%shard, %error, "not folded");
            }
        }
    }

    /// Lets another node lead the metadata, stops answering, lets requests under way finish for a moment,
    /// and closes everything: a node can be started on the same files and at the same address at once.
    pub async fn shutdown(self) {
        self.stopping().await;
    }

    /// In a box for the reason of [`Self::starting`].
    #[inline(never)]
    fn stopping(self) -> BoxFuture<'static, ()> {
        Box::pin(self.stop_parts())
    }

    async fn stop_parts(self) {
        self.core.meta.hand_over().await;
        self.server.shutdown().await;
        contact::farewell(&self.core).await;
        self.core.cancel.cancel();
        self.core.tasks.close();
        self.core.meta.shutdown().await;
        self.core.tasks.wait().await;
        self.core.pool.shutdown().await;
        self.core.handoff.close().await;
        self.core.marks.close().await;
        self.core.journal.close().await;
        self.core.shards.close().await;
        anti_entropy::save(&self.core).await;
        ends::end(&self.core.data);
        let endpoint = self.core.pool.dialer().endpoint().clone();
        drop((self.core, self.server));
        self.port.release(endpoint).await;
    }
}

/// Starts metadata: as the founder of the cluster, or as a member that is one or becomes one.
async fn become_member(
    core: &Arc<Core>,
    identity: &Identity,
    advertise: &str,
) -> Result<(), StartError> {
    if identity.founder && core.meta.identity()?.is_none() && !core.meta.has_forgotten() {
        let me = NewNode {
            name: identity.name.clone(),
            addr: advertise.to_owned(),
            zone: core.config.zone.clone(),
            instance: identity.instance(),
        };
        let deadline = Instant::now() + BOOTSTRAP_TIMEOUT;
        core.meta.bootstrap(identity.cluster(), &identity.cluster_name, me, deadline).await?;
    } else {
        core.meta.start(identity.node).await?;
    }
    if identity.fresh {
        // Before the node answers anybody: from now on the cluster may count on its metadata.
        core.data.update_identity(|identity| identity.fresh = false)?;
    } else if let Err(error) = core.data.protect_identity() {
        tracing::warn!(%error, "identity.json has no checksum yet");
    }
    tasks::spawn(core, addresses::announce(Arc::clone(core), advertise.to_owned()));
    Ok(())
}
