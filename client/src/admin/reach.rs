//! Diagnoses connectivity: finds which nodes cannot be reached from this client, from other nodes,
//! and from their gateways.
//!
//! Invariant: a connection from one side to a node is reported as failing only if it was tried just
//! now.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use futures_util::future::join_all;
use quorate_protocol::{
    boxed,
    id::NodeId,
    message::{DialBack, Probe, Unreached},
};
use quorate_transport::{
    connection::Connection,
    pool::{PeerHandle, probe},
};

use super::{Admin, MAX_ANSWER};
use crate::{config::deadline_in, error::Error};

/// The client asks one node to probe the others within a timeout. It waits this much longer for
/// that node's answer.
const ANSWER_GRACE: Duration = Duration::from_secs(1);

/// The side that opens a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub enum Dialler {
    /// The client that runs the check.
    Client,
    /// A node, from the port that it listens on.
    Node(NodeId),
    /// The gateway in the process of a node, from another port.
    Gateway(NodeId),
}

/// A failed attempt to reach a node from this client, from another node or from a gateway.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Direction {
    /// The side that tried to connect.
    pub from: Dialler,
    /// The node that could not be reached.
    pub to: NodeId,
    /// The reason, in one line for people. It is `None` if nothing has answered at the advertised
    /// address.
    pub reason: Option<String>,
}

#[doc(hidden)]
impl Admin<'_> {
    /// Tests the connections to `nodes`, and returns the attempts that fail. Each node is dialled
    /// by this client, by the listed nodes, and by the gateways of those nodes. Each attempt gets
    /// `timeout`.
    ///
    /// # Cancel safety
    /// Cancel safe. The call changes nothing.
    #[boxed]
    pub async fn failing_directions(self, nodes: &[NodeId], timeout: Duration) -> Vec<Direction> {
        let mut asked = Vec::new();
        for node in nodes {
            asked.push(self.directions_of(*node, nodes, timeout));
        }
        join_all(asked).await.into_iter().flatten().collect()
    }

    /// Checks a node that the client is connected to, but perhaps only through a local address that
    /// no other host can use. Returns an explanation if the node does not answer at its advertised
    /// address.
    async fn only_locally(self, node: NodeId) -> Option<String> {
        let peer = self.peer(node)?;
        let dialer = self.core.pool.dialer();
        let connection = peer.connection()?;
        let error = dialer.try_advertised(&peer.addr(), &connection).await.err()?;
        Some(format!("it answers only at {}; {error}", connection.remote_addr()))
    }

    /// Tests the connection from this client to `node`, and from `node` to `all`. Returns the
    /// directions that fail.
    async fn directions_of(
        self,
        node: NodeId,
        all: &[NodeId],
        timeout: Duration,
    ) -> Vec<Direction> {
        let own = |reason| Direction { from: Dialler::Client, to: node, reason };
        let missed = probe(node, |node| self.peer(node), deadline_in(timeout)).await;
        let missed = match missed {
            Some(missed) => Some(self.core.why_unreached(node, missed.reason)),
            None => self.only_locally(node).await.map(Some),
        };
        let mut failing = Vec::from_iter(missed.map(own));

        let mut ways: Vec<Arc<Connection>> = self.core.ranked();
        // Ask the node directly if this client reaches it, and otherwise through the other nodes.
        ways.retain(|connection| (connection.node() == node) == failing.is_empty());

        let deadline_ms = u32::try_from(timeout.as_millis()).unwrap_or(u32::MAX);
        let request = Probe { from: node, forwarded: false, deadline_ms, to: all.to_vec() };
        let deadline = deadline_in(timeout) + ANSWER_GRACE;
        for way in ways {
            match way.exchange(&request, Bytes::new(), deadline, MAX_ANSWER).await {
                Ok((probed, _)) => {
                    failing.extend(probed.unreached.into_iter().map(|unreached| Direction {
                        from: if unreached.by_gateway {
                            Dialler::Gateway(node)
                        } else {
                            Dialler::Node(node)
                        },
                        to: unreached.node,
                        reason: unreached.reason,
                    }));
                    break;
                }
                Err(error) if failing.is_empty() => failing.push(own(Some(error.to_string()))),
                Err(_) => {}
            }
        }

        failing
    }

    /// Asks a member to dial `addr` as a client does, and returns the failure if the dial fails. A
    /// node uses this to test whether others can reach its own address. So this client must have a
    /// node's certificate, and the process at `addr` must present a certificate with the same name.
    ///
    /// # Errors
    /// [`Error::Unreachable`] if this client does not reach the member.
    ///
    /// # Cancel safety
    /// Cancel safe. The call changes nothing.
    #[boxed]
    pub async fn dial_back(
        self,
        member: NodeId,
        addr: &str,
        timeout: Duration,
    ) -> Result<Option<Unreached>, Error> {
        let (answer, _) =
            self.exchange(member, &DialBack { addr: addr.to_owned() }, timeout).await?;
        Ok(answer.unreached)
    }

    /// The handle of this client's connection to a node. A node that runs a gateway in its own
    /// process calls this on the gateway's client.
    #[must_use]
    pub fn peer(self, node: NodeId) -> Option<PeerHandle> {
        self.core.pool.peer(node)
    }
}
