//! Keeps the addresses in the map up to date, and finds members that have moved.
//!
//! Invariants: while this node runs, it keeps its own address in the map, whichever node leads. A
//! peer is also dialled at the address that it announces and at the one that its packets come from
//! now, and only its certificate identifies it. A member that is not at its address in the map
//! causes a notice. [`super::contact`] adds the addresses that other members know.

use std::{net::SocketAddr, sync::Arc, time::Duration};

use quorate_protocol::{
    change::Change,
    code::Close,
    hello::Hello,
    id::{MetaIndex, NodeId},
    map::ClusterMap,
    message::{Failure, Notice, Propose},
    shell,
};
use quorate_transport::{
    backoff::Backoff,
    connection::{ConnectError, Lost, alert_text},
    pool::{DownReason, PeerHandle, PeerState},
};
use tokio::time::{Instant, sleep, timeout};

use super::ClusterMembership;
use crate::{context::NodeContext, notice::notice, peer::Peer, proposals};

/// The pause between attempts to announce this node's address. It doubles after each successful
/// attempt.
const ANNOUNCE_PAUSE: Duration = Duration::from_millis(500);
/// The longest pause. It keeps the cost low if another process keeps changing the address back.
const MAX_ANNOUNCE_PAUSE: Duration = Duration::from_secs(30);
/// How long the node waits for its own map to show the address that it has announced.
const MAP_TIMEOUT: Duration = Duration::from_secs(5);
/// The timeout of one announcement, in milliseconds.
const ANNOUNCE_TIMEOUT_MS: u32 = 5_000;
/// The node raises a notice after it has found no other member for this long.
const ALONE_AFTER: Duration = Duration::from_secs(10);

/// Adds addresses at which to look for other members. A node without a map knows no members, so it
/// dials these addresses as seeds, and a member that answers brings the map. A node whose map is
/// lost or old also tries the addresses in its identity (`former`) and in its cluster file.
pub(crate) fn add_fallback_addresses(
    membership: &ClusterMembership,
    named: Vec<String>,
    former: &[String],
) {
    let map = membership.cx.meta.map();
    let mut places = membership.freshness.places(named);
    let is_new = |addr: &&String| map.nodes.iter().all(|node| node.addr != **addr);
    places.extend(membership.second_cluster.addresses().filter(is_new).cloned());
    if membership.cx.meta.has_forgotten() {
        places.extend_from_slice(former);
    }
    if map.node(membership.cx.node).is_none() {
        membership.cx.pool.seed(places.iter().cloned());
    }
    membership.cx.pool.further(places);
}

/// Dials a member back if it knows more about the cluster than this node. That is so if this node
/// has lost its metadata, or if the member expects a later node id at this address.
pub(crate) fn call_back(cx: &NodeContext, hello: &Hello, addr: SocketAddr) {
    let is_stranger = hello.node != NodeId(0) && cx.pool.peer(hello.node).is_none();
    let knows_more = cx.meta.has_forgotten() || hello.expect > cx.node;
    if hello.cluster == cx.cluster && is_stranger && knows_more {
        cx.pool.seed([addr.to_string()]);
    }
}

/// Keeps this node's address in the map for as long as the node runs.
pub(crate) async fn announce(cx: Arc<NodeContext>, addr: String) {
    let mut watch = cx.meta.watch();
    let mut changes = cx.pool.changes();
    // A zone that an operator sets later stays until the node is started with another zone.
    let mut zone = cx.config.zone.clone();
    let mut backoff = Backoff::new(ANNOUNCE_PAUSE, MAX_ANNOUNCE_PAUSE);

    loop {
        let known = watch.wait_for(|map| map.node(cx.node).is_some()).await;
        let Ok(known) = known.map(|map| map_has_address(&map, cx.node, &addr, zone.as_ref()))
        else {
            return;
        };

        if known {
            zone = None;
            backoff.reset();
            if watch.changed().await.is_err() {
                return;
            }
            continue;
        }

        changes.mark_unchanged();
        match propose(&cx, &addr, zone.as_ref()).await {
            Ok(index) => {
                // Until this node's own map has the change, the loop would propose it again.
                drop(cx.routing.reach(index, MAP_TIMEOUT).await);
                sleep(backoff.step()).await;
            }
            Err(failure) => {
                let code = failure.code;
                let detail = failure.detail;
                tracing::debug!(%code, detail, "address not announced yet");
                // A member that connects now may know the leader.
                let _ = timeout(ANNOUNCE_PAUSE, changes.changed()).await;
            }
        }
    }
}

/// Whether the map has `node` at `addr`, and in `zone` if one is given.
fn map_has_address(map: &ClusterMap, node: NodeId, addr: &str, zone: Option<&String>) -> bool {
    map.node(node)
        .is_some_and(|known| known.addr == addr && (zone.is_none() || known.zone.as_ref() == zone))
}

/// Proposes this node's address: to the leader, or else through any member that reaches the leader.
async fn propose(
    cx: &NodeContext,
    addr: &str,
    zone: Option<&String>,
) -> Result<MetaIndex, Failure> {
    let known = cx.meta.map().node(cx.node).and_then(|node| node.zone.clone());
    let change =
        Change::UpdateNode { node: cx.node, addr: addr.to_owned(), zone: zone.cloned().or(known) };
    let after = cx.routing.index();
    let request = Propose { deadline_ms: ANNOUNCE_TIMEOUT_MS, forwarded: false, after };
    let failure = match proposals::propose(cx, change.clone(), ANNOUNCE_TIMEOUT_MS).await {
        Ok(proposed) => return Ok(proposed.index),
        Err(failure) => failure,
    };

    let Ok(change) = change.encode() else { return Err(failure) };
    let max_bytes = cx.config.transport.max_message as usize;
    for connection in cx.pool.up() {
        let deadline = Instant::now() + MAP_TIMEOUT;
        let asked = connection.exchange(&request, change.clone(), deadline, max_bytes).await;
        if let Ok((proposed, _)) = asked {
            return Ok(proposed.index);
        }
    }
    Err(failure)
}

/// Dials a peer at the address that it announces, and at its source address, because nodes dial
/// from the port that they serve on.
pub(crate) fn seen(cx: &NodeContext, peer: &Peer) {
    let Some(handle) = cx.pool.peer(peer.node) else { return };
    add_peer_addresses(&handle, peer);
    handle.nudge();
}

/// Records that a member has an open connection to this node, and the source address of its
/// packets. That connection survives a change of the member's address, while this node's own
/// connection to the member does not.
pub(crate) fn connected(cx: &NodeContext, member: NodeId, from: SocketAddr) {
    let Some(handle) = cx.pool.peer(member) else { return };
    cx.links.note_incoming(member);
    if handle.connection().is_none() {
        handle.add_addr(&from.to_string());
    }
}

/// Adds a peer's addresses without dialling at once. The peer may announce an address before the
/// map has it.
pub(crate) fn add_peer_addresses(handle: &PeerHandle, peer: &Peer) {
    if handle.connection().is_none() {
        handle.add_last_addr(&peer.addr.to_string());
    }
    let announced = peer.introduction.as_ref().map(|introduction| introduction.addr.as_str());
    if let Some(addr) = announced.filter(|addr| !addr.is_empty()) {
        handle.add_addr(addr);
    }
}

/// The reason for which a member refuses this node's certificate, if it does.
fn certificate_refusal(peer: &PeerHandle) -> Option<String> {
    let PeerState::Down { reason, .. } = peer.state() else { return None };
    match reason {
        DownReason::Connect(error) => match &*error {
            ConnectError::CertificateRefused { alert, .. } => Some(alert_text(*alert).to_owned()),
            ConnectError::Unauthorised { detail, .. } => Some(detail.clone()),
            _ => None,
        },
        DownReason::Lost(Lost::Closed { code: Close::Unauthorised, reason }) => Some(reason),
        _ => None,
    }
}

impl ClusterMembership {
    /// Reports a member that is not reachable at its address in the map.
    pub(crate) fn address_notice(&self) -> Option<Notice> {
        let map = &self.cx.routing.current().map;
        let astray = self.cx.pool.peers().into_iter().find_map(|peer| {
            let why = peer.astray()?;
            let node = map.node(peer.node())?;
            Some(format!(
                "{} advertises {}, but is not reachable there ({why}), only at {}: start it with \
                 --advertise HOST:PORT, an address that all nodes and clients can reach",
                node.name,
                node.addr,
                peer.addr(),
            ))
        });
        Some(notice("address", false, astray?))
    }

    /// Reports that this node finds no other member, or that those which it finds refuse its
    /// certificate.
    pub(crate) fn alone_notice(&self) -> Option<Notice> {
        let peers = self.cx.pool.peers();
        if peers.iter().all(|peer| peer.connection().is_none())
            && let Some(why) = peers.iter().find_map(certificate_refusal)
        {
            let detail = format!(
                "the other members refuse the certificate of this node ({why}): renew it with 'quorate invite' and \
                 'quorate join', or stop this node and run 'quorate node-ctl remove {}' on another",
                shell::arguments(&[&self.cx.name_of(self.cx.node)], "--yes")
            );
            return Some(notice("alone", false, detail));
        }
        let alone = |peer: &PeerHandle| peer.missed().is_some_and(|missed| missed >= ALONE_AFTER);
        if peers.is_empty() || !peers.iter().all(alone) {
            return None;
        }
        let places: Vec<String> = peers.iter().map(PeerHandle::addr).collect();
        let detail = format!(
            "no other member answers at {}: start them, or if their addresses have changed, start \
             this node with --join HOST:PORT",
            places.join(", ")
        );
        Some(notice("alone", false, detail))
    }
}
