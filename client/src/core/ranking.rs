//! Replica selection: ranks the nodes by how they have answered, so that the client asks healthy
//! ones first. This is outlier detection, like Cassandra's dynamic snitch. The module has no clock
//! and no tasks.
//!
//! Two kinds of extra request find an unhealthy node. A *hedged request* repeats a late call on
//! another node, as in Dean and Barroso's "The Tail at Scale". A *probe* asks a node for its disk
//! latencies and its map index. Each kind has a token bucket that ordinary requests fill, like
//! gRPC's retry budget, so that neither can amplify an overload. With an empty bucket, a node still
//! gets one such request per [`EMPTY_BUCKET_PAUSE`].
//!
//! Invariants: only a probe improves a rank, and by one step at a time. A node is slow or stalled
//! only in comparison with the others. So a fault that all nodes share, or that is the client's
//! own, changes no rank.

use std::{cmp::Reverse, collections::BTreeMap, time::Duration};

use quorate_protocol::{id::NodeId, message::Vitals};
use quorate_transport::usage::NodeTraffic;
use tokio::time::Instant;

/// The cost in tokens of one extra request (a hedge or a probe). An ordinary request adds one token
/// to each bucket.
const TOKENS_PER_EXTRA: i32 = 100;
/// The number of extra requests that each bucket of a new client allows.
const INITIAL_EXTRAS: i32 = 4;
/// The capacity of a bucket in extra requests, and also its largest debt.
const MAX_EXTRAS: i32 = 16;
/// The pause between extra requests (hedges or probes) while their token bucket is empty. Only new
/// requests add tokens, so a client whose calls are all stuck gets none. It must still be able to
/// find the unhealthy node. On a slow link, the pause is measured in round trips.
const EMPTY_BUCKET_PAUSE: Duration = Duration::from_secs(5);
const EMPTY_BUCKET_ROUND_TRIPS: u32 = 100;
/// The first and the longest pause between the probes of a demoted node.
const FIRST_PAUSE: Duration = Duration::from_secs(5);
const LONGEST_PAUSE: Duration = Duration::from_secs(60);
/// A node is an outlier if it takes this many times as long as the others, plus [`OUTLIER_MARGIN`].
const OUTLIER_FACTOR: u32 = 3;
const OUTLIER_MARGIN: Duration = Duration::from_millis(150);
/// Replaces [`OUTLIER_MARGIN`], the extra latency that a probe tolerates, if a slow download
/// arrived during the probe. A slow download is at least 800 bytes at less than 4 Mbit/s. On a link
/// with low bandwidth, QUIC queues only a few packets, so probes stay fast even though a large
/// answer takes seconds.
const NARROW_LINK_MARGIN: Duration = Duration::from_millis(30);
const MIN_DOWNLOAD_BYTES: u128 = 800;
const NARROW_LINK_BYTES_PER_MS: u128 = 500;
/// A link is lossy if its lost packets per megabyte exceed the tolerated rate by this much, and it
/// has lost at least [`MIN_LOST_PACKETS`]. Most probes get through such a link, although large
/// answers are very slow.
const LOSS_MARGIN: u64 = 30;
const MIN_LOST_PACKETS: u64 = 3;
const MEGABYTE: u64 = 1_000_000;
/// Even on a disk like the others, a request may wait behind this many requests of reads.
const USUAL_QUEUE: u32 = 16;
const MAX_USUAL_WAIT_MS: u32 = 2_000;
/// A small sync makes about this many requests in turn, each of which may wait like that.
const REQUESTS_PER_SYNC: u32 = 4;

/// The health of a node as this client sees it. Nodes are asked in this order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum HealthRank {
    Well,
    /// The node was slower than a hedged request, has missed a deadline, has had a stale map, or is
    /// recovering.
    Doubted,
    /// A probe has shown that the node's disk syncs are slow, or that its map lags. Its reads still
    /// make progress.
    Slow,
    /// A probe has shown that the node's disk or link delays its answers.
    Stalled,
    Down,
}

/// The result of one probe.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct ProbeFinding {
    pub(super) took: Duration,
    /// The bytes that the connection downloaded during the probe.
    pub(super) downloaded: u64,
    pub(super) losses: PacketLosses,
    pub(super) vitals: Vitals,
}

/// The packets that a connection has lost, and the bytes that it has carried in the same period.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct PacketLosses {
    packets: u64,
    bytes: u64,
}

impl PacketLosses {
    fn rate(self) -> u64 {
        self.packets * MEGABYTE / self.bytes.max(1)
    }
}

impl ProbeFinding {
    /// Takes a node's figures without the waits that the other members' disks would cause too. A
    /// node with cold reads then does not look blocked beside idle nodes with equal disks.
    pub(super) fn of(answer: &Vitals) -> Self {
        let request_ms = answer.usual_request_ms.unwrap_or(0);
        let usual_wait_ms = request_ms.saturating_mul(USUAL_QUEUE).min(MAX_USUAL_WAIT_MS);
        let vitals = Vitals {
            sync_ms: answer.sync_ms.saturating_sub(usual_wait_ms * REQUESTS_PER_SYNC),
            blocked_read_ms: answer.blocked_read_ms.saturating_sub(usual_wait_ms),
            ..*answer
        };
        Self { vitals, ..Self::default() }
    }

    /// Ranks the probed node against `usual`, the finding for a typical node.
    pub(super) fn rank(&self, usual: &Self) -> HealthRank {
        let exceeds = |ms: fn(&Vitals) -> u32| {
            let [own, usual] =
                [self, usual].map(|finding| Duration::from_millis(ms(&finding.vitals).into()));
            own > max_healthy_latency(usual)
        };

        let slow_download = MIN_DOWNLOAD_BYTES..self.took.as_millis() * NARROW_LINK_BYTES_PER_MS;
        let margin = if slow_download.contains(&u128::from(self.downloaded)) {
            NARROW_LINK_MARGIN
        } else {
            OUTLIER_MARGIN
        };
        let is_late = self.took > usual.took * OUTLIER_FACTOR + margin;

        // Count losses only if the other nodes answer quickly. Otherwise the client's own link may
        // be congested.
        let is_lossy = self.losses.packets >= MIN_LOST_PACKETS
            && self.losses.rate() > usual.losses.rate() * u64::from(OUTLIER_FACTOR) + LOSS_MARGIN
            && usual.took < NARROW_LINK_MARGIN;

        if self.vitals.is_withdrawn
            || is_late
            || is_lossy
            || (self.vitals.has_slow_reads && !usual.vitals.has_slow_reads)
            || exceeds(|vitals| vitals.blocked_read_ms)
        {
            HealthRank::Stalled
        } else if exceeds(|vitals| vitals.sync_ms)
            || self.vitals.meta_index < usual.vitals.meta_index
        {
            HealthRank::Slow
        } else {
            HealthRank::Well
        }
    }

    /// Returns the median of each measurement. `asked` includes the nodes that have not answered,
    /// which count as the slowest.
    pub(super) fn usual(found: &[(NodeId, Self)], asked: usize) -> Option<Self> {
        let all = || found.iter().map(|(_, finding)| finding);
        let vitals = Vitals {
            meta_index: median(all().map(|finding| Reverse(finding.vitals.meta_index)), asked)?.0,
            sync_ms: median(all().map(|finding| finding.vitals.sync_ms), asked)?,
            blocked_read_ms: median(all().map(|finding| finding.vitals.blocked_read_ms), asked)?,
            has_slow_reads: median(all().map(|finding| finding.vitals.has_slow_reads), asked)?,
            ..Vitals::default()
        };
        let losses = PacketLosses {
            packets: median(all().map(|finding| finding.losses.rate()), asked)?,
            bytes: MEGABYTE,
        };
        Some(Self {
            took: median(all().map(|finding| finding.took), asked)?,
            downloaded: 0,
            losses,
            vitals,
        })
    }
}

/// The longest time that still counts as healthy if the other nodes take `usual`.
pub(super) fn max_healthy_latency(usual: Duration) -> Duration {
    usual * OUTLIER_FACTOR + OUTLIER_MARGIN
}

/// Returns the lower median of `count` values. `lowest` need only yield the smallest of them; the
/// result is `None` if it yields too few.
pub(super) fn median<T: Ord>(lowest: impl Iterator<Item = T>, count: usize) -> Option<T> {
    let mut values: Vec<T> = lowest.collect();
    values.sort_unstable();
    values.into_iter().nth(count.checked_sub(1)? / 2)
}

/// The budget for hedges or for probes, in tokens; see [`TOKENS_PER_EXTRA`].
#[derive(Debug)]
struct TokenBucket(i32);

impl Default for TokenBucket {
    fn default() -> Self {
        Self(INITIAL_EXTRAS * TOKENS_PER_EXTRA)
    }
}

impl TokenBucket {
    fn add(&mut self, amount: i32) {
        self.0 =
            (self.0 + amount).clamp(-MAX_EXTRAS * TOKENS_PER_EXTRA, MAX_EXTRAS * TOKENS_PER_EXTRA);
    }

    /// Whether one more extra request is allowed, given that the previous one was made at `last`.
    fn allow(&self, last: Option<Instant>, round_trip: Duration, now: Instant) -> bool {
        let pause =
            (round_trip * EMPTY_BUCKET_ROUND_TRIPS).clamp(EMPTY_BUCKET_PAUSE, 2 * LONGEST_PAUSE);
        self.0 >= TOKENS_PER_EXTRA || last.is_none_or(|at| now - at >= pause)
    }
}

#[derive(Debug)]
struct NodeDemotion {
    rank: HealthRank,
    /// The pause before the next probe. It began at `since`.
    pause: Duration,
    since: Instant,
}

/// The outcome of comparing a node with the other nodes.
#[derive(Debug, Default)]
struct LatencyComparison {
    /// The id of the connection over which the last comparison was made.
    connection: u64,
    /// When probes last found the node stalled while the client was downloading from it. That
    /// indicates a link with low bandwidth.
    stalled_during_download: Option<Instant>,
}

/// The client's record of each node's health, with the rate limits for probes and hedges.
#[derive(Debug, Default)]
pub(super) struct HealthRanking {
    demoted: BTreeMap<NodeId, NodeDemotion>,
    /// When each node was last probed, and when a request to it was last hedged.
    last_probed: BTreeMap<NodeId, Instant>,
    last_hedged: BTreeMap<NodeId, Instant>,
    comparisons: BTreeMap<NodeId, LatencyComparison>,
    /// For each node, the traffic counters from which its packet losses are measured.
    counted_from: BTreeMap<NodeId, NodeTraffic>,
    probes: TokenBucket,
    hedges: TokenBucket,
    /// The nodes that wait for a probe.
    pub(super) wanted: Vec<NodeId>,
    /// The median duration of the last probes. Unlike QUIC's round-trip estimate, it includes
    /// queueing behind a download.
    pub(super) round_trip: Duration,
}

impl HealthRanking {
    pub(super) fn rank(&self, node: NodeId) -> HealthRank {
        self.demoted.get(&node).map_or(HealthRank::Well, |demotion| demotion.rank)
    }

    /// Counts an ordinary request, and schedules the probes that are due. An idle client therefore
    /// sends no probes.
    pub(super) fn requested(&mut self, now: Instant) {
        self.probes.add(1);
        self.hedges.add(1);
        for (node, demotion) in &mut self.demoted {
            if now - demotion.since >= demotion.pause {
                demotion.since = now;
                demotion.pause = LONGEST_PAUSE.min(demotion.pause * 2);
                self.wanted.push(*node);
            }
        }
    }

    /// Returns the nodes that were recently found slow or stalled, each with the id of the
    /// connection that showed it. This method must not trigger a probe. A link with low bandwidth
    /// looks healthy while it is idle, so the probe would wrongly restore the node's rank.
    pub(super) fn slow_or_stalled(&self, now: Instant) -> Vec<(NodeId, u64)> {
        let is_sick = |demotion: &NodeDemotion| {
            demotion.rank >= HealthRank::Slow && now - demotion.since < 2 * LONGEST_PAUSE
        };
        let all = self.comparisons.iter().map(|(node, comparison)| (*node, comparison.connection));
        all.filter(|(node, _)| self.demoted.get(node).is_some_and(is_sick)).collect()
    }

    /// Schedules a probe of a node that keeps a caller waiting, unless it was probed within `gap`
    /// or the token bucket forbids it.
    pub(super) fn suspect(&mut self, node: NodeId, gap: Duration, now: Instant) {
        let last = self.last_probed.get(&node).copied();
        if last.is_none_or(|at| now - at >= gap) && self.probes.allow(last, self.round_trip, now) {
            self.last_probed.insert(node, now);
            self.wanted.push(node);
        }
    }

    /// Takes the cost of one probe from the token bucket that limits probes. This is also charged
    /// for a request that was repeated on another node because of a probe's result, so wrong
    /// results make probes rarer.
    pub(super) fn spend_probe(&mut self) {
        self.probes.add(-TOKENS_PER_EXTRA);
    }

    /// Returns whether a request to this node may be hedged now, and if so charges the token
    /// bucket.
    pub(super) fn try_hedge(&mut self, node: NodeId, now: Instant) -> bool {
        let is_allowed =
            self.hedges.allow(self.last_hedged.get(&node).copied(), self.round_trip, now);
        if is_allowed {
            self.hedges.add(-TOKENS_PER_EXTRA);
            self.last_hedged.insert(node, now);
        }
        is_allowed
    }

    /// Lowers the node to this rank, unless its rank is already as bad.
    pub(super) fn demote(&mut self, node: NodeId, rank: HealthRank, now: Instant) {
        if rank > self.rank(node) {
            self.demoted.insert(node, NodeDemotion { rank, pause: FIRST_PAUSE, since: now });
        }
    }

    /// Records the result of probing a node and comparing it with the others. `connection` is the
    /// id of the probed connection, and `downloaded` is the number of bytes that it downloaded
    /// meanwhile.
    pub(super) fn compared(
        &mut self,
        node: NodeId,
        connection: u64,
        rank: HealthRank,
        downloaded: u64,
        now: Instant,
    ) {
        let comparison = self.comparisons.entry(node).or_default();
        comparison.connection = connection;
        if rank == HealthRank::Stalled && u128::from(downloaded) >= MIN_DOWNLOAD_BYTES {
            comparison.stalled_during_download = Some(now);
        }
    }

    /// Records that a probe has found the node healthy, which postpones its next probe.
    pub(super) fn record_healthy(&mut self, node: NodeId, now: Instant) {
        self.last_probed.insert(node, now);
    }

    /// Improves the rank of a node after a better probe. A slow or stalled node only rises to
    /// `Doubted`, until the next probe. A node behind a link with low bandwidth stays `Doubted` for
    /// longer, because such a link passes every probe while it is idle.
    pub(super) fn promote(&mut self, node: NodeId, found: HealthRank, now: Instant) {
        let rank = self.rank(node);
        let narrow =
            self.comparisons.get(&node).and_then(|comparison| comparison.stalled_during_download);
        let is_narrow = narrow.is_some_and(|at| now - at < LONGEST_PAUSE);
        let found = if is_narrow { found.max(HealthRank::Doubted) } else { found };
        if found < rank {
            self.demoted.remove(&node);
            if rank > HealthRank::Doubted {
                self.demote(node, found.max(HealthRank::Doubted), now);
            }
        }
    }

    /// Returns a connection's recent packet losses, given its current counters.
    pub(super) fn losses(&self, now: &NodeTraffic) -> PacketLosses {
        let from =
            self.counted_from.get(&now.node).filter(|start| start.connection == now.connection);
        let since =
            |count: fn(&NodeTraffic) -> u64| count(now).saturating_sub(from.map_or(0, count));
        PacketLosses {
            packets: since(|traffic| traffic.lost_packets),
            bytes: since(|traffic| traffic.sent_bytes + traffic.received_bytes),
        }
    }

    /// Restarts the count of losses after a probe, if the node is stalled or the connection has
    /// carried enough traffic to measure its loss rate.
    pub(super) fn forget_losses(&mut self, now: NodeTraffic) {
        if self.rank(now.node) == HealthRank::Stalled || self.losses(&now).bytes > MEGABYTE / 4 {
            self.counted_from.insert(now.node, now);
        }
    }

    /// Forgets the nodes that have left the cluster.
    pub(super) fn retain(&mut self, members: &[NodeId]) {
        self.demoted.retain(|node, _| members.contains(node));
        self.last_probed.retain(|node, _| members.contains(node));
        self.counted_from.retain(|node, _| members.contains(node));
        self.last_hedged.retain(|node, _| members.contains(node));
        self.comparisons.retain(|node, _| members.contains(node));
    }
}

#[cfg(test)]
mod tests;
