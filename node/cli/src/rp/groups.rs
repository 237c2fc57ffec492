//! `quorate rp groups`: lists the shard groups of a policy.

use std::collections::BTreeSet;

use clap::Args;
use quorate_client::Env;
use quorate_protocol::{
    id::NodeId,
    map::{DeleteReason, Group, Policy, TruncationState},
};
use serde_json::json;

use super::policy;
use crate::{
    connect::{ConnectFlags, map_with},
    fail::Fail,
    output::Output,
    table::Table,
    time::format_time,
};

/// List the shard groups of a policy, or those that were deleted recently
#[derive(Args, Debug)]
pub(crate) struct ListGroupsArgs {
    /// The database
    #[arg(value_name = "DB")]
    database: String,
    /// The policy [default: the database's default one]
    #[arg(long, value_name = "P")]
    rp: Option<String>,
    /// List the groups that were deleted within a day (tombstone_keep_s), at most 200
    #[arg(long)]
    deleted: bool,
    #[command(flatten)]
    connect: ConnectFlags,
}

pub(super) async fn run(args: ListGroupsArgs, env: Env) -> Result<(), Fail> {
    let map =
        args.connect.with(&env, async |client| map_with(client, &args.database).await).await?;
    let policy = policy(&map, &args.database, args.rp.as_deref())?;

    let mut out = Output::new();
    match (args.deleted, args.connect.json) {
        (false, false) => out.table(&live_groups_table(policy))?,
        (true, false) => out.table(&deleted_groups_table(policy))?,
        (false, true) => {
            for group in &policy.groups {
                out.json(&json!({
                    "group": group.id,
                    "start_ns": group.start,
                    "end_ns": group.end,
                    "shards": group.shards.iter().map(|shard| shard.id).collect::<Vec<_>>(),
                    "nodes": nodes(group),
                    "truncation": state(group),
                }))?;
            }
        }
        (true, true) => {
            for tombstone in &policy.deleted {
                out.json(&json!({
                    "group": tombstone.group,
                    "start_ns": tombstone.start,
                    "end_ns": tombstone.end,
                    "shards": tombstone.shards,
                    "deleted_ns": tombstone.at_ns,
                    "reason": reason(tombstone.reason),
                }))?;
            }
        }
    }

    out.flush()
}

fn live_groups_table(policy: &Policy) -> Table {
    let mut table = Table::new(&[">group", "from", "to", ">shards", "nodes", "truncation"]);
    for group in &policy.groups {
        let nodes: Vec<String> = nodes(group).iter().map(ToString::to_string).collect();
        table.row([
            group.id.to_string(),
            format_time(group.start),
            format_time(group.end),
            group.shards.len().to_string(),
            nodes.join(","),
            state(group).unwrap_or("-").to_owned(),
        ]);
    }
    table
}

fn deleted_groups_table(policy: &Policy) -> Table {
    let mut table = Table::new(&[">group", "from", "to", "deleted", "reason"]);
    for tombstone in &policy.deleted {
        table.row([
            tombstone.group.to_string(),
            format_time(tombstone.start),
            format_time(tombstone.end),
            format_time(i64::try_from(tombstone.at_ns).unwrap_or(i64::MAX)),
            reason(tombstone.reason).to_owned(),
        ]);
    }
    table
}

fn nodes(group: &Group) -> BTreeSet<NodeId> {
    group.shards.iter().flat_map(|shard| shard.owners.iter().copied()).collect()
}

/// The state of the last truncation, if that truncation has not changed the group.
fn state(group: &Group) -> Option<&'static str> {
    group.truncation.as_ref().map(|truncation| match truncation.state {
        TruncationState::Closing => "under way",
        TruncationState::Kept => "kept",
        TruncationState::Reopened => "given up",
    })
}

const fn reason(reason: DeleteReason) -> &'static str {
    match reason {
        DeleteReason::Expired => "expired",
        DeleteReason::Emptied => "empty",
        DeleteReason::Asked => "asked for",
    }
}
