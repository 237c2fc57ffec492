//! `quorate rp delete-group`.

use clap::Args;
use quorate_client::{Client, Env};
use quorate_protocol::{change::Change, id::GroupId, shell};
use serde_json::json;

use super::apply_changes;
use crate::{
    connect::{ConnectFlags, database, map_with},
    deletion::{self, ReportedShardSizes},
    fail::Fail,
    output::print_result,
};

/// Delete one shard group with every point in it, now and on all nodes
#[derive(Args, Debug)]
pub(crate) struct DeleteGroupArgs {
    /// The database
    #[arg(value_name = "DB")]
    database: String,
    /// The group's number, from 'quorate rp groups'
    #[arg(value_name = "GROUP")]
    group: u64,
    /// Confirm the deletion; without this flag, nothing is deleted
    #[arg(long)]
    yes: bool,
    #[command(flatten)]
    connect: ConnectFlags,
}

pub(super) async fn run(args: DeleteGroupArgs, env: Env) -> Result<(), Fail> {
    if !args.yes {
        return Err(Fail::usage(format!(
            "deleting group {} deletes every point in it",
            args.group
        ))
        .help("confirm with --yes"));
    }
    args.connect.with(&env, async |client| delete(&args, client).await).await?;
    let text = format!("shard group {} of '{}' is deleted", args.group, args.database);
    let object = json!({ "deleted": args.group, "database": args.database });
    print_result(args.connect.json, &object, &text)
}

async fn delete(args: &DeleteGroupArgs, client: &Client) -> Result<(), Fail> {
    let map = map_with(client, &args.database).await?;
    let group = GroupId(args.group);
    let policies = &database(&map, &args.database)?.policies;
    let Some(found) =
        policies.iter().flat_map(|policy| &policy.groups).find(|live| live.id == group)
    else {
        return Err(Fail::failed(format!(
            "database {:?} has no shard group {group}",
            args.database
        ))
        .help(format!(
            "'quorate rp groups {}' lists the shard groups",
            shell::operand(&args.database)
        )));
    };
    let effect =
        format!("this deletes {}", ReportedShardSizes::ask(client).await.describe([found]));
    let change = apply_changes(client, &args.database, vec![Change::DeleteGroup { group }]);
    deletion::delete(&effect, args.yes, change).await
}
