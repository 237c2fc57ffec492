//! `quorate node-ctl leave`: removes a running node for good.
//!
//! The node is drained first, if other nodes can take its shards. It hands its hints to others
//! while it is still a member. Then one change of the metadata removes it from the members, and
//! from the shards that it still owns. The cluster refuses that change until other owners have the
//! points that only this node has, so the command asks again and shows the progress. Before the
//! node stops, it hands on the hints that arrived meanwhile.
//!
//! Invariant: the command succeeds only after the cluster has confirmed the change, which it does
//! once the node's vote is dropped.

use std::{collections::BTreeMap, time::Duration};

use clap::Args;
use quorate_client::{Client, Env, Error, Level, admin::Wish};
use quorate_protocol::{
    change::Change,
    code::{Class, Code},
    id::{NodeId, ShardId},
    map::NodeState,
    message::RaftRole,
    shell,
};
use quorate_status::STATUS_TIMEOUT;
use serde_json::json;
use tokio::time::{Instant, sleep};

use super::{
    moves::{PLAN_TIMEOUT, POLL_INTERVAL},
    plan,
};
use crate::{
    connect::ConnectFlags,
    export::node_id,
    fail::Fail,
    hints::hand_on,
    output::print_result,
    progress::WaitSpinner,
    table::{count, counted},
    tell,
};

/// The pause before the command asks again while the cluster copies the node's points.
const RETRY_PAUSE: Duration = Duration::from_millis(200);
/// How long the command waits for the shards to get new owners.
const NEW_OWNERS: Duration = Duration::from_secs(5);
/// How long the command waits for the vote of a node that has left to be dropped.
const VOTE_TIMEOUT: Duration = Duration::from_secs(60);

const ABOUT: &str = "\
The cluster first moves the node's shards to other nodes, so that they keep all their copies. The node
gives the hints that it keeps to other nodes, and stops for good:
  quorate node-ctl leave n3

Once the command has succeeded, the cluster works without the node.

If the other nodes cannot take the shards, or not within --timeout, the remaining replicas fetch what only
this node has. The shards then continue with one copy fewer, until the cluster has replaced that copy.
'quorate node-ctl drain n3 --leave' has no time limit, and never leaves a shard with fewer copies.

The command is refused:
- if the node has the only replica of a shard that could not be moved;
- if a shard has no other replica that can fetch this node's points now. --yes skips that step;
- if a shard would lose its quorum, because another of its replicas is down. --yes accepts that;
- for a moment, while another node that has left still needs this one. Try again;
- while so many nodes are down that the rest could not agree on metadata. Remove those first.

If the node is dead, use 'quorate node-ctl remove'. Needs a certificate with role admin.";

/// Remove a running node for good, after it has handed on its shards and hints
#[derive(Args, Debug)]
#[command(after_help = ABOUT)]
pub(crate) struct LeaveArgs {
    /// The node that leaves: its name or id
    #[arg(value_name = "NODE")]
    node: String,
    /// Leave without a drain and without a comparison, even if only this node has some points
    #[arg(long)]
    yes: bool,
    /// Time limit for the drain, and again for moving the hints: 5m, 90s; a plain number is seconds
    #[arg(long, value_name = "D", default_value = "5m", value_parser = crate::time::parse_seconds)]
    timeout: Duration,
    #[command(flatten)]
    connect: ConnectFlags,
}

pub(super) async fn run(args: LeaveArgs, env: Env) -> Result<(), Fail> {
    let (node, moved) = args.connect.with(&env, async |client| leave(client, &args).await).await?;
    let hints = counted(moved, "hint");
    let text = format!("node {} has left; {hints} handed on; it stops now", args.node);
    print_result(args.connect.json, &json!({ "left": node, "moved": moved }), &text)
}

async fn leave(client: &Client, args: &LeaveArgs) -> Result<(NodeId, u64), Fail> {
    let node = node_id(&client.map(), &args.node)?;
    if has_left(client, node) {
        // An earlier run may have ended before the vote was dropped.
        take_out(client, node, false).await?;
        return Ok((node, 0));
    }

    let down = |error: Error| {
        Fail::from(error)
            .help("a node must be up to leave")
            .help("remove a dead node with 'quorate node-ctl remove'")
    };
    client.admin().node_status(node, STATUS_TIMEOUT).await.map_err(down)?;

    if !args.yes
        && let Err(why) = drain(client, node, args.timeout).await
    {
        tell(&format!("warning: node {} is not drained: {why}", args.node));
    }

    // The metadata decides this too, but only after the hints have moved.
    let only = client.map().sole_shards(node).count();
    if only > 0 {
        let only = count(only, "shard", "shards");
        return Err(Fail::failed(format!("node {} has the only replica of {only}", args.node))
            .help(format!(
                "'quorate node-ctl drain {}' moves those shards",
                shell::arguments(&[&args.node], "--leave")
            ))
            .help(
                "'quorate rp alter DB POLICY --replication 2 --existing' copies them to a second \
                 node",
            ));
    }

    if !args.yes {
        check_quorums_remain(client, node).await?;
    }

    let handed = hand_on::transfer(client, node, args.timeout).await.map_err(down)?;
    hand_on::check_none_left(handed, &args.node)?;
    take_out(client, node, !args.yes).await?;
    Ok((node, handed.moved))
}

/// Moves the shards of a node to other nodes, unless every member has all of them already. The
/// error says why some are left.
async fn drain(client: &Client, node: NodeId, timeout: Duration) -> Result<(), String> {
    let map = client.map();
    let begun = Instant::now();
    let members = map.active_nodes().count();
    if !map
        .shards()
        .any(|place| place.shard.owners.contains(&node) && place.shard.owners.len() < members)
    {
        return Ok(());
    }

    let wish = Wish::Drain { node, leave: false };
    let mut plan = client.admin().wish(wish).await.map_err(|error| format!("{error:#}"))?;
    let mut spinner = WaitSpinner::new();
    let left = loop {
        let owns = client.map().shards().any(|place| place.shard.owners.contains(&node));
        let is_moving = plan.moves.iter().any(|planned| planned.from == Some(node));
        if !owns && !is_moving {
            break None;
        }
        if let (0, Some(obstacle)) = (plan.count, plan.obstacles.first()) {
            break Some(obstacle.clone());
        }

        let obstacle =
            plan.obstacles.first().map(|obstacle| format!("; {obstacle}")).unwrap_or_default();
        let state = plan::summary(&plan) + &obstacle;
        if begun.elapsed() >= timeout {
            break Some(format!("--timeout has passed before the drain finished: {state}"));
        }
        spinner.waits_for(&format!("the drain continues until --timeout, with {state}"));
        sleep(POLL_INTERVAL).await;
        // A node that fails to answer does not stop the moves.
        plan = client.admin().moves(PLAN_TIMEOUT).await.unwrap_or(plan);
    };

    let stop =
        format!("'quorate node-ctl drain {}'", shell::arguments(&[&map.name_of(node)], "--stop"));
    left.map_or(Ok(()), |why| {
        Err(format!("{why}; if the node stays, its drain continues until {stop}"))
    })
}

/// Refuses if this node is a shard's last owner that is up, or if the shard has its quorum only
/// with this node.
async fn check_quorums_remain(client: &Client, node: NodeId) -> Result<(), Fail> {
    let members = client.admin().cluster_status(STATUS_TIMEOUT).await?.members;
    let is_up = |owner: &&NodeId| members.iter().any(|(id, answer)| id == *owner && answer.is_ok());
    let needs_node = |owners: &&Vec<NodeId>| {
        let up = owners.iter().filter(is_up).count();
        owners.contains(&node)
            && up >= Level::Quorum.required(owners.len())
            && up <= Level::Quorum.required(owners.len() - 1)
    };
    let is_last = |owners: &[NodeId]| owners.iter().filter(is_up).eq([&node]);

    let map = client.map();
    let name = map.name_of(node);
    let needing: Vec<_> =
        map.shards().map(|place| &place.shard.owners).filter(needs_node).collect();
    let refusal = if let Some(place) = map.shards().find(|place| is_last(&place.shard.owners)) {
        Fail::failed(format!(
            "{name} may be the only node that has some points of shard {}: no other replica of \
             the shard is up",
            place.shard.id
        ))
        .help("start the shard's other replicas, which 'quorate status' shows")
    } else if let Some(down) = needing.iter().copied().flatten().find(|owner| !is_up(owner)) {
        let down = map.name_of(*down);
        Fail::failed(format!(
            "{} would have no quorum without {name}, because node {down} is down",
            count(needing.len(), "shard", "shards"),
        ))
        .help(format!(
            "start {down}, or remove it first with 'quorate node-ctl remove {}'",
            shell::arguments(&[&down], "--yes")
        ))
    } else {
        return Ok(());
    };

    // Even --yes needs a majority of the voters that stay. A member that is down may be a voter,
    // unless it was demoted.
    let mut voters_up = 0;
    let mut voters_down = 0;
    for (id, answer) in &members {
        match answer {
            Ok(answer) if *id == node || answer.status.role == RaftRole::Learner => {}
            Ok(_) => voters_up += 1,
            Err(_) if map.node(*id).is_some_and(|down| down.state == NodeState::NonVoter) => {}
            Err(_) => voters_down += 1,
        }
    }
    Err(if voters_up > voters_down { refusal.help("--yes leaves anyway") } else { refusal })
}

/// Removes a node once other owners have its points.
async fn leave_after_copying(client: &Client, node: NodeId) -> Result<(), Error> {
    let mut spinner = WaitSpinner::new();
    loop {
        match client.admin().change_metadata(Change::LeaveNode { node }).await {
            // The cluster would take a node that has died meanwhile for one that is being removed.
            Err(error)
                if error.code() == Code::NotReady
                    && client.admin().node_status(node, STATUS_TIMEOUT).await.is_ok() =>
            {
                spinner.waits_for(&error.to_string());
            }
            result => return result.map(drop),
        }
        sleep(RETRY_PAUSE).await;
    }
}

/// Removes a node without a comparison.
async fn leave_at_once(client: &Client, node: NodeId) -> Result<(), Error> {
    client.admin().change_metadata(Change::Leave { node }).await.map(drop)
}

fn has_left(client: &Client, node: NodeId) -> bool {
    client.map().node(node).is_some_and(|node| !node.is_member())
}

/// Repeats the removal of a node that the map already lacks, until the cluster confirms it.
async fn wait_until_vote_is_dropped(client: &Client, node: NodeId) -> Result<(), Fail> {
    let name = client.map().name_of(node);
    let deadline = Instant::now() + VOTE_TIMEOUT;
    let mut spinner = WaitSpinner::new();
    while Instant::now() < deadline {
        spinner.waits_for(&format!(
            "the other voters have not yet agreed to continue without the vote of {name}"
        ));
        match leave_at_once(client, node).await {
            Err(error) if error.code().class() != Class::Never => sleep(RETRY_PAUSE).await,
            result => return Ok(result?),
        }
    }

    Err(Fail::failed(format!(
        "node {name} is no longer a member, but the others have not yet agreed to continue \
         without its vote"
    ))
    .help(
        "keep all nodes running, start those that 'quorate status' shows as down, and run this \
         command again",
    ))
}

/// Takes a node out of the cluster, and waits briefly for the new owners of its shards, so that the
/// next write has all its copies. If they cannot be added now, the leader adds them later, and
/// `status` shows the missing copies.
pub(super) async fn take_out(client: &Client, node: NodeId, compare: bool) -> Result<(), Fail> {
    let map = client.map();
    let owned = map.shards().filter(|place| place.shard.owners.contains(&node));
    let copies: BTreeMap<ShardId, usize> =
        owned.map(|place| (place.shard.id, place.shard.owners.len())).collect();

    let left = if compare {
        leave_after_copying(client, node).await
    } else {
        leave_at_once(client, node).await
    };
    match left {
        Err(_) if has_left(client, node) => wait_until_vote_is_dropped(client, node).await?,
        left => left?,
    }

    let deadline = Instant::now() + NEW_OWNERS;
    while Instant::now() < deadline {
        let map = client.map();
        let members = map.active_nodes().count();
        let wanted = |id| copies.get(&id).map_or(0, |before| members.min(*before));
        if map.shards().all(|place| place.shard.owners.len() >= wanted(place.shard.id)) {
            break;
        }
        sleep(Duration::from_millis(20)).await;
    }
    Ok(())
}
