//! The moves of shards in a status, and whether a rebalance would help.
//!
//! Invariant: a rebalance is suggested only if some shard could go from the fullest node to the emptiest and narrow the gap.

use quorate_protocol::{
    id::NodeId,
    map::{ClusterMap, MoveStep},
    message::{MovePlan, NodeForecast, PlannedMove},
};
use serde_json::{Value, json};

use crate::Snapshot;

/// A smaller gap between two nodes is not worth a suggestion, in bytes.
const LEAST_GAP: u64 = 1 << 30;

impl Snapshot {
    /// Suggests a rebalance if two nodes differ by more than a fifth, and none is under way.
    pub fn rebalance_advice(&self) -> Option<String> {
        let plan = self.moves.as_ref().filter(|plan| plan.count == 0 && !plan.rebalance)?;
        let takes_shards = |node: &&NodeForecast| {
            node.free_bytes.is_some() && plan.draining.iter().all(|it| it.node != node.node)
        };
        let nodes = plan.nodes.iter().filter(takes_shards);
        let fullest = nodes.clone().max_by_key(|node| node.bytes)?;
        let gap = |node: &NodeForecast| fullest.bytes - node.bytes;
        let roomy = nodes.filter(|node| node.free_bytes > Some(gap(node)));
        let emptiest = roomy.min_by_key(|node| node.bytes)?;
        let (from, to, gap) = (fullest.node, emptiest.node, gap(emptiest));
        (gap >= LEAST_GAP.max(fullest.bytes / 5) && self.can_give(from, to, gap / 2)).then(|| {
            let (from, to, gib) = (self.survey.name(from), self.survey.name(to), gap >> 30);
            format!(
                "a rebalance would help, because {from} has {gib} GiB more than {to}; see 'quorate node-ctl rebalance --dry-run'"
            )
        })
    }

    /// Whether a shard of at most this size can move without crowding a zone.
    fn can_give(&self, from: NodeId, to: NodeId, most_bytes: u64) -> bool {
        let map = &self.survey.map;
        let zone = |node: NodeId| map.node(node).and_then(|node| node.zone.as_deref());
        map.shards().map(|place| place.shard).any(|shard| {
            let others = || shard.owners.iter().filter(|owner| **owner != from);
            let near = |node| {
                others().filter(|it| zone(node).is_some() && zone(**it) == zone(node)).count()
            };
            let size = self.replicas.of(from, shard.id).0.map_or(0, |state| state.bytes);
            (1..=most_bytes).contains(&size)
                && !shard.owners.contains(&to)
                && near(to) <= near(from)
        })
    }
}

/// A plan of moves as one object. `quorate node-ctl moves --help` explains its keys.
pub fn describe_moves(plan: &MovePlan, map: &ClusterMap) -> Value {
    let name = |node: Option<NodeId>| node.map(|node| map.name_of(node));
    let describe_move = |it: &PlannedMove| {
        json!({
            "shard": it.shard, "from": name(it.from), "to": name(it.to), "reason": it.reason.name(),
            "step": it.step.map(MoveStep::name), "bytes": it.bytes, "copied_bytes": it.copied_bytes,
            "waits_for": it.waits_for,
        })
    };
    let describe_node = |it: &NodeForecast| {
        let draining = plan.draining.iter().find(|draining| draining.node == it.node);
        json!({
            "id": it.node, "name": map.name_of(it.node), "bytes": it.bytes,
            "bytes_after": it.bytes_after, "free_bytes": it.free_bytes,
            "free_bytes_after": it.free_bytes_after, "draining": draining.is_some(),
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
