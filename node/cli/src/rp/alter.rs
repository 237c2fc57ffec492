//! `quorate rp alter`.
//!
//! Invariant: a shorter retention is always reported together with the data that it deletes.

use std::{
    io::{IsTerminal, stdin},
    ops::RangeInclusive,
    time::Duration,
};

use clap::Args;
use quorate_client::{Client, Env};
use quorate_protocol::{
    change::{Change, PolicyChange},
    map::{Policy, Wish},
    placement::default_group_duration,
};

use super::{
    apply_changes, followers::LeftBehindWarnings, overstay, parse_shard_duration, policy, report,
    retention::TypedRetention,
};
use crate::{
    connect::{ConnectFlags, database, map_with},
    deletion::{ReportedShardSizes, delete},
    fail::Fail,
    node_ctl,
    time::format_duration,
};

/// How long the nodes may take to tell the time.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(5);
/// The retentions that nodes take besides 0, in ns.
const RETENTION_RANGE_NS: RangeInclusive<u64> = 60_000_000_000..=i64::MAX.cast_unsigned();

/// Change settings of a policy; existing shard groups keep theirs, unless --existing says otherwise
#[derive(Args, Debug)]
pub(crate) struct AlterPolicyArgs {
    /// The database
    #[arg(value_name = "DB")]
    database: String,
    /// The policy
    name: String,
    /// Copies of each shard, for new groups
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=100))]
    replication: Option<u32>,
    /// Apply --replication to the existing groups too, by copying shards or removing copies
    #[arg(long, requires = "replication", conflicts_with_all = ["retention", "shard_duration", "default"])]
    existing: bool,
    /// With --existing, only show the moves, their bytes and time, and the free disk afterwards
    #[arg(long, requires = "existing", conflicts_with_all = ["retention", "shard_duration", "default"])]
    dry_run: bool,
    /// How long points are kept: 1y, 30d, 12h; 0 keeps them forever
    #[arg(long, alias = "duration", value_name = "D", value_parser = TypedRetention::parse)]
    retention: Option<TypedRetention>,
    /// Time range of one shard, for new groups; auto takes the default, and lets groups of 7d grow
    /// while they stay small [default: unchanged, or shorter if the new retention is shorter than
    /// that]
    #[arg(long, value_name = "D", value_parser = parse_shard_duration)]
    shard_duration: Option<u64>,
    /// Make it the default policy, for writes and queries that name none
    #[arg(long)]
    default: bool,
    /// Do not ask on a terminal before the retention is shortened, and accept one such as 12m
    #[arg(long)]
    yes: bool,
    #[command(flatten)]
    connect: ConnectFlags,
}

pub(super) async fn run(args: AlterPolicyArgs, env: Env) -> Result<(), Fail> {
    if let Some(copies) = args.replication.filter(|_| args.existing) {
        return args
            .connect
            .with(&env, async |client| set_replication(client, &args, copies).await)
            .await;
    }

    let alter = PolicyChange {
        duration: args.retention.map(|retention| retention.ns),
        group_duration: args.shard_duration,
        replication: args.replication,
    };
    let database = args.database.clone();
    let name = args.name.clone();
    let mut changes = Vec::new();
    if alter != PolicyChange::default() {
        let database = database.clone();
        let name = name.clone();
        changes.push(Change::AlterPolicy { database, name, change: alter });
    }
    if args.default {
        changes.push(Change::SetDefaultPolicy { database, name });
    }

    if changes.is_empty() {
        return Err(Fail::usage(
            "nothing to alter: give --retention, --shard-duration, --replication or --default",
        ));
    }

    let altered = args.connect.with(&env, async |client| {
        apply(client, &args, changes).await?;
        if args.retention.is_some() || args.shard_duration.is_some() {
            overstay::tell_of_growth(client, &args.database, &args.name).await;
        }
        Ok(())
    });
    altered.await?;
    report(&args.connect, &args.database, "altered", &args.name)
}

/// Sets the number of copies of new and existing groups.
async fn set_replication(client: &Client, args: &AlterPolicyArgs, copies: u32) -> Result<(), Fail> {
    let AlterPolicyArgs { database, name, .. } = args;
    let map = map_with(client, database).await?;
    let wish = Wish::Copies { policy: policy(&map, database, Some(name))?.id, copies };
    let done = format!("policy '{name}' of '{database}' is altered");
    node_ctl::ask(client, wish, args.dry_run, args.connect.json, &done).await
}

async fn apply(client: &Client, args: &AlterPolicyArgs, changes: Vec<Change>) -> Result<(), Fail> {
    let map = map_with(client, &args.database).await?;
    let old = policy(&map, &args.database, Some(&args.name))?;
    let is_auto = args.shard_duration == Some(0);

    // A retention of 0 keeps points forever.
    let retention = args.retention.map(|retention| retention.ns);
    let shorter = retention.filter(|new| *new > 0 && (old.duration == 0 || *new < old.duration));
    let is_asked = shorter.is_some() && stdin().is_terminal();
    if let Some(typed) = args.retention.filter(|_| !args.yes && !is_asked) {
        typed.check(Some(old))?;
    }

    // A refusal must come before the question, and before any of the changes.
    for change in &changes {
        client.admin().check_retention(change).await?;
    }

    let work = async {
        // This comes first, so that its refusal leaves the policy as it was. So does the refusal of
        // the retention.
        let is_valid = retention
            .is_none_or(|retention| retention == 0 || RETENTION_RANGE_NS.contains(&retention));
        if is_auto && is_valid {
            client.admin().change_metadata(Change::LetGroupsGrow { policy: old.id }).await?;
        }
        let warnings = if args.default {
            LeftBehindWarnings::of_default(client, database(&map, &args.database)?, &old.name).await
        } else {
            LeftBehindWarnings::default()
        };
        apply_changes(client, &args.database, changes).await.map(|()| warnings.print())
    };

    let Some(duration) = shorter else { return work.await };

    // This machine's clock may be wrong, and the deletion that the message names cannot be undone.
    let trusted_ns = client.admin().trusted_time(ANSWER_TIMEOUT).await;
    let now_ns = trusted_ns.unwrap_or_else(|| client.env().clock.wall_ns());
    let group_duration = match args.shard_duration {
        Some(0) => default_group_duration(duration),
        None if old.group_duration > duration => default_group_duration(duration),
        chosen => chosen.unwrap_or(old.group_duration),
    };
    let mut new = Policy { duration, group_duration, ..old.clone() };
    let now = i64::try_from(now_ns).unwrap_or(i64::MAX);

    let mut sooner = String::new();
    if trusted_ns.is_some() {
        let grew = super::grows(old, &client.admin().growth().await);
        let grows = is_auto || (grew && args.shard_duration.is_none());
        let held = overstay::end_groups(client, &args.database, &mut new, grows, now).await;
        sooner = overstay::describe(&args.database, &new, now) + &held;
    }

    delete(
        &(effect(&new, &ReportedShardSizes::ask(client).await, now_ns) + &sooner),
        args.yes,
        work,
    )
    .await
}

/// Describes the data that the retention of a policy deletes. Nodes delete whole groups, so some
/// old points outlive it for a while.
pub(crate) fn effect(policy: &Policy, sizes: &ReportedShardSizes, now_ns: u64) -> String {
    let horizon = i128::from(now_ns) - i128::from(policy.duration);
    let old = policy.groups.iter().filter(|group| i128::from(group.start) < horizon);
    let (over, partly): (Vec<_>, Vec<_>) = old.partition(|group| policy.is_over(group, now_ns, 0));
    let retention = format_duration(policy.duration);
    let unit = if retention.ends_with('m') { " (m is minutes, not months)" } else { "" };
    let mut effect =
        format!("a retention of {retention}{unit} now deletes {}", sizes.describe(over));
    if !partly.is_empty() {
        effect +=
            &format!("; {retention} after their group ends, it deletes {}", sizes.describe(partly));
    }
    effect
}
