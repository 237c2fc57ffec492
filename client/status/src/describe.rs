//! Renders the status as JSON.
//!
//! Invariant: scripts depend on this format, so keys may be added but never changed.

use quorate_client::admin::{Dialler, Direction};
use quorate_protocol::{
    id::NodeId,
    map::{Node, NodeState, ShardPlace},
    message::{Notice, QueueStatus},
};
use serde_json::{Value, json};

use crate::{Health, Snapshot, describe_moves};

/// The snapshot as one object. `quorate status --help` explains its keys.
pub fn describe(status: &Snapshot) -> Value {
    let survey = &status.survey;
    let nodes: Vec<Value> = survey.map.active_nodes().map(|known| node(status, known)).collect();
    let shards: Vec<Value> = survey.map.shards().map(|place| shard(status, &place)).collect();
    let queues: Vec<Value> =
        survey.queues().map(|(holder, held)| queue(status, holder, held)).collect();
    json!({
        "cluster": survey.map.name,
        "nodes": nodes,
        "leader": survey.leader(),
        "asked": survey.asked,
        "joining": survey.joining,
        "unreached": survey.failing.iter().map(direction).collect::<Vec<_>>(),
        "slow": survey.slow,
        "shards": shards,
        "hints": accounting(&survey.hints()),
        "queues": queues,
        "moves": status.moves.as_ref().map(|plan| describe_moves(plan, &survey.map)),
        "advice": status.rebalance_advice(),
        "notes": status.two_copies_notes(),
    })
}

fn direction(direction: &Direction) -> Value {
    let (by, from) = match direction.from {
        Dialler::Node(node) => ("node", Some(node)),
        Dialler::Gateway(node) => ("gateway", Some(node)),
        _ => ("client", None),
    };
    json!({"by": by, "from": from, "to": direction.to, "reason": direction.reason})
}

fn node(status: &Snapshot, node: &Node) -> Value {
    let answer = status.survey.answer(node.id);
    json!({
        "id": node.id,
        "name": node.name,
        "addr": node.addr,
        "zone": node.zone,
        "member": if node.state == NodeState::NonVoter { "non-voter" } else { "active" },
        "state": if answer.is_some() { "alive" } else { "down" },
        "reason": status.survey.reasons.get(&node.id),
        "role": answer.map(|answer| answer.role.name()),
        "lag": status.survey.lag(node.id),
        "version": answer.map(|answer| answer.version.clone()),
        "protocol": status.survey.protocol(node.id),
        "poisoned": answer.map(|answer| answer.poisoned),
        "meta_index": answer.map(|answer| answer.meta_index),
        "log_index": answer.map(|answer| answer.log_index),
        "applied_index": answer.map(|answer| answer.applied_index),
        "fresh_bytes": answer.map(|answer| answer.fresh_bytes),
        "shard_bytes": status.replicas.bytes(node.id),
        "journal_bytes": answer.map(|answer| answer.journal_bytes),
        "memory_limit_bytes": status.survey.memory.get(&node.id).map(|memory| memory.limit),
        "memory_used_bytes": status.survey.memory.get(&node.id).map(|memory| memory.used),
        "sync_interval_ms": answer.map(|answer| answer.sync_interval_ms),
        "certificate_expires_s": answer.map(|answer| answer.certificate_expires_s),
        "notices": status.survey.notices.get(&node.id).map(|notices| {
            notices.iter().map(notice).collect::<Vec<_>>()
        }),
    })
}

fn notice(notice: &Notice) -> Value {
    json!({
        "kind": notice.kind, "detail": notice.detail, "stops": notice.stops,
        "information": notice.is_information(),
    })
}

fn shard(status: &Snapshot, place: &ShardPlace<'_>) -> Value {
    let replica = |(node, health): (NodeId, Health)| {
        let behind = status.replicas.behind(node, place.shard.id);
        json!({
            "node": node,
            "name": status.survey.name(node),
            "state": health.word(),
            "behind": behind.is_behind(),
            "hints": behind.hints,
            "marks": behind.marks,
            "bytes": status.replicas.of(node, place.shard.id).0.map(|state| state.bytes),
            "compared": !status.replicas.is_uncompared(node, place.shard),
            "proved": status.replicas.proved(node, place.shard.id),
        })
    };

    let replicas: Vec<Value> = status.replicas.healths(place.shard).map(replica).collect();
    let (_, quorum) = status.replicas.sound(place.shard);
    // The key `sound` also counts replicas that are behind.
    let usable = status.replicas.healths(place.shard).filter(|(_, health)| health.is_usable());

    json!({
        "id": place.shard.id,
        "owners": place.shard.owners,
        "database": place.database.name,
        "policy": place.policy.name,
        "group": place.group.id,
        "start": place.group.start,
        "end": place.group.end,
        "sound": usable.count(),
        "wanted": place.policy.replication,
        "quorum": quorum,
        "replicas": replicas,
    })
}

fn queue(status: &Snapshot, holder: NodeId, queue: &QueueStatus) -> Value {
    let mut object = accounting(queue);
    if let Some(object) = object.as_object_mut() {
        object.insert("holder".to_owned(), json!(holder));
        object.insert("target".to_owned(), json!(queue.target));
        object.insert("bytes".to_owned(), json!(queue.bytes));
        let pending = status.survey.pending_bytes.get(&(holder, queue.target));
        object.insert("pending_bytes".to_owned(), json!(pending));
        let in_quarantine = status.survey.in_quarantine.get(&(holder, queue.target));
        object.insert("in_quarantine".to_owned(), json!(in_quarantine));
        object.insert("oldest_ns".to_owned(), json!(queue.oldest_ns));
    }
    object
}

/// The counters of a queue, or of the sum of all queues.
pub fn accounting(queue: &QueueStatus) -> Value {
    json!({
        "accepted": queue.accepted,
        "delivered": queue.delivered,
        "pending": queue.pending,
        "quarantined": queue.quarantined,
        "expired": queue.expired,
        "discarded": queue.discarded,
    })
}
