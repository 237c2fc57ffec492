//! `quorate hints retry`: puts quarantined hints back into their queue.

use clap::Args;
use quorate_client::{Client, Env, error::Code};
use quorate_protocol::{message::HintAction, shell};
use serde_json::json;

use super::holders::SelectedHintQueues;
use crate::{
    connect::ConnectFlags,
    fail::Fail,
    output::Output,
    table::{Table, count, grouped},
};

const ABOUT: &str = "\
A hint is quarantined if its target refuses it permanently. So is a hint that is too old, but may be the
only copy of a write at level 'any'. Remove the cause first, for example by an upgrade of the target.
This command then puts the hints back at the end of their queue:
  quorate hints show n3 --quarantined
  quorate hints retry n3
  quorate hints retry n3 --shard 7

The counters still count such a hint as quarantined, and count it as accepted once more. Damaged
hints stay in quarantine. It needs a certificate with role admin. Exit code 1: a hint was damaged, or a
node failed.";

/// Put quarantined hints back into their queue
#[derive(Args, Debug)]
#[command(after_help = ABOUT)]
pub(crate) struct RetryArgs {
    /// The node that the hints are for: its name or id
    #[arg(value_name = "TARGET")]
    target: String,
    /// Only hints that this node keeps
    #[arg(long, value_name = "ID|NAME")]
    on: Option<String>,
    /// Only hints of this shard
    #[arg(long, value_name = "N")]
    shard: Option<u64>,
    #[command(flatten)]
    connect: ConnectFlags,
}

pub(super) async fn run(args: RetryArgs, env: Env) -> Result<(), Fail> {
    args.connect.with(&env, async |client| retry(client, &args).await).await
}

async fn retry(client: &Client, args: &RetryArgs) -> Result<(), Fail> {
    let holders = SelectedHintQueues::find(client, Some(&args.target), args.on.as_deref()).await?;
    let mut out = Output::new();
    let mut table = Table::new(&["on", "for", ">retried", ">damaged"]);
    let mut damaged = 0;

    let (all, failed) = holders.apply_action(client, HintAction::Retry, args.shard, false).await;
    for (node, target, done) in all {
        damaged += done.damaged;
        let on = holders.name(node);
        let to = holders.name(target);
        if args.connect.json {
            out.json(&json!({
                "node": node, "node_name": on, "target": target, "target_name": to,
                "retried": done.done, "damaged": done.damaged,
            }))?;
        } else {
            table.row([on, to, grouped(done.done), grouped(done.damaged)]);
        }
    }

    if !args.connect.json {
        out.table(&table)?;
    }
    out.flush()?;

    match failed {
        Some(error) if error.code() == Code::QueueFull => {
            return Err(Fail::from(error).help(format!(
                "only the hints that fit were requeued, so repeat this command when {} has \
                 received them",
                args.target
            )));
        }
        Some(error) => return Err(error.into()),
        None => {}
    }
    if damaged > 0 {
        let damaged = count(usize::try_from(damaged).unwrap_or(usize::MAX), "hint is", "hints are");
        return Err(Fail::failed(format!("{damaged} damaged and stay in quarantine")).help(
            format!(
                "'quorate hints drop {}' removes the damaged hints",
                shell::arguments(&[&args.target], "--quarantined")
            ),
        ));
    }

    holders.complete()
}
