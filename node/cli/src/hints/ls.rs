//! `quorate hints ls`: lists the hint queues with their counters, or the repair marks.

use clap::Args;
use quorate_client::{Client, Env};
use quorate_node_queues::handoff::MarkReason;
use quorate_protocol::{
    id::NodeId,
    message::{MarkInfo, QueueStatus},
};
use quorate_status::{STATUS_TIMEOUT, Survey, accounting};
use serde_json::{Value, json};
use tokio::task::JoinSet;

use crate::{
    connect::ConnectFlags,
    fail::Fail,
    output::Output,
    table::{Table, bytes},
    time::format_time,
};

const ABOUT: &str = "\
A repair mark says that a replica may lack points of a shard between two times. A mark is set when a hint
is too old or refused, when a copy is given up, when data is damaged, or when 'quorate repair' is
interrupted. Nodes repair marked shards by themselves, within seconds once all replicas of the shard are
up. The mark ends when all replicas hold the same points.

  quorate hints ls --marks
  quorate hints ls --marks --json | jq 'select(.owner_name == \"n3\")'";

/// List the hint queues, or the repair marks
#[derive(Args, Debug)]
#[command(after_help = ABOUT)]
pub(crate) struct LsArgs {
    /// List the repair marks of all nodes instead of the queues
    #[arg(long)]
    marks: bool,
    #[command(flatten)]
    connect: ConnectFlags,
}

pub(super) async fn run(args: LsArgs, env: Env) -> Result<(), Fail> {
    let client = args.connect.open(&env).await?;
    let survey = Survey::take(&client).await;
    let marks = if args.marks { marks(&client, &survey).await } else { Ok(Vec::new()) };
    client.close().await;
    if args.marks {
        list_marks(&survey, &marks?, args.connect.json)?;
    } else {
        list_queues(&survey, args.connect.json)?;
    }
    if survey.complete() {
        return Ok(());
    }
    let down = survey.nodes.iter().filter(|(_, answer)| answer.is_none());
    let down: Vec<String> = down.map(|(id, _)| survey.name(*id)).collect();
    let what = if args.marks { "marks" } else { "queues" };
    Err(Fail::failed(format!("no answer from {}, whose {what} are not listed", down.join(", "))))
}

fn list_queues(survey: &Survey, json: bool) -> Result<(), Fail> {
    let mut out = Output::new();
    let header = [
        "on",
        "for",
        ">accepted",
        ">delivered",
        ">pending",
        ">quarant.",
        ">expired",
        ">discard.",
        ">size",
        "oldest",
    ];
    let mut table = Table::new(&header);

    for (holder, queue) in survey.queues() {
        if json {
            out.json(&queue_object(survey, holder, queue))?;
            continue;
        }

        let oldest = match i64::try_from(queue.oldest_ns) {
            Ok(0) | Err(_) => String::new(),
            Ok(oldest) => format_time(oldest - oldest % 1_000_000_000),
        };
        table.row([
            survey.name(holder),
            survey.name(queue.target),
            queue.accepted.to_string(),
            queue.delivered.to_string(),
            queue.pending.to_string(),
            queue.quarantined.to_string(),
            queue.expired.to_string(),
            queue.discarded.to_string(),
            bytes(survey.queue_size(holder, queue)),
            oldest,
        ]);
    }

    if !json {
        out.table(&table)?;
        for line in quarantine_lines(survey) {
            out.line(&line)?;
        }
    }
    out.flush()
}

/// Says what is in each quarantine now, because the table counts all hints that were ever put
/// there.
fn quarantine_lines(survey: &Survey) -> Vec<String> {
    let mut lines = Vec::new();
    for (holder, queue) in survey.queues() {
        let Some(&now) = survey.in_quarantine.get(&(holder, queue.target)) else { continue };
        if now > 0 || queue.quarantined > 0 {
            let holder = survey.name(holder);
            let target = survey.name(queue.target);
            lines.push(format!("in quarantine now on {holder} for {target}: {now}"));
        }
    }
    lines
}

fn queue_object(survey: &Survey, holder: NodeId, queue: &QueueStatus) -> Value {
    let mut object = json!({
        "node": holder,
        "node_name": survey.name(holder),
        "target": queue.target,
        "target_name": survey.name(queue.target),
        "bytes": queue.bytes,
        "pending_bytes": survey.pending_bytes.get(&(holder, queue.target)),
        "in_quarantine": survey.in_quarantine.get(&(holder, queue.target)),
        "oldest_ns": queue.oldest_ns,
    });
    if let (Some(object), Some(counts)) = (object.as_object_mut(), accounting(queue).as_object()) {
        object.extend(counts.clone());
    }
    object
}

/// The marks of every node that has answered.
async fn marks(client: &Client, survey: &Survey) -> Result<Vec<(NodeId, MarkInfo)>, Fail> {
    let mut asked = JoinSet::new();
    for id in survey.answers().map(|node| node.node) {
        let client = client.clone();
        asked.spawn(async move { (id, client.admin().repair_marks(id, STATUS_TIMEOUT).await) });
    }
    let mut all = Vec::new();
    for (node, marks) in asked.join_all().await {
        all.extend(marks?.into_iter().map(|mark| (node, mark)));
    }
    all.sort_by_key(|(node, mark)| (mark.shard, mark.owner, mark.reason, *node));
    Ok(all)
}

fn list_marks(survey: &Survey, marks: &[(NodeId, MarkInfo)], json: bool) -> Result<(), Fail> {
    let mut out = Output::new();
    let mut table = Table::new(&[">shard", "replica", "reason", "from", "to", "on"]);

    for (node, mark) in marks {
        let reason = MarkReason::from_code(mark.reason.into());
        if json {
            out.json(&json!({
                "shard": mark.shard,
                "owner": mark.owner,
                "owner_name": survey.name(mark.owner),
                "reason": reason.map_or_else(|| json!(mark.reason), |reason| json!(reason)),
                "from": mark.from,
                "to": mark.to,
                "node": node,
                "node_name": survey.name(*node),
            }))?;
            continue;
        }

        table.row([
            mark.shard.to_string(),
            survey.name(mark.owner),
            reason.map_or_else(|| mark.reason.to_string(), |reason| reason.to_string()),
            format_mark_time(mark.from),
            format_mark_time(mark.to),
            survey.name(*node),
        ]);
    }

    if !json {
        out.table(&table)?;
    }
    out.flush()
}

/// Formats the start or end of a mark. A mark whose times are unknown covers all times.
fn format_mark_time(time: i64) -> String {
    if matches!(time, i64::MIN | i64::MAX) { "any".to_owned() } else { format_time(time) }
}
