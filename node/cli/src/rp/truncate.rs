//! `quorate rp truncate`: ends the present shard groups early.
//!
//! Invariant: the command reports the ends in the map after the truncation. It fails only if a
//! group is unchanged because a node did not answer.

use std::{sync::Arc, time::Duration};

use clap::Args;
use quorate_client::{Client, Env};
use quorate_protocol::{
    change::Change,
    id::{GroupId, NodeId},
    map::{ClusterMap, DeleteReason, Group, Policy, TruncationState},
};
use serde_json::{Value, json};
use tokio::time::{Instant, timeout_at};

use super::policy;
use crate::{
    connect::{ConnectFlags, map_with},
    fail::Fail,
    output::Output,
    time::{format_time, parse_duration, parse_positive},
};

const HELP: &str = "\
Examples:
  quorate rp alter metrics raw --shard-duration 1d --replication 3
  quorate rp truncate metrics --rp raw

Existing shard groups keep their time range and their number of shards. Only new groups follow an altered
shard duration, or have a shard for a new node. This command ends the current groups early, by default 60 s
from now. The next write after that time creates a new group.

Stored points stay in their group, so a group ends after the last of them at the earliest. A group with
points up to its end does not change, and an empty group is deleted.

Every node must say what it has stored. If one does not answer within 10 s (truncate_patience_s), the
groups do not change, and the command names the node and exits with 1. Meanwhile, writes after the new
end wait, which is why the default leaves 60 s.";

/// End the current shard groups early, so that new settings and new nodes take effect
#[derive(Args, Debug)]
#[command(after_help = HELP)]
pub(crate) struct TruncateArgs {
    /// The database
    #[arg(value_name = "DB")]
    database: String,
    /// The policy [default: the database's default one]
    #[arg(long, value_name = "P")]
    rp: Option<String>,
    /// Time from now until the groups end, at the earliest: 60s, 5m; 0 for now
    #[arg(long, value_name = "D", default_value = "60s", value_parser = parse_duration)]
    delay: u64,
    /// How long to wait for the result
    #[arg(long, value_name = "D", default_value = "60s", value_parser = parse_positive)]
    timeout: u64,
    #[command(flatten)]
    connect: ConnectFlags,
}

/// The outcome of the truncation for one group.
#[derive(Debug, PartialEq)]
enum TruncationOutcome {
    /// The group now ends at this time.
    Cut(i64),
    /// The group was empty, and is deleted.
    Emptied,
    /// It was deleted for another reason meanwhile.
    Gone,
    /// The group is unchanged, because it has points or hints up to this time.
    Kept(Option<i64>),
    /// The truncation was given up, because these nodes did not answer.
    Reopened(Vec<NodeId>),
    /// The outcome is not known yet; these nodes have not answered.
    Waiting(Vec<NodeId>),
}

pub(super) async fn run(args: TruncateArgs, env: Env) -> Result<(), Fail> {
    args.connect.with(&env, async |client| truncate(&args, &env, client).await).await
}

async fn truncate(args: &TruncateArgs, env: &Env, client: &Client) -> Result<(), Fail> {
    let map = map_with(client, &args.database).await?;
    let policy = policy(&map, &args.database, args.rp.as_deref())?;
    let delay = i64::try_from(args.delay).unwrap_or(i64::MAX);
    let now = i64::try_from(env.clock.wall_ns()).unwrap_or(i64::MAX);
    let at = now.saturating_add(delay);

    let change =
        Change::TruncateGroups { database: args.database.clone(), name: policy.name.clone(), at };
    client.admin().change_metadata(change).await?;

    let before: Vec<Arc<Group>> =
        policy.groups.iter().filter(|group| group.end > at).cloned().collect();
    let is_open = |map: &Arc<ClusterMap>| {
        let open = |policy: &Policy| policy.groups.iter().any(|group| group.closing().is_some());
        map.policies().any(|candidate| candidate.id == policy.id && open(candidate))
    };
    let deadline = Instant::now() + Duration::from_nanos(args.timeout);
    let mut watch = client.watch();
    // After the timeout, unfinished truncations are reported as waiting.
    let _ = timeout_at(deadline, watch.wait_for(|map| !is_open(map))).await;

    let map = client.map();
    let mut out = Output::new();
    let mut failed: Vec<NodeId> = Vec::new();
    if before.is_empty() && !args.connect.json {
        let name = &policy.name;
        let at = format_time(at);
        out.line(&format!("no shard group of '{name}' ends after {at}: nothing to do"))?;
    }

    for group in &before {
        let ending = truncation_outcome(group, &map);
        if args.connect.json {
            out.json(&describe(group, &ending))?;
        } else {
            out.line(&describe_outcome(group, &ending, &map))?;
        }
        if let TruncationOutcome::Reopened(nodes) | TruncationOutcome::Waiting(nodes) = ending {
            failed.extend(nodes.iter().filter(|node| !failed.contains(node)).collect::<Vec<_>>());
            if nodes.is_empty() {
                failed.push(NodeId(0));
            }
        }
    }
    out.flush()?;

    if failed.is_empty() {
        return Ok(());
    }
    failed.retain(|node| *node != NodeId(0));
    Err(Fail::failed(format!(
        "not all groups were truncated: no answer from {}",
        names(&failed, &map)
    ))
    .help("'quorate status' shows the state of the nodes")
    .help("try again when all nodes are up"))
}

/// Reads the outcome for one group from the map.
fn truncation_outcome(before: &Group, map: &ClusterMap) -> TruncationOutcome {
    let Some((_, group)) = map.group(before.id) else {
        let stones = map.policies().flat_map(|policy| &policy.deleted);
        let emptied = stones.filter(|stone| stone.reason == DeleteReason::Emptied);
        let is_it = |group: GroupId| group == before.id;
        let found = emptied.map(|stone| stone.group).any(is_it);
        return if found { TruncationOutcome::Emptied } else { TruncationOutcome::Gone };
    };
    match &group.truncation {
        // If the first answer was lost, a repeated request may have left a later state on a group
        // that is cut already.
        _ if group.end < before.end => TruncationOutcome::Cut(group.end),
        None => TruncationOutcome::Cut(group.end),
        Some(truncation) => match truncation.state {
            TruncationState::Kept => TruncationOutcome::Kept(truncation.highest),
            TruncationState::Reopened => TruncationOutcome::Reopened(group.unanswered(map)),
            TruncationState::Closing => TruncationOutcome::Waiting(group.unanswered(map)),
        },
    }
}

fn names(nodes: &[NodeId], map: &ClusterMap) -> String {
    if nodes.is_empty() {
        return "a node that has left".to_owned();
    }
    let name = |id: &NodeId| match map.node(*id) {
        Some(node) => format!("node {} ({id})", node.name),
        None => format!("node with id {id}"),
    };
    nodes.iter().map(name).collect::<Vec<_>>().join(", ")
}

fn describe_outcome(group: &Group, ending: &TruncationOutcome, map: &ClusterMap) -> String {
    let id = group.id;
    let end = format_time(group.end);
    match ending {
        TruncationOutcome::Cut(at) => {
            format!("group {id} ends at {} now, instead of {end}", format_time(*at))
        }
        TruncationOutcome::Emptied => format!("group {id} was empty and is deleted"),
        TruncationOutcome::Gone => format!("group {id} was deleted meanwhile"),
        TruncationOutcome::Kept(Some(time)) => format!(
            "group {id} stays as it is, until {end}: it has points or hints up to {}",
            format_time(*time)
        ),
        TruncationOutcome::Kept(None) => format!("group {id} stays as it is, until {end}"),
        TruncationOutcome::Reopened(nodes) => {
            format!("group {id} stays as it is, until {end}: no answer from {}", names(nodes, map))
        }
        TruncationOutcome::Waiting(nodes) => {
            format!("group {id} still waits for the answer of {}", names(nodes, map))
        }
    }
}

fn describe(group: &Group, ending: &TruncationOutcome) -> Value {
    let (outcome, end, highest, nodes) = match ending {
        TruncationOutcome::Cut(at) => ("cut", *at, None, &[][..]),
        TruncationOutcome::Emptied => ("deleted", group.end, None, &[][..]),
        TruncationOutcome::Gone => ("gone", group.end, None, &[][..]),
        TruncationOutcome::Kept(time) => ("kept", group.end, *time, &[][..]),
        TruncationOutcome::Reopened(nodes) => ("reopened", group.end, None, &nodes[..]),
        TruncationOutcome::Waiting(nodes) => ("waiting", group.end, None, &nodes[..]),
    };
    json!({
        "group": group.id,
        "start_ns": group.start,
        "end_ns": end,
        "outcome": outcome,
        "highest_ns": highest,
        "unanswered": nodes,
    })
}

#[cfg(test)]
mod tests {
    use quorate_protocol::{
        id::{DatabaseId, MetaIndex, PolicyId},
        map::{Database, Node, NodeState, Tombstone, Truncation},
    };

    use super::*;

    #[test]
    fn what_became_of_each_group_is_told_with_the_reason() {
        let group = |id, end, truncation| Group {
            id: GroupId(id),
            start: 0,
            end,
            shards: Vec::new(),
            truncation,
        };
        let truncation = |state, consents: &[u64]| {
            let consents = consents.iter().copied().map(NodeId).collect();
            let index = MetaIndex(1);
            let highest = Some(99);
            Some(Truncation { index, at: 5, since_ns: 0, highest, consents, state })
        };
        let node = |id: u64| Node {
            id: NodeId(id),
            name: format!("n{id}"),
            addr: String::new(),
            zone: None,
            state: NodeState::Active,
            instance: 1,
        };

        let live = [
            group(1, 50, None),
            group(2, 100, truncation(TruncationState::Kept, &[])),
            group(3, 100, truncation(TruncationState::Reopened, &[1])),
            group(4, 100, truncation(TruncationState::Closing, &[1, 2])),
        ];
        let tombstone = |group, reason| Tombstone {
            group: GroupId(group),
            start: 0,
            end: 100,
            shards: Vec::new(),
            at_ns: 7,
            reason,
        };

        let policy = Policy {
            id: PolicyId(1),
            name: "p".to_owned(),
            duration: 0,
            group_duration: 100,
            replication: 2,
            groups: live.into_iter().map(Arc::new).collect(),
            deleted: vec![tombstone(5, DeleteReason::Emptied), tombstone(6, DeleteReason::Expired)],
        };
        let database = Database {
            id: DatabaseId(1),
            name: "d".to_owned(),
            default_policy: policy.id,
            policies: vec![policy.into()],
            measurements: Vec::new(),
        };
        let nodes = (1..=3).map(node).collect();
        let databases = vec![database.into()];
        let map = ClusterMap { nodes, databases, ..ClusterMap::default() };

        let said: Vec<String> = (1..=6)
            .map(|id| {
                let before = group(id, 100, None);
                describe_outcome(&before, &truncation_outcome(&before, &map), &map)
            })
            .collect();

        let ends = [
            "instead of 1970-01-01T00:00:00.000000100Z",
            "points or hints up to 1970-01-01T00:00:00.000000099Z",
            "no answer from node n2 (2), node n3 (3)",
            "waits for the answer of node n3 (3)",
            "was empty and is deleted",
            "was deleted meanwhile",
        ];
        for (said, end) in said.iter().zip(ends) {
            assert!(said.ends_with(end), "{said:?}");
        }
    }
}
