//! `quorate status`: shows nodes, leader, shards and hint queues as they are right now.
//!
//! One reachable node is enough, because it asks all others. A `Snapshot` holds the answers. It is
//! printed as an `overview`, or as JSON. `wait` and `watch` ask repeatedly.
//!
//! Invariant: only a terminal gets an overview that leaves something out.

mod overview;
mod tables;
#[cfg(test)]
mod tests;
mod wait;
mod watch;

use std::io::{IsTerminal, stdout};

use clap::Args;
use quorate_client::Env;
use quorate_status::{Snapshot, describe};

pub(crate) use self::watch::redraw;
use self::{
    overview::{ScreenSize, overview},
    wait::WaitCondition,
};
use super::{
    connect::ConnectFlags, fail::Fail, output::Output, table::WIDTH, time::parse_positive,
};

const EXAMPLES: &str = "\
Examples:
  quorate status
  quorate status --all                           every database, shard and queue
  quorate status --wait healthy --members 3      after starting three nodes
  quorate status --wait replicated --timeout 6h  after adding nodes, before stopping one
  quorate status --wait drained                  after a drain, or to wait for hints
  quorate status --watch --every 500ms
  quorate status --json | jq .hints.pending

Problems come first. On a terminal, the output fits on one screen. A pipe or a file
gets everything, as with --all. Programs should read --json.

One node in --connect is enough: it asks all others, and if it is cut off from them,
another node is asked too.

  lag        entries of the metadata log by which a node is behind the leader
  replicas   copies of shards that the retention policies ask for
  hints      writes that one node keeps for another node that has missed them
  behind     replicas with pending hints, or with repair marks that say they
             lack data
  in sync    replicas that are readable, are not behind, and were compared with
             others

--wait exits with 0 when the cluster has reached the state. After --timeout it exits
with 1 and says what was missing.
  healthy     All nodes are up under one leader, none is still joining, and each
              node that lost its disk has its data back. This command, all nodes
              and their gateways reach every node. Replicas may be behind or
              missing. A node that has not reached any member is unknown:
              --members waits for it.
  replicated  The cluster is healthy, and each shard has the copies that its
              policy wants.
  drained     No hint is pending, and the running replicas have repaired what
              their repair marks named at that moment. Each node of
              'quorate node-ctl drain' is empty, or has left if it was to leave.";

/// The meaning of the keys of `--json`. A test checks that it covers every key of the output.
const JSON_KEYS_HELP: &str = "\
--json prints one object on one line (with --watch, one each time). Later versions may
add keys. While a node is down, values that only the node itself knows are null.
  cluster     the cluster's name
  leader      id of the leader, or null
  asked       id of the node that was asked and that asked the others, or null
  nodes       [{id, name, addr, zone, member: active|non-voter, state:
              alive|down, reason, role: leader|follower|candidate|learner, lag,
              version, protocol, poisoned, meta_index, log_index, applied_index,
              fresh_bytes, shard_bytes, journal_bytes, sync_interval_ms,
              certificate_expires_s, memory_limit_bytes, memory_used_bytes,
              notices: [{kind, detail, stops, information}]}]
              reason: why the node is down
              shard_bytes: size of its shard files on disk
              memory_*: the limit of its process, and the anonymous memory in
                use
              lag: log_index of the leader - applied_index of the node
              certificate_expires_s: when its certificate expires (s since 1970)
              notices: what the node has to report
              stops: whether the node cannot do some of its work because of it
              information: whether it asks nothing of an operator
  joining     names of nodes that are joining the cluster
  unreached   [{by: client|node|gateway, from, to, reason}]: the directions that
              fail
              from, to: ids of nodes; from is null for this command
              reason: null if nothing has answered
  slow        ids of nodes that this command has found much slower than the
              others
  shards      [{id, owners, database, policy, group, start, end, sound, wanted,
              quorum, replicas: [{node, name, behind, hints, marks, compared,
              proved, bytes, state: ok|empty|down|damaged|stopped|incomplete}]}]
              sound: number of replicas that are ok or empty
              wanted: number of copies according to the policy
              quorum: whether more than half of the replicas are ok or empty
              state incomplete: the node itself says that it lacks something
              behind: hints for the replica are pending, or repair marks say
                that it lacks something, or hints of unknown shard are pending
                for its node
              compared: false while it is not compared yet with the replicas
                that are up
              proved: when it was last proved to have what all the others have
                (ns since 1970), or null
  moves       as in 'quorate node-ctl moves --json', or null if no node can list
              them
  advice      a sentence if a rebalance would help, or null
  notes       remarks that are not problems, such as on a policy with two copies
  hints       {accepted, delivered, pending, quarantined, expired, discarded} of
              all queues; accepted is the sum of the others
  queues      the same for each queue, with {holder, target, bytes,
              pending_bytes, in_quarantine, oldest_ns}
              holder, target: ids of the node that keeps the hints and of their
                target
              bytes: size on disk
              pending_bytes: size of the pending hints
              in_quarantine: hints that are in quarantine now, or null until they
                are counted; quarantined counts all that were ever put there
              oldest_ns: when the oldest pending hint arrived (ns since 1970); 0
                if none";

/// Lines of the terminal that the overview leaves free: for the command line or the title of
/// `--watch`, for the note about `quorate dev`, and for the next prompt.
const RESERVED_LINES: usize = 3;

/// Show the health of the cluster: problems, nodes, shards and hints
#[derive(Args, Debug)]
#[command(after_help = EXAMPLES, after_long_help = long_help())]
pub(crate) struct StatusArgs {
    /// Show every problem, database and hint queue, even if they do not fit on one screen
    #[arg(long, conflicts_with = "json")]
    all: bool,
    /// Wait until the cluster is in this state (see below)
    #[arg(long, value_name = "STATE")]
    wait: Option<WaitCondition>,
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
    connect: ConnectFlags,
}

fn long_help() -> String {
    format!("{EXAMPLES}\n\n{JSON_KEYS_HELP}")
}

pub(crate) async fn run(args: StatusArgs, env: Env) -> Result<(), Fail> {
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

fn show(status: &Snapshot, args: &StatusArgs, out: &mut Output) -> Result<(), Fail> {
    if args.connect.json {
        out.json(&describe(status))?;
    } else {
        out.bytes(text(status, args, out).as_bytes())?;
    }
    out.flush()
}

/// The status in the form that suits the flags and standard output.
fn text(status: &Snapshot, args: &StatusArgs, out: &Output) -> String {
    // A terminal that does not report its size counts as 24 lines of 80 columns.
    let screen = console::Term::stdout().size_checked();
    let (lines, columns): (usize, usize) =
        screen.map_or((24, WIDTH), |(rows, cols)| (rows.into(), cols.into()));
    let fits_screen = !args.all && stdout().is_terminal();
    let lines = fits_screen.then_some(lines.saturating_sub(RESERVED_LINES).max(1));
    let lines = overview(status, ScreenSize { lines, columns }).into_iter();
    lines.map(|(style, line)| out.paint(style, &line) + "\n").collect()
}
