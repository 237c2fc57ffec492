//! `quorate hints verify`: checks every record of the hint queues, on running nodes or in a data
//! directory.
//!
//! Invariants: nothing changes, and a data directory is read only while no node uses it. Every
//! problem is reported in one line that says what to do.

use std::{
    path::{Path, PathBuf},
    time::Duration,
};

use clap::Args;
use quorate_client::{Client, Env};
use quorate_protocol::{id::NodeId, message::QueueVerified};
use serde_json::json;
use tokio::task::JoinSet;

use super::holders::stopped;
use crate::{
    connect::ConnectFlags, fail::Fail, shard::selection::name_of, table::grouped,
    verify_report::VerifyReporter,
};

/// Timeout for the check of one node.
const VERIFY_TIMEOUT: Duration = Duration::from_hours(1);

const ABOUT: &str = "\
Reads all files of the hint queues: the records, the counters, the quarantine and the repair marks. It
changes nothing, and deliveries go on.

  quorate hints verify                             all nodes
  quorate hints verify --data /var/lib/quorate     a stopped node

The column 'totals' says whether accepted = delivered + pending + quarantined + expired + discarded.
A torn tail (an incomplete last record) is normal after a crash: that hint was never accepted.
Foreign files are ignored.

It needs a certificate with role admin, or the data directory. Exit code 1: there are problems, or
something could not be read.";

/// Check the files of hint queues and repair marks
#[derive(Args, Debug)]
#[command(after_help = ABOUT)]
pub(crate) struct VerifyHintsArgs {
    /// Read the data directory of a stopped node instead of a running cluster
    #[arg(long, value_name = "DIR")]
    data: Option<PathBuf>,
    #[command(flatten)]
    connect: ConnectFlags,
}

pub(super) async fn run(args: VerifyHintsArgs, env: Env) -> Result<(), Fail> {
    if let Some(data) = &args.data {
        return offline(data, &args);
    }
    args.connect.with(&env, async |client| online(client, &args).await).await
}

/// Checks all running nodes concurrently.
async fn online(client: &Client, args: &VerifyHintsArgs) -> Result<(), Fail> {
    let map = client.map();
    let mut asked = JoinSet::new();
    for node in map.active_nodes() {
        let client = client.clone();
        let id = node.id;
        asked.spawn(async move { (id, client.admin().verify_hints(id, VERIFY_TIMEOUT).await) });
    }

    let mut reporter = VerifyReporter::new(args.connect.json, asked.len(), &HEADER);
    let mut answers = Vec::new();
    while let Some(answer) = asked.join_next().await {
        reporter.step(String::new());
        answers.push(answer.map_err(Fail::failed)?);
    }
    answers.sort_by_key(|(node, _)| *node);

    for (node, answer) in answers {
        let name = name_of(&map, node);
        match answer {
            Ok(queues) => {
                for queue in &queues {
                    let target = name_of(&map, queue.target);
                    add(&mut reporter, Some((node, &name)), &target, queue)?;
                }
            }
            Err(error) => {
                let why = error.to_string();
                let line = json!({ "node": node, "node_name": name, "error": why });
                reporter.unread(&name, &why, &line)?;
            }
        }
    }

    reporter.finish("node")
}

/// Checks every queue in the data directory of a stopped node.
fn offline(data: &Path, args: &VerifyHintsArgs) -> Result<(), Fail> {
    let (found, _locked) = stopped(data)?;
    let targets = found.targets();
    let mut reporter = VerifyReporter::new(args.connect.json, targets.len() + 1, &HEADER);
    add(&mut reporter, None, "", &found.verify_marks())?;
    for target in targets {
        reporter.step(String::new());
        add(&mut reporter, None, &target.to_string(), &found.verify(target))?;
    }
    reporter.finish("node")
}

/// Adds the report of one queue. Target 0 stands for the repair marks. `on` is the node, or none
/// for a data directory.
fn add(
    reporter: &mut VerifyReporter,
    on: Option<(NodeId, &str)>,
    target: &str,
    queue: &QueueVerified,
) -> Result<(), Fail> {
    let marks = queue.target == NodeId(0);
    let target = if marks { "(marks)" } else { target };
    let location = match on {
        Some((_, on)) => format!("{on} for {target}"),
        None => format!("for {target}"),
    };
    reporter.problems(&location, queue.found, queue.problems.iter().cloned(), DAMAGE_ADVICE);

    let line = json!({
        "node": on.map(|(node, _)| node), "node_name": on.map(|(_, name)| name),
        "target": queue.target, "target_name": target, "marks": marks,
        "segments": queue.segments, "records": queue.records, "pending": queue.pending,
        "aside": queue.aside, "damaged": queue.damaged, "unknown": queue.unknown,
        "torn": queue.torn, "accepted": queue.accepted, "balanced": queue.balanced,
        "found": queue.found, "problems": queue.problems,
    });

    let row = [
        on.map(|(_, name)| name.to_owned()).unwrap_or_default(),
        target.to_owned(),
        grouped(queue.segments),
        grouped(queue.records),
        grouped(queue.pending),
        grouped(queue.aside),
        grouped(queue.damaged),
        grouped(queue.unknown),
        if queue.torn { "torn" } else { "whole" }.to_owned(),
        if queue.balanced { "ok" } else { "wrong" }.to_owned(),
    ];
    reporter.entry(&line, row)
}

const HEADER: [&str; 10] = [
    "on",
    "for",
    ">segments",
    ">records",
    ">pending",
    ">aside",
    ">damaged",
    ">unknown",
    "tail",
    "totals",
];

/// The advice for damage. Another owner has the points that a damaged hint would have delivered.
const DAMAGE_ADVICE: &str = "unreadable hints are quarantined when their delivery is due; their target gets the points \
     from other replicas, if there are any";
