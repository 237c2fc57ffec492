//! Detects gray failures: members that are connected but slow or hung. Work between the other
//! members then does not wait for them.
//!
//! Invariants: peers are probed only while some caller asks about their health, and no request
//! waits for a probe. A peer counts as healthy until recent probes show otherwise. It counts as
//! slow only in comparison with a peer that is fast, so this node's own overload or narrow link
//! makes no peer look sick.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex},
    time::Duration,
};

use bytes::Bytes;
use quorate_memory::MutexExt;
use quorate_protocol::{
    id::NodeId,
    message::{ReadVitals, Vitals},
};
use quorate_transport::connection::Connection;
use tokio::time::{Instant, sleep};

use super::NodeContext;

/// The shortest pause between two probes of a peer.
const PROBE_INTERVAL: Duration = Duration::from_millis(400);
const PROBE_TIMEOUT: Duration = Duration::from_secs(10);
/// An answer that is older than this is discarded.
const MAX_ANSWER_AGE: Duration = Duration::from_secs(3);
/// A peer is slow if its answers take this long, and this many times as long as those of another
/// peer.
const SLOW_ANSWER: Duration = Duration::from_millis(500);
const SLOW_FACTOR: u32 = 8;
/// A peer is slow, or hung, if one of its reads has been blocked for this long. Both limits are
/// longer than a read may wait for a map.
const SLOW_READ_MS: u32 = 2_500;
const HUNG_READ_MS: u32 = 10_000;

/// The condition of a connected member, from best to worst.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum PeerCondition {
    Well,
    /// Its link or its disk is much slower than that of another member, but its requests may still
    /// complete.
    Slow,
    /// It has stopped storing data, but may still provide its rows.
    Withdrawn,
    /// Its reads hang.
    Hung,
}

/// The latest probes of all peers.
#[derive(Clone, Default)]
pub(crate) struct PeerHealth(Arc<Mutex<BTreeMap<NodeId, PeerProbes>>>);

/// The probes over one connection.
#[derive(Default)]
struct PeerProbes {
    connection: u64,
    open_since: Option<Instant>,
    ended: Option<Instant>,
    /// How long the last probe took, and the one before it.
    last_durations: [Duration; 2],
    vitals: Vitals,
}

impl PeerProbes {
    /// The duration of the last probe, or of the running one if that is longer.
    fn latest(&self) -> Duration {
        self.open_since
            .map_or(self.last_durations[0], |since| since.elapsed().max(self.last_durations[0]))
    }

    /// An estimate of the peer's response time. A single slow probe counts for less than two in a
    /// row, because its packet may have been lost.
    fn delay(&self) -> Duration {
        self.last_durations[0].min(self.last_durations[1]).max(self.latest() / 3)
    }

    /// Whether this peer is late or has a blocked read, while `other` has answered and is not
    /// blocked.
    fn is_slower_than(&self, other: &Self) -> bool {
        let is_blocked = |probes: &Self| probes.vitals.blocked_read_ms >= SLOW_READ_MS;
        let is_late = self.delay() >= SLOW_ANSWER.max(other.latest() * SLOW_FACTOR);
        other.ended.is_some() && !is_blocked(other) && (is_late || is_blocked(self))
    }

    fn is_idle_for(&self, time: Duration) -> bool {
        self.open_since.is_none() && self.ended.is_none_or(|ended| ended.elapsed() >= time)
    }
}

impl NodeContext {
    /// The condition of a member, as far as it is known. The call also starts the probes that are
    /// due, so callers poll it.
    pub(crate) fn condition_of(&self, node: NodeId) -> PeerCondition {
        let mut all = self.peer_health.0.locked();
        self.probe_peers(&mut all);
        match all.get(&node) {
            Some(peer) if peer.vitals.blocked_read_ms >= HUNG_READ_MS => PeerCondition::Hung,
            Some(peer) if peer.vitals.is_withdrawn => PeerCondition::Withdrawn,
            Some(peer) if all.values().any(|other| peer.is_slower_than(other)) => {
                PeerCondition::Slow
            }
            _ => PeerCondition::Well,
        }
    }

    /// Probes the members and gives them time to answer. Without this, a caller that asks only once
    /// in a while would find them all well.
    pub(crate) async fn refresh_conditions(&self) {
        self.probe_peers(&mut self.peer_health.0.locked());
        sleep(PROBE_INTERVAL).await;
    }

    /// Whether a member is connected, but known to be slow, withdrawn or hung.
    pub(crate) fn is_sick(&self, node: NodeId) -> bool {
        self.condition_of(node) > PeerCondition::Well
    }

    /// Waits for a member's answer. Gives up, and returns `None`, once the member is in `condition`
    /// or worse.
    pub(crate) async fn unless_peer_is<T>(
        &self,
        condition: PeerCondition,
        node: NodeId,
        answer: impl Future<Output = T>,
    ) -> Option<T> {
        let given_up = async {
            sleep(PROBE_INTERVAL).await;
            while self.condition_of(node) < condition {
                sleep(PROBE_INTERVAL).await;
            }
        };
        tokio::select! {
            biased;
            answer = answer => Some(answer),
            () = given_up => None,
        }
    }

    /// Discards outdated probes, and starts those that are due.
    fn probe_peers(&self, all: &mut BTreeMap<NodeId, PeerProbes>) {
        all.retain(|node, probes| {
            let is_same = |connection: Arc<Connection>| connection.stable_id() == probes.connection;
            self.connection(*node).is_some_and(is_same) && !probes.is_idle_for(MAX_ANSWER_AGE)
        });
        for connection in self.pool.peers().iter().filter_map(|peer| peer.connection()) {
            let probes = all.entry(connection.node()).or_default();
            if probes.is_idle_for(PROBE_INTERVAL) {
                probes.connection = connection.stable_id();
                probes.open_since = Some(Instant::now());
                self.spawn(probe(self.peer_health.clone(), connection));
            }
        }
    }

    /// The vitals of a member, unless it is down or does not answer in time.
    pub(crate) async fn read_vitals(&self, node: NodeId, deadline: Instant) -> Option<Vitals> {
        vitals_over(&*self.connection(node)?, deadline).await
    }
}

async fn probe(health: PeerHealth, connection: Arc<Connection>) {
    let begun = Instant::now();
    let vitals = vitals_over(&connection, begun + PROBE_TIMEOUT).await.unwrap_or_default();
    if let Some(probes) = health.0.locked().get_mut(&connection.node())
        && probes.connection == connection.stable_id()
    {
        probes.open_since = None;
        probes.ended = Some(Instant::now());
        probes.last_durations = [begun.elapsed(), probes.last_durations[0]];
        probes.vitals = vitals;
    }
}

/// Reads a member's vitals.
async fn vitals_over(connection: &Connection, deadline: Instant) -> Option<Vitals> {
    Some(connection.request(&ReadVitals {}, Bytes::new(), deadline).await.ok()?.0)
}
