//! `quorate hints drop`: deletes hints.
//!
//! Invariant: nothing is dropped without `--yes`, and the only copy of a write at level `any` not
//! without `--force-any`. What the command reports as dropped is dropped durably.

use clap::Args;
use quorate_client::{Client, Env};
use quorate_protocol::message::HintAction;
use serde_json::json;

use super::holders::SelectedHintQueues;
use crate::{
    connect::ConnectFlags,
    fail::Fail,
    output::Output,
    table::{Table, count, grouped},
};

const ABOUT: &str = "\
Dropped hints never reach their target. Save their points first:
  quorate hints export n3 > n3.lp
  quorate hints drop n3 --yes
  quorate hints drop n3 --quarantined --yes

A hint of a write at level 'any' may be the only copy of its points: only --force-any drops it. A hint
that cannot be read stays until the node moves it to quarantine. With --quarantined and without
--shard, unreadable segments are dropped too; each counts as one hint.
It needs a certificate with role admin. Exit code 1: some hints stay, or a node failed.";

/// Delete hints that were not delivered
#[derive(Args, Debug)]
#[command(after_help = ABOUT)]
pub(crate) struct DropArgs {
    /// The node that the hints are for: its name or id
    #[arg(value_name = "TARGET")]
    target: String,
    /// Only hints that this node keeps
    #[arg(long, value_name = "ID|NAME")]
    on: Option<String>,
    /// Quarantined hints instead of pending ones
    #[arg(long)]
    quarantined: bool,
    /// Only hints of this shard
    #[arg(long, value_name = "N")]
    shard: Option<u64>,
    /// Also drop hints that may be the only copy of a write at level 'any'
    #[arg(long)]
    force_any: bool,
    /// Confirm the deletion; without this flag, nothing is deleted
    #[arg(long)]
    yes: bool,
    #[command(flatten)]
    connect: ConnectFlags,
}

pub(super) async fn run(args: DropArgs, env: Env) -> Result<(), Fail> {
    if !args.yes {
        return Err(Fail::usage("dropped hints are lost")
            .help(
                "'quorate hints show' shows the hints, and 'quorate hints export' saves their \
                 points",
            )
            .help("confirm with --yes"));
    }
    args.connect.with(&env, async |client| drop(client, &args).await).await
}

async fn drop(client: &Client, args: &DropArgs) -> Result<(), Fail> {
    let holders = SelectedHintQueues::find(client, Some(&args.target), args.on.as_deref()).await?;
    let mut out = Output::new();
    let mut table = Table::new(&["on", "for", ">dropped", ">kept for any", ">damaged"]);
    let mut any = 0;
    let mut damaged = 0;

    let action = if args.quarantined { HintAction::DropQuarantined } else { HintAction::Drop };
    let (all, failed) = holders.apply_action(client, action, args.shard, args.force_any).await;
    for (node, target, done) in all {
        any += done.any;
        damaged += done.damaged;
        let on = holders.name(node);
        let to = holders.name(target);
        if args.connect.json {
            out.json(&json!({
                "node": node, "node_name": on, "target": target, "target_name": to,
                "dropped": done.done, "kept_any": done.any, "damaged": done.damaged,
            }))?;
        } else {
            table.row([on, to, grouped(done.done), grouped(done.any), grouped(done.damaged)]);
        }
    }

    if !args.connect.json {
        out.table(&table)?;
    }
    out.flush()?;

    if let Some(error) = failed {
        return Err(error.into());
    }
    let hints = |number: u64| {
        count(usize::try_from(number).unwrap_or(usize::MAX), "hint stays", "hints stay")
    };
    if any > 0 {
        return Err(Fail::failed(format!(
            "{}: such hints may be the only copy of writes at level 'any'",
            hints(any)
        ))
        .help("--force-any drops such hints too"));
    }
    if damaged > 0 {
        return Err(Fail::failed(format!("{}: they cannot be read", hints(damaged)))
            .help("'quorate hints verify' shows the damage"));
    }

    holders.complete()
}
