//! Health probes. When an answer is late, a probe asks the node for its *vitals* (disk latencies
//! and map index), to distinguish a busy node from a stuck one.
//!
//! Invariants: probes run in the client's own task, and all callers share them. A node is ranked as
//! slow or stalled only after two bad probes in a row. The second probe compares it with all other
//! nodes. [`super::ranking`] has the rules.

use std::{
    collections::BTreeSet,
    sync::{Arc, Mutex},
    time::Duration,
};

use bytes::Bytes;
use futures_util::{StreamExt, stream::FuturesUnordered};
use quorate_memory::MutexExt;
use quorate_protocol::{
    code::Code,
    id::{MetaIndex, NodeId},
    message::{ReadVitals, Vitals},
};
use quorate_transport::{connection::Connection, pool::PeerHandle, usage::NodeTraffic};
use tokio::{
    sync::Notify,
    time::{Instant, sleep, timeout_at},
};

use super::{
    ClientCore,
    ranking::{HealthRank, HealthRanking, ProbeFinding, max_healthy_latency, median},
};

/// An answer is late after this many round trips, and after [`MIN_PATIENCE`] at the earliest.
const ROUND_TRIPS: u32 = 4;
const MIN_PATIENCE: Duration = Duration::from_millis(200);
/// A healthy Raft follower receives a new map within this time.
const FOLLOWER_LAG: Duration = Duration::from_millis(300);
/// How long a comparison of all nodes waits for half of them to answer.
const COMPARISON_TIMEOUT: Duration = Duration::from_secs(10);

/// The ranking of the nodes by health, and the notifications between callers and the task that
/// probes the nodes.
#[derive(Default)]
pub(super) struct HealthProber {
    ranking: Mutex<HealthRanking>,
    probe_requested: Notify,
    /// Wakes all waiting callers when a rank has changed.
    pub(super) changed: Notify,
}

impl HealthProber {
    pub(super) fn with<T>(&self, act: impl FnOnce(&mut HealthRanking) -> T) -> T {
        let mut ranking = self.ranking.locked();
        let result = act(&mut ranking);
        if !ranking.wanted.is_empty() {
            self.probe_requested.notify_one();
        }
        result
    }
}

impl ClientCore {
    /// The time after which an answer is late.
    pub(crate) fn patience(&self) -> Duration {
        MIN_PATIENCE.max(self.round_trip() * ROUND_TRIPS)
    }

    fn round_trip(&self) -> Duration {
        let up = self.pool.up();
        median(up.iter().map(|connection| connection.rtt()), up.len()).unwrap_or_default()
    }

    /// Counts an ordinary request to a node.
    pub(crate) fn note_request(&self) {
        metrics::counter!("quorate_client_requests_total").increment(1);
        self.probes.with(|ranking| ranking.requested(Instant::now()));
    }

    /// Counts a read that goes to another node, because a probe has found the first one stalled.
    pub(crate) fn note_detour(&self) {
        metrics::counter!("quorate_client_hedges_total").increment(1);
        self.probes.with(HealthRanking::spend_probe);
    }

    /// Lowers the node's rank to `Doubted` if this error code shows that it lags.
    pub(crate) fn note_failure(&self, node: NodeId, code: Code) {
        if matches!(code, Code::DeadlineExceeded | Code::StaleMeta) {
            self.doubt(node);
        }
    }

    /// Lowers the node's rank to `Doubted`, so that healthy nodes are asked first, until a probe
    /// finds it healthy.
    pub(crate) fn doubt(&self, node: NodeId) {
        self.rerank(node, |ranking| ranking.demote(node, HealthRank::Doubted, Instant::now()));
    }

    /// Requests a probe of a node whose answer is late, unless the node was probed just now.
    pub(crate) fn suspect(&self, node: NodeId) {
        let gap = self.patience();
        self.probes.with(|ranking| ranking.suspect(node, gap, Instant::now()));
    }

    /// Returns the nodes that probes have found slow or stalled. Leaves out nodes that have
    /// disconnected or reconnected since, because the finding no longer applies to them.
    pub(crate) fn slow_nodes(&self) -> Vec<NodeId> {
        let mut sick = self.probes.with(|ranking| ranking.slow_or_stalled(Instant::now()));
        sick.retain(|(node, id)| {
            self.connection(*node).is_some_and(|connection| connection.stable_id() == *id)
        });
        sick.into_iter().map(|(node, _)| node).collect()
    }

    /// Waits until the node is ranked as stalled, and healthier nodes could answer in its place.
    /// Run this concurrently with a request to the node. `replacement` returns the worst rank among
    /// the nodes that would take over.
    pub(crate) async fn stalled(&self, node: NodeId, replacement: impl Fn() -> HealthRank) {
        let begun = Instant::now();
        let mut check_at = begun + MIN_PATIENCE;
        loop {
            let changed = self.probes.changed.notified();
            if self.rank(node) == HealthRank::Stalled && replacement() < HealthRank::Stalled {
                return;
            }
            if timeout_at(check_at, changed).await.is_err() {
                // Request a probe even if the nodes that could replace this one are stalled too. If
                // the probe finds this node unhealthy, all nodes are probed next, which shows
                // whether the replacements have recovered.
                if begun.elapsed() >= self.patience() && replacement() < HealthRank::Down {
                    self.suspect(node);
                }
                check_at = next_check(begun);
            }
        }
    }

    /// Waits until the node's rank gets worse.
    pub(crate) async fn demoted(&self, node: NodeId) {
        let mut best = HealthRank::Down;
        loop {
            let changed = self.probes.changed.notified();
            let rank = self.probes.with(|ranking| ranking.rank(node));
            if rank > best {
                return;
            }
            best = rank;
            changed.await;
        }
    }

    /// Probes the nodes whose answers are late, and the demoted nodes that may have recovered.
    /// Never returns.
    pub(crate) async fn keep_probing(&self) {
        let mut running = FuturesUnordered::new();
        let mut nodes = BTreeSet::new();
        loop {
            tokio::select! {
                biased;
                Some(node) = running.next() => drop(nodes.remove(&node)),
                () = self.probes.probe_requested.notified() => {}
            }

            let members: Vec<_> = self.pool.peers().iter().map(PeerHandle::node).collect();
            let wanted = self.probes.with(|ranking| {
                if !members.is_empty() {
                    ranking.retain(&members);
                }
                std::mem::take(&mut ranking.wanted)
            });

            for node in wanted {
                if nodes.insert(node) {
                    running.push(async move {
                        self.probe_node(node).await;
                        if let Some(traffic) =
                            self.connection(node).map(|connection| connection.traffic())
                        {
                            self.probes.with(|ranking| ranking.forget_losses(traffic));
                        }
                        node
                    });
                }
            }
        }
    }

    /// Probes one node, and compares it with the others if it does not look healthy.
    async fn probe_node(&self, node: NodeId) {
        let up = self.ranked();
        let Some(connection) = up.iter().find(|connection| connection.node() == node) else {
            return;
        };
        let usual = ProbeFinding { took: self.round_trip(), ..ProbeFinding::default() };
        let mut index = self.topology.map().index;
        let before = connection.traffic();
        match self.probe(connection, before, Instant::now() + max_healthy_latency(usual.took)).await
        {
            Some((_, finding)) if finding.rank(&usual) == HealthRank::Well => {
                self.probes.with(|ranking| ranking.round_trip = finding.took);
                if finding.vitals.meta_index >= index {
                    self.probes.with(|ranking| ranking.record_healthy(node, Instant::now()));
                    return self.promote(node, HealthRank::Well);
                }
                sleep(FOLLOWER_LAG + usual.took).await;
            }
            // The node has had no time to catch up with the newest map, so the comparison ignores
            // map indexes.
            _ => index = MetaIndex(0),
        }
        self.compare(node, before, &up, index).await;
    }

    /// Probes all nodes at once, and ranks them against the median. Any node's rank can improve,
    /// but only the rank of `suspect` can get worse. No node is penalised for lacking a map newer
    /// than `index`.
    ///
    /// `before` has the traffic counters of the suspect's connection from before its first probe.
    /// Its downloaded bytes are counted from there, because few packets arrive during a single
    /// probe.
    async fn compare(
        &self,
        suspect: NodeId,
        before: NodeTraffic,
        up: &[Arc<Connection>],
        index: MetaIndex,
    ) {
        let begun = Instant::now();
        let mut probes = FuturesUnordered::new();
        for connection in up {
            let before = if connection.node() == suspect { before } else { connection.traffic() };
            probes.push(self.probe(connection, before, begun + COMPARISON_TIMEOUT));
        }

        let mut found = Vec::new();
        let mut end = begun + COMPARISON_TIMEOUT;
        while let Ok(Some(answer)) = timeout_at(end, probes.next()).await {
            found.extend(answer);
            end = ProbeFinding::usual(&found, up.len())
                .map_or(end, |usual| begun + max_healthy_latency(usual.took));
        }

        let Some(mut usual) = ProbeFinding::usual(&found, up.len()) else { return };
        usual.vitals.meta_index = index.min(usual.vitals.meta_index);
        self.probes.with(|ranking| ranking.round_trip = usual.took);
        let own = found.iter().find(|(node, _)| *node == suspect);
        let rank = own.map_or(HealthRank::Stalled, |(_, finding)| finding.rank(&usual));
        for (node, finding) in &found {
            // Postpone this node's next probe only if the suspected node has turned out healthy
            // too. While one node is unhealthy, the client must notice quickly if a second one
            // stalls.
            if rank == HealthRank::Well && finding.rank(&usual) == HealthRank::Well {
                self.probes.with(|ranking| ranking.record_healthy(*node, Instant::now()));
            }
            self.promote(*node, finding.rank(&usual));
        }

        if let Some(connection) = up.iter().find(|connection| connection.node() == suspect) {
            let bytes = downloaded(&before, &connection.traffic());
            self.probes.with(|ranking| {
                ranking.compared(suspect, before.connection, rank, bytes, Instant::now())
            });
        }
        self.rerank(suspect, |ranking| ranking.demote(suspect, rank, Instant::now()));
    }

    fn promote(&self, node: NodeId, rank: HealthRank) {
        self.rerank(node, |ranking| ranking.promote(node, rank, Instant::now()));
    }

    fn rerank(&self, node: NodeId, change: impl FnOnce(&mut HealthRanking)) {
        let (before, rank) = self.probes.with(|ranking| {
            let before = ranking.rank(node);
            change(ranking);
            (before, ranking.rank(node))
        });
        if rank == before {
            return;
        }
        self.probes.changed.notify_waiters();
        let name = self.name_of(node);
        if before < HealthRank::Slow && rank >= HealthRank::Slow {
            metrics::counter!("quorate_client_sick_nodes_total").increment(1);
            tracing::info!("node {name} is much slower than the others, and is asked last");
        } else {
            tracing::debug!(
                ?before,
                ?rank,
                "the health of node {name} has changed, so its priority for requests has changed too"
            );
        }
    }

    async fn probe(
        &self,
        connection: &Connection,
        before: NodeTraffic,
        deadline: Instant,
    ) -> Option<(NodeId, ProbeFinding)> {
        metrics::counter!("quorate_client_probes_total").increment(1);
        self.probes.with(HealthRanking::spend_probe);
        let begun = Instant::now();
        let vitals = read_vitals(connection, deadline).await;
        let node = connection.node();
        let took = begun.elapsed();
        let traffic = connection.traffic();
        let downloaded = downloaded(&before, &traffic);
        let losses = self.probes.with(|ranking| ranking.losses(&traffic));
        tracing::trace!(%node, ?took, downloaded, ?losses, ?vitals, "probed");
        Some((node, ProbeFinding { took, downloaded, losses, ..ProbeFinding::of(&vitals?) }))
    }
}

/// Estimates the bytes downloaded between two readings of a connection's counters.
///
/// Sent bytes are subtracted, because the replies to them are not downloads. The exception is path
/// MTU discovery, which every new connection runs. It sends large packets that get only small
/// replies, so subtracting them would hide a download over a link with low bandwidth.
fn downloaded(before: &NodeTraffic, now: &NodeTraffic) -> u64 {
    let since = |count: fn(&NodeTraffic) -> u64| count(now).saturating_sub(count(before));
    let sent = if since(|traffic| traffic.mtu_probes) > 0 {
        0
    } else {
        since(|traffic| traffic.sent_bytes)
    };
    since(|traffic| traffic.received_bytes).saturating_sub(sent)
}

/// The time at which a caller that has waited since `begun` should check its node again. The
/// interval grows with the wait.
pub(super) fn next_check(begun: Instant) -> Instant {
    Instant::now() + begun.elapsed().clamp(MIN_PATIENCE, MIN_PATIENCE * 5)
}

/// Asks a node for its vitals, which are its disk latencies and its map index.
pub(super) async fn read_vitals(connection: &Connection, deadline: Instant) -> Option<Vitals> {
    let (vitals, _) = connection.request(&ReadVitals {}, Bytes::new(), deadline).await.ok()?;
    Some(vitals)
}
