//! `quorate shard convert`: has the nodes rewrite their finished shards in the newest format.
//!
//! Invariants: a node converts one shard at a time for this command. The command succeeds only if
//! no finished copy is left in an earlier format, and it lists each one that may be.

use std::time::Duration;

use clap::Args;
use quorate_client::{Client, Env, Error, admin::Conversion, error::Code};
use quorate_node_shard::FORMAT;
use quorate_protocol::id::{NodeId, ShardId};
use serde_json::{Value, json};
use tokio::{task::JoinSet, time::sleep};

use super::selection::{SelectedShard, name_of, wanted};
use crate::{
    connect::ConnectFlags,
    fail::Fail,
    output::Output,
    progress::LineThrottle,
    repair::progress_bar,
    table::{bytes, count},
    tell,
};

/// Timeout for one node to convert one shard at low priority. A node that has died is noticed much
/// sooner.
const CONVERT_TIMEOUT: Duration = Duration::from_secs(24 * 3600);
/// How often a copy that is busy is asked for, and the pause in between.
const MAX_ATTEMPTS: u32 = 3;
const RETRY_DELAY: Duration = Duration::from_secs(2);
/// Without a terminal, the progress is a line in each such time.
const LOG_GAP: Duration = Duration::from_secs(10);

const ABOUT: &str = "\
Shards that were finished before an upgrade keep their format. This command has each node rewrite its
copy in the newest one, which is smaller. Reads and writes go on, and a node compares the new file with
the old one before it deletes that. Shards that are not finished are converted by themselves later.

  quorate shard convert               all replicas of all shards
  quorate shard convert metrics
  quorate shard convert 7 --json

All nodes must be upgraded first, and cannot go back afterwards. You can interrupt the command, and run
it again. It needs a certificate with role admin. Exit code 1: some copies are left; each is listed.";

/// Rewrite finished shards in the newest format
#[derive(Args, Debug)]
#[command(after_help = ABOUT)]
pub(crate) struct ConvertArgs {
    /// A database, or the id of a shard [default: all]
    #[arg(value_name = "DB|SHARD")]
    target: Option<String>,
    #[command(flatten)]
    connect: ConnectFlags,
}

pub(super) async fn run(args: ConvertArgs, env: Env) -> Result<(), Fail> {
    args.connect.with(&env, async |client| convert_all(client, &args).await).await
}

/// Converts the shards one after the other, each on all of its owners concurrently.
async fn convert_all(client: &Client, args: &ConvertArgs) -> Result<(), Fail> {
    let map = client.map();
    let shards = wanted(&map, args.target.as_deref(), None, i64::MIN, i64::MAX)?;
    client.admin().check_shard_format(FORMAT, None).await?;

    let bar = progress_bar(shards.len());
    let log = LineThrottle::new(LOG_GAP, LOG_GAP);
    let mut out = Output::new();
    let mut tally = ConversionTally::default();

    for shard in &shards {
        for (owner, result) in convert_copies(client, shard).await {
            let line = tally.add(shard.id, &name_of(&map, owner), result);
            if args.connect.json {
                bar.suspend(|| out.json(&line).and_then(|()| out.flush()))?;
            }
        }
        bar.inc(1);
        bar.set_message(tally.converted());
        if bar.is_hidden() && log.allows() {
            tell(&format!("shard {} of {}: {}", bar.position(), shards.len(), tally.converted()));
        }
    }
    bar.finish_and_clear();

    if !args.connect.json {
        tally.left.iter().try_for_each(|line| out.line(line))?;
        out.line(&tally.summary())?;
    }
    out.flush()?;

    if tally.left.is_empty() {
        return Ok(());
    }
    let left = count(tally.left.len(), "copy was", "copies were");
    Err(Fail::failed(format!("{left} not converted"))
        .help("'quorate status' shows the state of the nodes")
        .help("run 'quorate shard convert' again"))
}

/// The outcome on each owner of a shard. A shard that has expired meanwhile has none.
async fn convert_copies(
    client: &Client,
    shard: &SelectedShard,
) -> Vec<(NodeId, Result<Conversion, Error>)> {
    let mut asked = JoinSet::new();
    // Moves go on during a long run, so the owners are those of the newest map.
    let map = client.map();
    let place = client.admin().find_shard(&map, shard.id);
    for owner in place.iter().flat_map(|place| &place.shard.owners).copied() {
        let client = client.clone();
        let shard = shard.id;
        asked.spawn(async move { (owner, convert_copy(&client, shard, owner).await) });
    }
    let mut answers = asked.join_all().await;
    answers.retain(|(_, result)| !matches!(result, Err(error) if error.code() == Code::ShardGone));
    answers.sort_by_key(|(owner, _)| *owner);
    answers
}

async fn convert_copy(client: &Client, shard: ShardId, owner: NodeId) -> Result<Conversion, Error> {
    for _ in 1..MAX_ATTEMPTS {
        match client.admin().convert_shard(shard, owner, CONVERT_TIMEOUT).await? {
            Conversion::Postponed => sleep(RETRY_DELAY).await,
            outcome => return Ok(outcome),
        }
    }
    client.admin().convert_shard(shard, owner, CONVERT_TIMEOUT).await
}

/// The numbers of copies by their outcome.
#[derive(Default)]
struct ConversionTally {
    done: usize,
    /// The bytes of the converted files.
    before: u64,
    after: u64,
    not_needed: usize,
    unfinished: usize,
    /// A line for each copy that may still need its conversion.
    left: Vec<String>,
}

impl ConversionTally {
    /// Counts a copy, and returns its line of JSON.
    fn add(&mut self, shard: ShardId, node: &str, result: Result<Conversion, Error>) -> Value {
        let mut line = json!({ "shard": shard, "node": node });
        line["outcome"] = json!(match result {
            Ok(Conversion::Done { before, after }) => {
                self.done += 1;
                self.before += before;
                self.after += after;
                line["bytes_before"] = json!(before);
                line["bytes_after"] = json!(after);
                "converted"
            }
            Ok(Conversion::NotNeeded) => {
                self.not_needed += 1;
                "not_needed"
            }
            Ok(Conversion::Unfinished) => {
                self.unfinished += 1;
                "unfinished"
            }
            Ok(Conversion::Postponed) => {
                self.left.push(format!(
                    "shard {shard} on {node}: it is being written to, busy or damaged"
                ));
                "postponed"
            }
            Err(error) => {
                self.left.push(format!("shard {shard} on {node}: {error}"));
                line["error"] = json!(error.to_string());
                "failed"
            }
        });
        line
    }

    fn converted(&self) -> String {
        let before = bytes(self.before);
        let after = bytes(self.after);
        format!("converted {} from {before} to {after}", count(self.done, "copy", "copies"))
    }

    fn summary(&self) -> String {
        let Self { not_needed, unfinished, .. } = self;
        let converted = self.converted();
        format!(
            "{converted}; not needed for {not_needed}; {unfinished} will be converted \
            automatically once finished"
        )
    }
}
