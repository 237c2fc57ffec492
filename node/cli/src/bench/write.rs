//! `quorate bench write`: measures how fast a cluster takes points, and what that costs.
//!
//! Invariants: the preparation of points is not measured. Every acknowledged row is read back and
//! compared. The keys of the JSON object never change their meaning. Child processes always end,
//! and temporary directories are always removed.

mod cluster;
mod fault;
mod figures;
mod limit;
mod watch;

use std::{path::PathBuf, pin::pin, sync::Arc, time::Duration};

use clap::{Args, ValueEnum};
use indicatif::{ProgressBar, ProgressDrawTarget};
use quorate_cli_hot::bench::{drive, submit, verify};
use quorate_client::{Env, WriteOptions};
use quorate_protocol::consistency::Level;

use super::super::{
    connect::ConnectFlags, fail::Fail, output::Output, signals::interruption, time::parse_positive,
    write::parse_rate,
};
use crate::{
    fleet::{Shape, Table, Values},
    tell,
};
use cluster::{BenchPlacement, BenchTarget};
use drive::BenchPlan;
use fault::BenchFault;
use figures::WriteBenchReport;
use submit::Input;
use watch::ResourceSampler;

/// Maximum number of rows that are generated in advance. Later rows reuse their values, going
/// through them forwards and backwards in turn.
const MADE_ROWS: u64 = 2_000_000;
/// Maximum bytes of text that are generated in advance.
const MADE_TEXT: u64 = 8 << 30;
/// An upper bound for the bytes of one line.
const MAX_LINE_BYTES: u64 = 360;
/// Maximum number of batches. The outcome of each batch takes one byte of memory until the end.
const MOST_BATCHES: u64 = 1 << 30;
/// Timeout for pending hints and copies to be delivered.
const DELIVERY_TIMEOUT: Duration = Duration::from_secs(300);

const ABOUT: &str = "\
Writes the reports of a generated fleet (10 tags, 10 float fields, one report every 10 s) into a
cluster as fast as the cluster takes them, or at --rate. Then it reads every acknowledged row back.
It measures the cluster that --connect, --invite, their variables or QUORATE_DIR name, in a database
of its own that it drops at the end. Without those, or with --nodes, it starts nodes on this machine,
with data in a temporary directory.

  --input api      builds a Point for each row and adds it to a Batch
  --input writer   builds a Point for each row and pushes it into a Writer that
                   all tasks share
  --input columns  fills batches through handles of a Layout: the fast way
  --input lines    line protocol, made before the measurement and parsed during
                   it

Without --rate, each of the --tasks tasks always has one batch in progress. With --rate, each batch is
due at a certain moment and its latency counts from then, so that stalls count in full.

  --fault node-down     kills a node before the load and starts it again
                        afterwards
  --fault node-stopped  stops a node (SIGSTOP) from a quarter of the rows to the
                        end of the load
  --fault drain         kills a node before the load and starts it again after a
                        third of the rows, so that it receives its hints during
                        the load

disk_bytes_per_value: disk use per value and copy at the end, with journals and unmerged runs. In a
named cluster, it counts the files of the database's shards and the writes that wait to be folded.

wire_bytes_per_value: UDP payload that the client sent, per value and copy.

limit_share: rows_per_s as a share of what the disk (append and sync) or bare QUIC can carry of the
same bytes, whichever is less, measured just before. With clients and nodes on one machine, the
CPU limits the load long before that.

--shard-duration starts a new shard after this much time in the data; each second of it has a tenth of
--hosts rows. Finished shards are then rewritten densely during the load, as in real use.

--distinct allows long runs on a small disk: after this many rows the same points come again, with
newer versions. 'rows' counts all rows, 'verified_rows' counts each point once.";

const EXAMPLES: &str = "\
Examples:
  quorate bench write
  quorate bench write --nodes 1 --rows 10M --hosts 100k
  quorate bench write --input lines --json | jq .rows_per_s
  quorate bench write --input writer --batch 1 --tasks 64 --rows 500k
  quorate bench write --rate 300k --rows 20M --fault drain
  quorate bench write --rate 1M --rows 1800M --shard-duration 1d --json > half-an-hour.json
  quorate bench write --invite ops.invite --values decimal
  quorate bench write --connect 10.0.0.1:7100 --certs pki/me --tasks 16 --batch 1000";

/// Measure how fast a cluster takes points, and check that it has them
#[derive(Args, Debug)]
#[command(long_about = ABOUT, after_help = EXAMPLES)]
#[command(mut_arg("connect", |arg| arg.help("Addresses of the nodes of a cluster to measure [default: start new nodes]")))]
pub(crate) struct BenchWriteArgs {
    /// Number of hosts; each is one series
    #[arg(long, value_name = "N", default_value = "1000", value_parser = parse_count)]
    hosts: u64,
    /// Number of rows to write
    #[arg(long, value_name = "N", default_value = "1M", value_parser = parse_count)]
    rows: u64,
    /// Number of different rows; after them the same rows come again [default: all]
    #[arg(long, value_name = "N", value_parser = parse_count)]
    distinct: Option<u64>,
    /// Rows per batch
    #[arg(long, value_name = "N", default_value_t = 5000,
          value_parser = clap::value_parser!(u32).range(1..=100_000))]
    batch: u32,
    /// Number of tasks that write; without --rate, each has one batch in progress
    #[arg(long, value_name = "N", default_value_t = 4,
          value_parser = clap::value_parser!(u32).range(1..=100_000))]
    tasks: u32,
    /// Durable copies to wait for: any, one, quorum or all
    #[arg(long, value_name = "L", default_value = "quorum")]
    consistency: Level,
    /// How points are handed to the client
    #[arg(long, value_name = "KIND", default_value = "columns")]
    input: Input,
    /// How values are rounded
    #[arg(long, value_name = "KIND", default_value = "integer")]
    values: ValueRounding,
    /// Rows per second, such as 50k or 1.5M [default: as many as possible]
    #[arg(long, value_name = "N", value_parser = parse_rate)]
    rate: Option<u64>,
    /// What fails during the load; not in a named cluster
    #[arg(long, value_name = "KIND", default_value = "none")]
    fault: BenchFault,
    /// Nodes to start [default: 3, unless a cluster is named]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=9))]
    nodes: Option<u32>,
    /// Copies of every row [default: 3, or as many as there are nodes]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=9))]
    replication: Option<u32>,
    /// Time range of one shard, such as 1d [default: all rows in one shard]
    #[arg(long, value_name = "D", value_parser = parse_positive)]
    shard_duration: Option<u64>,
    /// Where to create the directory with the data of --nodes, which is removed at the end
    /// [default: the system's directory for temporary files]
    #[arg(long, value_name = "DIR")]
    dir: Option<PathBuf>,
    /// How long a batch may take to reach its consistency level
    #[arg(long, value_name = "D", default_value = "30s", value_parser = parse_positive)]
    timeout: u64,
    /// How long the nodes rest before the rows are read back, such as 3m: they fold, merge and
    /// compress meanwhile
    #[arg(long, value_name = "D", value_parser = parse_positive)]
    read_after: Option<u64>,
    /// Copies to read back: one, quorum or all. With several, such as one,all, the rows are read
    /// once for each [default: all, or quorum while a node is down]
    #[arg(long, value_name = "L", value_delimiter = ',')]
    read_consistency: Vec<Level>,
    /// Seed of the tags and values
    #[arg(long, value_name = "N", default_value_t = 1)]
    seed: u64,
    #[command(flatten)]
    connect: ConnectFlags,
}

/// How values are rounded.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum ValueRounding {
    /// Whole numbers
    Integer,
    /// Two decimals
    Decimal,
    /// Not at all: the low bits are noise
    Full,
}

impl ValueRounding {
    const fn values(self) -> Values {
        match self {
            Self::Integer => Values::Integer,
            Self::Decimal => Values::TwoDecimals,
            Self::Full => Values::Full,
        }
    }
}

/// Reads `500`, `20k` or `1.5M`.
fn parse_count(text: &str) -> Result<u64, String> {
    parse_rate(text).map_err(|_| format!("{text:?} is not a count: use 500, 20k or 1.5M"))
}

impl BenchWriteArgs {
    fn shape(&self) -> Result<Shape, Fail> {
        let most = 10_000_000;
        if self.hosts > most {
            return Err(Fail::usage(format!("--hosts is {most} at most")));
        }
        let distinct = self.distinct.unwrap_or(self.rows).min(self.rows);
        if distinct < self.rows && !distinct.is_multiple_of(u64::from(self.batch)) {
            return Err(Fail::usage(format!(
                "--distinct must be a multiple of the batch size {}",
                self.batch
            )));
        }
        if self.rows / u64::from(self.batch) > MOST_BATCHES {
            return Err(Fail::usage(format!("--rows must not exceed {MOST_BATCHES} batches")));
        }
        let text = distinct.saturating_mul(MAX_LINE_BYTES);
        if self.input == Input::Lines && text > MADE_TEXT {
            return Err(Fail::usage(format!(
                "--input lines generates all text beforehand, so --rows or --distinct must be {} at most",
                MADE_TEXT / MAX_LINE_BYTES
            )));
        }
        let hosts = usize::try_from(self.hosts).map_err(Fail::failed)?;
        Ok(Shape { hosts, values: self.values.values(), seed: self.seed, ..Shape::default() })
    }

    fn plan(&self) -> BenchPlan {
        let options = WriteOptions {
            timeout: Duration::from_nanos(self.timeout),
            ..WriteOptions::at(self.consistency)
        };
        let rows = self.rows;
        let batch = u64::from(self.batch);
        let tasks = self.tasks as usize;
        let distinct = self.distinct.unwrap_or(rows).min(rows);
        BenchPlan { rows, distinct, batch, tasks, rate: self.rate, input: self.input, options }
    }

    const fn placement(&self) -> BenchPlacement {
        BenchPlacement { replication: self.replication, shard_duration: self.shard_duration }
    }

    /// The number of nodes that the benchmark starts itself, or `None` if the user has named an
    /// existing cluster to measure. A cluster that merely runs on this machine, such as that of
    /// `quorate dev`, does not count as named.
    fn own_nodes(&self) -> Option<usize> {
        match self.nodes {
            Some(nodes) => Some(nodes as usize),
            None if self.connect.seeds.name_a_cluster() => None,
            None => Some(3),
        }
    }
}

pub(super) async fn run(args: &BenchWriteArgs, env: &Env) -> Result<(), Fail> {
    let shape = args.shape()?;

    let bar = ProgressBar::new(args.rows);
    bar.set_style(crate::progress::style(
        "{msg} {wide_bar} {human_pos}/{human_len} rows {rate}/s left {eta}",
    ));
    if args.connect.json {
        bar.set_draw_target(ProgressDrawTarget::hidden());
    }
    bar.set_message("starting");

    let mut interrupted = pin!(interruption()?);
    let start = async {
        match args.own_nodes() {
            Some(nodes) => {
                BenchTarget::start(args.dir.as_deref(), nodes, args.placement(), args.fault, env)
                    .await
            }
            None if args.fault != BenchFault::None => Err(Fail::usage(
                "--fault needs --nodes, because the benchmark kills only nodes that it has started",
            )),
            None => BenchTarget::connect(&args.connect, args.placement(), env).await,
        }
    };

    // The database is created only after this `select!`. From then on, `target.end()` always runs
    // and drops it, so an interruption never leaves the database behind.
    let mut target = tokio::select! {
        target = start => target?,
        () = &mut interrupted => return Err(Fail::failed("interrupted")),
    };
    let measured = match target.create_database().await {
        Err(fail) => Err(fail),
        Ok(()) => tokio::select! {
            biased;
            () = &mut interrupted => Err(Fail::failed("interrupted")),
            measured = measure(args, shape, &mut target, &bar, env) => measured,
        },
    };

    bar.finish_and_clear();
    let ended = target.end().await;
    if measured.is_err()
        && let Err(Fail::Failed(left_behind)) = &ended
    {
        tell(&format!("warning: {left_behind}"));
    }
    let report = measured?;
    ended?;

    let mut out = Output::new();
    if args.connect.json {
        out.json(&report.describe())?;
    } else {
        out.bytes(report.text().as_bytes())?;
    }
    out.flush()?;
    report.verdict()
}

async fn measure(
    args: &BenchWriteArgs,
    shape: Shape,
    target: &mut BenchTarget,
    bar: &ProgressBar,
    env: &Env,
) -> Result<WriteBenchReport, Fail> {
    let plan = args.plan();
    let baseline = match target.directory() {
        Some(dir) => {
            bar.set_message("measuring the machine");
            Some(limit::measure(dir, env).await?)
        }
        None => None,
    };

    bar.set_message("making points");
    let made = MADE_ROWS.min(args.rows).div_ceil(args.hosts);
    let table = Arc::new(Table::new(shape, usize::try_from(made).map_err(Fail::failed)?));
    let feeds = submit::feeds(&plan, &table, &target.client, &target.database)?;
    fault::inject_before_load(args.fault, target).await?;

    bar.set_message("writing");
    let sampler = ResourceSampler::start(target);
    let driving = drive::start(&plan, &target.client, &target.database, feeds, bar);
    let node_return = fault::inject_during_load(args.fault, target, &driving, &sampler).await?;
    let driven = driving.ended().await?;
    let usage = sampler.so_far();
    let timeline = sampler.timeline();

    bar.set_message("waiting for every copy");
    let hint_drain =
        fault::recover_after_load(args.fault, target, &driven, &sampler, node_return).await?;
    if let Some(rest) = args.read_after {
        bar.set_message("resting");
        tokio::time::sleep(Duration::from_nanos(rest)).await;
    }

    bar.set_message("reading back");
    let most = [if target.are_all_up() { Level::All } else { Level::Quorum }];
    let levels = if args.read_consistency.is_empty() { &most } else { &args.read_consistency[..] };
    let checked =
        verify::verify(&target.client, &target.database, &table, &plan, &driven, levels, bar)
            .await?;
    let disk_bytes = target.disk_bytes().await;

    Ok(WriteBenchReport {
        plan,
        measured_cluster: target.subject(),
        hosts: args.hosts,
        shard_duration: args.shard_duration,
        fault: args.fault,
        values: args.values,
        nodes: target.nodes(),
        copies: target.copies(),
        driven,
        usage,
        timeline,
        hint_drain,
        checked,
        disk_bytes,
        baseline,
    })
}
