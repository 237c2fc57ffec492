//! Says in errors why this client has no connection to nodes, and what its user can do.
//!
//! Invariants: a client cannot tell a dead node from one that it has no way to, so all advice is conditional. A client with
//! the certificate of a node gets no advice, because a node's own gateway neither translates addresses nor speaks HTTP to nodes.

use quorate_transport::{
    connection::ConnectError,
    pool::{DownReason, PeerHandle, PeerState},
    translation::VARIABLE,
};

use super::Core;

/// The most nodes that one error names.
const MOST_NAMED: usize = 5;

impl Core {
    /// The reason why a seed or node is down, for the error of a call that found no connection.
    pub(crate) fn last_failure(&self) -> Option<String> {
        let mut peers = self.pool.seeds().into_iter().chain(self.pool.peers());
        peers.find_map(|peer| {
            let PeerState::Down { reason, .. } = peer.state() else { return None };
            let addr = peer.addr();
            if let DownReason::Connect(error) = &reason
                && let ConnectError::Unreachable { after, .. } = **error
                && self.pool.up().is_empty()
            {
                let (addr, advice) = (self.as_dialled(&addr), self.advice_for_all());
                return Some(format!("no answer from {addr} within {after:?}; {advice}"));
            }
            Some(self.with_translation(reason.to_string(), &addr))
        })
    }

    /// The advice for a client that no node answers.
    pub(super) fn advice_for_all(&self) -> &'static str {
        if self.pool.dialer().identity().is_node() {
            return "is a node running there? If so, UDP may be blocked";
        }
        "is a node running there? If so, UDP may be blocked, and HTTP to a gateway is the way round"
    }

    /// Adds to the reason of a failure which nodes do not answer at their addresses, if there are any.
    pub(crate) fn with_silent_nodes(&self, reason: String) -> String {
        let silent = Vec::from_iter(self.pool.peers().into_iter().filter(is_silent));
        let Some(first) = silent.first() else { return reason };
        let name = |peer: &PeerHandle| {
            format!("{} at {}", self.name_of(peer.node()), self.as_dialled(&peer.addr()))
        };
        let mut named = Vec::from_iter(silent.iter().take(MOST_NAMED).map(name)).join(", ");
        if silent.len() > MOST_NAMED {
            named = format!("{named} and {} more", silent.len() - MOST_NAMED);
        }
        let reason = format!("{reason}; no answer from {named}");
        if self.pool.up().is_empty() {
            format!("{reason}; {}", self.advice_for_all())
        } else if self.pool.dialer().identity().is_node() {
            reason
        } else {
            format!(
                "{reason}; if a node runs behind a NAT or forwarded UDP ports, translate its address with \
                 {VARIABLE}={}=HOST:PORT or ClientBuilder::translate",
                first.addr()
            )
        }
    }

    /// Adds to the failure of a dial where `addr` has led, because the translation may be its cause.
    pub(super) fn with_translation(&self, reason: String, addr: &str) -> String {
        match self.pool.dialer().translation().of(addr) {
            Some(to) => format!("{reason} ({addr} is translated to {to})"),
            None => reason,
        }
    }

    fn as_dialled(&self, addr: &str) -> String {
        let to = self.pool.dialer().translation().of(addr);
        to.map_or_else(|| addr.to_owned(), |to| format!("{addr} (translated to {to})"))
    }
}

/// Whether nothing has answered the dials of a node. An advertised name often resolves only inside the cluster's network.
fn is_silent(peer: &PeerHandle) -> bool {
    match peer.state() {
        PeerState::Connecting => true,
        PeerState::Down { reason: DownReason::Connect(error), .. } => {
            matches!(*error, ConnectError::Unreachable { .. } | ConnectError::Resolve { .. })
        }
        _ => false,
    }
}
