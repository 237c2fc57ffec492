//! `quorate rp create`.

use clap::Args;
use quorate_client::Env;
use quorate_protocol::change::{Change, PolicySpec};

use super::{
    apply_changes, followers::LeftBehindWarnings, parse_shard_duration, report,
    retention::TypedRetention, tell_of_growth,
};
use crate::{
    connect::{self, ConnectFlags, map_with},
    fail::Fail,
};

/// Create a policy; succeeds if it exists with the same settings
#[derive(Args, Debug)]
pub(crate) struct CreatePolicyArgs {
    /// The database
    #[arg(value_name = "DB")]
    database: String,
    /// Name: up to 255 bytes of printable text, without '/' and '\'
    name: String,
    /// Copies of each shard; at most one on each node
    #[arg(long, value_name = "N", default_value_t = 3,
          value_parser = clap::value_parser!(u32).range(1..=100))]
    replication: u32,
    /// How long points are kept: 1y, 30d, 12h; 0 keeps them forever
    #[arg(long, alias = "duration", value_name = "D", default_value = "0", value_parser = TypedRetention::parse)]
    retention: TypedRetention,
    /// Time range of one shard [default: auto, which depends on the retention; 7d if points are
    /// kept forever, and up to 13 weeks while shards stay small]
    #[arg(long, value_name = "D", value_parser = parse_shard_duration)]
    shard_duration: Option<u64>,
    /// Make it the default policy, for writes and queries that name none
    #[arg(long)]
    default: bool,
    #[command(flatten)]
    connect: ConnectFlags,
}

pub(super) async fn run(args: CreatePolicyArgs, env: Env) -> Result<(), Fail> {
    let policy = PolicySpec {
        name: args.name.clone(),
        duration: args.retention.ns,
        group_duration: args.shard_duration.unwrap_or(0),
        replication: args.replication,
    };
    let database = args.database.clone();
    let default = args.default;
    let create = Change::CreatePolicy { database, policy, default };
    let created = args.connect.with(&env, async |client| {
        let map = map_with(client, &args.database).await?;
        let database = connect::database(&map, &args.database)?;
        args.retention.check(database.policy_named(Some(&args.name)))?;

        let warnings = if default {
            LeftBehindWarnings::of_default(client, database, &args.name).await
        } else {
            LeftBehindWarnings::default()
        };
        apply_changes(client, &args.database, vec![create]).await?;
        warnings.print();
        tell_of_growth(client, &args.database, &args.name).await;
        Ok(())
    });
    created.await?;
    report(&args.connect, &args.database, "created", &args.name)
}
