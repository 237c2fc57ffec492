//! Plans a rebalance: it first spreads copies over the zones, then evens out the bytes per node,
//! and finally moves shards off nearly full disks.
//!
//! Invariants: no move puts more copies of a shard into one zone. A move for bytes goes from a
//! fuller node to an emptier one and narrows the gap between them, so a rebalance ends if the sizes
//! stay as they are. The work is linear in the shards for each pair of nodes.
//!
//! Nodes and shards are named by their positions in the `PlannedLayout`. A *pass* visits all pairs
//! of nodes with one rule, which limits the size of the next shard to move between them.

use std::cmp::Reverse;

use quorate_protocol::{id::NodeId, map::MoveReason};

use super::layout::PlannedLayout;

/// Two nodes count as even if their bytes differ by at most the mean divided by this. That is far
/// less than the promised 10 %, because the copies of a shard differ in size, and so do zones.
const TOLERANCE_DIVISOR: u64 = 33;
/// A rebalance promises that the fullest and the emptiest node differ by at most the emptiest
/// node's bytes divided by this, or by one shard.
const PROMISE_DIVISOR: u64 = 10;
/// How many passes a plan makes to narrow the remaining gaps, which zones of unequal size may
/// leave, for example. The next plan does the rest.
const MAX_NARROWING_ROUNDS: usize = 3;

/// Plans a rebalance. Returns whether the plan only refines a layout that is already as even as
/// promised.
pub(super) fn rebalance(layout: &mut PlannedLayout<'_>) -> bool {
    spread_over_zones(layout);
    let is_even = layout.planned.is_empty() && Rebalancer::new(layout).keeps_promise();
    // A move that takes a node past the mean is partly wasted, so such moves come only after all
    // others.
    Rebalancer::new(layout).pass(Rebalancer::up_to_mean);
    for _ in 0..MAX_NARROWING_ROUNDS {
        let before = layout.planned.len();
        Rebalancer::new(layout).pass(Rebalancer::narrowing);
        if layout.planned.len() == before {
            break;
        }
    }
    let before = layout.planned.len();
    Rebalancer::new(layout).pass(Rebalancer::for_room);
    is_even && layout.planned.len() == before
}

/// The emptiest node, if a rebalance leaves the nodes uneven because that node has no more free
/// space.
pub(super) fn without_room(layout: &mut PlannedLayout<'_>) -> Option<NodeId> {
    let rebalancer = Rebalancer::new(layout);
    let hosts = &rebalancer.layout.hosts;
    let emptiest = rebalancer.hosts.iter().copied().min_by_key(|host| hosts[*host].bytes)?;
    let lacks_room = rebalancer.receivable_bytes(emptiest) < rebalancer.largest_shard();
    (lacks_room && !rebalancer.keeps_promise()).then(|| hosts[emptiest].node.id)
}

fn spread_over_zones(layout: &mut PlannedLayout<'_>) {
    for planned in 0..layout.shards.len() {
        while let Some((from, to)) = better_zone(layout, planned) {
            layout.plan(planned, Some(from), Some(to), MoveReason::Balance);
        }
    }
}

/// Finds an owner that shares its zone with other owners, and a node in a zone with fewer owners
/// that could replace it.
fn better_zone(layout: &PlannedLayout<'_>, planned: usize) -> Option<(usize, usize)> {
    let crowding = |owner: &usize| layout.in_zone(planned, *owner, Some(*owner));
    let crowded = layout.shards[planned].owners.iter().copied().filter(|owner| crowding(owner) > 0);
    let from = crowded.max_by_key(|owner| (crowding(owner), layout.hosts[*owner].bytes))?;
    let limit = crowding(&from);
    let in_zone = |host: &usize| layout.in_zone(planned, *host, Some(from));
    let better = layout.candidates(planned).filter(|to| in_zone(to) < limit);
    let with_space = better.filter(|to| layout.has_room(*to, planned));
    Some((from, with_space.min_by_key(|to| (in_zone(to), layout.hosts[*to].bytes))?))
}

/// The size of the largest shard that may move from one node to another, and why it would move.
type MoveSizeLimit = (u64, MoveReason);

struct Rebalancer<'l, 'm> {
    layout: &'l mut PlannedLayout<'m>,
    /// The nodes that are not being drained.
    hosts: Vec<usize>,
    /// For each node, the shards that it owned before this pass with their sizes, largest first.
    owned: Vec<Vec<(u64, usize)>>,
    mean: u64,
}

impl<'l, 'm> Rebalancer<'l, 'm> {
    fn new(layout: &'l mut PlannedLayout<'m>) -> Self {
        let all = 0..layout.hosts.len();
        let hosts: Vec<usize> = all.filter(|host| !layout.hosts[*host].is_draining).collect();
        let mut owned = vec![Vec::new(); layout.hosts.len()];
        for (at, planned) in
            layout.shards.iter().enumerate().filter(|(_, planned)| planned.bytes > 0)
        {
            for owner in &planned.owners {
                owned[*owner].push((planned.bytes, at));
            }
        }
        for list in &mut owned {
            list.sort_by_key(|entry| Reverse(*entry));
        }

        let total: u64 = hosts.iter().map(|host| layout.hosts[*host].bytes).sum();
        let mean = total.checked_div(hosts.len() as u64).unwrap_or(0);
        Self { layout, hosts, owned, mean }
    }

    /// Whether the nodes are as even as a rebalance promises; see `PROMISE_DIVISOR`.
    fn keeps_promise(&self) -> bool {
        let bytes = || self.hosts.iter().map(|host| self.layout.hosts[*host].bytes);
        let emptiest = bytes().min().unwrap_or(0);
        let fullest = bytes().max().unwrap_or(0);
        fullest - emptiest <= self.largest_shard().max(emptiest / PROMISE_DIVISOR)
    }

    fn largest_shard(&self) -> u64 {
        self.layout.shards.iter().map(|planned| planned.bytes).max().unwrap_or(0)
    }

    /// Visits all pairs of nodes, the fullest and the emptiest first, and moves the shards that
    /// `limit` allows.
    fn pass(&mut self, limit: fn(&Self, usize, usize) -> MoveSizeLimit) {
        let mut order = self.hosts.clone();
        order.sort_by_key(|host| self.layout.hosts[*host].bytes);
        for &from in order.iter().rev() {
            for &to in order.iter().filter(|to| **to != from) {
                self.move_shards(from, to, limit);
            }
        }
    }

    /// Moves shards from one node to another, always the largest that `limit` allows, until none is
    /// left that fits.
    fn move_shards(
        &mut self,
        from: usize,
        to: usize,
        limit: fn(&Self, usize, usize) -> MoveSizeLimit,
    ) {
        let mut next = 0;
        loop {
            let (max_bytes, reason) = limit(self, from, to);
            let rest = &self.owned[from][next..];
            let too_large = rest.partition_point(|(bytes, _)| *bytes > max_bytes);
            let may_move = |(_, planned): &(u64, usize)| self.may_move(*planned, from, to);
            let Some(skipped) = rest[too_large..].iter().position(may_move) else { return };
            let (_, planned) = rest[too_large + skipped];
            next += too_large + skipped + 1;
            self.layout.plan(planned, Some(from), Some(to), reason);
        }
    }

    /// Whether `from` still owns the shard, `to` does not, and the move puts no more copies into
    /// one zone.
    fn may_move(&self, planned: usize, from: usize, to: usize) -> bool {
        let owners = &self.layout.shards[planned].owners;
        let in_zone = |host| self.layout.in_zone(planned, host, Some(from));
        owners.contains(&from) && !owners.contains(&to) && in_zone(to) <= in_zone(from)
    }

    /// By how much `from` is fuller than `to`, or 0 if they count as even.
    fn gap(&self, from: usize, to: usize) -> u64 {
        let gap = self.layout.hosts[from].bytes.saturating_sub(self.layout.hosts[to].bytes);
        if gap > self.mean / TOLERANCE_DIVISOR { gap } else { 0 }
    }

    /// The bytes that a node may receive in a rebalance. It keeps twice its reserve free, or it
    /// would soon have to give the shards away again.
    fn receivable_bytes(&self, host: usize) -> u64 {
        let host = &self.layout.hosts[host];
        host.room.saturating_sub(host.reserved_bytes).saturating_sub(1)
    }

    /// The rule of the first pass: a move takes neither node past the mean.
    fn up_to_mean(&self, from: usize, to: usize) -> MoveSizeLimit {
        let above = self.layout.hosts[from].bytes.saturating_sub(self.mean);
        let below = self.mean.saturating_sub(self.layout.hosts[to].bytes);
        (
            above.min(below).min(self.gap(from, to)).min(self.receivable_bytes(to)),
            MoveReason::Balance,
        )
    }

    /// Once the nodes differ by no more than one shard, a move must not reverse their order.
    fn narrowing(&self, from: usize, to: usize) -> MoveSizeLimit {
        let largest = self.owned[from].first().map_or(0, |(bytes, _)| *bytes);
        let gap = self.gap(from, to);
        let max_bytes = if gap > largest { largest } else { gap / 2 };
        (max_bytes.min(self.receivable_bytes(to)), MoveReason::Balance)
    }

    /// The rule of the last pass: a node that is short of its reserve gives away whatever fits on
    /// the other.
    fn for_room(&self, from: usize, to: usize) -> MoveSizeLimit {
        let host = &self.layout.hosts[from];
        let is_full = host.free_bytes_after().is_some_and(|free| free < host.reserved_bytes);
        (if is_full { self.receivable_bytes(to) } else { 0 }, MoveReason::Room)
    }
}
