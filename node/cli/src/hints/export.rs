//! `quorate hints export`: prints the points in hints as canonical line protocol.
//!
//! Invariants: nothing changes, and a data directory is read only while no node uses it. A damaged
//! hint is replaced by a comment, and the command then fails at the end. A batch contains
//! everything about its points except the names of its database and policy.

use std::{io, path::PathBuf};

use clap::Args;
use quorate_cli_hot::hints::Lines;
use quorate_client::{Client, Env};
use quorate_protocol::message::Hints;
use quorate_status::STATUS_TIMEOUT;

use super::holders::{SelectedHintQueues, policy_names, stopped, stopped_target};
use crate::{connect::ConnectFlags, fail::Fail};
use quorate_node::tools::info_of;

const ABOUT: &str = "\
Examples:
  quorate hints export n3 > n3.lp
  quorate hints export n3 --quarantined
  quorate hints export --data /var/lib/quorate > rescued.lp     a stopped node

Lines are in canonical form, in the order in which the node accepted the hints. A comment names the
database and the policy of the lines below it: '# db=metrics rp=default'. With --data it has their
ids. Two nodes may keep a hint of the same points; writing points twice changes nothing.
Exit code 1: something was damaged, or could not be read.";

/// Print the points in hints as line protocol
#[derive(Args, Debug)]
#[command(after_help = ABOUT)]
pub(crate) struct ExportArgs {
    /// The node that the hints are for: its name or id [default: all nodes]
    #[arg(value_name = "TARGET")]
    target: Option<String>,
    /// Only hints that this node keeps
    #[arg(long, value_name = "ID|NAME", conflicts_with = "data")]
    on: Option<String>,
    /// Quarantined hints instead of pending ones
    #[arg(long)]
    quarantined: bool,
    /// Read the data directory of a stopped node instead of a running cluster
    #[arg(long, value_name = "DIR")]
    data: Option<PathBuf>,
    #[command(flatten)]
    connect: ConnectFlags,
}

pub(super) async fn run(args: ExportArgs, env: Env) -> Result<(), Fail> {
    if args.connect.json {
        return Err(
            Fail::usage("points are exported as line protocol only").help("leave --json out")
        );
    }
    if args.data.is_some() {
        return offline(&args).await;
    }
    args.connect.with(&env, async |client| online(client, &args).await).await
}

async fn online(client: &Client, args: &ExportArgs) -> Result<(), Fail> {
    let holders =
        SelectedHintQueues::find(client, args.target.as_deref(), args.on.as_deref()).await?;
    let mut lines = Lines::new();
    for (holder, target) in holders.pairs() {
        let origin = format!("on {} for {}", holders.name(holder), holders.name(target));
        let request = Hints { target, quarantined: args.quarantined, content: true, limit: 0 };
        let mut stream = client.admin().hints(holder, request, STATUS_TIMEOUT).await?;
        while let Some(hint) = stream.next().await {
            let (info, batch) = hint?;
            let named = info.batch.as_ref().and_then(|batch| policy_names(holders.map(), batch));
            lines.add(&info, batch, named, &origin)?;
        }
    }
    lines.finish()?;
    holders.complete()
}

async fn offline(args: &ExportArgs) -> Result<(), Fail> {
    let Some(data) = &args.data else { return Ok(()) };
    let only = args.target.as_deref().map(stopped_target).transpose()?;
    let (found, _locked) = stopped(data)?;
    let mut lines = Lines::new();
    for target in found.targets() {
        if only.is_some_and(|only| only != target) {
            continue;
        }
        let failed = |error: io::Error| {
            Fail::failed(format!("the queue for the node with id {target} cannot be read: {error}"))
        };
        let Some(mut look) = found.look(target, args.quarantined).map_err(failed)? else {
            continue;
        };
        loop {
            let page = look.next(|seen| (info_of(&seen), seen.bytes)).await;
            let page = page.map_err(Fail::failed)?;
            if page.is_empty() {
                break;
            }
            for (info, batch) in page {
                lines.add(&info, batch, None, &format!("for node {target}"))?;
            }
        }
    }
    lines.finish()
}
