//! The state of every replica of every shard, including whether it may be missing data. A *hint* is
//! a write that another node keeps for a replica that has missed it. A *comparison* is the
//! anti-entropy check between the owners of a shard.
//!
//! Invariants: nothing is guessed. A node that does not answer counts as down, and any hints that
//! it may hold are not counted. A replica is *behind* if a hint for it may be pending. A hint for
//! an unknown shard counts for all replicas of its target. A replica is *sound* only if its node
//! has compared it with every other owner that is up.

use std::collections::{BTreeMap, BTreeSet};

use quorate_protocol::{
    id::{NodeId, ShardId},
    map::Shard,
    message::{Comparisons, Lacking, ShardProof, ShardState},
};

use crate::words::count;

/// The condition of a replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Health {
    /// The replica exists and can be read.
    Ok,
    /// Nothing has been written to it.
    Empty,
    /// Its node does not answer.
    Down,
    /// A part of it cannot be read.
    Damaged,
    /// It takes no writes after a failed sync.
    Stopped,
    /// Its own node reports that it lacks data.
    Incomplete,
}

impl Health {
    /// The word that the output uses.
    pub const fn word(self) -> &'static str {
        match self {
            Self::Ok => "ok",
            Self::Empty => "empty",
            Self::Down => "down",
            Self::Damaged => "damaged",
            Self::Stopped => "stopped",
            Self::Incomplete => "incomplete",
        }
    }

    /// Whether the replica can be written and read.
    pub(crate) const fn is_usable(self) -> bool {
        matches!(self, Self::Ok | Self::Empty)
    }
}

/// The writes that a replica lacks, as far as the nodes that answered know.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Behind {
    /// Pending hints for it.
    pub hints: u64,
    /// Repair marks on it: ranges of time in which it lacks something.
    pub marks: u64,
    /// Pending hints for its node whose shards are not known.
    pub others: u64,
}

impl Behind {
    /// Whether the replica lacks writes, or may lack some.
    pub const fn is_behind(self) -> bool {
        self.hints > 0 || self.marks > 0 || self.others > 0
    }

    /// The phrase that the output uses.
    pub fn words(self) -> String {
        let number = |number: u64, one, more| {
            count(usize::try_from(number).unwrap_or(usize::MAX), one, more)
        };
        let mut some = Vec::new();
        if self.hints > 0 {
            some.push(number(self.hints, "hint", "hints"));
        }
        if self.others > 0 {
            some.push(format!("up to {}", number(self.others, "other hint", "other hints")));
        }
        if self.marks > 0 {
            some.push(number(self.marks, "mark", "marks"));
        }
        format!("behind by {}", some.join(", "))
    }
}

/// The repair marks that one node keeps for one replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct HeldMark {
    pub(crate) holder: NodeId,
    pub(crate) shard: ShardId,
    pub(crate) owner: NodeId,
}

/// The replicas of all nodes that answered.
#[derive(Clone, Debug, Default)]
pub struct Replicas {
    /// The replicas that each node has reported. A node that has not answered has no entry.
    reported_by_node: BTreeMap<NodeId, BTreeMap<ShardId, ShardState>>,
    /// The writes that each replica lacks. Hints whose shard is unknown are listed under shard 0.
    missing_writes: BTreeMap<(ShardId, NodeId), Behind>,
    marks: BTreeSet<HeldMark>,
    /// The replicas that their own nodes report as incomplete.
    incomplete: BTreeSet<(ShardId, NodeId)>,
    /// How far each node has compared its replicas.
    comparisons: BTreeMap<NodeId, Comparisons>,
}

impl Replicas {
    /// Adds a node's report: the states of its replicas, and the writes that it knows to be missing
    /// on any owner.
    pub fn add(&mut self, node: NodeId, states: Vec<ShardState>, lacking: &[Lacking]) {
        let states = states.into_iter().map(|state| (state.shard, state)).collect();
        self.reported_by_node.insert(node, states);
        for lack in lacking {
            let behind = self.missing_writes.entry((lack.shard, lack.owner)).or_default();
            behind.hints += lack.hints;
            behind.marks += lack.marks;
            if lack.marks > 0 {
                self.marks.insert(HeldMark { holder: node, shard: lack.shard, owner: lack.owner });
            }
            if lack.owner == node {
                self.incomplete.insert((lack.shard, node));
            }
        }
    }

    /// Adds how far a node has compared its replicas.
    pub(crate) fn add_comparisons(&mut self, node: NodeId, comparisons: Comparisons) {
        self.comparisons.insert(node, comparisons);
    }

    pub(crate) fn marks(&self) -> impl Iterator<Item = HeldMark> {
        self.marks.iter().copied()
    }

    /// The result of a node's comparisons for one shard, if it has reported any.
    fn comparison_result(&self, node: NodeId, shard: ShardId) -> Option<&ShardProof> {
        let proofs = &self.comparisons.get(&node)?.shards;
        proofs.get(proofs.binary_search_by_key(&shard, |proof| proof.shard).ok()?)
    }

    /// Whether a replica has still to be compared with an owner that is up, or was compared with
    /// none.
    pub fn is_uncompared(&self, node: NodeId, shard: &Shard) -> bool {
        let Some(Comparisons { unheard, .. }) = self.comparisons.get(&node) else { return false };
        let is_missed =
            |owner| unheard.contains(owner) && self.reported_by_node.contains_key(owner);
        shard.owners.iter().any(is_missed)
            || self.comparison_result(node, shard.id).is_some_and(|proof| proof.pending)
    }

    /// When a replica was last proved to have what all other owners have, in ns since the Unix
    /// epoch.
    pub fn proved(&self, node: NodeId, shard: ShardId) -> Option<i64> {
        let ms = self
            .comparison_result(node, shard)
            .map(|proof| proof.proved_ms)
            .filter(|ms| *ms > 0)?;
        i64::try_from(ms).ok()?.checked_mul(1_000_000)
    }

    /// When all replicas of a shard were last proved equal.
    pub fn proved_equal(&self, shard: &Shard) -> Option<i64> {
        shard.owners.iter().map(|owner| self.proved(*owner, shard.id)).min()?
    }

    /// The bytes of the files of all replicas on a node; none if the node has not answered.
    pub fn bytes(&self, node: NodeId) -> Option<u64> {
        Some(self.reported_by_node.get(&node)?.values().map(|state| state.bytes).sum())
    }

    /// The writes that a replica lacks.
    pub fn behind(&self, node: NodeId, shard: ShardId) -> Behind {
        let of = |shard| self.missing_writes.get(&(shard, node)).copied().unwrap_or_default();
        Behind { others: of(ShardId(0)).hints, ..of(shard) }
    }

    /// The reported state and the condition of a node's replica.
    pub fn of(&self, node: NodeId, shard: ShardId) -> (Option<&ShardState>, Health) {
        match self.reported_by_node.get(&node) {
            None => (None, Health::Down),
            Some(states) if self.incomplete.contains(&(shard, node)) => {
                (states.get(&shard), Health::Incomplete)
            }
            Some(states) => match states.get(&shard) {
                None => (None, Health::Empty),
                Some(state) if state.poisoned => (Some(state), Health::Stopped),
                Some(state) if state.damaged => (Some(state), Health::Damaged),
                Some(state) => (Some(state), Health::Ok),
            },
        }
    }

    /// Describes why a replica in this condition is not sound; none if it is sound.
    pub fn fault(&self, node: NodeId, shard: &Shard, health: Health) -> Option<String> {
        if !health.is_usable() {
            return Some(health.word().to_owned());
        }
        let behind = self.behind(node, shard.id);
        let behind = behind.is_behind().then(|| behind.words());
        behind.or_else(|| self.is_uncompared(node, shard).then(|| "not compared yet".to_owned()))
    }

    /// The owners of a shard, each with the condition of its replica.
    pub(crate) fn healths(&self, shard: &Shard) -> impl Iterator<Item = (NodeId, Health)> {
        shard.owners.iter().map(|owner| (*owner, self.of(*owner, shard.id).1))
    }

    /// Returns the number of a shard's replicas that are sound (usable, compared and not behind),
    /// and whether a majority of its replicas is usable.
    pub fn sound(&self, shard: &Shard) -> (usize, bool) {
        let usable = self.healths(shard).filter(|(_, health)| health.is_usable());
        let usable: Vec<NodeId> = usable.map(|(node, _)| node).collect();
        let is_equal = |node: &&NodeId| self.fault(**node, shard, Health::Ok).is_none();
        (usable.iter().filter(is_equal).count(), usable.len() > shard.owners.len() / 2)
    }
}
