//! Tests whether another node is reachable from this node, from its gateway, and from any other
//! client on its host.
//!
//! A node dials from the port that it listens on. So a firewall may treat its packets as replies
//! and let them pass, while it drops the packets of clients.
//!
//! Invariants: the node's own connections prove nothing about clients. The result for the gateway
//! comes from the gateway's own connections, and a host that is about to join is dialled from a new
//! port.

use std::{
    sync::{Arc, Mutex},
    time::Duration,
};

use bytes::Bytes;
use futures_util::future::join_all;
use quorate_memory::MutexExt;
use quorate_protocol::{
    code::{Close, Code},
    id::NodeId,
    message::{DialBack, DialledBack, Failure, Notice, Probe, Probed, Unreached},
};
use quorate_transport::{
    connection::{ConnectError, Dialer, RequestError},
    pool::{PeerHandle, Pool, probe},
};
use tokio::time::Instant;

use super::ClusterMembership;
use crate::{notice::notice, peer::Peer};

/// The longest time that members get to answer a probe.
const MAX_TIMEOUT: Duration = Duration::from_secs(60);
/// Extra time for a probe that is forwarded to another node.
const FORWARD_GRACE: Duration = Duration::from_millis(500);
/// The most failures in one answer, which must fit into the header of a frame.
const MAX_FAILURES: usize = 64;
/// The node raises a notice if its gateway cannot reach a member for this long, although that
/// member is connected to the node. The gateway redials much sooner.
const UNREACHED_AFTER: Duration = Duration::from_secs(15);

/// Returns the handle that a gateway's client has for a node.
pub(crate) type GatewayPeerLookup = Arc<dyn Fn(NodeId) -> Option<PeerHandle> + Send + Sync>;

/// Returns the nodes that a gateway's client asks last.
pub(crate) type SlowNodes = Arc<dyn Fn() -> Vec<NodeId> + Send + Sync>;

/// The gateway in this node's process, if there is one.
#[derive(Default)]
pub(crate) struct HostedGateway {
    peers: Mutex<Option<GatewayPeerLookup>>,
    slow_nodes: Mutex<Option<SlowNodes>>,
}

impl HostedGateway {
    pub(crate) fn set(&self, peers: GatewayPeerLookup) {
        *self.peers.locked() = Some(peers);
    }

    pub(crate) fn set_slow_nodes(&self, slow_nodes: SlowNodes) {
        *self.slow_nodes.locked() = Some(slow_nodes);
    }

    fn peers(&self) -> Option<GatewayPeerLookup> {
        self.peers.locked().clone()
    }

    fn slow_nodes(&self) -> Vec<NodeId> {
        let ask = self.slow_nodes.locked().clone();
        ask.map_or_else(Vec::new, |ask| ask())
    }
}

impl ClusterMembership {
    /// Tries to reach the members that the request names, or forwards the request to the node that
    /// should try.
    pub(crate) async fn probe(&self, request: Probe) -> Result<Probed, Failure> {
        let timeout = Duration::from_millis(request.deadline_ms.into()).min(MAX_TIMEOUT);
        let deadline = Instant::now() + timeout;
        if request.from != self.cx.node {
            return self.forward(request, deadline + FORWARD_GRACE).await;
        }
        let pool = Arc::clone(&self.cx.pool);
        let own: GatewayPeerLookup = Arc::new(move |node| pool.peer(node));
        let gateway = self.gateway.peers();
        let map = self.cx.meta.map();
        // Only members in the map are probed, which bounds the work. A member that this node does
        // not know yet counts as joining anyway.
        let mut attempts = Vec::new();
        for node in map.active_nodes().map(|node| node.id).filter(|id| request.to.contains(id)) {
            if node != self.cx.node {
                attempts.push(attempt(node, Arc::clone(&own), false, deadline));
            }
            attempts.extend(gateway.clone().map(|peers| attempt(node, peers, true, deadline)));
        }
        let unreached = join_all(attempts).await.into_iter().flatten().take(MAX_FAILURES);
        Ok(Probed { unreached: unreached.collect() })
    }

    /// Passes a probe on to the node that should run it. A request is forwarded only once.
    async fn forward(&self, request: Probe, deadline: Instant) -> Result<Probed, Failure> {
        let name = self.cx.name_of(request.from);
        let failed = |code, why: &str| self.cx.failure(code, format!("node {name}: {why}"));
        let connection = self.cx.connection(request.from).filter(|_| !request.forwarded);
        let connection = connection.ok_or_else(|| failed(Code::Unavailable, "it is down"))?;
        let request = Probe { forwarded: true, ..request };
        match connection.exchange(&request, Bytes::new(), deadline, 0).await {
            Ok((probed, _)) => Ok(probed),
            Err(RequestError::Failure(failure)) => Err(failure),
            Err(error) => Err(failed(Code::Unavailable, &error.to_string())),
        }
    }

    /// Dials a host that is about to join, from a new port.
    pub(crate) async fn dial_back(
        &self,
        peer: &Peer,
        request: DialBack,
    ) -> Result<DialledBack, Failure> {
        let env = &self.cx.env;
        let config = &self.cx.config.transport;
        let failed =
            |why: String| self.cx.failure(Code::Internal, format!("cannot connect: {why}"));
        let endpoint = env.client_endpoint(config).map_err(|why| failed(why.to_string()))?;
        let credentials = self.cx.pool.dialer().credentials();
        let dialer = Dialer::new(env.clone(), endpoint, credentials, config.clone());
        let pool = Pool::new(Arc::new(dialer.map_err(|why| failed(why.to_string()))?));

        let name = Some(peer.identity.name());
        let dialled = pool.dialer().dial_named(&request.addr, NodeId(0), name).await;
        let unreached =
            dialled.map(|connection| connection.close(Close::Done, "")).err().map(|error| {
                let is_silent = matches!(error, ConnectError::Unreachable { .. });
                let reason = (!is_silent).then(|| error.to_string());
                Unreached { node: NodeId(0), by_gateway: false, reason }
            });
        pool.shutdown_endpoint().await;
        Ok(DialledBack { unreached })
    }

    /// Reports members that the gateway of this node has found much slower than the others.
    pub(crate) fn slow_node_notice(&self) -> Option<Notice> {
        let names: Vec<_> =
            self.gateway.slow_nodes().into_iter().map(|node| self.cx.name_of(node)).collect();
        (!names.is_empty()).then(|| {
            let detail = format!(
                "the gateway of this node finds {} much slower than the other nodes, and now \
                 prefers those: check the network link and the disk",
                names.join(", ")
            );
            notice("slow_node", false, detail)
        })
    }

    /// Reports members that are running, and that the gateway of this node does not reach.
    pub(crate) fn unreached_notice(&self) -> Option<Notice> {
        let peers = self.gateway.peers()?;
        let map = self.cx.meta.map();
        let is_long = |time: Option<Duration>| time.is_some_and(|time| time >= UNREACHED_AFTER);
        let unreached = map.active_nodes().filter(|node| {
            is_long(self.cx.links.incoming_for(node.id))
                && is_long(peers(node.id).and_then(|peer| peer.missed()))
        });
        let places: Vec<_> =
            unreached.map(|node| format!("{} at {}", node.name, node.addr)).collect();
        let detail = format!(
            "the gateway of this node cannot reach members that are up: {}; check each address, \
             and open its UDP port on that host for every source port",
            places.join(", ")
        );
        (!places.is_empty()).then(|| notice("unreached", false, detail))
    }
}

/// Tries to reach `node` through `peers`. Returns the failure, or `None` if it was reached.
async fn attempt(
    node: NodeId,
    peers: GatewayPeerLookup,
    by_gateway: bool,
    deadline: Instant,
) -> Option<Unreached> {
    let unreached = probe(node, move |node| peers(node), deadline).await?;
    Some(Unreached { by_gateway, ..unreached })
}
