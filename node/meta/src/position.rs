//! Reports the position of this node's log, and decides whether its map is current by a quorum read
//! of the voters' positions.
//!
//! Invariant: a committed entry is on the disks of a majority of the voters. So if a majority has
//! no entry beyond what this node has applied, this node has applied every entry that was committed
//! before they were asked. That also holds if the voters have changed, because the majority that
//! has committed the first change that this node lacks overlaps each majority of the voters that it
//! knows. No leader takes part, so reads continue during an election. The node's
//! `members::current_map` sends the requests.

use std::collections::{BTreeMap, BTreeSet};

use quorate_protocol::{boxed, id::NodeId, message::MetaLogEnd};

use super::{Meta, MetaError, metrics::Observe, quorum::decides};

/// What this node has applied, and the members of the group at that moment.
#[derive(Clone, Debug)]
pub struct Position {
    /// The index of the last applied entry.
    pub applied: u64,
    /// All members of the Raft group, voters and learners.
    pub members: Vec<NodeId>,
    /// One set of voters, or two while the voters change.
    configs: Vec<BTreeSet<u64>>,
}

impl Position {
    /// Whether these nodes are a majority of the voters.
    pub fn is_majority(&self, nodes: impl Iterator<Item = NodeId>) -> bool {
        !self.configs.is_empty() && decides(&self.configs, &nodes.map(|node| node.0).collect())
    }

    /// Whether the members' answers in `ends` prove that no node had a newer map than this one when
    /// they were asked.
    pub fn is_current(&self, ends: &BTreeMap<NodeId, MetaLogEnd>) -> bool {
        // The members whose logs have no entry beyond those that this node has applied.
        let level = ends.iter().filter(|(_, end)| end.last <= self.applied);

        // Alternatively, no member at all has applied more. An entry that no member has applied is
        // in no map, so reads need not wait for it, for example while the disks are full.
        let has_no_more = |node| ends.get(node).is_some_and(|end| end.applied <= self.applied);
        self.is_majority(level.map(|(node, _)| *node))
            || (!self.members.is_empty() && self.members.iter().all(has_no_more))
    }
}

impl Meta {
    /// This node's position now.
    pub fn position(&self) -> Result<Position, MetaError> {
        let position = self.observe(|now| {
            let membership = now.membership_config.membership();
            Position {
                applied: now.last_applied.map_or(0, |id| id.index),
                members: membership.nodes().map(|(id, _)| NodeId(*id)).collect(),
                configs: membership.get_joint_config().clone(),
            }
        });
        position.ok_or(MetaError::NotStarted)
    }

    /// Returns when this node has applied an entry beyond `index`.
    #[boxed]
    pub async fn applies_beyond(&self, index: u64) {
        if let Some((_, raft)) = self.raft.get()
            && raft.reaches(|now| now.last_applied.is_some_and(|id| id.index > index)).await
        {
            return;
        }
        std::future::pending().await
    }

    /// The end of this node's log. The library's metrics may lag behind what the node has
    /// acknowledged and published, so this asks the store and the map.
    pub fn durable_end(&self) -> Result<MetaLogEnd, MetaError> {
        let unreadable = || MetaError::Stopped("its log cannot be read".to_owned());
        let last = self.store()?.record_cache.get().last.ok_or_else(unreadable)?.map(|id| id.index);
        let applied = self.position()?.applied.max(self.map().index.0);
        Ok(MetaLogEnd { last: last.unwrap_or(0).max(applied), applied })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Whether a node that has applied entry 10 is current, by these answers of (node, last,
    /// applied).
    fn is_current(configs: &[&[u64]], members: u64, answers: &[(u64, u64, u64)]) -> bool {
        let configs = configs.iter().map(|voters| voters.iter().copied().collect()).collect();
        let position =
            Position { applied: 10, members: (1..=members).map(NodeId).collect(), configs };
        let ends =
            answers.iter().map(|&(id, last, applied)| (NodeId(id), MetaLogEnd { last, applied }));
        position.is_current(&ends.collect())
    }

    #[test]
    fn a_majority_of_voters_without_newer_entries_proves_a_map_current() {
        let three: &[&[u64]] = &[&[1, 2, 3]];
        assert!(is_current(three, 3, &[(1, 10, 10), (2, 9, 9)]));
        assert!(!is_current(three, 3, &[(1, 10, 10)]));
        assert!(!is_current(three, 3, &[(1, 10, 10), (2, 11, 10)]), "node 3 may have applied 11");
        assert!(!is_current(three, 5, &[(1, 10, 10), (4, 10, 10), (5, 10, 10)]), "learners");
        let changing: &[&[u64]] = &[&[1, 2, 3], &[1, 4, 5]];
        assert!(!is_current(changing, 5, &[(1, 10, 10), (2, 10, 10), (3, 10, 10)]));
        assert!(is_current(changing, 5, &[(1, 10, 10), (2, 10, 10), (4, 10, 10)]));
        assert!(!is_current(&[], 0, &[(1, 10, 10)]), "it is in no group yet");
    }

    #[test]
    fn an_entry_that_no_member_has_applied_delays_nothing() {
        let three: &[&[u64]] = &[&[1, 2, 3]];
        assert!(is_current(three, 3, &[(1, 11, 10), (2, 11, 10), (3, 11, 10)]));
        assert!(!is_current(three, 3, &[(1, 11, 10), (2, 11, 10), (3, 11, 11)]));
    }
}
