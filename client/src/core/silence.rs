//! Builds the error texts that explain why this client has no connection to a node, and what the
//! user can do.
//!
//! Invariants: a client cannot tell a dead node from an unreachable one, so all advice is
//! conditional. It advises address translation only for a node that has never answered it, and
//! attaches all advice as values. A client with a node's certificate is the gateway inside that
//! node. It is never advised to translate addresses or to use HTTP, because it can do neither.

use std::net::SocketAddr;

use quorate_protocol::id::{MetaIndex, NodeId};
use quorate_transport::{
    connection::ConnectError,
    pool::{DownReason, PeerHandle, PeerState},
    translation::VARIABLE,
};

use super::ClientCore;
use crate::error::{Advice, Explanation};

/// The most nodes that one error names.
const MAX_NAMED_NODES: usize = 5;

impl ClientCore {
    /// The reason why a seed or node is down, for the error of a call that found no connection.
    pub(crate) fn last_failure(&self) -> Option<Explanation> {
        let mut peers = self.pool.seeds().into_iter().chain(self.pool.peers());
        peers.find_map(|peer| {
            let PeerState::Down { reason, .. } = peer.state() else { return None };
            let addr = peer.addr();
            if let DownReason::Connect(error) = &reason
                && let ConnectError::Unreachable { after, .. } = **error
                && self.pool.up().is_empty()
            {
                let addr = self.as_dialled(&addr);
                let facts = format!("no answer from {addr} within {after:?}");
                return Some(Explanation::new(facts).advise(self.advice_for_all()));
            }

            let reason = match &reason {
                DownReason::Connect(error) => dial_failure(error),
                other => other.to_string().into(),
            };
            Some(self.with_translation(reason, &addr))
        })
    }

    /// The advice to give when no node answers at all.
    pub(super) fn advice_for_all(&self) -> Vec<Advice> {
        let mut advice = vec![Advice::CheckUdp];
        if self.pool.dialer().identity().is_node() {
            return advice;
        }

        advice.push(Advice::UseGateway);
        let untranslated =
            self.seeds.iter().find(|seed| !is_loopback(seed) && self.translated(seed).is_none());
        if let Some(seed) = untranslated
            && !self.has_any_answered()
        {
            advice.push(Advice::TranslateAddress(seed.clone()));
        }
        advice
    }

    fn has_any_answered(&self) -> bool {
        self.topology.is_known() || self.pool.seeds().iter().any(PeerHandle::has_answered)
    }

    /// Explains why the client has no connection, if it has never reached a node. Returns `None`
    /// otherwise.
    pub(crate) fn silent_seeds(&self) -> Option<Explanation> {
        if self.topology.map().index != MetaIndex(0) || !self.pool.up().is_empty() {
            return None;
        }
        Some(self.last_failure().unwrap_or_else(|| {
            let seeds: Vec<_> = self.seeds.iter().map(|seed| self.as_dialled(seed)).collect();
            let facts = format!("no answer from {}", seeds.join(", "));
            Explanation::new(facts).advise(self.advice_for_all())
        }))
    }

    /// Appends to `reason` the nodes that do not answer at their addresses, if there are any.
    pub(crate) fn with_silent_nodes(&self, reason: Explanation) -> Explanation {
        let silent: Vec<_> = self.pool.peers().into_iter().filter(is_silent).collect();
        if silent.is_empty() {
            return reason;
        }
        reason.join(self.no_answer_from(&silent))
    }

    /// Names those of these nodes that have no connection, if there are any.
    pub(crate) fn absent_among(&self, nodes: &[NodeId]) -> Option<Explanation> {
        let mut absent = self.pool.peers();
        absent.retain(|peer| nodes.contains(&peer.node()) && peer.connection().is_none());
        (!absent.is_empty()).then(|| self.no_answer_from(&absent))
    }

    /// Names these nodes with their addresses, and adds any advice on reaching them.
    fn no_answer_from(&self, silent: &[PeerHandle]) -> Explanation {
        let name = |peer: &PeerHandle| {
            let name =
                format!("{} at {}", self.name_of(peer.node()), self.as_dialled(&peer.addr()));
            if let PeerState::Down { reason: DownReason::Connect(error), .. } = peer.state()
                && let ConnectError::Resolve { source, .. } = &*error
            {
                return format!("{name}, which cannot be resolved ({source})");
            }
            name
        };
        let mut named =
            silent.iter().take(MAX_NAMED_NODES).map(name).collect::<Vec<_>>().join(", ");
        if silent.len() > MAX_NAMED_NODES {
            named = format!("{named} and {} more", silent.len() - MAX_NAMED_NODES);
        }

        let reason = Explanation::new(format!("no answer from {named}"));
        if self.pool.up().is_empty() {
            return reason.advise(self.advice_for_all());
        }
        let never_reached = silent.iter().filter(|peer| is_silent(peer) && !peer.has_answered());
        let hidden = never_reached.map(PeerHandle::addr).find(|addr| self.may_be_behind_nat(addr));
        reason.advise(hidden.map(Advice::TranslateAddress))
    }

    /// Whether a translation could help to reach `addr`. It cannot if a seed on the same host has
    /// answered at the address that it advertises.
    fn may_be_behind_nat(&self, addr: &str) -> bool {
        if self.pool.dialer().identity().is_node() || self.translated(addr).is_some() {
            return false;
        }

        let answered = self.pool.peers().into_iter().filter(PeerHandle::has_answered);
        !answered.map(|peer| peer.addr()).any(|other| {
            host_of(&other) == host_of(addr)
                && self.seeds.contains(&other)
                && self.translated(&other).is_none()
        })
    }

    /// Appends the translated address of `addr` to `reason`, because the translation may be why the
    /// dial failed.
    pub(super) fn with_translation(&self, reason: Explanation, addr: &str) -> Explanation {
        match self.translated(addr) {
            Some(to) => reason.map_facts(|facts| format!("{facts} ({addr} is translated to {to})")),
            None => reason,
        }
    }

    /// Explains why this client cannot reach a node that is known to be running. If the node's
    /// address is translated and it has never answered there, the text points to the translation.
    pub(crate) fn why_unreached(&self, node: NodeId, reason: Option<String>) -> Option<String> {
        let addr = self.pool.peer(node).filter(|peer| !peer.has_answered()).map(|peer| peer.addr());
        let Some((to, addr)) = addr.and_then(|addr| Some((self.translated(&addr)?, addr))) else {
            return reason;
        };
        let reason = reason.unwrap_or_else(|| "no answer".to_owned());
        Some(format!(
            "it dialled {to} in place of {addr}, so check that entry of --translate or {VARIABLE} ({reason})"
        ))
    }

    fn translated(&self, addr: &str) -> Option<String> {
        self.pool.dialer().translation().of(addr)
    }

    fn as_dialled(&self, addr: &str) -> String {
        let to = self.translated(addr);
        to.map_or_else(|| self.with_local(addr), |to| format!("{addr} (translated to {to})"))
    }

    /// Formats `addr` for a message, together with the local address that the dialer also tries for
    /// it, if any.
    pub(super) fn with_local(&self, addr: &str) -> String {
        let local = self.pool.dialer().local_beside(addr);
        local.map_or_else(|| addr.to_owned(), |local| format!("{addr} or {local}"))
    }
}

/// The explanation of a failed dial.
pub(super) fn dial_failure(error: &ConnectError) -> Explanation {
    Explanation::new(error.facts()).advise(error.remedy().map(Advice::other))
}

fn host_of(addr: &str) -> &str {
    addr.rsplit_once(':').map_or(addr, |(host, _port)| host)
}

fn is_loopback(addr: &str) -> bool {
    addr.starts_with("localhost:")
        || addr.parse().is_ok_and(|addr: SocketAddr| addr.ip().is_loopback())
}

/// Whether the node's dials are unanswered, or its name does not resolve. An advertised name often
/// resolves only inside the cluster's network.
fn is_silent(peer: &PeerHandle) -> bool {
    match peer.state() {
        PeerState::Connecting => true,
        PeerState::Down { reason: DownReason::Connect(error), .. } => {
            matches!(*error, ConnectError::Unreachable { .. } | ConnectError::Resolve { .. })
        }
        _ => false,
    }
}
