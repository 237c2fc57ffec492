//! `quorate node-ctl remove`: removes a dead node.
//!
//! Invariant: a node that answers is not removed, because it can still hand its hints on.

use clap::Args;
use quorate_client::{Client, Env};
use quorate_protocol::{id::NodeId, shell};
use quorate_status::STATUS_TIMEOUT;
use serde_json::json;

use crate::{connect::ConnectFlags, export::node_id, fail::Fail, output::print_result};

const ABOUT: &str = "\
Use this for a dead node that does not come back. Its shards continue with their other replicas, which also
get the hints that other nodes keep for it. Each shard gets a new replica, if another member is up:
  quorate node-ctl remove n3 --yes

Data that only this node had is lost: writes that it alone acknowledged (level 'one'), and the hints on its
disk. If it is ever started again, it offers those points and hints to the others, and stops.

If only its disk is lost, or another machine takes its place, do not remove it: start it with an empty
--data directory, and it gets back what the others have.

Programs that know only this node's address cannot connect after their next start. Give them the
addresses of other members, or a new invitation.

The command is refused:
- if the node has the only replica of a shard. The message says how to give that shard up;
- while the node answers. Use 'quorate node-ctl leave' then;
- for a moment, while another node that has left still needs this one. Try again.

Needs a certificate with role admin.";

/// Remove a dead node for good
#[derive(Args, Debug)]
#[command(after_help = ABOUT)]
pub(crate) struct RemoveNodeArgs {
    /// The dead node: its name or id
    #[arg(value_name = "NODE")]
    node: String,
    /// Confirm the removal; without this flag, nothing is changed
    #[arg(long)]
    yes: bool,
    #[command(flatten)]
    connect: ConnectFlags,
}

pub(super) async fn run(args: RemoveNodeArgs, env: Env) -> Result<(), Fail> {
    if !args.yes {
        return Err(Fail::usage(format!(
            "removing {} is final, and the data that only it has is lost",
            args.node
        ))
        .help("confirm with --yes"));
    }
    let node = args.connect.with(&env, async |client| remove(client, &args).await).await?;
    let text = format!("node {} is removed", args.node);
    print_result(args.connect.json, &json!({ "removed": node }), &text)
}

async fn remove(client: &Client, args: &RemoveNodeArgs) -> Result<NodeId, Fail> {
    let node = node_id(&client.map(), &args.node)?;
    if client.admin().node_status(node, STATUS_TIMEOUT).await.is_ok() {
        return Err(Fail::failed(format!("node {} is still running", args.node)).help(format!(
            "use 'quorate node-ctl leave {}', which first moves its hints to other nodes",
            shell::operand(&args.node)
        )));
    }
    super::leave::take_out(client, node, false).await?;
    Ok(node)
}
