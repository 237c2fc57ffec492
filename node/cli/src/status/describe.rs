//! The status as JSON. Scripts depend on it: keys are added, never changed.

use quorate_protocol::{
    id::NodeId,
    map::{Node, NodeState, ShardPlace},
    message::{Notice, QueueStatus},
};
use serde_json::{Value, json};

use super::Snapshot;
use crate::{replicas::Health, survey::accounting};

/// The meaning of the keys. A test checks that it covers every key of the output.
pub(super) const KEYS: &str = "\
--json prints one object on one line (with --watch, one each time). Later versions may
add keys. While a node is down, values that only the node itself knows are null.
  cluster     the cluster's name
  leader      id of the leader, or null
  asked       id of the node that was asked and that asked the others, or null
  nodes       [{id, name, addr, zone, member: active|non-voter, state: alive|down,
              reason, role: leader|follower|candidate|learner, lag, version,
              poisoned, meta_index, log_index, applied_index, fresh_bytes,
              journal_bytes, sync_interval_ms, certificate_expires_s,
              notices: [{kind, detail, stops}]}]
              reason: why the node is down
              lag: log_index of the leader - applied_index of the node
              certificate_expires_s: when its certificate expires (s since 1970)
              notices: what needs attention on the node; null if its version cannot say.
              stops: whether the node cannot do some of its work because of it
  joining     names of nodes that are joining the cluster
  shards      [{id, owners, database, policy, group, start, end, sound, wanted,
              quorum, replicas: [{node, name, behind, hints, marks, compared, proved,
              state: ok|empty|down|damaged|stopped|incomplete}]}]
              sound: number of replicas that are ok or empty
              wanted: number of copies according to the policy
              quorum: whether more than half of the replicas are ok or empty
              state incomplete: the node itself says that it lacks something
              behind: hints for the replica are pending, or repair marks say that it
              lacks something, or hints of unknown shard are pending for its node
              compared: false while it is not compared yet with the owners that are up
              proved: when it was last proved to have what all other owners have
              (ns since 1970), or null
  hints       {accepted, delivered, pending, quarantined, expired, discarded} of all
              queues; accepted is the sum of the others
  queues      the same for each queue, with {holder, target, bytes, oldest_ns}
              holder, target: ids of the node that keeps the hints and of their target
              bytes: size on disk
              oldest_ns: when the oldest pending hint arrived (ns since 1970); 0 if none";

pub(super) fn describe(status: &Snapshot) -> Value {
    let survey = &status.survey;
    let nodes: Vec<Value> = survey.map.active_nodes().map(|known| node(status, known)).collect();
    let shards: Vec<Value> = survey.map.shards().map(|place| shard(status, &place)).collect();
    let queues: Vec<Value> = survey.queues().map(|(holder, held)| queue(holder, held)).collect();
    json!({
        "cluster": survey.map.name,
        "nodes": nodes,
        "leader": survey.leader(),
        "asked": survey.asked,
        "joining": survey.joining,
        "shards": shards,
        "hints": accounting(&survey.hints()),
        "queues": queues,
    })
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
        "poisoned": answer.map(|answer| answer.poisoned),
        "meta_index": answer.map(|answer| answer.meta_index),
        "log_index": answer.map(|answer| answer.log_index),
        "applied_index": answer.map(|answer| answer.applied_index),
        "fresh_bytes": answer.map(|answer| answer.fresh_bytes),
        "journal_bytes": answer.map(|answer| answer.journal_bytes),
        "sync_interval_ms": answer.map(|answer| answer.sync_interval_ms),
        "certificate_expires_s": answer.map(|answer| answer.certificate_expires_s),
        "notices": status.survey.notices.get(&node.id).map(|notices| {
            let notice = |it: &Notice| json!({"kind": it.kind, "detail": it.detail, "stops": it.stops});
            notices.iter().map(notice).collect::<Vec<_>>()
        }),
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
            "compared": !status.replicas.is_uncompared(node, place.shard),
            "proved": status.replicas.proved(node, place.shard.id),
        })
    };
    let replicas: Vec<Value> = status.replicas.healths(place.shard).map(replica).collect();
    let (_, quorum) = status.replicas.sound(place.shard);
    // The released meaning of the key `sound` includes replicas that are behind.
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

fn queue(holder: NodeId, queue: &QueueStatus) -> Value {
    let mut object = accounting(queue);
    if let Some(object) = object.as_object_mut() {
        object.insert("holder".to_owned(), json!(holder));
        object.insert("target".to_owned(), json!(queue.target));
        object.insert("bytes".to_owned(), json!(queue.bytes));
        object.insert("oldest_ns".to_owned(), json!(queue.oldest_ns));
    }
    object
}
