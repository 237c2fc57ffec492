//! `quorate node-ctl promote` and `demote`: give a node its vote on metadata, or take it away.

use clap::Args;
use quorate_client::Env;
use quorate_protocol::change::Change;
use serde_json::json;

use crate::{connect::ConnectFlags, export::node_id, fail::Fail, output::print_result};

/// The node
#[derive(Args, Debug)]
pub(crate) struct VotingArgs {
    /// The name or id of a node
    #[arg(value_name = "NODE")]
    node: String,
    #[command(flatten)]
    connect: ConnectFlags,
}

pub(super) async fn run(args: VotingArgs, votes: bool, env: Env) -> Result<(), Fail> {
    let change = args.connect.with(&env, async |client| {
        let node = node_id(&client.map(), &args.node)?;
        client.admin().change_metadata(Change::SetVoting { node, votes }).await?;
        Ok(node)
    });
    let node = change.await?;
    let text = if votes {
        format!(
            "node {} becomes a voter once it has caught up and the cluster needs another voter",
            args.node
        )
    } else {
        format!("node {} no longer has a vote", args.node)
    };
    print_result(args.connect.json, &json!({ "node": node, "votes": votes }), &text)
}
