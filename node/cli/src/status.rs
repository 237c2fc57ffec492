//! `quorate status`: shows nodes, leader, shards and hint queues as they are right now.
//!
//! One reachable node is enough, because it asks all others. A `snapshot` holds the answers. It is printed as an
//! `overview` on a terminal, as a plain `report` into a pipe, or as JSON by `describe`. `wait` and `watch` ask repeatedly.
//!
//! Invariant: the plain report and the JSON keep the form in which they were released.

mod describe;
mod overview;
mod problems;
mod report;
mod snapshot;
mod tables;
#[cfg(test)]
mod tests;
mod wait;
mod watch;

use std::io::{IsTerminal, stdout};

use clap::Args;
use quorate_client::Env;

use self::{
    overview::{Size, overview},
    snapshot::Snapshot,
    wait::Wait,
};
use super::{connect::Connect, fail::Fail, output::Output, table::WIDTH, time::parse_positive};

const EXAMPLES: &str = "\
Examples:
  quorate status
  quorate status --all | less                      every database, shard and queue
  quorate status --wait healthy --members 3        after starting three nodes
  quorate status --wait drained                    before comparing replicas
  quorate status --watch --every 500ms
  quorate status --json | jq .hints.pending

On a terminal, problems come first and the output fits on one screen. In a pipe, the
output is a plain report that lists all databases.

One node in --connect is enough: it asks all others, and if it is cut off from them,
another node is asked too.

  lag        entries of the metadata log by which a node is behind the leader
  replicas   copies of shards that the retention policies ask for
  hints      writes that one node keeps for another node that has missed them
  behind     replicas with pending hints, or with repair marks that say they lack data
  sound      replicas that are readable, are not behind, and were compared with others

--wait exits with 0 when the cluster has reached the state. After --timeout it exits
with 1 and says what was missing.
  healthy    All nodes are up under one leader, none is still joining, and each node
             that lost its disk has its data back. Replicas may be behind. A node that has
             not reached any member yet is unknown: use --members to wait for it.
  drained    No hint is pending.";

/// Lines of the terminal that the overview leaves free: for the command line or the title of `--watch`, for the note
/// about `quorate dev`, and for the next prompt.
const RESERVED_LINES: usize = 3;

/// Show the health of the cluster: problems, nodes, shards and hints
#[derive(Args, Debug)]
#[command(after_help = EXAMPLES, after_long_help = long_help())]
pub(crate) struct Status {
    /// Show every problem, database and hint queue, even if they do not fit on one screen
    #[arg(long, conflicts_with = "json")]
    all: bool,
    /// Wait until the cluster is in this state (see below)
    #[arg(long, value_name = "STATE")]
    wait: Option<Wait>,
    /// Also wait until this many nodes are members and answer
    #[arg(long, value_name = "N", requires = "wait")]
    members: Option<usize>,
    /// How long --wait waits, such as 30s or 5m
    #[arg(
        long,
        value_name = "D",
        default_value = "60s",
        requires = "wait",
        value_parser = parse_positive
    )]
    timeout: u64,
    /// Update the status repeatedly, until Ctrl-C
    #[arg(long, conflicts_with = "wait")]
    watch: bool,
    /// Time between two updates of --watch
    #[arg(
        long,
        value_name = "D",
        default_value = "2s",
        requires = "watch",
        value_parser = parse_positive
    )]
    every: u64,
    #[command(flatten)]
    connect: Connect,
}

fn long_help() -> String {
    format!("{EXAMPLES}\n\n{}", describe::KEYS)
}

pub(crate) async fn run(args: Status, env: Env) -> Result<(), Fail> {
    if let Some(wait) = args.wait {
        return wait::run(wait, &args, &env).await;
    }
    let client = args.connect.open(&env).await?;
    if args.watch {
        return watch::run(&client, &args).await;
    }
    let status = Snapshot::take(&client).await;
    client.close().await;
    show(&status, &args, &mut Output::new())
}

fn show(status: &Snapshot, args: &Status, out: &mut Output) -> Result<(), Fail> {
    if args.connect.json {
        out.json(&describe::describe(status))?;
    } else {
        out.bytes(text(status, args, out).as_bytes())?;
    }
    out.flush()
}

/// The status in the form that suits the flags and standard output.
fn text(status: &Snapshot, args: &Status, out: &Output) -> String {
    if !args.all && !stdout().is_terminal() {
        return report::report(status);
    }
    // A terminal that does not report its size counts as 24 lines of 80 columns.
    let screen = console::Term::stdout().size_checked();
    let (lines, columns): (usize, usize) =
        screen.map_or((24, WIDTH), |(rows, cols)| (rows.into(), cols.into()));
    let lines = (!args.all).then_some(lines.saturating_sub(RESERVED_LINES).max(1));
    let lines = overview(status, Size { lines, columns }).into_iter();
    lines.map(|(style, line)| out.paint(style, &line) + "\n").collect()
}
