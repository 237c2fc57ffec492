//! Explains what blocks the operators' wishes, such as a drain, and finds the wishes that can never
//! be fulfilled.
//!
//! Invariants: every obstacle that only an operator can remove has a message here, and each message
//! names a command that removes the obstacle or leads to the next message.
//! `tests/moves/dead_ends.rs` runs these commands. A wish is refused only for an obstacle that will
//! not go away by itself: a node that is down only makes the moves wait.
//!
//! A *wish* is an operator's request that the map records.

use std::collections::{BTreeMap, BTreeSet};

use quorate_protocol::{
    id::{NodeId, ShardId},
    map::{NodeState, Wish},
    shell,
};

use super::{PlacementObstacle, Plan, ShardMove, admit};
use crate::meta::{if_gone_for_good, unfinished_restore};

/// The most shards or nodes that a message names.
const MAX_NAMED: usize = 5;

impl Plan<'_> {
    /// One line for each obstacle.
    pub(super) fn obstacle_lines(&self) -> Vec<String> {
        let mut all = self.obstacles.clone();
        for planned in self.running.iter().chain(&self.planned) {
            if let Some(obstacle) = self.obstacle_of(planned) {
                all.entry(obstacle).or_default().push(planned.place.shard.id);
            }
        }

        let failing = self.failing_move(&all);
        for obstacle in self.obstacles_without_shards() {
            all.entry(obstacle).or_default();
        }

        let line = |(obstacle, mut shards): (PlacementObstacle, Vec<ShardId>)| {
            shards.sort_unstable();
            shards.dedup();
            let text = self.explain(obstacle, &shards);
            let Some(node) = obstacle.drained() else { return text };
            format!(
                "{text}. 'quorate node-ctl drain {}' ends the drain",
                shell::arguments(&[&self.map.name_of(node)], "--stop")
            )
        };
        all.into_iter().map(line).chain(failing).collect()
    }

    /// The obstacle that blocks a move until an operator acts, if there is one.
    fn obstacle_of(&self, planned: &ShardMove<'_>) -> Option<PlacementObstacle> {
        if let Some(node) = self.silent_participant(planned) {
            return Some(PlacementObstacle::Silent(node));
        }
        let shard = planned.place.shard;
        let known = self.map.not_whole_of(shard.id)?;
        if let Some(node) = known.lacking.iter().find(|node| !self.loads.contains_key(node)) {
            return Some(PlacementObstacle::Silent(*node));
        }
        let members: Vec<NodeId> = self.map.active_nodes().map(|node| node.id).collect();
        (!self.map.is_enough(shard, &members)).then_some(PlacementObstacle::CopiesLost)
    }

    /// The obstacles to a rebalance, or to the departure of a node that is already drained.
    fn obstacles_without_shards(&self) -> Vec<PlacementObstacle> {
        let votes = |node| self.map.node(node).is_some_and(|node| node.state == NodeState::Active);
        let mut obstacles = Vec::new();
        let mut is_leaving = false;
        for node in admit::emptied_nodes(self.map) {
            is_leaving = true;
            if self.map.active_nodes().all(|other| other.id == node || !votes(other.id)) {
                obstacles.push(PlacementObstacle::LastVoter(node));
            }
        }
        // The leader removes a node only while most of the other voters are up.
        let is_needed = |node: &NodeId| self.map.wishes.rebalance || (is_leaving && votes(*node));
        obstacles.extend(self.silent_members().filter(is_needed).map(PlacementObstacle::Silent));
        obstacles
    }

    /// A line for the first move that fails for a reason which only its nodes know, such as a
    /// damaged copy.
    fn failing_move(
        &self,
        explained: &BTreeMap<PlacementObstacle, Vec<ShardId>>,
    ) -> Option<String> {
        let progress = self.progress();
        let explained: BTreeSet<_> = explained.values().flatten().collect();
        let mut shards = self.running.iter().map(|running| running.place.shard.id);
        shards.find_map(|shard| {
            let why = progress.get(&shard)?.waits_for.as_ref();
            let why = why.filter(|_| !explained.contains(&shard))?;
            Some(format!(
                "the move of shard {shard} is being retried, because {why}. If this lasts, \
                 'quorate repair {shard}' shows which replica is at fault, and 'quorate node-ctl \
                 moves --cancel' ends all drains and the rebalance"
            ))
        })
    }

    /// The message for an obstacle that blocks the shards `ids`, with its remedy.
    fn explain(&self, obstacle: PlacementObstacle, ids: &[ShardId]) -> String {
        let map = self.map;
        let shards = name(ids);
        let first = ids.first().and_then(|shard| map.shard(*shard));
        let restore = first.and_then(|place| unfinished_restore(map, place.database.id));
        let receivers = || map.active_nodes().filter(|node| !map.is_draining(node.id));

        let fewer_copies = |copies: usize| {
            let names =
                first.map_or(["DB", "POLICY"], |place| [&place.database.name, &place.policy.name]);
            let options = format!("--replication {} --existing", copies.min(receivers().count()));
            let arguments = shell::arguments(&names, &options);
            format!("keep fewer copies of the whole policy with 'quorate rp alter {arguments}'")
        };
        let more_room = || {
            let others = receivers()
                .filter(|receiver| first.is_none_or(|at| !at.shard.owners.contains(&receiver.id)));
            let others: Vec<&str> = others.map(|node| node.name.as_str()).take(MAX_NAMED).collect();
            format!("add a node, or free some space on {}", others.join(" or "))
        };

        match obstacle {
            PlacementObstacle::TooFewNodes(node) => format!(
                "node {} cannot be drained, because too few other nodes are left for the copies of \
                 {shards}; help: add a node, or {}",
                map.name_of(node),
                fewer_copies(usize::MAX)
            ),
            PlacementObstacle::NoRoomForDrain(node) => {
                let staying = first.map_or(0, |place| place.shard.owners.len().saturating_sub(1));
                let fewer = (staying > 0).then(|| format!(", or {}", fewer_copies(staying)));
                format!(
                    "node {} cannot be drained, because no node in a suitable zone has space for \
                     {shards}; help: {}{}",
                    map.name_of(node),
                    more_room(),
                    fewer.unwrap_or_default()
                )
            }
            PlacementObstacle::NoRoomForCopy { copies } => format!(
                "no node has space for another copy of {shards}; help: {}, or {}",
                more_room(),
                fewer_copies(copies)
            ),
            PlacementObstacle::NoRoomForBalance(node) => format!(
                "the rebalance skips node {}, which must keep twice its low_space_bytes free; \
                 help: add a node, or free some space on it, and then run 'quorate node-ctl \
                 rebalance'",
                map.name_of(node)
            ),
            PlacementObstacle::Uploading(node) => format!(
                "the drain of node {} waits for {shards}, because {}",
                map.name_of(node),
                restore.unwrap_or_default()
            ),
            PlacementObstacle::Silent(node) => {
                let held = match ids {
                    [] if map.wishes.rebalance => "the rebalance",
                    [] => "the removal of a node",
                    _ => &shards,
                };
                let name = map.name_of(node);
                let remedy = if_gone_for_good(map, node);
                format!(
                    "node {name} does not answer, which holds up {held}; help: start it. {remedy}"
                )
            }
            PlacementObstacle::CopiesLost => {
                let remedy = restore.unwrap_or_else(|| {
                    let shard = first.map(|place| place.shard.id.to_string()).unwrap_or_default();
                    format!(
                        "'quorate repair {shard} --accept-loss' continues with the remaining \
                         data of shard {shard}"
                    )
                });
                format!("{shards} cannot move, because too many copies were lost: {remedy}")
            }
            PlacementObstacle::LastVoter(node) => format!(
                "node {} cannot leave, because no other node may vote; help: run 'quorate node-ctl \
                 promote {}'",
                map.name_of(node),
                shell::operand(receivers().next().map_or("NODE", |other| &other.name))
            ),
        }
    }

    /// Why a wish, which the map of this plan includes, can never be fulfilled by the present
    /// members.
    pub(crate) fn refusal(&self, wish: Wish) -> Option<String> {
        // Such a drain is the first step of removing a dead node; see `if_gone_for_good`.
        if let Wish::Drain { node, .. } = wish
            && !self.loads.contains_key(&node)
            && self.map.sole_shards(node).next().is_some()
        {
            return None;
        }
        self.obstacles.iter().find_map(|(obstacle, shards)| {
            let mut shards = shards.clone();
            match (wish, obstacle) {
                // A further drain may also remove the node that an earlier drain relies on.
                (
                    Wish::Drain { .. },
                    PlacementObstacle::TooFewNodes(_) | PlacementObstacle::NoRoomForDrain(_),
                ) => {}
                (Wish::Copies { policy, .. }, PlacementObstacle::NoRoomForCopy { .. }) => {
                    let own = self.map.shards().filter(|place| place.policy.id == policy);
                    let own: BTreeSet<ShardId> = own.map(|place| place.shard.id).collect();
                    shards.retain(|shard| own.contains(shard));
                }
                _ => return None,
            }
            (!shards.is_empty()).then(|| self.explain(*obstacle, &shards))
        })
    }
}

impl PlacementObstacle {
    /// The node whose drain this obstacle holds up, if it belongs to one drain.
    const fn drained(self) -> Option<NodeId> {
        match self {
            Self::TooFewNodes(node)
            | Self::NoRoomForDrain(node)
            | Self::Uploading(node)
            | Self::LastVoter(node) => Some(node),
            Self::NoRoomForCopy { .. }
            | Self::NoRoomForBalance(_)
            | Self::Silent(_)
            | Self::CopiesLost => None,
        }
    }
}

fn name(shards: &[ShardId]) -> String {
    let named: Vec<String> = shards.iter().take(MAX_NAMED).map(ShardId::to_string).collect();
    match shards.len() {
        1 => format!("shard {}", named.concat()),
        count if count <= MAX_NAMED => format!("shards {}", named.join(", ")),
        count => format!("shards {} and {} more", named.join(", "), count - MAX_NAMED),
    }
}
