//! `quorate export`: prints a database as canonical line protocol, sorted by series key and time.
//!
//! Invariant: two replicas with the same points give the same bytes. With `--node`, only the disk
//! of that node answers, so that replicas can be compared.

use clap::Args;
use quorate_cli_hot::query::print_lines;
use quorate_client::{Client, Env, Query};
use quorate_protocol::{consistency::Level, id::NodeId, map::ClusterMap};

use super::{
    connect::{ConnectFlags, resolve},
    fail::Fail,
    other_policies,
    time::{Time, parse_time},
};

const EXAMPLES: &str = "\
Examples:
  quorate export metrics --rp autogen > metrics.lp
  quorate export metrics --rp autogen --from now-1d --to now

To write it into a database again, also text that is not UTF-8:
  quorate write other metrics.lp --encoding bytes

Are the replicas the same? Each node answers from its own disk:
  for n in n1 n2 n3; do quorate export metrics --rp autogen --node $n | sha256sum; done";

/// Print a policy of a database as line protocol, sorted by series and time
#[derive(Args, Debug)]
#[command(after_help = EXAMPLES)]
pub(crate) struct ExportDatabaseArgs {
    /// The database
    #[arg(value_name = "DB")]
    database: String,
    /// The retention policy [default: the database's default one, and the exit code is 1 if
    /// another one has points]
    #[arg(long, value_name = "POLICY")]
    rp: Option<String>,
    /// How many replicas of each shard must be read: one, quorum or all
    #[arg(long, value_name = "L", default_value = "quorum", conflicts_with = "node")]
    consistency: Level,
    /// Read only the copy of this node
    #[arg(long, value_name = "ID|NAME")]
    node: Option<String>,
    /// Start of the time range, included: ns, a date, RFC 3339 or now-1h
    #[arg(long, value_name = "T", value_parser = parse_time, allow_hyphen_values = true)]
    from: Option<Time>,
    /// End of the time range, excluded
    #[arg(long, value_name = "T", value_parser = parse_time, allow_hyphen_values = true)]
    to: Option<Time>,
    #[command(flatten)]
    connect: ConnectFlags,
}

/// Resolves the name or id of a node.
pub(crate) fn node_id(map: &ClusterMap, text: &str) -> Result<NodeId, Fail> {
    map.node_named(text).map(|node| node.id).ok_or_else(|| {
        Fail::failed(format!("there is no node {text:?}"))
            .help("'quorate node-ctl ls' lists the nodes")
    })
}

pub(crate) async fn run(args: ExportDatabaseArgs, env: Env) -> Result<(), Fail> {
    let now = env.clock.wall_ns();
    args.connect.with(&env, async |client| export(client, &args, now).await).await
}

async fn export(client: &Client, args: &ExportDatabaseArgs, now: u64) -> Result<(), Fail> {
    let level = if args.node.is_some() { Level::One } else { args.consistency };
    let node = |map: &ClusterMap| args.node.as_deref().map(|text| node_id(map, text)).transpose();
    let node = resolve(client, &args.database, level, node).await?;
    let query = Query {
        policy: args.rp.clone(),
        from: args.from.map_or(i64::MIN, |time| time.resolve(now)),
        to: args.to.map_or(i64::MAX, |time| time.resolve(now)),
        level,
        node,
        ..Query::all(args.database.as_str())
    };
    let is_empty = print_lines(client, query.clone()).await?;

    // Without --rp, a script may take the export of the default policy for the whole database.
    if args.rp.is_none() {
        return other_policies::check_none(client, &query).await;
    }
    if is_empty {
        other_policies::note(client, &query).await;
    }
    Ok(())
}
