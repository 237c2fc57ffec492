//! `quorate db`: creates, lists and drops databases.
//!
//! Invariant: after `create` has returned, writes to the database work through any node.

use std::collections::BTreeMap;

use clap::{Args, Subcommand};
use quorate_client::Env;
use quorate_protocol::{
    change::{Change, Outcome, PolicySpec},
    id::PolicyId,
    map::Database,
    restore::Unfinished,
};
use serde_json::json;

use super::{
    connect::{ConnectFlags, database, map_with},
    deletion::{ReportedShardSizes, delete},
    fail::Fail,
    listing::ListLevel,
    output::{Output, print_result},
    rp::{self, retention::TypedRetention},
    table::{Table, WIDTH},
    time::format_retention,
};

/// Name of the policy that `db create` makes.
const FIRST_POLICY: &str = "autogen";

const EXAMPLES: &str = "\
Examples:
  quorate db create metrics
  quorate db create metrics --replication 3 --retention 30d --shard-duration 1d
  quorate db ls --json

If the database exists with the same settings, 'create' succeeds; with other settings it fails.

'drop' says how much data it deletes, and on a terminal it asks first. Tokens lose their rights in a
dropped database; 'quorate token grant' gives them rights in a new one of the same name.";

/// Create, list and drop databases
#[derive(Debug, Subcommand)]
#[command(after_help = EXAMPLES)]
pub(crate) enum DbCommand {
    /// Create a database
    Create(CreateDatabaseArgs),
    /// List databases
    #[command(visible_alias = "list")]
    Ls {
        #[command(flatten)]
        level: ListLevel,
        #[command(flatten)]
        connect: ConnectFlags,
    },
    /// Drop a database with everything in it
    Drop(DropDatabaseArgs),
}

#[derive(Args, Debug)]
pub(crate) struct CreateDatabaseArgs {
    /// Name: up to 255 bytes of printable text, without '/' and '\'
    name: String,
    /// Copies of each shard; at most one on each node
    #[arg(long, value_name = "N", default_value_t = 3,
          value_parser = clap::value_parser!(u32).range(1..=100))]
    replication: u32,
    /// How long points are kept: 1y, 30d, 12h; 0 keeps them forever
    #[arg(long, value_name = "D", default_value = "0", value_parser = TypedRetention::parse)]
    retention: TypedRetention,
    /// Time range of one shard [default: auto, which depends on the retention; 7d if points are
    /// kept forever, and up to 13 weeks while shards stay small]
    #[arg(long, value_name = "D", value_parser = rp::parse_shard_duration)]
    shard_duration: Option<u64>,
    #[command(flatten)]
    connect: ConnectFlags,
}

#[derive(Args, Debug)]
pub(crate) struct DropDatabaseArgs {
    /// The database
    name: String,
    /// Do not ask for confirmation on a terminal
    #[arg(long)]
    yes: bool,
    #[command(flatten)]
    connect: ConnectFlags,
}

pub(crate) async fn run(command: DbCommand, env: Env) -> Result<(), Fail> {
    match command {
        DbCommand::Create(create) => create_database(create, env).await,
        DbCommand::Ls { level, connect } => list(&level, connect, env).await,
        DbCommand::Drop(drop) => drop_database(drop, env).await,
    }
}

async fn create_database(args: CreateDatabaseArgs, env: Env) -> Result<(), Fail> {
    let create = args.connect.with(&env, async |client| {
        // The default policy of an existing database may have any name.
        let map = client.map();
        let present = map.database_named(&args.name).and_then(|own| own.policy_named(None));
        args.retention.check(present)?;

        let policy_name = present.map_or(FIRST_POLICY, |policy| policy.name.as_str());
        let policy = PolicySpec {
            name: policy_name.to_owned(),
            duration: args.retention.ns,
            group_duration: args.shard_duration.unwrap_or(0),
            replication: args.replication,
        };

        let change = Change::CreateDatabase { name: args.name.clone(), policy };
        let outcome = client.admin().change_metadata(change).await?;
        rp::tell_of_growth(client, &args.name, policy_name).await;
        Ok(outcome)
    });
    let outcome = create.await?;

    let id = match outcome {
        Outcome::Database(id) => json!(id),
        _ => json!(null),
    };
    let text = format!("database '{}' is ready", args.name);
    print_result(args.connect.json, &json!({"created": args.name, "id": id}), &text)
}

async fn drop_database(args: DropDatabaseArgs, env: Env) -> Result<(), Fail> {
    let drop = args.connect.with(&env, async |client| {
        let map = map_with(client, &args.name).await?;
        let groups = database(&map, &args.name)?.policies.iter().flat_map(|policy| &policy.groups);
        let data = ReportedShardSizes::ask(client).await.describe(groups);
        let effect = format!("dropping database '{}' deletes {data}", args.name);
        delete(&effect, args.yes, async { Ok(client.admin().drop_database(&args.name).await?) })
            .await
    });
    drop.await?;
    let text = format!("database '{}' is dropped", args.name);
    print_result(args.connect.json, &json!({"dropped": args.name}), &text)
}

async fn list(level: &ListLevel, connect: ConnectFlags, env: Env) -> Result<(), Fail> {
    let read = connect.with(&env, async |client| {
        level.confirm(client).await?;
        Ok((client.admin().growth().await, client.map()))
    });
    let (growth, map) = read.await?;

    let mut out = Output::new();
    let header = ["name", "policy", "retention", "shard duration", ">replication", ">shards"];
    // An operator needs the whole name of an unfinished restore to drop it.
    let is_restoring = map.databases.iter().any(|database| Unfinished::of(database).is_some());
    let mut table =
        Table::new(&header).with_max_width(if is_restoring { usize::MAX } else { WIDTH });

    for database in &map.databases {
        if connect.json {
            out.json(&describe(database, &growth))?;
            continue;
        }
        for policy in &database.policies {
            let default = if policy.id == database.default_policy { " (default)" } else { "" };
            let shards: usize = policy.groups.iter().map(|group| group.shards.len()).sum();
            table.row([
                database.name.clone(),
                format!("{}{default}", policy.name),
                format_retention(policy.duration),
                rp::shard_duration(policy, &growth),
                policy.replication.to_string(),
                shards.to_string(),
            ]);
        }
    }

    if !connect.json {
        out.table(&table)?;
    }
    out.flush()
}

fn describe(database: &Database, growth: &BTreeMap<PolicyId, bool>) -> serde_json::Value {
    let policies: Vec<_> =
        database.policies.iter().map(|policy| rp::describe(database, policy, growth)).collect();
    json!({"id": database.id, "name": database.name, "policies": policies})
}
