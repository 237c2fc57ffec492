//! Answers peers while the node starts, and passes everything to the service afterwards.
//!
//! Invariants: no peer mistakes this node for a member before it is one. A node without a cluster
//! tells other such nodes so at once, so that a founder need not wait for them. A process also
//! answers its own probe at once. Any other peer waits briefly for the node to open. A member that
//! dials a node without a cluster is looking for a former member, and [`super::bootstrap`] gets its
//! address.

use std::{
    net::SocketAddr,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use quorate_certs::Identity;
use quorate_protocol::{
    code::Code,
    frame::Frame,
    hello::{Hello, Introduction},
    id::{ClusterId, MetaIndex, NodeId},
    message::{Failure, Vitals},
};
use quorate_transport::{connection::Dialer, direct::Neighbours, env::BoxFuture};
use tokio::{sync::watch, time::timeout};

use crate::{
    server::{Greeting, Service},
    service::NodeService,
    session::{Peer, ReplySink},
};

/// How long a peer waits for the node to open before it is refused. This is shorter than the
/// timeout of a dial.
const OPEN_TIMEOUT: Duration = Duration::from_secs(1);
/// The pause, in ms, before a peer repeats a request that only a member can answer.
const RETRY_MS: u32 = 300;

/// Answers for a node that may not be open yet.
pub(super) struct StartupService {
    dialer: Arc<Dialer>,
    /// Whether the node is in no cluster.
    has_no_cluster: AtomicBool,
    node: OnceLock<NodeService>,
    open: watch::Sender<bool>,
    /// The address of a member that has looked for this node.
    sought_by: watch::Sender<Option<SocketAddr>>,
}

impl StartupService {
    /// Creates the service of a node that has no cluster yet (`has_no_cluster`), or of a member
    /// that is not open yet.
    pub(super) fn new(dialer: Arc<Dialer>, has_no_cluster: bool) -> Self {
        Self {
            dialer,
            has_no_cluster: AtomicBool::new(has_no_cluster),
            node: OnceLock::new(),
            open: watch::Sender::new(false),
            sought_by: watch::Sender::new(None),
        }
    }

    /// Records that the node has a cluster and will open soon.
    pub(super) fn enter(&self) {
        self.has_no_cluster.store(false, Ordering::Release);
    }

    /// Passes all requests to the service from now on.
    pub(super) fn open(&self, node: NodeService) {
        if self.node.set(node).is_ok() {
            self.open.send_replace(true);
        }
    }

    /// The address of the last member of a cluster that has looked for this node.
    pub(super) fn sought_by(&self) -> Option<SocketAddr> {
        *self.sought_by.borrow()
    }

    /// Returns when a member of a cluster has looked for this node, with its address.
    pub(super) async fn sought(&self) -> SocketAddr {
        let mut sought_by = self.sought_by.subscribe();
        let found = sought_by.wait_for(Option::is_some).await.ok().and_then(|by| *by);
        match found {
            Some(addr) => addr,
            // `self` holds the sender, so the channel cannot close.
            None => std::future::pending().await,
        }
    }

    /// Decides on a peer's `Hello` before the node is open. The error is the reason for a refusal.
    async fn admit(&self, who: &Identity, hello: &Hello, addr: SocketAddr) -> Result<(), String> {
        let has_no_cluster = self.has_no_cluster.load(Ordering::Acquire);
        if has_no_cluster && who.is_node() {
            if hello.cluster == ClusterId(0) {
                return Ok(());
            }
            // Only a member's address is useful. A node's gateway and its commands have its
            // certificate too, but do not listen on their ports.
            if hello.node != NodeId(0) {
                self.sought_by.send_replace(Some(addr));
            }
            return Err("this node is in no cluster".to_owned());
        }
        let is_namesake = who.is_node() && who.name() == self.dialer.identity().name();
        if is_namesake && hello.cluster == ClusterId(0) {
            // This may be the node's own probe. Only its introduction, which comes later, can show
            // that.
            return Ok(());
        }
        let mut open = self.open.subscribe();
        if timeout(OPEN_TIMEOUT, open.wait_for(|open| *open)).await.is_ok() {
            return Ok(());
        }
        Err(if has_no_cluster {
            "this node waits to join a cluster"
        } else {
            "this node is starting"
        }
        .to_owned())
    }

    /// Refuses every other process while a member is not open, because the greeting would say that
    /// it is in no cluster.
    fn admit_early(&self, peer: &Peer) -> Result<(), String> {
        let own = self.dialer.introduction().start;
        let is_own = peer.introduction.as_ref().is_some_and(|theirs| theirs.start == own);
        if is_own || self.has_no_cluster.load(Ordering::Acquire) {
            return Ok(());
        }
        Err("this node is starting".to_owned())
    }
}

impl Service for StartupService {
    fn greeting(&self) -> Greeting {
        let default_greeting =
            || Greeting { minor: self.dialer.local().minor, ..Greeting::default() };
        self.node.get().map_or_else(default_greeting, Service::greeting)
    }

    fn introduction(&self) -> Arc<Introduction> {
        self.dialer.introduction()
    }

    fn neighbours(&self) -> Option<Arc<Neighbours>> {
        self.dialer.env().sockets.neighbours()
    }

    fn vitals(&self, asker: NodeId) -> Option<Vitals> {
        self.node.get()?.vitals(asker)
    }

    fn name_of(&self, node: NodeId) -> Option<String> {
        self.node.get()?.name_of(node)
    }

    fn knock<'a>(
        &'a self,
        who: &'a Identity,
        hello: &'a Hello,
        addr: SocketAddr,
    ) -> BoxFuture<'a, Result<(), String>> {
        Box::pin(async move {
            if self.node.get().is_none() {
                self.admit(who, hello, addr).await?;
            }
            match self.node.get() {
                Some(node) => node.knock(who, hello, addr).await,
                None => Ok(()),
            }
        })
    }

    fn admit<'a>(&'a self, peer: &'a Peer) -> BoxFuture<'a, Result<(), String>> {
        match self.node.get() {
            Some(node) => node.admit(peer),
            None => Box::pin(std::future::ready(self.admit_early(peer))),
        }
    }

    fn dismissed(&self, peer: &Peer) -> BoxFuture<'static, String> {
        match self.node.get() {
            Some(node) => node.dismissed(peer),
            None => Box::pin(std::future::pending()),
        }
    }

    fn stepped_back(&self, peer: &Peer) -> BoxFuture<'static, String> {
        match self.node.get() {
            Some(node) => node.stepped_back(peer),
            None => Box::pin(std::future::pending()),
        }
    }

    fn met(&self, cluster: ClusterId) {
        self.dialer.met(cluster);
    }

    fn seen(&self, peer: &Peer) {
        if let Some(node) = self.node.get() {
            node.seen(peer);
        }
    }

    fn connected(&self, member: NodeId, from: SocketAddr) {
        if let Some(node) = self.node.get() {
            node.connected(member, from);
        }
    }

    fn call(&self, peer: Arc<Peer>, request: Frame, reply: ReplySink) -> BoxFuture<'static, ()> {
        if let Some(node) = self.node.get() {
            return node.call(peer, request, reply);
        }
        let failure = Failure {
            code: Code::NotReady,
            retry_after_ms: RETRY_MS,
            meta_index: MetaIndex(0),
            detail: "this node is in no cluster yet".to_owned(),
        };
        Box::pin(reply.fail(failure))
    }
}
