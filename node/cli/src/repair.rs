//! `quorate repair`: makes the copies of shards equal.
//!
//! Invariants: the owners do the work; this command only starts it and shows the progress. If it is
//! interrupted, the owners keep the rest as durable repair marks and finish by themselves. Owners
//! that could not be compared are listed, and the command then fails.

use std::{collections::BTreeMap, time::Duration};

use clap::Args;
use indicatif::ProgressBar;
use quorate_client::{
    Client, Env, Error,
    admin::{RepairRange, RepairReport},
};
use quorate_protocol::{
    id::NodeId,
    map::ClusterMap,
    message::{RepairMode, Repaired},
};
use serde_json::json;
use tokio::{sync::mpsc, task::JoinSet, time::timeout};

use crate::{
    confirm::confirm,
    connect::ConnectFlags,
    fail::Fail,
    output::Output,
    shard::selection::{SelectedShard, name_of, wanted},
    signals::StopSignals,
    table::{Table, bytes, count, counted, grouped},
    time::{Time, parse_time},
};

/// Timeout for an owner to record a repair that it will do later by itself.
const MARK_TIMEOUT: Duration = Duration::from_secs(5);

const ABOUT: &str = "\
Each replica of a shard compares itself with the other replicas and fetches the points that it
lacks. Nothing is deleted, so you can run this at any time, during writes, and repeatedly. Nodes also
repair known gaps by themselves ('quorate hints ls --marks'). The replicas read every
value for this command, so a copy with a damaged block is reported and never counts as equal.

  quorate repair                      everything
  quorate repair metrics --from now-1d
  quorate repair 7 --dry-run          only show what the replicas of shard 7 lack
  quorate repair 7 --accept-loss      copies were lost with their disks, and 'quorate status' says so
  quorate repair --accept-loss        a single node has lost data, and its reads fail

After Ctrl-C the nodes finish the repair by themselves.
Exit code 1: some replicas could not be compared; each is listed with the reason.";

/// Make the copies of shards equal: each replica fetches what it lacks
#[derive(Args, Debug)]
#[command(after_help = ABOUT)]
pub(crate) struct RepairArgs {
    /// A database, or the id of a shard [default: all]
    #[arg(value_name = "DB|SHARD")]
    target: Option<String>,
    /// Start of the time range, included: ns, a date, RFC 3339 or now-1h
    #[arg(long, value_name = "T", value_parser = parse_time, allow_hyphen_values = true)]
    from: Option<Time>,
    /// End of the time range, excluded
    #[arg(long, value_name = "T", value_parser = parse_time, allow_hyphen_values = true)]
    to: Option<Time>,
    /// Repair only the copies of this node; with --accept-loss and no DB|SHARD, only those that
    /// have no other replica
    #[arg(long, value_name = "NAME")]
    node: Option<String>,
    /// Only show what is missing
    #[arg(long, conflicts_with = "accept_loss")]
    dry_run: bool,
    /// Continue with the copies that are left, even if acknowledged writes may be lost; only for
    /// shards that 'quorate status' names
    #[arg(long)]
    accept_loss: bool,
    /// Do not ask for confirmation of --accept-loss
    #[arg(long, requires = "accept_loss")]
    yes: bool,
    #[command(flatten)]
    connect: ConnectFlags,
}

/// An owner, and the result of repairing its replica.
type OwnerResult = (NodeId, Result<RepairReport, Error>);

pub(crate) async fn run(args: RepairArgs, env: Env) -> Result<(), Fail> {
    let now = env.clock.wall_ns();
    let from = args.from.map_or(i64::MIN, |time| time.resolve(now));
    let to = args.to.map_or(i64::MAX, |time| time.resolve(now));
    let mode = if args.dry_run { RepairMode::Look } else { RepairMode::Now };
    args.connect
        .with(&env, async |client| {
            client.read_version_floor().await;
            let range = RepairRange { from, to, up_to: client.version_at(now), mode, with: None };
            repair(client, &args, range).await
        })
        .await
}

async fn repair(client: &Client, args: &RepairArgs, range: RepairRange) -> Result<(), Fail> {
    if args.accept_loss {
        return accept(client, args, range).await;
    }
    let map = client.map();
    let only = args.node.as_deref().map(|name| node(&map, name)).transpose()?;
    let mut shards = wanted(&map, args.target.as_deref(), None, range.from, range.to)?;
    for shard in &mut shards {
        // A shard with a single replica has nothing to be compared with.
        let alone = shard.owners.len() < 2;
        shard.owners.retain(|owner| !alone && only.is_none_or(|only| only == *owner));
    }
    shards.retain(|shard| !shard.owners.is_empty());
    let mut signals = StopSignals::new()
        .map_err(|error| Fail::failed(format!("cannot wait for signals: {error}")))?;
    let mut report = RepairReporter::new(&map, args, shards.len());
    for (at, shard) in shards.iter().enumerate() {
        let ended = tokio::select! {
            biased;
            () = signals.next() => {
                report.bar.finish_and_clear();
                return hand_over_after_interrupt(client, &shards[at..], range).await;
            }
            ended = repair_replicas(client, shard, range, &report) => ended,
        };
        report.add(shard, ended)?;
    }
    report.finish()
}

/// Lets shards continue with their remaining copies. Shards that have not lost too many copies are
/// left unchanged.
async fn accept(client: &Client, args: &RepairArgs, range: RepairRange) -> Result<(), Fail> {
    let map = client.map();
    let mut shards = wanted(&map, args.target.as_deref(), None, range.from, range.to)?;
    if let Some(name) = &args.node {
        // A shard with other replicas may only be waiting for a node that is down.
        let only = node(&map, name)?;
        let is_named = args.target.is_some();
        shards.retain(|shard| shard.owners == [only] || (is_named && shard.owners.contains(&only)));
    }
    if !args.yes {
        eprintln!(
            "Acknowledged writes may be gone, because data was damaged or lost. First start every \
             node that can still be started.\nThis gives up all points that no running replica \
             has, in up to {}.",
            count(shards.len(), "shard", "shards")
        );
        confirm("accept")?;
    }

    let range = RepairRange { mode: RepairMode::Accept, ..range };
    let bar = progress_bar(shards.len());
    let mut failed = 0;
    let mut why = None;

    for shard in &shards {
        let mut done = false;
        for owner in &shard.owners {
            let on_progress = |progress: &Repaired| bar.set_message(so_far(progress));
            match client.admin().repair_shard(shard.id, *owner, range, on_progress).await {
                Ok(_) => done = true,
                Err(error) => why = Some(error),
            }
            if done {
                break;
            }
        }
        failed += usize::from(!done);
        bar.inc(1);
    }

    bar.finish_and_clear();
    match why.filter(|_| failed > 0) {
        Some(why) => {
            let shards = count(failed, "shard", "shards");
            Err(Fail::from(why)
                .map_facts(|facts| format!("{shards} cannot continue yet: {facts}"))
                .help("'quorate status' shows the state of the nodes"))
        }
        None => {
            let mut out = Output::new();
            out.line("all shards continue with the copies that are left")?;
            out.flush()
        }
    }
}

fn node(map: &ClusterMap, name: &str) -> Result<NodeId, Fail> {
    map.node_named(name).map(|node| node.id).ok_or_else(|| {
        Fail::failed(format!("there is no node {name:?}"))
            .help("'quorate node-ctl ls' lists the nodes")
    })
}

/// Lets all owners of a shard repair their replicas concurrently.
async fn repair_replicas(
    client: &Client,
    shard: &SelectedShard,
    range: RepairRange,
    report: &RepairReporter<'_>,
) -> Vec<OwnerResult> {
    let (sender, mut updates) = mpsc::unbounded_channel();
    let mut asked = JoinSet::new();

    for owner in shard.owners.iter().copied() {
        let client = client.clone();
        let id = shard.id;
        let sender = sender.clone();
        asked.spawn(async move {
            let progress = |progress: &Repaired| {
                // The receiver is gone if the command was interrupted.
                let _ = sender.send((owner, *progress));
            };
            (owner, client.admin().repair_shard(id, owner, range, progress).await)
        });
    }
    drop(sender);

    let mut progress = BTreeMap::new();
    while let Some((owner, now)) = updates.recv().await {
        progress.insert(owner, now);
        report.show(progress.values());
    }

    let mut ended = asked.join_all().await;
    ended.sort_by_key(|(owner, _)| *owner);
    ended
}

/// After Ctrl-C, asks the owners to repair the remaining shards by themselves.
async fn hand_over_after_interrupt(
    client: &Client,
    rest: &[SelectedShard],
    range: RepairRange,
) -> Result<(), Fail> {
    if range.mode == RepairMode::Look {
        return Err(Fail::Told);
    }

    let later = RepairRange { mode: RepairMode::Later, ..range };
    let mut noted = JoinSet::new();
    for shard in rest {
        for owner in shard.owners.iter().copied() {
            let client = client.clone();
            let id = shard.id;
            noted.spawn(async move {
                matches!(
                    timeout(MARK_TIMEOUT, client.admin().repair_shard(id, owner, later, |_| {}))
                        .await,
                    Ok(Ok(_))
                )
            });
        }
    }

    let noted = noted.join_all().await;
    let failed = noted.iter().filter(|noted| !**noted).count();
    let shards = count(rest.len(), "shard", "shards");
    if failed > 0 {
        let copies = count(failed, "copy", "copies");
        return Err(Fail::failed(format!(
            "interrupted, but the nodes repair {shards} by themselves, except for {copies} whose \
             node did not answer"
        ))
        .help("run the command again when all nodes are up"));
    }
    Err(Fail::failed(format!("interrupted, but the nodes repair {shards} by themselves"))
        .help("'quorate hints ls --marks' shows what is left"))
}

/// A progress bar over this many shards. It is hidden unless standard error is a terminal.
fn progress_bar(shards: usize) -> ProgressBar {
    let bar = ProgressBar::new(shards as u64);
    crate::progress::animate(&bar, "{bar:24} shards {pos}/{len}  {msg}  {elapsed}  left {eta}");
    bar
}

pub(crate) fn so_far(progress: &Repaired) -> String {
    format!("compared {} values  got {}", grouped(progress.compared), bytes(progress.bytes))
}

/// Collects the results and prints them.
struct RepairReporter<'a> {
    map: &'a ClusterMap,
    json: bool,
    dry_run: bool,
    out: Output,
    bar: ProgressBar,
    shards: usize,
    /// For each node: the number of shards in which it lacked values, and the totals of those
    /// repairs.
    missing_by_node: BTreeMap<NodeId, (u64, Repaired)>,
    total: Repaired,
    /// For each pair of nodes that could not be compared: the reason, and the number of affected
    /// shards.
    uncompared_pairs: BTreeMap<(NodeId, NodeId), (String, usize)>,
}

impl<'a> RepairReporter<'a> {
    fn new(map: &'a ClusterMap, args: &RepairArgs, shards: usize) -> Self {
        Self {
            map,
            json: args.connect.json,
            dry_run: args.dry_run,
            out: Output::new(),
            bar: progress_bar(shards),
            shards,
            missing_by_node: BTreeMap::new(),
            total: Repaired::default(),
            uncompared_pairs: BTreeMap::new(),
        }
    }

    /// Shows the progress of the current shard's owners, added to the totals so far.
    fn show<'b>(&self, progress: impl Iterator<Item = &'b Repaired>) {
        let mut all = self.total;
        for of_owner in progress {
            sum(&mut all, of_owner);
        }
        self.bar.set_message(so_far(&all));
    }

    fn add(&mut self, shard: &SelectedShard, ended: Vec<OwnerResult>) -> Result<(), Fail> {
        for (owner, ended) in ended {
            let (done, unheard) = match ended {
                Ok(RepairReport { done, unheard, .. }) => (done, unheard),
                Err(error) => (Repaired::default(), vec![(owner, format!("{error:#}"))]),
            };

            sum(&mut self.total, &done);
            if done.lacking > 0 {
                let (shards, all) = self.missing_by_node.entry(owner).or_default();
                *shards += 1;
                sum(all, &done);
            }

            if self.json {
                let unheard: Vec<_> = unheard
                    .iter()
                    .map(|(node, why)| json!({ "node": name_of(self.map, *node), "why": why }))
                    .collect();
                self.out.json(&json!({
                    "shard": shard.id, "node": name_of(self.map, owner), "compared": done.compared,
                    "lacking": done.lacking, "rows": done.rows, "bytes": done.bytes,
                    "not_compared": unheard,
                }))?;
            }
            for (other, why) in unheard {
                self.uncompared_pairs.entry((owner, other)).or_insert((why, 0)).1 += 1;
            }
        }

        self.bar.inc(1);
        // JSON lines are flushed at once, so that a program can follow the progress.
        if self.json { self.out.flush() } else { Ok(()) }
    }

    fn finish(mut self) -> Result<(), Fail> {
        self.bar.finish_and_clear();
        if !self.json {
            let mut table =
                Table::new(&["node", ">shards", ">values missing", ">rows copied", ">bytes"]);
            for (node, (shards, done)) in &self.missing_by_node {
                table.row([
                    name_of(self.map, *node),
                    grouped(*shards),
                    grouped(done.lacking),
                    grouped(done.rows),
                    bytes(done.bytes),
                ]);
            }
            if !self.missing_by_node.is_empty() {
                self.out.table(&table)?;
            }

            let shards = count(self.shards, "shard", "shards");
            let what = match (self.missing_by_node.is_empty(), self.dry_run) {
                _ if self.shards == 0 => {
                    "there are no copies to compare, and 'quorate status' shows any known loss"
                }
                (true, _) if self.uncompared_pairs.is_empty() => "nothing is missing",
                (true, _) => "nothing is missing in the copies that could be compared",
                (false, true) => {
                    "these values are missing; run it without --dry-run to repair them"
                }
                (false, false) => "the missing values were copied",
            };
            let values = counted(self.total.compared, "value");
            let text = format!("{shards}, {values} compared: {what}\n");
            self.out.bytes(text.as_bytes())?;
        }
        self.out.flush()?;

        if self.uncompared_pairs.is_empty() {
            return Ok(());
        }
        let lines = self.uncompared_pairs.iter().map(|((node, other), (why, shards))| {
            let node = name_of(self.map, *node);
            let other = name_of(self.map, *other);
            let pair = if node == other { node } else { format!("{node} with {other}") };
            format!("  {pair} ({}): {why}", count(*shards, "shard", "shards"))
        });
        let lines: Vec<String> = lines.collect();
        Err(Fail::failed(format!("these replicas could not be compared:\n{}", lines.join("\n")))
            .help("'quorate status' shows the state of the nodes")
            .help("run the command again when all nodes are up"))
    }
}

fn sum(all: &mut Repaired, one: &Repaired) {
    all.compared += one.compared;
    all.lacking += one.lacking;
    all.rows += one.rows;
    all.bytes += one.bytes;
}
