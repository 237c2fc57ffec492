//! `quorate shard verify`: checks all stored data of shards, on running nodes or in a data
//! directory.
//!
//! Invariants: nothing changes, and a data directory is read only while no node uses it. Every
//! problem is one line that says what to do.

use std::{
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use clap::Args;
use quorate_client::{Client, Env};
use quorate_protocol::{
    id::{NodeId, ShardId},
    message::Verified,
};
use serde_json::json;
use tokio::task::JoinSet;

use super::selection::name_of;
use crate::{
    connect::ConnectFlags,
    fail::Fail,
    table::{bytes, grouped},
    verify_report::VerifyReporter,
};
use quorate_node::tools::{DataDir, verified};
use quorate_node_shard::verify_dir;
use quorate_segment::disk::SystemDisk;

/// Timeout for one node to check one shard.
const VERIFY_TIMEOUT: Duration = Duration::from_hours(1);

const ABOUT: &str = "\
Reads all stored data of the shards and checks it: checksums, the order of rows, the statistics of
blocks, the tables of series and the index of tags. A running node repairs the damage that is found;
with --data, nothing is changed.

  quorate shard verify                             all replicas of all shards
  quorate shard verify 7 8 --json
  quorate shard verify --data /var/lib/quorate     a stopped node

It needs a certificate with role admin, or the data directory. Exit code 1: there are problems, or
something could not be read. Reads of a damaged block are answered by the other replicas.";

/// Check all stored data of shards
#[derive(Args, Debug)]
#[command(after_help = ABOUT)]
pub(crate) struct VerifyShardsArgs {
    /// Ids of shards [default: all]
    #[arg(value_name = "SHARD")]
    shards: Vec<u64>,
    /// Read the data directory of a stopped node instead of a running cluster
    #[arg(long, value_name = "DIR")]
    data: Option<PathBuf>,
    #[command(flatten)]
    connect: ConnectFlags,
}

pub(super) async fn run(args: VerifyShardsArgs, env: Env) -> Result<(), Fail> {
    if let Some(data) = &args.data {
        return offline(data, &args);
    }
    args.connect.with(&env, async |client| online(client, &args).await).await
}

/// Checks the shards one after the other, each on all of its owners concurrently.
async fn online(client: &Client, args: &VerifyShardsArgs) -> Result<(), Fail> {
    let map = client.map();
    let mut shards: Vec<(ShardId, Vec<NodeId>)> = map
        .shards()
        .filter(|place| args.shards.is_empty() || args.shards.contains(&place.shard.id.0))
        .map(|place| (place.shard.id, place.shard.owners.clone()))
        .collect();
    shards.sort_unstable();
    let unknown = args.shards.iter().find(|id| !shards.iter().any(|(shard, _)| shard.0 == **id));
    if let Some(unknown) = unknown {
        return Err(Fail::failed(format!("there is no shard {unknown}"))
            .help("'quorate shard ls' lists the shards"));
    }

    let steps = shards.iter().map(|(_, owners)| owners.len()).sum();
    let mut reporter = VerifyReporter::new(args.connect.json, steps, &HEADER);
    for (shard, owners) in shards {
        let mut asked = JoinSet::new();
        for owner in owners {
            let client = client.clone();
            asked.spawn(async move {
                (owner, client.admin().verify_shard(shard, owner, VERIFY_TIMEOUT).await)
            });
        }

        let mut answers = asked.join_all().await;
        answers.sort_by_key(|(owner, _)| *owner);
        for (owner, answer) in answers {
            let name = name_of(&map, owner);
            add(&mut reporter, shard, &name, answer.map_err(|error| format!("{error:#}")))?;
        }
    }

    reporter.finish("replica")
}

/// Checks the shards in the data directory of a stopped node.
fn offline(data: &Path, args: &VerifyShardsArgs) -> Result<(), Fail> {
    let root = data.join("shards");
    let entries = std::fs::read_dir(&root).map_err(|error| {
        Fail::failed(format!("cannot read {}: {error}", root.display()))
            .help("--data must be the data directory of a node")
    })?;
    let _locked = DataDir::open(data, Arc::new(SystemDisk))
        .map_err(|error| crate::node::advised(&error, error.advice()))?;

    let mut found = Vec::new();
    for entry in entries {
        let entry = entry.map_err(|error| Fail::failed(format!("{}: {error}", root.display())))?;
        if let Some(id) = entry.file_name().to_str().and_then(|name| name.parse::<u64>().ok()) {
            found.push((ShardId(id), entry.path()));
        }
    }

    found.retain(|(id, _)| args.shards.is_empty() || args.shards.contains(&id.0));
    found.sort_unstable();
    let unknown = args.shards.iter().find(|id| !found.iter().any(|(shard, _)| shard.0 == **id));
    if let Some(unknown) = unknown {
        let root = root.display();
        return Err(Fail::failed(format!("there is no shard {unknown} in {root}")));
    }

    let mut reporter = VerifyReporter::new(args.connect.json, found.len(), &HEADER);
    for (shard, path) in found {
        let answer = verify_dir(&path).map(verified).map_err(|error| error.to_string());
        add(&mut reporter, shard, "", answer)?;
    }
    reporter.finish("replica")
}

/// Adds the report of one replica. `node` is empty for a data directory.
fn add(
    reporter: &mut VerifyReporter,
    shard: ShardId,
    node: &str,
    answer: Result<Verified, String>,
) -> Result<(), Fail> {
    reporter.step(format!("shard {shard}"));
    let location = match node {
        "" => format!("shard {shard}"),
        node => format!("shard {shard} on {node}"),
    };

    let report = match answer {
        Ok(report) => report,
        Err(why) => {
            let line = json!({ "shard": shard, "node": node, "error": why });
            return reporter.unread(&location, &why, &line);
        }
    };

    let texts =
        report.problems.iter().map(|problem| format!("{}: {}", problem.kind, problem.detail));
    reporter.problems(&location, report.found, texts, DAMAGE_ADVICE);

    let problems = report.problems.iter();
    let problems: Vec<_> =
        problems.map(|problem| json!({ "kind": problem.kind, "detail": problem.detail })).collect();
    let line = json!({
        "shard": shard, "node": node, "series": report.series, "runs": report.runs,
        "blocks": report.blocks, "bytes": report.bytes, "rows": report.rows,
        "values": report.values, "garbage_blocks": report.garbage_blocks,
        "garbage_bytes": report.garbage_bytes, "found": report.found, "problems": problems,
    });

    let row = [
        shard.to_string(),
        node.to_owned(),
        grouped(report.series),
        grouped(report.runs),
        grouped(report.blocks),
        bytes(report.bytes),
        grouped(report.rows),
        grouped(report.values),
        grouped(report.found),
    ];
    reporter.entry(&line, row)
}

const HEADER: [&str; 9] =
    [">shard", "node", ">series", ">runs", ">blocks", ">size", ">rows", ">values", ">problems"];

/// The advice for damage. The only remedy is a sound owner that still has the points.
const DAMAGE_ADVICE: &str = "the running node repairs the shard by itself once its other replicas are up; 'quorate repair \
     SHARD' compares the copies afterwards";
