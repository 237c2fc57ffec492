//! Remembers how nodes have answered, and rations the requests that finding out costs. It has no clock and no tasks.
//!
//! Invariants: only a probe improves a rank, and by one step at a time. A node is slow or stalled only in comparison with the
//! others, so a fault that all nodes share, or that is the client's own, changes no rank. Hedges and probes are each earned
//! by ordinary requests, apart from one in [`UNEARNED_EVERY`].

use std::{cmp::Reverse, collections::BTreeMap, time::Duration};

use quorate_protocol::{id::NodeId, message::Vitals};
use quorate_transport::usage::NodeTraffic;
use tokio::time::Instant;

/// The ordinary requests that earn one hedge, and one probe.
const PRICE: i32 = 100;
/// The hedges, and the probes, that a new client has.
const AT_FIRST: i32 = 4;
/// The most that a client can save up, or owe.
const MOST_SAVED: i32 = 16;
/// A client whose callers all wait earns nothing, and must still find a sick node. On a slow link, the round trips count.
const UNEARNED_EVERY: Duration = Duration::from_secs(5);
const UNEARNED_ROUND_TRIPS: u32 = 100;
/// The first and the longest pause between the probes of a node that has lost its rank.
const FIRST_PAUSE: Duration = Duration::from_secs(5);
const LONGEST_PAUSE: Duration = Duration::from_secs(60);
/// A node is worse than the others if it takes this many times as long as they do, and [`MARGIN`] more.
const FACTOR: u32 = 3;
const MARGIN: Duration = Duration::from_millis(150);
/// The margin of a probe that has waited behind a trickle: at least most of a packet, which arrived at less than 4 Mbit/s. A sender
/// keeps only a few packets in the queue of a narrow link, so a page can take seconds while each probe is within [`MARGIN`].
const TRICKLE_MARGIN: Duration = Duration::from_millis(30);
const TRICKLE_BYTES: u128 = 800;
const TRICKLE_BYTES_PER_MS: u128 = 500;
/// A link is lossy if it loses this many packets more for each megabyte, and at least [`LEAST_LOST`]. Most probes pass such a link,
/// while a page crawls.
const LOSS_MARGIN: u64 = 30;
const LEAST_LOST: u64 = 3;
const MEGABYTE: u64 = 1_000_000;

/// The order in which nodes are asked.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Rank {
    Well,
    /// The node was overtaken, has missed a deadline, has had a stale map, or is recovering.
    Doubted,
    /// A probe has shown that its syncs are slow, or that its map lags. Its reads still advance.
    Slow,
    /// A probe has shown that its disk or its link holds up answers.
    Stalled,
    Down,
}

/// What a probe has found.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Finding {
    pub(super) took: Duration,
    /// The bytes of downloads that the connection has received meanwhile.
    pub(super) downloaded: u64,
    pub(super) losses: Losses,
    pub(super) vitals: Vitals,
}

/// The packets that a connection has lost, and the bytes that it has carried meanwhile.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Losses {
    packets: u64,
    bytes: u64,
}

impl Losses {
    fn rate(self) -> u64 {
        self.packets * MEGABYTE / self.bytes.max(1)
    }
}

impl Finding {
    /// The rank of this node among nodes that are like `usual`.
    pub(super) fn rank(&self, usual: &Self) -> Rank {
        let exceeds = |ms: fn(&Vitals) -> u32| {
            let [own, usual] = [self, usual].map(|it| Duration::from_millis(ms(&it.vitals).into()));
            own > tolerated(usual)
        };
        let trickle = TRICKLE_BYTES..self.took.as_millis() * TRICKLE_BYTES_PER_MS;
        let margin =
            if trickle.contains(&u128::from(self.downloaded)) { TRICKLE_MARGIN } else { MARGIN };
        let is_late = self.took > usual.took * FACTOR + margin;
        // If the other nodes are slow to answer, the losses may be those of the client's own full link.
        let is_lossy = self.losses.packets >= LEAST_LOST
            && self.losses.rate() > usual.losses.rate() * u64::from(FACTOR) + LOSS_MARGIN
            && usual.took < TRICKLE_MARGIN;
        if self.vitals.is_withdrawn || is_late || is_lossy || exceeds(|it| it.blocked_read_ms) {
            Rank::Stalled
        } else if exceeds(|it| it.sync_ms) || self.vitals.meta_index < usual.vitals.meta_index {
            Rank::Slow
        } else {
            Rank::Well
        }
    }

    /// The median of each figure. `asked` also counts the nodes that have not answered, which are the slowest.
    pub(super) fn usual(found: &[(NodeId, Self)], asked: usize) -> Option<Self> {
        let all = || found.iter().map(|(_, finding)| finding);
        let vitals = Vitals {
            meta_index: median(all().map(|it| Reverse(it.vitals.meta_index)), asked)?.0,
            sync_ms: median(all().map(|it| it.vitals.sync_ms), asked)?,
            blocked_read_ms: median(all().map(|it| it.vitals.blocked_read_ms), asked)?,
            ..Vitals::default()
        };
        let losses =
            Losses { packets: median(all().map(|it| it.losses.rate()), asked)?, bytes: MEGABYTE };
        Some(Self { took: median(all().map(|it| it.took), asked)?, downloaded: 0, losses, vitals })
    }
}

/// The longest time that is no cause for suspicion, if other nodes take `usual`.
pub(super) fn tolerated(usual: Duration) -> Duration {
    usual * FACTOR + MARGIN
}

/// The lower median of `count` values, of which the lowest are given.
pub(super) fn median<T: Ord>(lowest: impl Iterator<Item = T>, count: usize) -> Option<T> {
    let mut values = Vec::from_iter(lowest);
    values.sort_unstable();
    values.into_iter().nth(count.checked_sub(1)? / 2)
}

/// The extra requests that ordinary ones have earned, in parts of [`PRICE`].
#[derive(Debug)]
struct Savings(i32);

impl Default for Savings {
    fn default() -> Self {
        Self(AT_FIRST * PRICE)
    }
}

impl Savings {
    fn add(&mut self, amount: i32) {
        self.0 = (self.0 + amount).clamp(-MOST_SAVED * PRICE, MOST_SAVED * PRICE);
    }

    /// Whether one more request may be made, if the last one was made at `last`.
    fn allow(&self, last: Option<Instant>, round_trip: Duration, now: Instant) -> bool {
        let pause = (round_trip * UNEARNED_ROUND_TRIPS).clamp(UNEARNED_EVERY, 2 * LONGEST_PAUSE);
        self.0 >= PRICE || last.is_none_or(|at| now - at >= pause)
    }
}

#[derive(Debug)]
struct Demotion {
    rank: Rank,
    /// The pause before the next probe, and when it has begun.
    pause: Duration,
    since: Instant,
}

/// What remains of the comparisons of a node with the others.
#[derive(Debug, Default)]
struct Comparison {
    /// The connection over which the last one was made.
    connection: u64,
    /// When one has last found the node stalled in the middle of a download, which shows a narrow link.
    narrow: Option<Instant>,
}

/// What a client knows of the nodes, apart from their connections.
#[derive(Debug, Default)]
pub(super) struct Ranking {
    demoted: BTreeMap<NodeId, Demotion>,
    /// When each node was last probed, and when a request to it was last hedged.
    probed: BTreeMap<NodeId, Instant>,
    hedged: BTreeMap<NodeId, Instant>,
    comparisons: BTreeMap<NodeId, Comparison>,
    /// The counters of each connection from which its losses count.
    counted_from: BTreeMap<NodeId, NodeTraffic>,
    probes: Savings,
    hedges: Savings,
    /// The nodes that wait for a probe.
    pub(super) wanted: Vec<NodeId>,
    /// The usual time of the last probes. Unlike QUIC's estimate, it includes the queue that a download fills.
    pub(super) round_trip: Duration,
}

impl Ranking {
    pub(super) fn rank(&self, node: NodeId) -> Rank {
        self.demoted.get(&node).map_or(Rank::Well, |it| it.rank)
    }

    /// Counts an ordinary request, and wants the probes that are due. An idle client therefore probes nothing.
    pub(super) fn requested(&mut self, now: Instant) {
        self.probes.add(1);
        self.hedges.add(1);
        for (node, demotion) in &mut self.demoted {
            if now - demotion.since >= demotion.pause {
                (demotion.since, demotion.pause) = (now, LONGEST_PAUSE.min(demotion.pause * 2));
                self.wanted.push(*node);
            }
        }
    }

    /// The nodes that were recently found slow or stalled, each with the connection that has shown it. A report must cause no
    /// probe, because a narrow link looks well while it is idle, and its node would regain its rank.
    pub(super) fn sick(&self, now: Instant) -> Vec<(NodeId, u64)> {
        let is_sick = |it: &Demotion| it.rank >= Rank::Slow && now - it.since < 2 * LONGEST_PAUSE;
        let all = self.comparisons.iter().map(|(node, it)| (*node, it.connection));
        all.filter(|(node, _)| self.demoted.get(node).is_some_and(is_sick)).collect()
    }

    /// Wants a probe of a node that keeps a caller waiting, unless it had one within `gap` or none is allowed.
    pub(super) fn suspect(&mut self, node: NodeId, gap: Duration, now: Instant) {
        let last = self.probed.get(&node).copied();
        if last.is_none_or(|at| now - at >= gap) && self.probes.allow(last, self.round_trip, now) {
            self.probed.insert(node, now);
            self.wanted.push(node);
        }
    }

    /// Counts a probe, or a request that was repeated because of one. Wrong findings so make probes rarer.
    pub(super) fn spend_probe(&mut self) {
        self.probes.add(-PRICE);
    }

    /// Counts a hedge of a request to this node, if one is allowed.
    pub(super) fn try_hedge(&mut self, node: NodeId, now: Instant) -> bool {
        let is_allowed = self.hedges.allow(self.hedged.get(&node).copied(), self.round_trip, now);
        if is_allowed {
            self.hedges.add(-PRICE);
            self.hedged.insert(node, now);
        }
        is_allowed
    }

    /// Gives a node this rank, if its present one is better.
    pub(super) fn demote(&mut self, node: NodeId, rank: Rank, now: Instant) {
        if rank > self.rank(node) {
            self.demoted.insert(node, Demotion { rank, pause: FIRST_PAUSE, since: now });
        }
    }

    /// Records a comparison over a connection, with the rank that it has found and the bytes that were downloaded meanwhile.
    pub(super) fn compared(
        &mut self,
        (node, connection): (NodeId, u64),
        (rank, downloaded): (Rank, u64),
        now: Instant,
    ) {
        let comparison = self.comparisons.entry(node).or_default();
        comparison.connection = connection;
        if rank == Rank::Stalled && u128::from(downloaded) >= TRICKLE_BYTES {
            comparison.narrow = Some(now);
        }
    }

    /// Records a probe, and improves the rank of a node that it has found better. A sick node is doubted until the next probe.
    /// One with a narrow link is doubted for longer, because such a link passes every probe while it is idle.
    pub(super) fn promote(&mut self, node: NodeId, found: Rank, now: Instant) {
        let rank = self.rank(node);
        if found == Rank::Well {
            self.probed.insert(node, now);
        }
        let narrow = self.comparisons.get(&node).and_then(|it| it.narrow);
        let is_narrow = narrow.is_some_and(|at| now - at < LONGEST_PAUSE);
        let found = if is_narrow { found.max(Rank::Doubted) } else { found };
        if found < rank {
            self.demoted.remove(&node);
            if rank > Rank::Doubted {
                self.demote(node, found.max(Rank::Doubted), now);
            }
        }
    }

    /// The recent losses of a connection with these counters.
    pub(super) fn losses(&self, now: &NodeTraffic) -> Losses {
        let from = self.counted_from.get(&now.node).filter(|it| it.connection == now.connection);
        let since =
            |count: fn(&NodeTraffic) -> u64| count(now).saturating_sub(from.map_or(0, count));
        Losses {
            packets: since(|it| it.lost_packets),
            bytes: since(|it| it.sent_bytes + it.received_bytes),
        }
    }

    /// Forgets losses that a probe has judged, unless they are still too few to tell.
    pub(super) fn forget_losses(&mut self, now: NodeTraffic) {
        if self.rank(now.node) == Rank::Stalled || self.losses(&now).bytes > MEGABYTE / 4 {
            self.counted_from.insert(now.node, now);
        }
    }

    /// Forgets the nodes that have left the cluster.
    pub(super) fn retain(&mut self, members: &[NodeId]) {
        self.demoted.retain(|node, _| members.contains(node));
        self.probed.retain(|node, _| members.contains(node));
        self.counted_from.retain(|node, _| members.contains(node));
        self.hedged.retain(|node, _| members.contains(node));
        self.comparisons.retain(|node, _| members.contains(node));
    }
}

#[cfg(test)]
mod tests;
