//! `quorate node-ctl leave`: removes a running node for good.
//!
//! Other owners of its shards first copy what only the node has, and it hands its hints to others, while it is still a
//! member. Then one command removes it from the owners and the members. Before the node stops, it hands on the hints
//! that have arrived in between.

use std::{collections::BTreeSet, time::Duration};

use clap::Args;
use indicatif::ProgressBar;
use quorate_client::{Client, Env, RepairRange};
use quorate_protocol::{
    change::Change,
    code::Code,
    id::{NodeId, ShardId},
    map::ClusterMap,
    message::Repaired,
};
use serde_json::json;
use tokio::time::{Instant, sleep};

use crate::{
    connect::Connect,
    export::node_id,
    fail::Fail,
    output::Output,
    repair::{progress_bar, so_far},
    survey::{PATIENCE, Survey},
    table::grouped,
};

/// How often the other owners of a shard are asked to copy what only the node has, and the pause in between.
const TRIES: u32 = 3;
const PAUSE: Duration = Duration::from_secs(1);
/// How long the command waits for the shards to get new owners.
const NEW_OWNERS: Duration = Duration::from_secs(5);

const ABOUT: &str = "\
The other owners of its shards compare their copies with the node's, and fetch what only it has. The
node gives the hints that it keeps to other nodes. Then its shards continue with their other owners,
and the node stops for good:
  quorate node-ctl leave n3

Each of its shards gets a new owner, if another member is up. The new owner takes writes at once, and
copies the existing data in the background, so the other nodes need the room for it.

The command is refused:
- if the node is the only owner of a shard;
- if a shard has no other owner that can do this now. --yes leaves the comparison out;
- while another node that has left still needs this one, for a moment. Ask again;
- while so many nodes are down that the rest could not agree on metadata. Remove those first.

If the node is dead, use 'quorate node-ctl remove'. Needs a certificate with role admin.";

/// Remove a running node for good, after it has handed its hints on
#[derive(Args, Debug)]
#[command(after_help = ABOUT)]
pub(crate) struct Leave {
    /// The node that leaves: its name or id
    #[arg(value_name = "NODE")]
    node: String,
    /// Leave without a comparison, even if only this node has some points
    #[arg(long)]
    yes: bool,
    /// How long handing the hints on may take: 5m, 90s; a plain number is seconds
    #[arg(long, value_name = "D", default_value = "5m", value_parser = crate::time::parse_seconds)]
    timeout: Duration,
    #[command(flatten)]
    connect: Connect,
}

pub(super) async fn run(args: Leave, env: Env) -> Result<(), Fail> {
    let (node, moved) = args.connect.with(&env, async |client| leave(client, &args).await).await?;
    let mut out = Output::new();
    if args.connect.json {
        out.json(&json!({ "left": node, "moved": moved }))?;
    } else {
        let moved = grouped(moved);
        out.line(&format!("node {} has left; {moved} hints handed on; it stops now", args.node))?;
    }
    out.flush()
}

async fn leave(client: &Client, args: &Leave) -> Result<(NodeId, u64), Fail> {
    let map = client.map();
    let node = node_id(&map, &args.node)?;
    // Told before any hint is moved; decided when it is applied.
    let only = map.sole_shards(node).count();
    if only > 0 {
        return Err(Fail::failed(format!(
            "node {} is the only owner of {only} shards; 'quorate shard ls' lists them. Export what \
             you need of them, and drop their database or policy first",
            args.node
        )));
    }
    let down = |error: quorate_client::Error| {
        Fail::failed(format!(
            "{error}; a node must be up to leave. Remove a dead one with 'quorate node-ctl remove'"
        ))
    };
    client.node_status(node, PATIENCE).await.map_err(down)?;
    if !args.yes {
        spread(client, &map, node, &args.node).await?;
    }
    let handed = client.hand_on(node, args.timeout).await.map_err(down)?;
    if handed.pending > 0 {
        return Err(Fail::failed(format!(
            "{} hints are still on {}; start more nodes and run this command again",
            grouped(handed.pending),
            args.node
        )));
    }
    take_out(client, node).await?;
    Ok((node, handed.moved))
}

/// Takes a node out of the cluster, and waits briefly for the new owners of its shards, so that the next write has all
/// its copies. If they cannot be added now, the leader adds them later, and `status` shows the missing copies.
pub(super) async fn take_out(client: &Client, node: NodeId) -> Result<(), Fail> {
    let owned: BTreeSet<ShardId> = shared(&client.map(), node).into_iter().map(|it| it.0).collect();
    client.change(Change::LeaveNode { node }).await?;
    let deadline = Instant::now() + NEW_OWNERS;
    while Instant::now() < deadline {
        let map = client.map();
        let members = map.active_nodes().count();
        let mut shards = map.shards().filter(|place| owned.contains(&place.shard.id));
        if !shards.any(|place| place.shard.owners.len() < members && map.wants_owner(&place)) {
            break;
        }
        sleep(Duration::from_millis(20)).await;
    }
    Ok(())
}

/// Has the other owners of a node's shards fetch what only the node has.
async fn spread(client: &Client, map: &ClusterMap, node: NodeId, name: &str) -> Result<(), Fail> {
    let (survey, shards) = (Survey::take(client).await, shared(map, node));
    let bar = progress_bar(shards.len());
    for (shard, mut others) in shards {
        others.retain(|other| survey.answer(*other).is_some());
        if let Err(why) = fetch(client, shard, node, &others, &bar).await {
            bar.finish_and_clear();
            return Err(Fail::failed(format!(
                "{name} may be the only node that has some points of shard {shard}: {why}. Start its other owners \
                 ('quorate status') and run this command again, or use --yes to let the node leave anyway"
            )));
        }
        bar.inc(1);
    }
    bar.finish_and_clear();
    Ok(())
}

/// The shards that a node has together with others, and these.
fn shared(map: &ClusterMap, node: NodeId) -> Vec<(ShardId, Vec<NodeId>)> {
    let own = map.shards().filter(|place| place.shard.owners.contains(&node));
    let others = own.map(|place| {
        let others = place.shard.owners.iter().copied().filter(|owner| *owner != node);
        (place.shard.id, others.collect())
    });
    others.collect()
}

/// Has all of these owners fetch what `from` has; one that has everything is enough, since the others get it from there.
async fn fetch(
    client: &Client,
    shard: ShardId,
    from: NodeId,
    others: &[NodeId],
    bar: &ProgressBar,
) -> Result<(), String> {
    if others.is_empty() {
        return Err("no other owner of it is up".to_owned());
    }
    let range = RepairRange { with: Some(from), ..RepairRange::default() };
    let mut why = String::new();
    for attempt in 0..TRIES {
        if attempt > 0 {
            sleep(PAUSE).await;
        }
        let mut fetched = false;
        for other in others {
            let told = |far: &Repaired| bar.set_message(so_far(far));
            match client.repair(shard, *other, range, told).await {
                Ok(report) => match report.unheard.into_iter().next() {
                    None => fetched = true,
                    Some((_, reason)) => why = reason,
                },
                // Nobody needs it any more.
                Err(error) if error.code() == Code::ShardGone => fetched = true,
                Err(error) => why = error.to_string(),
            }
        }
        if fetched {
            return Ok(());
        }
    }
    Err(why)
}

#[cfg(test)]
mod tests {
    use quorate_protocol::{
        id::{DatabaseId, Epoch, GroupId, PolicyId},
        map::{Database, Group, Policy, Shard},
    };

    use super::*;

    #[test]
    fn the_other_owners_of_its_own_shards_are_asked() {
        let shard = |id, owners: &[u64]| Shard {
            id: ShardId(id),
            epoch: Epoch(1),
            owners: owners.iter().copied().map(NodeId).collect(),
        };
        let (id, shards) = (GroupId(1), vec![shard(4, &[1, 2]), shard(5, &[3, 1, 2])]);
        let group = Group { id, start: 0, end: 1, shards, truncation: None };
        let policy = Policy {
            id: PolicyId(1),
            name: "p".to_owned(),
            duration: 0,
            group_duration: 1,
            replication: 2,
            groups: vec![group.into()],
            deleted: Vec::new(),
        };
        let database = Database {
            id: DatabaseId(1),
            name: "d".to_owned(),
            default_policy: policy.id,
            policies: vec![policy.into()],
            measurements: Vec::new(),
        };
        let map = ClusterMap { databases: vec![database.into()], ..ClusterMap::default() };
        let all = |node| shared(&map, NodeId(node));
        let others = [(ShardId(4), vec![NodeId(2)]), (ShardId(5), vec![NodeId(3), NodeId(2)])];
        assert_eq!(all(1), others);
        assert_eq!(all(3), [(ShardId(5), vec![NodeId(1), NodeId(2)])]);
        assert!(all(9).is_empty());
    }
}
