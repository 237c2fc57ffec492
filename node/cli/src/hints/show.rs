//! `quorate hints show`: shows the hints for one node, one by one.
//!
//! Invariant: memory does not grow with the number of hints, and no hint leaves its queue.

use clap::Args;
use quorate_cli_hot::hints::hint_name;
use quorate_client::{Client, Env};
use quorate_node_queues::handoff::Terminal;
use quorate_protocol::{
    id::NodeId,
    message::{HintInfo, Hints},
};
use quorate_status::STATUS_TIMEOUT;
use serde_json::{Value, json};

use super::holders::{SelectedHintQueues, policy_names};
use crate::{
    connect::ConnectFlags,
    fail::Fail,
    output::Output,
    table::{bytes, count, pack, printable},
    tell,
    time::format_time,
};

const ABOUT: &str = "\
Examples:
  quorate hints show n3                    hints that nodes keep for n3, oldest first
  quorate hints show n3 --quarantined      hints that n3 refuses permanently, with the reason
  quorate hints show 3 --on n1 --limit 0 --json

Two nodes may keep a hint of the same points. A damaged hint goes to quarantine when the node reads it
to deliver it. This command changes nothing.";

/// Show the hints kept for a node
#[derive(Args, Debug)]
#[command(after_help = ABOUT)]
pub(crate) struct ShowArgs {
    /// The node that the hints are for: its name or id
    #[arg(value_name = "TARGET")]
    target: String,
    /// Only hints that this node keeps
    #[arg(long, value_name = "ID|NAME")]
    on: Option<String>,
    /// Quarantined hints instead of pending ones
    #[arg(long)]
    quarantined: bool,
    /// Maximum number of hints to show from each queue; 0 for all
    #[arg(long, value_name = "N", default_value_t = 100)]
    limit: u64,
    #[command(flatten)]
    connect: ConnectFlags,
}

pub(super) async fn run(args: ShowArgs, env: Env) -> Result<(), Fail> {
    args.connect.with(&env, async |client| show(client, &args).await).await
}

async fn show(client: &Client, args: &ShowArgs) -> Result<(), Fail> {
    let holders = SelectedHintQueues::find(client, Some(&args.target), args.on.as_deref()).await?;
    let mut out = Output::new();
    for (holder, target) in holders.pairs() {
        // The request asks for one hint more than is shown, to learn whether there are more.
        let limit = if args.limit == 0 { 0 } else { args.limit.saturating_add(1) };
        let request = Hints { target, quarantined: args.quarantined, content: false, limit };
        let mut stream = client.admin().hints(holder, request, STATUS_TIMEOUT).await?;
        let mut shown = 0;
        while let Some(hint) = stream.next().await {
            let (info, _) = hint?;
            if args.limit > 0 && shown == args.limit {
                out.flush()?;
                let on = holders.name(holder);
                let to = holders.name(target);
                tell(&format!("{on} has more hints for {to}, and --limit 0 shows all"));
                break;
            }
            shown += 1;
            if args.connect.json {
                out.json(&hint_json(&holders, holder, target, &info))?;
            } else {
                out.bytes(describe_hint(&holders, holder, target, &info).as_bytes())?;
            }
        }
    }
    out.flush()?;
    holders.complete()
}

fn hint_json(holders: &SelectedHintQueues, node: NodeId, target: NodeId, info: &HintInfo) -> Value {
    let batch = info.batch.as_ref();
    let names_in_map = batch.and_then(|batch| policy_names(holders.map(), batch));
    let names = batch.map(|batch| {
        let names = batch.names.iter().map(|name| String::from_utf8_lossy(name).into_owned());
        names.collect::<Vec<_>>()
    });

    json!({
        "node": node,
        "node_name": holders.name(node),
        "target": target,
        "target_name": holders.name(target),
        "sequence": info.sequence,
        "count": info.count,
        "shard": info.shard,
        "database": names_in_map.as_ref().map(|(database, _)| database),
        "policy": names_in_map.as_ref().map(|(_, policy)| policy),
        "database_id": batch.map(|batch| batch.database),
        "policy_id": batch.map(|batch| batch.policy),
        "measurements": names,
        "measurement_count": batch.map(|batch| batch.measurements),
        "appended_ns": info.appended_at,
        "bytes": info.bytes,
        "rows": batch.map(|batch| batch.rows),
        "from": batch.map(|batch| batch.from),
        "to": batch.map(|batch| batch.to),
        "version": batch.map(|batch| batch.version),
        "any": info.any,
        "damaged": batch.is_none(),
        "reason": reason(info),
    })
}

/// Describes a hint for people, in two lines or more.
fn describe_hint(
    holders: &SelectedHintQueues,
    node: NodeId,
    target: NodeId,
    info: &HintInfo,
) -> String {
    let what = match &info.batch {
        None => "damaged".to_owned(),
        Some(batch) => {
            let into = match policy_names(holders.map(), batch) {
                Some((database, policy)) => format!("{database}.{policy}"),
                None => format!("database {} policy {}", batch.database, batch.policy),
            };
            let names = batch.names.iter().map(|name| String::from_utf8_lossy(name).into_owned());
            let mut names: Vec<String> = names.map(|name| printable(&name).into_owned()).collect();
            if batch.measurements as usize > names.len() {
                names.push(format!("{} more", batch.measurements as usize - names.len()));
            }
            let rows = count(batch.rows as usize, "row", "rows");
            format!("{rows} of {into}: {}", names.join(", "))
        }
    };

    let on = holders.name(node);
    let to = holders.name(target);
    let head = format!("{} on {on} for {to}: {what}\n", hint_name(info));

    let mut words = Vec::new();
    if info.shard.0 > 0 {
        words.push(format!("shard={}", info.shard));
    }
    words.push(format!("size={}", bytes(info.bytes)));
    if let (1.., Ok(appended)) = (info.appended_at, i64::try_from(info.appended_at)) {
        words.push(format!("appended={}", format_time(appended)));
    }
    if let Some(batch) = &info.batch {
        words.push(format!("from={}", format_time(batch.from)));
        words.push(format!("to={}", format_time(batch.to)));
    }
    if info.any {
        words.push("any".to_owned());
    }
    if let Some(reason) = reason(info) {
        words.push(format!("reason={reason}"));
    }

    head + &pack(words, "  ")
}

/// The reason why a hint is quarantined, in words.
fn reason(info: &HintInfo) -> Option<String> {
    if info.reason == 0 {
        return None;
    }
    let known = Terminal::from_code(info.reason).map(|reason| reason.to_string());
    Some(known.unwrap_or_else(|| format!("code {:#010x}", info.reason)))
}
