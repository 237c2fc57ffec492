//! `quorate node-ctl zone`: sets the failure domain of a node.

use clap::Args;
use quorate_client::Env;
use quorate_protocol::change::Change;
use serde_json::json;

use crate::{connect::ConnectFlags, export::node_id, fail::Fail, output::Output};

const ABOUT: &str = "\
The votes and the replicas of a shard are spread over the zones. A change applies to the votes and to new
shard groups; 'quorate node-ctl rebalance' applies it to the existing groups.
  quorate node-ctl zone n2 rack-b
  quorate node-ctl zone n2               n2 is a zone of its own

When the node starts with --zone, or with zone in its configuration, that value applies again.";

/// Set the failure domain of a node
#[derive(Args, Debug)]
#[command(after_help = ABOUT)]
pub(crate) struct SetZoneArgs {
    /// The name or id of a node
    #[arg(value_name = "NODE")]
    node: String,
    /// The zone: 1 to 64 letters, digits, '.', '_' and '-' [default: none]
    #[arg(value_name = "ZONE")]
    zone: Option<String>,
    #[command(flatten)]
    connect: ConnectFlags,
}

pub(super) async fn run(args: SetZoneArgs, env: Env) -> Result<(), Fail> {
    let change = args.connect.with(&env, async |client| {
        let node = node_id(&client.map(), &args.node)?;
        client.admin().change_metadata(Change::SetZone { node, zone: args.zone.clone() }).await?;
        Ok(node)
    });
    let node = change.await?;
    let mut out = Output::new();
    match &args.zone {
        _ if args.connect.json => out.json(&json!({ "node": node, "zone": args.zone }))?,
        Some(zone) => out.line(&format!("node {} is in zone {zone}", args.node))?,
        None => out.line(&format!("node {} is in no zone", args.node))?,
    }
    out.flush()
}
