//! Where this node and the others are: what the map says, and what is so.
//!
//! Invariants: the map says where this node is dialled for as long as it runs, whatever it said before and whoever
//! leads; a node is looked for where it says that it is and where it comes from, by its own certificate alone; what is
//! not where the map says is told. The pool dials; [`crate::members::contact`] tells what other members know.

use std::{net::SocketAddr, sync::Arc, time::Duration};

use quorate_protocol::{
    change::Change,
    hello::Hello,
    id::{MetaIndex, NodeId},
    map::ClusterMap,
    message::{Failure, Notice, Propose},
};
use quorate_transport::pool::PeerHandle;
use tokio::time::{Instant, sleep, timeout};

use crate::{core::Core, health::notices::notice, session::Peer};

/// Pause between attempts to tell the cluster this node's address; after one that worked it doubles.
const PAUSE: Duration = Duration::from_millis(500);
/// Longest pause: if somebody keeps changing it back, that costs little.
const LONGEST: Duration = Duration::from_secs(30);
/// How long a node waits for its own map after it has announced itself.
const PATIENCE: Duration = Duration::from_secs(5);
/// Time given to one such attempt, in milliseconds.
const TIMEOUT_MS: u32 = 5_000;
/// How long a node looks for others before it says that there is nobody.
const ALONE: Duration = Duration::from_secs(10);

/// Looks for other members at these addresses too. While this node has no map, it knows no others: whoever is there
/// meets it by that, and brings the map. A node whose map is lost or old also tries the addresses that it remembers
/// elsewhere: in its identity (`former`), and beside its certificates.
pub(crate) fn look_at(core: &Core, named: Vec<String>, former: &[String]) {
    let (map, mut places) = (core.meta.map(), core.past.places(named));
    let is_new = |addr: &&String| map.nodes.iter().all(|node| node.addr != **addr);
    places.extend(core.older.addresses().filter(is_new).cloned());
    if core.meta.has_forgotten() {
        places.extend_from_slice(former);
    }
    if map.node(core.node).is_none() {
        core.pool.seed(places.iter().cloned());
    }
    core.pool.further(places);
}

/// Dials a member back that knows more of the cluster than this node: the node has lost its metadata, or the member
/// expects a later id at this address.
pub(crate) fn call_back(core: &Core, hello: &Hello, addr: SocketAddr) {
    let is_stranger = hello.node != NodeId(0) && core.pool.peer(hello.node).is_none();
    let knows_more = core.meta.has_forgotten() || hello.expect > core.node;
    if hello.cluster == core.cluster && is_stranger && knows_more {
        core.pool.seed([addr.to_string()]);
    }
}

/// Has the map say where this node is dialled, for as long as it runs.
pub(crate) async fn announce(core: Arc<Core>, addr: String) {
    let (mut watch, mut changes) = (core.meta.watch(), core.pool.changes());
    // What an operator sets later stays until the node is started with another one.
    let mut zone = core.config.zone.clone();
    let mut pause = PAUSE;
    loop {
        let known = watch.wait_for(|map| map.node(core.node).is_some()).await;
        let Ok(known) = known.map(|map| says(&map, core.node, &addr, zone.as_ref())) else {
            return;
        };
        if known {
            (zone, pause) = (None, PAUSE);
            if watch.changed().await.is_err() {
                return;
            }
            continue;
        }
        changes.mark_unchanged();
        match propose(&core, &addr, zone.as_ref()).await {
            Ok(index) => {
                // Until this node has it too, it would only be proposed again.
                drop(core.directory.reach(index, PATIENCE).await);
                sleep(pause).await;
                pause = (pause * 2).min(LONGEST);
            }
            Err(failure) => {
                let (code, detail) = (failure.code, failure.detail);
                tracing::debug!(%code, detail, "address not announced yet");
                // Whoever comes up now may know who leads.
                let _ = timeout(PAUSE, changes.changed()).await;
            }
        }
    }
}

fn says(map: &ClusterMap, node: NodeId, addr: &str, zone: Option<&String>) -> bool {
    map.node(node)
        .is_some_and(|known| known.addr == addr && (zone.is_none() || known.zone.as_ref() == zone))
}

/// Has the leader put it into the map, through any member that reaches one.
async fn propose(core: &Core, addr: &str, zone: Option<&String>) -> Result<MetaIndex, Failure> {
    let known = core.meta.map().node(core.node).and_then(|node| node.zone.clone());
    let change = Change::UpdateNode {
        node: core.node,
        addr: addr.to_owned(),
        zone: zone.cloned().or(known),
    };
    let after = core.directory.index();
    let request = Propose { deadline_ms: TIMEOUT_MS, forwarded: false, after };
    let failure = match core.propose(None, request, change.clone()).await {
        Ok((proposed, _)) => return Ok(proposed.index),
        Err(failure) => failure,
    };
    let Ok(change) = change.encode() else { return Err(failure) };
    let most = core.config.transport.max_message as usize;
    for connection in core.pool.up() {
        let deadline = Instant::now() + PATIENCE;
        let asked = connection.exchange(&request, change.clone(), deadline, most).await;
        if let Ok((proposed, _)) = asked {
            return Ok(proposed.index);
        }
    }
    Err(failure)
}

/// Looks for a node where it says that it is, and where it comes from: nodes dial from the port that they serve on.
pub(crate) fn seen(core: &Core, peer: &Peer) {
    let Some(handle) = core.pool.peer(peer.node) else { return };
    look_for(&handle, peer);
    handle.nudge();
}

/// The same, without a dial that is not due: it may have told this node before the map did.
pub(crate) fn look_for(handle: &PeerHandle, peer: &Peer) {
    if handle.connection().is_none() {
        handle.add_last_addr(&peer.addr.to_string());
    }
    let said = peer.introduction.as_ref().map(|it| it.addr.as_str());
    if let Some(addr) = said.filter(|addr| !addr.is_empty()) {
        handle.add_addr(addr);
    }
}

impl Core {
    /// Members that are not where the map says.
    pub(crate) fn address_notice(&self) -> Option<Notice> {
        let map = &self.directory.current().map;
        let astray = self.pool.peers().into_iter().find_map(|peer| {
            let why = peer.astray()?;
            let node = map.node(peer.node())?;
            Some(format!(
                "{} says that it is at {}, and is not reached there ({why}) but at {}: start it with \
                 --advertise HOST:PORT, where all nodes and clients reach it",
                node.name,
                node.addr,
                peer.addr(),
            ))
        });
        Some(notice("address", false, astray?))
    }

    /// That no other member is found anywhere.
    pub(crate) fn alone_notice(&self) -> Option<Notice> {
        let peers = self.pool.peers();
        let alone = |peer: &PeerHandle| peer.missed().is_some_and(|missed| missed >= ALONE);
        if peers.is_empty() || !peers.iter().all(alone) {
            return None;
        }
        let places: Vec<String> = peers.iter().map(PeerHandle::addr).collect();
        let detail = format!(
            "no other member is found at {}: start them; if their addresses have changed, start this node with \
             --join HOST:PORT of one of them",
            places.join(", ")
        );
        Some(notice("alone", false, detail))
    }
}
