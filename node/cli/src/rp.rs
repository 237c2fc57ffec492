//! `quorate rp`: manages the retention policies of a database.

mod alter;
mod create;
mod delete_group;
mod drop;
mod followers;
mod groups;
mod ls;
mod overstay;
pub(crate) mod retention;
mod truncate;

use std::collections::BTreeMap;

use clap::Subcommand;
use quorate_client::{Client, Env};
use quorate_protocol::{
    change::Change,
    id::PolicyId,
    map::{ClusterMap, Database, Policy},
    shell,
};
use serde_json::{Value, json};

pub(crate) use self::{alter::effect as retention_effect, overstay::tell_of_growth};
use super::{
    connect::{self, ConnectFlags, map_with},
    fail::Fail,
    output::print_result,
    time::{format_duration, parse_positive},
};

const EXAMPLES: &str = "\
Examples:
  quorate rp create metrics raw --retention 2d --replication 2
  quorate rp alter metrics raw --retention 30d --shard-duration 7d
  quorate rp alter home autogen --shard-duration auto          let small shard groups grow
  quorate rp alter metrics raw --default       make it the policy of writes that name none
  quorate rp alter metrics raw --replication 3 --existing      also copy the existing data
  quorate rp truncate metrics --rp raw         apply new settings a minute from now
  quorate rp groups metrics --rp raw
  quorate rp drop metrics raw --yes
  echo 'cpu usage=1' | quorate write metrics --rp raw

Existing shard groups keep their time range, and without --existing their copies. Settings apply to new groups;
'rp truncate' ends the current groups early. A group of over a week that is now too long ends by itself.
A shorter retention applies to new writes at once, and to stored points some minutes later.
'alter' says how much data that deletes, and on a terminal it asks first.
Continuous queries and subscriptions stay with their policy. '--default' and 'drop' list them, and
show how to move them.
In a duration, m is minutes and y is 365 days.";

/// Manage retention policies: how long points are kept, and in how many copies
#[derive(Debug, Subcommand)]
#[command(after_help = EXAMPLES)]
pub(crate) enum PolicyCommand {
    #[command(visible_alias = "list")]
    Ls(ls::ListPoliciesArgs),
    Create(create::CreatePolicyArgs),
    Alter(alter::AlterPolicyArgs),
    Drop(drop::DropPolicyArgs),
    Groups(groups::ListGroupsArgs),
    Truncate(truncate::TruncateArgs),
    DeleteGroup(delete_group::DeleteGroupArgs),
}

pub(crate) async fn run(command: PolicyCommand, env: Env) -> Result<(), Fail> {
    match command {
        PolicyCommand::Ls(args) => ls::run(args, env).await,
        PolicyCommand::Create(args) => create::run(args, env).await,
        PolicyCommand::Alter(args) => alter::run(args, env).await,
        PolicyCommand::Drop(args) => drop::run(args, env).await,
        PolicyCommand::Groups(args) => groups::run(args, env).await,
        PolicyCommand::Truncate(args) => truncate::run(args, env).await,
        PolicyCommand::DeleteGroup(args) => delete_group::run(args, env).await,
    }
}

/// The shard duration that leaves the choice to the cluster.
const AUTO: &str = "auto";

/// A shard duration in ns, or 0 for [`AUTO`].
pub(crate) fn parse_shard_duration(text: &str) -> Result<u64, String> {
    if text == AUTO { Ok(0) } else { parse_positive(text) }
}

fn grows(policy: &Policy, growth: &BTreeMap<PolicyId, bool>) -> bool {
    growth.get(&policy.id) == Some(&true)
}

/// The shard duration of a policy as tables show it.
pub(crate) fn shard_duration(policy: &Policy, growth: &BTreeMap<PolicyId, bool>) -> String {
    if grows(policy, growth) { AUTO.to_owned() } else { format_duration(policy.group_duration) }
}

/// A policy as `--json` shows it; durations in ns, 0 for ever.
pub(crate) fn describe(
    database: &Database,
    policy: &Policy,
    growth: &BTreeMap<PolicyId, bool>,
) -> Value {
    json!({
        "id": policy.id,
        "name": policy.name,
        "default": policy.id == database.default_policy,
        "retention_ns": policy.duration,
        "shard_duration_ns": policy.group_duration,
        "groups_grow": grows(policy, growth),
        "replication": policy.replication,
        "shards": policy.groups.iter().map(|group| group.shards.len()).sum::<usize>(),
    })
}

/// The policy of this name, or the default one.
fn policy<'m>(map: &'m ClusterMap, database: &str, name: Option<&str>) -> Result<&'m Policy, Fail> {
    connect::database(map, database)?.policy_named(name).ok_or_else(|| {
        let name = name.unwrap_or("the default one");
        Fail::failed(format!("database {database:?} has no policy {name:?}"))
            .help(format!("'quorate rp ls {}' lists the policies", shell::operand(database)))
    })
}

/// Reports that a policy was created, altered or dropped.
fn report(connect: &ConnectFlags, database: &str, what: &str, name: &str) -> Result<(), Fail> {
    let text = format!("policy '{name}' of '{database}' is {what}");
    print_result(connect.json, &json!({ what: name, "database": database }), &text)
}

async fn apply_changes(client: &Client, database: &str, changes: Vec<Change>) -> Result<(), Fail> {
    map_with(client, database).await?;
    for change in changes {
        client.admin().change_metadata(change).await?;
    }
    Ok(())
}
