//! Tracks the network links between the members, each of which may work in one direction only.
//!
//! Raft assumes that a leader which reaches a majority serves everybody. Two rules make that true
//! for every majority whose members reach each other. A node that is part of such a majority
//! follows no member that it cannot dial (`members/directions.rs`), so the leader is reached from
//! within that majority. And a leader has a follower pass its messages on to the members that it
//! does not reach itself, so every member of that majority gets the map.
//!
//! Invariant: a leader uses relays only while a majority answers it directly. Otherwise it could
//! keep its leadership through members that are too far away to serve anybody. Relays change which
//! path a message takes, and nothing that Raft decides.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Mutex,
    time::Duration,
};

use quorate_memory::MutexExt;
use quorate_protocol::id::NodeId;
use tokio::time::Instant;

/// How long a sign of a working link counts. Sessions give one each second, and followers more
/// often.
const LINK_EXPIRY: Duration = Duration::from_millis(2_500);
/// How long a leader goes around a member that has refused its messages.
const DETOUR_DURATION: Duration = Duration::from_secs(10);

/// This node's knowledge of which links between the members work.
#[derive(Default)]
pub struct Links(Mutex<LinkTable>);

#[derive(Default)]
struct LinkTable {
    /// The first and the latest sign of each member's present connection to this node.
    incoming: BTreeMap<NodeId, (Instant, Instant)>,
    /// The nodes that each member reaches, by its last report.
    reaches: BTreeMap<NodeId, BTreeSet<NodeId>>,
    /// When each member has last answered an append directly, and when it has last refused one.
    answered: BTreeMap<NodeId, Instant>,
    refused: BTreeMap<NodeId, Instant>,
    /// For each receiver, the member that was tried last as a relay, and whether that has worked.
    relays: BTreeMap<NodeId, (NodeId, bool)>,
    /// Whether enough members answer this leader directly for it to use relays.
    may_relay: bool,
}

impl LinkTable {
    /// The members that have recently answered an append directly.
    fn followers(&self) -> impl Iterator<Item = NodeId> {
        self.answered.iter().filter(|(_, at)| at.elapsed() < LINK_EXPIRY).map(|(node, _)| *node)
    }
}

impl Links {
    /// Records that a member has a connection to this node now.
    pub fn note_incoming(&self, member: NodeId) {
        let now = Instant::now();
        let since = self.incoming_for(member).map_or(now, |age| now - age);
        self.0.locked().incoming.insert(member, (since, now));
    }

    /// For how long a member has been connected to this node, if it is.
    pub fn incoming_for(&self, member: NodeId) -> Option<Duration> {
        let (since, latest) = *self.0.locked().incoming.get(&member)?;
        (latest.elapsed() < LINK_EXPIRY).then(|| since.elapsed())
    }

    /// Records the nodes that a member reaches.
    pub fn note_reach(&self, member: NodeId, nodes: BTreeSet<NodeId>) {
        self.0.locked().reaches.insert(member, nodes);
    }

    /// Records that a member has answered an append directly.
    pub(super) fn note_answer(&self, member: NodeId) {
        let mut state = self.0.locked();
        state.answered.insert(member, Instant::now());
        state.refused.remove(&member);
    }

    /// Records that a member has refused an append.
    pub(super) fn note_refusal(&self, member: NodeId) {
        self.0.locked().refused.insert(member, Instant::now());
    }

    /// Whether a member has lately refused this node's appends.
    pub fn is_refused_by(&self, member: NodeId) -> bool {
        self.0.locked().refused.get(&member).is_some_and(|at| at.elapsed() < DETOUR_DURATION)
    }

    /// Allows relays if the members that answer directly are `enough`.
    pub fn allow_relays(&self, enough: impl FnOnce(Vec<NodeId>) -> bool) {
        let followers = self.0.locked().followers().collect();
        let may_relay = enough(followers);
        self.0.locked().may_relay = may_relay;
    }

    /// Chooses the follower that passes the next message on to a node. A follower keeps that job
    /// for as long as [`Self::note_relayed`] confirms it.
    pub(super) fn relay_to(&self, to: NodeId, is_able: impl Fn(NodeId) -> bool) -> Option<NodeId> {
        let mut state = self.0.locked();
        let reaches =
            |via: &NodeId| state.reaches.get(via).is_some_and(|reachable| reachable.contains(&to));
        let able = state.followers().filter(|via| state.may_relay && reaches(via) && is_able(*via));
        let able: Vec<NodeId> = able.collect();

        // Keep the last relay if it has worked, and otherwise try the next one in id order. A
        // choice counts as failed until `note_relayed` confirms it.
        let (last, has_worked) = state.relays.get(&to).copied().unwrap_or((NodeId(0), false));
        let next = able.iter().find(|via| **via > last || (**via == last && has_worked));
        let via = *next.or(able.first())?;
        state.relays.insert(to, (via, false));
        Some(via)
    }

    /// Records that a follower has passed a message on, and has brought the answer back.
    pub(super) fn note_relayed(&self, to: NodeId, via: NodeId) {
        self.0.locked().relays.insert(to, (via, true));
    }
}
