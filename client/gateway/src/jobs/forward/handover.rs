//! Lets the next gateway resume the forwarding of subscriptions where this gateway stops.
//!
//! With each renewal of its lease (the *turn*), a gateway gives each node a *handover*, which says
//! how far that node's writes were forwarded. The next gateway collects the handovers.
//!
//! Each node gets only the positions in its own journal. They are useless without that node, so
//! they need not outlive it.
//!
//! Invariants: a queue counts as continued only if every node that knows its policy says so. A
//! handover fits into the message that renews the turn.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    sync::{Arc, Mutex},
};

use quorate_client::{admin::ClusterMap, subscribe::Position};
use quorate_memory::MutexExt;
use quorate_protocol::{
    definition::Subscription,
    id::{NodeId, PolicyId, Sequence},
    map::NodeState,
    message::{BatchName, ForwardedPolicy, ForwardingQueue, Handover, ShardPosition},
};

use super::bookmarks::JournalBookmark;

/// The most positions and queues in the handover of one node, which take about ten bytes each.
const MAX_ENTRIES: usize = 40_000;
/// The most names of batches in a handover, which take about 27 bytes each.
const MAX_BATCH_NAMES: usize = 8_192;

/// The handover of each node.
pub(in crate::jobs) type HandoversByNode = BTreeMap<NodeId, Handover>;

/// Divides the positions of policies among the nodes. A policy that does not fit is left out, and
/// the successor then reports a gap.
pub(super) fn of_policies(
    map: &ClusterMap,
    policies: &[(PolicyId, Arc<JournalBookmark>, Vec<ForwardingQueue>)],
) -> HandoversByNode {
    let of_node = |node: NodeId| {
        let mut entries = 0;
        let all = policies.iter().map(|(policy, bookmark, queues)| {
            let on_node = bookmark.position.iter().filter(|(owner, _)| *owner == node);
            let shards = on_node.map(|(_, position)| *position).collect();
            ForwardedPolicy { policy: *policy, queues: queues.clone(), shards }
        });
        let fitting = all.take_while(|policy| {
            entries += policy.shards.len() + policy.queues.len();
            entries <= MAX_ENTRIES
        });
        (node, Handover { policies: fitting.collect(), batches: Vec::new() })
    };
    map.nodes
        .iter()
        .filter(|node| !policies.is_empty() && node.state != NodeState::Removed)
        .map(|node| of_node(node.id))
        .collect()
}

/// The names of the most recently queued batches. An owner that stores such a batch late has it
/// after the handed-over position, and the next gateway must skip it.
#[derive(Default)]
pub(super) struct RecentBatchNames(Mutex<VecDeque<BatchName>>);

impl RecentBatchNames {
    pub(super) fn add(&self, name: BatchName) {
        let mut names = self.0.locked();
        if names.len() >= MAX_BATCH_NAMES {
            names.pop_front();
        }
        names.push_back(name);
    }

    pub(super) fn without(&self, others: &BTreeSet<BatchName>) -> Vec<BatchName> {
        self.0.locked().iter().filter(|name| !others.contains(name)).copied().collect()
    }
}

/// The handovers that the nodes have kept from the previous turn.
#[derive(Default)]
pub(in crate::jobs) struct InheritedPositions {
    /// The position of each policy, and the queues that may resume from it.
    policies: BTreeMap<PolicyId, (Position, BTreeSet<ForwardingQueue>)>,
    /// The batches that the previous gateway has already handled, and that must be skipped.
    pub(super) batches: BTreeSet<BatchName>,
    /// The sequence number of each node's last record at the time when it last heard from a
    /// gateway.
    heard: BTreeMap<NodeId, Sequence>,
    /// Subscriptions that were created until this time, in ns, may have had writes before this
    /// turn.
    pub(super) old_until: u64,
}

impl InheritedPositions {
    pub(in crate::jobs) fn new(answers: Vec<(NodeId, Sequence, Handover)>, old_until: u64) -> Self {
        let mut all = Self { old_until, ..Self::default() };
        for (node, sequence, Handover { policies, batches }) in answers {
            all.heard.insert(node, sequence);
            all.batches.extend(batches);
            for ForwardedPolicy { policy, queues, shards } in policies {
                let queues: BTreeSet<_> = queues.into_iter().collect();
                let known =
                    all.policies.entry(policy).or_insert_with(|| (Vec::new(), queues.clone()));
                known.0.extend(shards.into_iter().map(|shard| (node, shard)));
                known.1.retain(|queue| queues.contains(queue));
            }
        }
        all
    }

    /// Whether this queue may resume from the inherited position of its policy.
    pub(super) fn continues(&self, policy: PolicyId, queue: ForwardingQueue) -> bool {
        self.policies.get(&policy).is_some_and(|(_, queues)| queues.contains(&queue))
    }

    /// Where to begin following a policy, given its oldest subscription. `None` means now.
    pub(super) fn position(&self, oldest: &Subscription, map: &ClusterMap) -> Option<Position> {
        // Ids ascend, so a position that names only lower ids belongs to dropped subscriptions.
        let is_current = |queue: &ForwardingQueue| queue.subscription >= oldest.id;
        let known =
            self.policies.get(&oldest.policy).filter(|(_, queues)| queues.iter().any(is_current));
        if let Some((position, _)) = known {
            return Some(position.clone());
        }

        if oldest.at_ns > self.old_until || self.heard.is_empty() {
            return None;
        }

        // There is no handover, because the previous gateway left none, or all nodes have crashed.
        // The writes since that gateway's last contact can still be forwarded.
        let policy = map.database(oldest.database)?.policy(oldest.policy)?;
        let all = policy.groups.iter().flat_map(|group| &group.shards).flat_map(|shard| {
            shard.owners.iter().filter_map(|node| {
                let sequence = *self.heard.get(node)?;
                Some((*node, ShardPosition { shard: shard.id, sequence, is_proven: true }))
            })
        });
        Some(all.collect())
    }
}
