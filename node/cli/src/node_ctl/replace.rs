//! `quorate node-ctl replace`: lets another member take the place of a dead node.
//!
//! Invariant: a node that answers is not replaced, because it still has its data.

use clap::Args;
use quorate_client::{Client, Env};
use quorate_protocol::{
    change::{Change, Outcome},
    id::NodeId,
};
use serde_json::json;

use crate::{connect::ConnectFlags, export::node_id, fail::Fail, output::print_result};

const ABOUT: &str = "\
Use this for a dead node whose shards go to a new node with another name. Start the new node first:
  quorate node --data d7 --listen HOST:PORT --certs pki/n7 --join HOST:PORT
  quorate node-ctl replace n3 --with n7

The new node takes writes at once and copies the data from the other replicas; 'quorate status --wait
healthy' waits until it has everything. It must not hold any of these shards yet.

A node that only lost its disk needs no command: start it with its usual command line and an empty
--data directory. Needs a certificate with role admin.";

/// Let a new node take over the shards of a dead one
#[derive(Args, Debug)]
#[command(after_help = ABOUT)]
pub(crate) struct ReplaceNodeArgs {
    /// The dead node: its name or id
    #[arg(value_name = "NODE")]
    node: String,
    /// The node that takes its place: its name or id
    #[arg(long, value_name = "NODE")]
    with: String,
    #[command(flatten)]
    connect: ConnectFlags,
}

pub(super) async fn run(args: ReplaceNodeArgs, env: Env) -> Result<(), Fail> {
    let (old, new) = args.connect.with(&env, async |client| replace(client, &args).await).await?;
    let text = format!(
        "{} has taken over the shards of {} and copies them from the other replicas. 'quorate \
         status' shows the progress",
        args.with, args.node
    );
    print_result(args.connect.json, &json!({ "replaced": old, "with": new }), &text)
}

async fn replace(client: &Client, args: &ReplaceNodeArgs) -> Result<(NodeId, NodeId), Fail> {
    let map = client.map();
    let old = node_id(&map, &args.node)?;
    let new = node_id(&map, &args.with)?;
    let Some(node) = map.node(new).filter(|node| old != new && node.is_member()) else {
        return Err(Fail::failed(format!("{} cannot take the place of {}", args.with, args.node))
            .help("start a new node and name that one"));
    };
    let change = Change::Replace {
        old,
        name: node.name.clone(),
        addr: node.addr.clone(),
        zone: node.zone.clone(),
        instance: node.instance,
    };
    match client.admin().change_metadata(change).await? {
        Outcome::Refused { detail, .. } => Err(Fail::failed(detail)),
        _ => Ok((old, new)),
    }
}
