//! `quorate hints hand-on`: moves the hints of a node to other nodes before it leaves.

use std::{convert::Infallible, time::Duration};

use clap::Args;
use quorate_client::{Client, Env, Error};
use quorate_protocol::{
    id::NodeId,
    message::{HandedOn, QueueStatus},
};
use quorate_status::STATUS_TIMEOUT;
use serde_json::json;
use tokio::time::{Instant, sleep};

use crate::{
    connect::ConnectFlags,
    export::node_id,
    fail::Fail,
    output::print_result,
    progress::WaitSpinner,
    table::{counted, grouped},
};

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// If no hint has left the node for this long, the command says that no node takes them.
const STALL_TIMEOUT: Duration = Duration::from_secs(5);
const REMEDY: &str = "start the nodes that are down, or free some space on the others";

const ABOUT: &str = "\
Use this before a node leaves for good. The node gives the hints that it keeps to nodes that are up,
first to the replicas of their shards. If no node has space for a hint, a replica gets its points and a repair
mark instead. Hints whose target is up are delivered meanwhile:
  quorate hints hand-on n3

Exit code 1: the timeout has passed, and some hints are still on the node. Run the command again; nothing is
lost. It needs a certificate with role admin.";

/// Move the hints of a node to other nodes
#[derive(Args, Debug)]
#[command(after_help = ABOUT)]
pub(crate) struct HandOnArgs {
    /// The node whose hints are moved: its name or id
    #[arg(value_name = "NODE")]
    node: String,
    /// Timeout, such as 5m or 90s; a plain number is seconds
    #[arg(long, value_name = "D", default_value = "5m", value_parser = crate::time::parse_seconds)]
    timeout: Duration,
    #[command(flatten)]
    connect: ConnectFlags,
}

pub(super) async fn run(args: HandOnArgs, env: Env) -> Result<(), Fail> {
    let hand_on = args.connect.with(&env, async |client| {
        let node = node_id(&client.map(), &args.node)?;
        let handed = transfer(client, node, args.timeout).await?;
        Ok((node, handed))
    });
    let (node, handed) = hand_on.await?;
    let moved = grouped(handed.moved);
    let pending = grouped(handed.pending);
    let text = format!("{moved} handed on, {pending} left");
    let object = json!({ "node": node, "moved": handed.moved, "pending": handed.pending });
    print_result(args.connect.json, &object, &text)?;
    check_none_left(handed, &args.node)
}

/// Has a node hand its hints on, and shows how far it is.
pub(crate) async fn transfer(
    client: &Client,
    node: NodeId,
    timeout: Duration,
) -> Result<HandedOn, Error> {
    tokio::select! {
        biased;
        handed = client.admin().transfer_hints(node, timeout) => handed,
        never = show_progress(client, node) => match never {},
    }
}

/// Fails if the node with this name still has hints.
pub(crate) fn check_none_left(handed: HandedOn, name: &str) -> Result<(), Fail> {
    if handed.pending == 0 {
        return Ok(());
    }
    let hints = counted(handed.pending, "hint");
    Err(Fail::failed(format!("--timeout has passed, and {name} still has {hints}"))
        .help("run this command again")
        .help(format!("if no node takes the hints, {REMEDY}")))
}

async fn show_progress(client: &Client, node: NodeId) -> Infallible {
    let mut spinner = WaitSpinner::new();
    let mut ended_before = 0;
    let mut last_progress = Instant::now();
    loop {
        sleep(POLL_INTERVAL).await;
        let Ok(status) = client.admin().node_status(node, STATUS_TIMEOUT).await else { continue };

        let mut total = QueueStatus::default();
        for queue in &status.queues {
            total.add(queue);
        }
        let ended = total.accepted.saturating_sub(total.pending);
        if ended != ended_before {
            ended_before = ended;
            last_progress = Instant::now();
        }

        let map = client.map();
        let holder = map.name_of(node);
        let waiting = status.queues.iter().filter(|queue| queue.pending > 0);
        let targets: Vec<String> = waiting.map(|queue| map.name_of(queue.target)).collect();
        let hints = format!("{} for {}", counted(total.pending, "hint"), targets.join(" and "));
        if last_progress.elapsed() < STALL_TIMEOUT {
            spinner.waits_for(&format!("{holder} is handing on {hints}"));
        } else {
            spinner.waits_for(&format!("{holder} has {hints} that no other node takes; {REMEDY}"));
        }
    }
}
