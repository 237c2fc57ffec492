//! Reports on shard moves: which drains and copies are unfinished, and whether a rebalance would
//! help.
//!
//! Invariant: a rebalance is suggested only if moving some shard from the fullest node to the
//! emptiest would narrow the gap between them.

use quorate_protocol::{
    id::NodeId,
    map::{ClusterMap, MoveReason, MoveStep, ShardPlace},
    message::{MovePlan, NodeForecast, PlannedMove},
    shell,
};
use serde_json::{Value, json};

use crate::{Snapshot, words::count};

/// A rebalance is suggested only if the fullest node stores at least this many bytes more than the
/// emptiest node.
const MIN_REBALANCE_GAP_BYTES: u64 = 1 << 30;

impl Snapshot {
    /// The reasons why the cluster does not count as drained: hints are pending, or the drain of a
    /// node has not ended.
    pub fn undrained(&self) -> Vec<String> {
        let mut drains = Vec::new();
        let Some(plan) = &self.moves else { return self.survey.undrained() };
        for draining in &plan.draining {
            let node = draining.node;
            let name = self.survey.name(draining.node);
            let owned = self.survey.map.shards().filter(|place| place.shard.owners.contains(&node));
            // A former owner keeps its copy until the move has ended.
            let moving = plan
                .moves
                .iter()
                .filter(|planned| planned.from == Some(node) || planned.to == Some(node));
            match owned.count().max(moving.count()) {
                0 if draining.leave => drains.push(format!("node {name} has not left yet")),
                0 => {}
                left => {
                    let left = count(left, "shard", "shards");
                    drains.push(format!("node {name} is being drained and still has {left}"));
                }
            }
        }
        [self.with_obstacles(drains), self.survey.undrained()].concat()
    }

    /// The reasons why some shard does not have all the copies that its policy wants, complete and
    /// on healthy nodes.
    pub fn unreplicated(&self) -> Vec<String> {
        let map = &self.survey.map;
        let making = self.copies_in_the_making();
        let short = || map.shards().filter(|place| place.policy.missing_copies(place.shard) > 0);

        let mut all = Vec::new();
        if making > 0 {
            all.push(format!("{} still to be made", count(making, "copy is", "copies are")));
        } else if let Some(first) = short().next() {
            let remedy = self.remedy_for_copies(&first);
            let shards = count(short().count(), "shard has", "shards have");
            all.push(format!("{shards} fewer copies than the policy wants ({remedy})"));
        }
        [self.with_obstacles(all), self.complaints()].concat()
    }

    /// The number of missing copies that the leader plans to make.
    pub(crate) fn copies_in_the_making(&self) -> usize {
        let moves = self.moves.iter().flat_map(|plan| &plan.moves);
        moves.filter(|planned| planned.reason == MoveReason::LostCopy).count()
    }

    /// How a shard gets its missing copies, if no move makes them.
    pub(crate) fn remedy_for_copies(&self, place: &ShardPlace<'_>) -> String {
        let database = &place.database.name;
        let policy = &place.policy.name;
        let wanted = place.policy.replication;
        if self.survey.map.active_nodes().count() < wanted as usize {
            return format!(
                "{database}.{policy} needs {wanted} nodes, which 'quorate invite' and 'quorate join' add"
            );
        }

        let options = format!("--replication {wanted} --existing");
        let arguments = shell::arguments(&[database, policy], &options);
        format!("'quorate rp alter {arguments}' adds them")
    }

    /// Appends the reasons why shard moves are blocked to the messages in `waiting`. Adds nothing
    /// if `waiting` is empty.
    fn with_obstacles(&self, mut waiting: Vec<String>) -> Vec<String> {
        if let Some(plan) = self.moves.as_ref().filter(|_| !waiting.is_empty()) {
            waiting.extend(plan.obstacles.iter().cloned());
        }
        waiting
    }

    /// Suggests a rebalance if the emptiest node stores at least a fifth less than the fullest, and
    /// no move or rebalance is under way.
    pub fn rebalance_advice(&self) -> Option<String> {
        let plan = self.moves.as_ref().filter(|plan| plan.count == 0 && !plan.rebalance)?;
        let takes_shards = |node: &&NodeForecast| {
            node.free_bytes.is_some()
                && plan.draining.iter().all(|draining| draining.node != node.node)
        };
        let nodes = plan.nodes.iter().filter(takes_shards);
        let fullest = nodes.clone().max_by_key(|node| node.bytes)?;
        let gap = |node: &NodeForecast| fullest.bytes - node.bytes;
        // Only a node with more free space than its gap to the fullest node is considered.
        let with_space = nodes.filter(|node| node.free_bytes > Some(gap(node)));
        let emptiest = with_space.min_by_key(|node| node.bytes)?;

        let from = fullest.node;
        let to = emptiest.node;
        let gap = gap(emptiest);
        (gap >= MIN_REBALANCE_GAP_BYTES.max(fullest.bytes / 5) && self.can_give(from, to, gap / 2)).then(|| {
            let from = self.survey.name(from);
            let to = self.survey.name(to);
            let gib = gap >> 30;
            format!(
                "a rebalance would help, because {from} has {gib} GiB more than {to}; see 'quorate node-ctl rebalance --dry-run'"
            )
        })
    }

    /// Whether the node `from` has a shard of at most `most_bytes` that could move to `to`. The
    /// shard must not have more of its other owners in the zone of `to` than in the zone of `from`.
    fn can_give(&self, from: NodeId, to: NodeId, most_bytes: u64) -> bool {
        let map = &self.survey.map;
        let zone = |node: NodeId| map.node(node).and_then(|node| node.zone.as_deref());
        map.shards().map(|place| place.shard).any(|shard| {
            let others = || shard.owners.iter().filter(|owner| **owner != from);
            let near = |node| {
                others().filter(|peer| zone(node).is_some() && zone(**peer) == zone(node)).count()
            };
            let size = self.replicas.of(from, shard.id).0.map_or(0, |state| state.bytes);
            (1..=most_bytes).contains(&size)
                && !shard.owners.contains(&to)
                && near(to) <= near(from)
        })
    }
}

/// Describes a plan of shard moves as a JSON object. `quorate node-ctl moves --help` explains its
/// keys.
pub fn describe_moves(plan: &MovePlan, map: &ClusterMap) -> Value {
    let name = |node: Option<NodeId>| node.map(|node| map.name_of(node));
    let describe_move = |planned: &PlannedMove| {
        json!({
            "shard": planned.shard, "from": name(planned.from), "to": name(planned.to),
            "reason": planned.reason.name(), "step": planned.step.map(MoveStep::name),
            "bytes": planned.bytes, "copied_bytes": planned.copied_bytes,
            "waits_for": planned.waits_for,
        })
    };
    let describe_node = |forecast: &NodeForecast| {
        let draining = plan.draining.iter().find(|draining| draining.node == forecast.node);
        json!({
            "id": forecast.node, "name": map.name_of(forecast.node), "bytes": forecast.bytes,
            "bytes_after": forecast.bytes_after, "free_bytes": forecast.free_bytes,
            "free_bytes_after": forecast.free_bytes_after, "draining": draining.is_some(),
            "leaves": draining.is_some_and(|draining| draining.leave),
        })
    };
    let moves: Vec<Value> = plan.moves.iter().map(describe_move).collect();
    let nodes: Vec<Value> = plan.nodes.iter().map(describe_node).collect();
    json!({
        "settled": plan.is_settled(), "rebalance": plan.rebalance,
        "count": plan.count, "bytes": plan.bytes, "seconds": plan.seconds,
        "moves": moves, "nodes": nodes, "obstacles": plan.obstacles,
    })
}
