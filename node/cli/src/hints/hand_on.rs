//! `quorate hints hand-on`: moves the hints of a node to other nodes before it leaves.

use std::time::Duration;

use clap::Args;
use quorate_client::Env;
use serde_json::json;

use crate::{
    connect::Connect,
    export::node_id,
    fail::Fail,
    output::Output,
    table::{count, grouped},
};

const ABOUT: &str = "\
Use this before a node leaves for good. The node gives the hints that it keeps to nodes that are up,
first to the owners of their shards. Hints whose target is up are delivered meanwhile:
  quorate hints hand-on n3

Exit code 1: the timeout has passed, and some hints are still on the node. Run the command again; nothing is
lost. It needs a certificate with role admin.";

/// Move the hints of a node to other nodes
#[derive(Args, Debug)]
#[command(after_help = ABOUT)]
pub(crate) struct HandOnArgs {
    /// The node that gives its hints away: its name or id
    #[arg(value_name = "NODE")]
    node: String,
    /// Timeout, such as 5m or 90s; a plain number is seconds
    #[arg(long, value_name = "D", default_value = "5m", value_parser = crate::time::parse_seconds)]
    timeout: Duration,
    #[command(flatten)]
    connect: Connect,
}

pub(super) async fn run(args: HandOnArgs, env: Env) -> Result<(), Fail> {
    let hand_on = args.connect.with(&env, async |client| {
        let node = node_id(&client.map(), &args.node)?;
        let handed = client.admin().transfer_hints(node, args.timeout).await?;
        Ok((node, handed))
    });
    let (node, handed) = hand_on.await?;
    let mut out = Output::new();
    if args.connect.json {
        out.json(&json!({ "node": node, "moved": handed.moved, "pending": handed.pending }))?;
    } else {
        let moved = grouped(handed.moved);
        let pending = grouped(handed.pending);
        out.line(&format!("{moved} handed on, {pending} left"))?;
    }
    out.flush()?;
    if handed.pending > 0 {
        let left = count(handed.pending as usize, "hint is", "hints are");
        return Err(Fail::failed(format!(
            "{left} still on {}; start more nodes and run this command again",
            args.node
        )));
    }
    Ok(())
}
