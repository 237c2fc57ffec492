//! Inspects and controls this client itself: its connections, its memory and its certificates.
//!
//! Invariant: usage is read from the structures that enforce the limits, so no use of a resource
//! goes unreported.

use quorate_protocol::{boxed, code::Code, id::NodeId};
use quorate_transport::{
    pool::{PeerHandle, PeerState},
    usage::{ConnectionUsage, NodeTraffic},
};

use super::Admin;
use crate::{core::HealthRank, error::Error};

/// A client's connection to one node.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct PeerUsage {
    /// The node.
    pub node: NodeId,
    /// Whether the node is connected, and if not, why.
    pub state: PeerState,
    /// The resource usage of the connection to the node, if there is one.
    pub connection: Option<ConnectionUsage>,
}

/// The resources that a client uses at one moment.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Usage {
    /// The bytes that writes in progress take of the client's memory budget, which is the setting
    /// `budget_bytes`.
    pub budget_bytes: usize,
    /// The number of background tasks. They send writes to owners, send the batches of writers, and
    /// follow the map.
    pub tasks: usize,
    /// The number of connections of the client's endpoint, including those that are being opened or
    /// closed.
    pub connections: usize,
    /// The state of each node, in order of id.
    pub peers: Vec<PeerUsage>,
}

#[doc(hidden)]
impl<'a> Admin<'a> {
    /// The memory, tasks and connections that this client and its clones use now. This is cheap
    /// enough to call every second.
    #[must_use]
    pub fn usage(self) -> Usage {
        let core = self.core;
        let used = |peer: &PeerHandle| PeerUsage {
            node: peer.node(),
            state: peer.state(),
            connection: peer.connection().map(|connection| connection.usage()),
        };

        // Without its runtime, the pool keeps showing the last state of each peer.
        let peers = if core.has_lost_runtime() { Vec::new() } else { core.pool.peers() };
        Usage {
            budget_bytes: core.config.budget_bytes.saturating_sub(core.budget.available_permits())
                + (core.config.spare_bytes() as usize
                    - core.small_write_budget.available_permits()),
            tasks: core.tasks.len(),
            connections: core.pool.dialer().endpoint().open_connections(),
            peers: peers.iter().map(used).collect(),
        }
    }

    /// Waits until this client finds that the node has stalled, which means that its disk or link
    /// delays its answers. Then returns an error that says so. If other nodes can answer instead,
    /// race this future against a call to the node, to abandon that call early.
    #[boxed]
    pub async fn stalled(self, node: NodeId) -> Error {
        self.core.stalled(node, || HealthRank::Well).await;
        let name = self.core.name_of(node);
        Error::refused(Code::Unavailable, format!("node {name} has stalled"))
    }

    /// Puts the owners of a shard into the order in which this client's reads ask them.
    pub fn sort_for_reading(self, owners: &mut [NodeId]) {
        let order = crate::core::ReadOrder::new(self.core, &self.core.topology.map());
        order.sort(owners, |node| self.core.rank(node));
    }

    /// The nodes that this client asks last, because their disks or links are much slower than
    /// those of the others.
    #[must_use]
    pub fn slow_nodes(self) -> Vec<NodeId> {
        self.core.slow_nodes()
    }

    /// The nodes to which this client has a live connection.
    #[must_use]
    pub fn connected_nodes(self) -> Vec<NodeId> {
        self.core.live()
    }

    /// The traffic of each live connection, as QUIC counts it: whole datagrams, including
    /// acknowledgements, probes and retransmissions.
    #[must_use]
    pub fn traffic(self) -> Vec<NodeTraffic> {
        self.core.pool.up().iter().map(|connection| connection.traffic()).collect()
    }

    /// The seed addresses at which another cluster answers that has the same name as this client's
    /// cluster. The client does not use them. Two clusters should never share a name; run
    /// `quorate status` against each address to learn more.
    #[must_use]
    pub fn foreign_seeds(self) -> &'a [String] {
        self.core.foreign_seeds.get().map_or(&[], Vec::as_slice)
    }

    /// Reloads the client's certificates now, without waiting for the next
    /// [`poll`](crate::config::CertificatesConfig::poll). They are read from the directory given to
    /// [`certificates`](crate::ClientBuilder::certificates), or from the client's invitation file.
    pub fn reload_certificates(self) {
        self.core.reload_certificates.notify_one();
    }
}
