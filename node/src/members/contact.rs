//! Exchanges `Contact` messages: each member reports the *extent* of its data directory, which is
//! how far its journal and metadata reach, and the addresses of other members.
//!
//! Invariants: the node contacts a member at once over each new connection. After that it sends
//! only a changed extent, and asks for addresses only while a member is missing, so an idle cluster
//! sends nothing. Reported addresses are only dialled ([`PeerHandle::add_addr`]), and do not enter
//! the map. The answers go to [`super::stale_directory`].

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use bytes::Bytes;
use quorate_protocol::{
    id::{NodeId, ShardId},
    message::{Contact, Contacted, Extent, Place},
};
use quorate_transport::{config::FEW_PEERS, connection::Connection, pool::PeerHandle};
use tokio::{task::JoinSet, time::Instant};

use super::ClusterMembership;
use crate::{
    context::NodeContext,
    members::{addresses, directions},
    peer::Peer,
};

/// How often the node checks whether its extent has changed. After a crash, no member knows of the
/// writes since its last report.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// How long a member may take to answer.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(2);
/// How often the node asks for the address of a missing member.
const ASK_INTERVAL: Duration = Duration::from_secs(2);
/// The timeout of the last report when the node stops.
const FAREWELL_TIMEOUT: Duration = Duration::from_millis(200);

/// The last report that this node sent to a member.
struct LastReport {
    connection: u64,
    extent: Extent,
    at: Instant,
}

/// Runs for as long as the node does.
pub(crate) async fn run(membership: Arc<ClusterMembership>) {
    let mut timer = membership.cx.ticks().every(POLL_INTERVAL);
    let mut changes = membership.cx.pool.changes();
    let mut last_reports: BTreeMap<NodeId, LastReport> = BTreeMap::new();
    let mut asked = JoinSet::<(Option<Contacted>, Arc<Connection>)>::new();

    loop {
        tokio::select! {
            biased;
            Some(answer) = asked.join_next() => match answer {
                Ok((Some(answer), connection)) => {
                    // A round after each answer would cost the square of the number of members.
                    handle_answer(&membership, &connection, &answer);
                    continue;
                }
                // The report has failed, so the next round repeats it.
                Ok((None, connection)) => drop(last_reports.remove(&connection.node())),
                Err(_) => {}
            },
            () = timer.tick() => {
                membership.judge_freshness();
                directions::allow_relays(&membership.cx);
            }
            changed = changes.changed() => if changed.is_err() { return },
        }

        let missing = is_any_member_missing(&membership.cx);
        let members = members(&membership.cx);
        let count = u32::try_from(members.len()).unwrap_or(u32::MAX);
        // In a large cluster, each member hears of a changed extent less often. Under load, the
        // reports would otherwise grow with the square of the cluster's size.
        let report_pause = POLL_INTERVAL * count.max(FEW_PEERS) / FEW_PEERS;
        for connection in members {
            let node = connection.node();
            let extent = membership.extent_for(node);
            let is_due = last_reports.get(&node).is_none_or(|last| {
                last.connection != connection.stable_id()
                    || (last.extent != extent && last.at.elapsed() >= report_pause)
                    || (missing && last.at.elapsed() >= ASK_INTERVAL)
            });
            if is_due {
                let id = connection.stable_id();
                last_reports
                    .insert(node, LastReport { connection: id, extent, at: Instant::now() });
                asked.spawn(async move {
                    (send_report(&connection, extent, ANSWER_TIMEOUT).await, connection)
                });
            }
        }
    }
}

/// Reports this node's extent to all members once more, before the node stops.
pub(crate) async fn send_final_contact(membership: &ClusterMembership) {
    let mut asked = JoinSet::new();
    for connection in members(&membership.cx) {
        let extent = membership.extent_for(connection.node());
        asked.spawn(async move { send_report(&connection, extent, FAREWELL_TIMEOUT).await });
    }
    asked.join_all().await;
}

/// One connection to each member.
fn members(cx: &NodeContext) -> Vec<Arc<Connection>> {
    let mut members: BTreeMap<NodeId, Arc<Connection>> = BTreeMap::new();
    for connection in cx.pool.up() {
        let node = connection.node();
        if node != cx.node && node != NodeId(0) {
            members.entry(node).or_insert(connection);
        }
    }
    members.into_values().collect()
}

/// Whether another member is not connected or refuses this node as its leader, or this node does
/// not know the members yet.
fn is_any_member_missing(cx: &NodeContext) -> bool {
    let has_no_map = cx.meta.map().node(cx.node).is_none();
    let is_missed =
        |peer: &PeerHandle| peer.connection().is_none() || cx.links.is_refused_by(peer.node());
    has_no_map || cx.pool.peers().iter().any(is_missed)
}

async fn send_report(
    connection: &Connection,
    extent: Extent,
    timeout: Duration,
) -> Option<Contacted> {
    let deadline = Instant::now() + timeout;
    let answer = connection.request(&Contact { extent }, Bytes::new(), deadline).await;
    answer.ok().map(|(answer, _)| answer)
}

/// Takes the addresses of missing members from an answer, and records what its sender reaches and
/// what it remembers of this directory.
fn handle_answer(membership: &ClusterMembership, connection: &Connection, answer: &Contacted) {
    let member = connection.node();
    for place in answer.places.iter().filter(|place| place.node != membership.cx.node) {
        if let Some(peer) =
            membership.cx.pool.peer(place.node).filter(|peer| peer.connection().is_none())
        {
            peer.add_addr(&place.addr);
        }
    }
    membership.cx.links.note_reach(member, answer.places.iter().map(|place| place.node).collect());
    membership.record_opinion(member, connection.identity().name(), answer);
}

impl ClusterMembership {
    /// Answers a member's `Contact` message.
    pub(crate) fn contact(&self, peer: &Peer, contact: Contact) -> Contacted {
        if let Some(handle) = self.cx.pool.peer(peer.node) {
            addresses::add_peer_addresses(&handle, peer);
        }
        let is_member = self.cx.routing.current().map.node(peer.node).is_some();
        let known =
            if is_member { self.freshness.remember(peer.node, contact.extent) } else { None };

        // Report only the addresses at which this node is connected now.
        let place = |peer: &PeerHandle| {
            peer.connection()?;
            Some(Place { node: peer.node(), addr: peer.addr() })
        };
        let others = self.cx.pool.peers();
        let others = others.iter().filter(|other| other.node() != peer.node);
        Contacted {
            known,
            next_shard: ShardId(self.cx.routing.current().map.next.shard),
            places: others.filter_map(place).collect(),
        }
    }
}
