//! Records which parts wait for which owners, and since when. When the write budget runs short,
//! this decides which parts to *release*, so that they stop waiting for slow owners. The module has
//! no clock and no tasks.
//!
//! Invariants:
//!
//! - `held_bytes` is the total size of all parts, and `leaving_bytes` is the total size of the
//!   released parts.
//! - `ready` lists the parts that have reached their level, still wait for an owner and were not
//!   released. `nodes` has the total size of these parts for each node that they wait for.
//! - Ids grow with time, so the oldest parts come first.
//!
//! [`super::SlowReplicaBacklog`] holds the lock around this state.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use quorate_protocol::id::{NodeId, ShardId};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

#[derive(Debug)]
struct BackloggedPart {
    shard: ShardId,
    bytes: usize,
    started: Instant,
    reached_level: bool,
    leaving: bool,
    /// The owners that have not answered for their copies yet.
    pending_replicas: Vec<NodeId>,
    let_go: CancellationToken,
}

/// The parts that wait for one owner of one shard.
#[derive(Debug, Default)]
struct ReplicaBacklog {
    /// Whether the owner counts as slow, for example because its last answer took longer than
    /// `slow_after`.
    slow: bool,
    parts: BTreeSet<u64>,
}

#[derive(Debug)]
pub(super) struct BacklogState {
    budget_bytes: usize,
    node_budget: usize,
    slow_after: Duration,
    last_part_id: u64,
    held_bytes: usize,
    leaving_bytes: usize,
    /// The bytes of budget that blocked writes are waiting for.
    pub(super) wanted: usize,
    parts: BTreeMap<u64, BackloggedPart>,
    ready: BTreeSet<u64>,
    owners: BTreeMap<(NodeId, ShardId), ReplicaBacklog>,
    nodes: BTreeMap<NodeId, usize>,
}

impl BacklogState {
    pub(super) fn new(budget: usize, node_budget: usize, slow_after: Duration) -> Self {
        Self {
            budget_bytes: budget,
            node_budget,
            slow_after,
            last_part_id: 0,
            held_bytes: 0,
            leaving_bytes: 0,
            wanted: 0,
            parts: BTreeMap::new(),
            ready: BTreeSet::new(),
            owners: BTreeMap::new(),
            nodes: BTreeMap::new(),
        }
    }

    /// Returns the part's id, and the token that is cancelled when the part is released.
    pub(super) fn enter(
        &mut self,
        shard: ShardId,
        bytes: usize,
        started: Instant,
    ) -> (u64, CancellationToken) {
        let let_go = CancellationToken::new();
        self.last_part_id += 1;
        self.held_bytes += bytes;
        let part = BackloggedPart {
            shard,
            bytes,
            started,
            reached_level: false,
            leaving: false,
            pending_replicas: Vec::new(),
            let_go: let_go.clone(),
        };
        self.parts.insert(self.last_part_id, part);
        (self.last_part_id, let_go)
    }

    pub(super) fn leave(&mut self, id: u64, now: Instant) {
        // A part still waits for owners if its runtime has dropped it.
        while let Some(owner) = self.parts.get(&id).and_then(|part| part.pending_replicas.last()) {
            self.end(id, *owner, now);
        }

        let Some(part) = self.parts.remove(&id) else { return };
        self.held_bytes -= part.bytes;
        if part.leaving {
            self.leaving_bytes -= part.bytes;
        }
    }

    pub(super) fn wait(&mut self, id: u64, owner: NodeId) {
        let Some(part) = self.parts.get_mut(&id) else { return };
        if part.pending_replicas.contains(&owner) {
            return;
        }

        part.pending_replicas.push(owner);
        self.owners.entry((owner, part.shard)).or_default().parts.insert(id);
        if part.reached_level && !part.leaving {
            self.ready.insert(id);
            *self.nodes.entry(owner).or_default() += part.bytes;
        }
    }

    pub(super) fn reach(&mut self, id: u64) {
        let Some(part) = self.parts.get_mut(&id).filter(|part| !part.reached_level) else { return };
        part.reached_level = true;
        for owner in &part.pending_replicas {
            self.ready.insert(id);
            *self.nodes.entry(*owner).or_default() += part.bytes;
        }
    }

    /// Records the owner's answer, and whether it came in time.
    pub(super) fn answered(&mut self, id: u64, owner: NodeId, now: Instant) {
        let Some(part) = self.parts.get(&id) else { return };
        if let Some(of_owner) = self.owners.get_mut(&(owner, part.shard)) {
            of_owner.slow = now - part.started > self.slow_after;
        }
        self.end(id, owner, now);
    }

    /// Records that a copy no longer waits.
    pub(super) fn end(&mut self, id: u64, owner: NodeId, now: Instant) {
        let Some(part) = self.parts.get_mut(&id) else { return };
        let Some(at) = part.pending_replicas.iter().position(|waits| *waits == owner) else {
            return;
        };
        part.pending_replicas.swap_remove(at);
        if part.pending_replicas.is_empty() {
            self.ready.remove(&id);
        }
        let place = (owner, part.shard);
        if let Some(of_owner) = self.owners.get_mut(&place) {
            of_owner.parts.remove(&id);
            of_owner.slow |= now - part.started > self.slow_after;
            // An owner without waiting copies is presumed to be healthy.
            if of_owner.parts.is_empty() {
                self.owners.remove(&place);
            }
        }
        if part.reached_level && !part.leaving {
            subtract(&mut self.nodes, owner, part.bytes);
        }
    }

    /// Chooses the parts that stop waiting for slow owners to free the budget, oldest first.
    /// Returns the tokens that cancel the waits of their copies.
    pub(super) fn let_go(&mut self, now: Instant) -> Vec<CancellationToken> {
        let mut tokens = Vec::new();
        let mut next = self.ready.first().copied();
        let mut any_slow = self.owners.values().any(|owner| owner.slow);
        while let Some(id) = next
            && (self.shortfall_bytes() > 0
                || self.nodes.values().any(|bytes| *bytes > self.node_budget))
        {
            next = self.ready.range(id + 1..).next().copied();
            let Some(part) = self.parts.get(&id) else { continue };
            if now - part.started <= self.slow_after && !any_slow {
                // The following parts are even younger.
                break;
            }
            let over = |node| self.nodes.get(node).is_some_and(|bytes| *bytes > self.node_budget);
            let reason = match self.shortfall_bytes() {
                0 if !part.pending_replicas.iter().any(over) => continue,
                0 => "node",
                _ => "room",
            };
            if part.pending_replicas.iter().all(|owner| self.is_over(id, part, *owner, now)) {
                tokens.extend(self.release(id, reason));
                any_slow = true;
            }
        }
        tokens
    }

    /// Returns the owners that have kept a part waiting for at least `patience`. Only parts that
    /// have reached their level count.
    pub(super) fn late_owners(&self, patience: Duration, now: Instant) -> BTreeSet<NodeId> {
        let parts = self.ready.iter().filter_map(|id| self.parts.get(id));
        let late = parts.take_while(|part| now - part.started >= patience);
        late.flat_map(|part| part.pending_replicas.iter().copied()).collect()
    }

    /// Gives up the remaining copies of the parts that have reached their level and wait only for
    /// owners in `sick`. Returns the tokens that cancel the waits of those copies.
    pub(super) fn leave_behind(&mut self, sick: &BTreeSet<NodeId>) -> Vec<CancellationToken> {
        let is_held =
            |part: &BackloggedPart| part.pending_replicas.iter().all(|owner| sick.contains(owner));
        let mut held = self.ready.clone();
        held.retain(|id| self.parts.get(id).is_some_and(is_held));
        held.into_iter().filter_map(|id| self.release(id, "sick")).collect()
    }

    /// The bytes that writes wait for, minus the bytes that are free or already being released.
    fn shortfall_bytes(&self) -> usize {
        let free = self.budget_bytes.saturating_sub(self.held_bytes) + self.leaving_bytes;
        self.wanted.saturating_sub(free)
    }

    /// Whether this copy has waited so long for its owner that the client may give it up and leave
    /// a repair mark.
    fn is_over(&self, id: u64, part: &BackloggedPart, owner: NodeId, now: Instant) -> bool {
        let Some(of_owner) = self.owners.get(&(owner, part.shard)) else { return false };
        let is_oldest = of_owner.parts.first() == Some(&id);
        now - part.started > self.slow_after || (of_owner.slow && !is_oldest)
    }

    fn release(&mut self, id: u64, reason: &'static str) -> Option<CancellationToken> {
        let part = self.parts.get_mut(&id)?;
        self.ready.remove(&id);
        part.leaving = true;
        self.leaving_bytes += part.bytes;
        for owner in &part.pending_replicas {
            subtract(&mut self.nodes, *owner, part.bytes);
            if let Some(of_owner) = self.owners.get_mut(&(*owner, part.shard)) {
                of_owner.slow = true;
            }
        }
        let copies = part.pending_replicas.len() as u64;
        metrics::counter!("quorate_client_copies_let_go_total", "reason" => reason)
            .increment(copies);
        Some(part.let_go.clone())
    }
}

fn subtract(nodes: &mut BTreeMap<NodeId, usize>, node: NodeId, bytes: usize) {
    if let Some(sum) = nodes.get_mut(&node) {
        *sum -= bytes;
        if *sum == 0 {
            nodes.remove(&node);
        }
    }
}

#[cfg(test)]
mod tests;
