//! `quorate rp ls`: lists the retention policies of a database.

use clap::Args;
use quorate_client::Env;

use super::{describe, shard_duration};
use crate::{
    connect::{ConnectFlags, database, map_with},
    fail::Fail,
    listing::ListLevel,
    output::Output,
    table::Table,
    time::format_retention,
};

/// List a database's policies
#[derive(Args, Debug)]
pub(crate) struct ListPoliciesArgs {
    /// The database
    #[arg(value_name = "DB")]
    database: String,
    #[command(flatten)]
    level: ListLevel,
    #[command(flatten)]
    connect: ConnectFlags,
}

pub(super) async fn run(args: ListPoliciesArgs, env: Env) -> Result<(), Fail> {
    let read = args.connect.with(&env, async |client| {
        args.level.confirm(client).await?;
        Ok((map_with(client, &args.database).await?, client.admin().growth().await))
    });
    let (map, growth) = read.await?;
    let database = database(&map, &args.database)?;
    let mut out = Output::new();
    let header = ["name", "default", "retention", "shard duration", ">replication"];
    let mut table = Table::new(&header);
    for policy in &database.policies {
        if args.connect.json {
            out.json(&describe(database, policy, &growth))?;
            continue;
        }
        let default = if policy.id == database.default_policy { "yes" } else { "no" };
        table.row([
            policy.name.clone(),
            default.to_owned(),
            format_retention(policy.duration),
            shard_duration(policy, &growth),
            policy.replication.to_string(),
        ]);
    }
    if !args.connect.json {
        out.table(&table)?;
    }
    out.flush()
}
