//! `quorate write`: writes line protocol or CSV from a file or standard input into a database.
//!
//! Invariants: memory does not grow with the input. A bad line or a failed batch does not affect the others.
//! Every line counts as written, rejected, dropped or failed.
//!
//! Reading order: `input` unpacks and decodes (`decoded`), `cutter` finds the lines by `scan`, `content` says what
//! they are (`contexts` or `csv`), `parse` makes points of a `chunk`, and `send` brings them to the cluster.

mod advice;
mod attempts;
mod chunk;
mod content;
mod contexts;
mod csv;
mod cutter;
mod decoded;
mod dry;
mod input;
mod keep;
mod lines;
mod load;
mod lock;
mod pace;
mod parse;
mod progress;
mod read;
mod reading;
mod rejects;
mod repeats;
mod scan;
mod send;
mod state;
mod tally;
mod trace;
mod unit;
mod unpack;

use std::{path::PathBuf, time::Duration};

use clap::Args;
use indicatif::ProgressDrawTarget;
use quorate_client::{Env, WriteOptions};
use quorate_protocol::{
    consistency::Level,
    line::{Options, Precision},
};
use serde_json::Value;
use tokio::time::Instant;

use super::{
    connect::Connect,
    fail::Fail,
    output::Output,
    table::count,
    tell,
    time::{parse_duration, parse_positive},
};
pub(crate) use attempts::Patience;
pub(crate) use chunk::Chunk;
pub(crate) use csv::own;
pub(crate) use cutter::Cutter;
use input::Input;
use keep::{Begun, Keeper};
use lines::Lines;
use pace::Pace;
pub(crate) use pace::parse_rate;
pub(crate) use read::Parsed;
#[cfg(test)]
pub(crate) use read::tests::points_of;
use reading::Reading;
pub(crate) use rejects::Rejects;
pub(crate) use send::{Sending, Target};
use state::LoadPlan;
pub(crate) use tally::{Tally, round};
use trace::Trace;

/// How long a load with a state waits for a cluster that takes nothing.
const PATIENCE: Duration = Duration::from_secs(60);
/// Batches under way at the same time.
const IN_FLIGHT: usize = 4;

const EXAMPLES: &str = "\
Examples:
  quorate write metrics data.lp
  generate | quorate write metrics --precision s --rejects bad.lp
  echo 'room,floor=2 temperature=21.5,open=false' | quorate write metrics
  quorate write metrics big.lp.zst --state big.state --rate 200k
  quorate write metrics data.lp --trace=200ms    shows where slow batches waited
  quorate write metrics data.lp --dry-run | head
  quorate write metrics rooms.csv --measurement room --tags floor,wing --dry-run | head
  quorate write metrics log.csv --measurement log --time Datum,Uhrzeit --timezone Europe/Berlin
  quorate write metrics raw.csv --measurement meter --header time,kwh --decimal ,
  quorate write plant export.gz --context plant:autogen    one database of an influx_inspect export

A line is MEASUREMENT[,TAG=VALUE...] FIELD=VALUE[,FIELD=VALUE...] [TIME]. Values are 1.5 (float),
1i (integer), 1u (unsigned), true, or \"text\". Writing a line twice changes nothing.

Text from Windows and text in UTF-16 need no flags. Lines that are not UTF-8 are rejected, unless
--encoding latin1 says how to read them. If the first line ends in a single carriage return, all do.

CSV: the header is the first row with a column for the time. Columns are fields, except those in
--tags. A field that the database has keeps its type. A new one is a float if its first cells are
numbers, otherwise a boolean or a string; '--columns count=integer,id=string' decides it. Empty cells
are left out. If the first rows can be read in more than one way, nothing is written, and the error
says what to type. A later row that does not fit, or whose number would lose digits, is rejected. Tables
from InfluxDB (annotated CSV) need no flags; #constant, #concat and #timezone are refused. --dry-run asks
no cluster, so it shows all fields as new ones.

Times in CSV: a pattern is that of strftime. %f is the decimals of a second, 24:00 is the end of a day, and
a year, month or week stands for its beginning. An abbreviation such as CEST needs its --timezone.
'--time-format spreadsheet' reads days such as 45292.25. Rows in the hour that clocks repeat in autumn are
rejected without --repeated-hour; with 'order', each series is in the first pass until its clock jumps.

Rows of CSV with the same tags and time replace each other, and the load warns of that. Beyond 900,000
rows it compares whole batches and a sample of the rest. A continued load compares only its own rows.

Compressed input: gzip and zstd are detected, also on standard input. If the data is damaged or cut
off, the load writes the whole lines before that point and ends with an error. zstd windows above
128 MiB (--long=28 and more) are refused.

Interrupted loads: run the same command with the same --state to continue after Ctrl-C, a kill or a
crash. The load sends a few batches again. That changes nothing, unless another client has written the
same points since: then the values of the load win. The input must begin with the same bytes, which the
load reads and compares. Lines without a time keep the time of the first start. Only one load at a time
may use a state file.

Failed batches: if nodes are down, the load sends a batch again for --retry. With --state it then stops,
and the same command continues there. Without --state, or with --retry 0, it skips the batch, and
--rejects keeps its lines. If a part of a batch was written in time, the load goes on with the rest.";

/// Write line protocol or CSV from a file or standard input
#[derive(Args, Debug)]
#[command(after_help = EXAMPLES)]
pub(crate) struct Write {
    /// The database
    #[arg(value_name = "DB")]
    database: String,
    /// File to read; '-' for standard input [default: -]
    #[arg(value_name = "FILE")]
    file: Option<PathBuf>,
    /// The retention policy [default: the database's default one]
    #[arg(long, value_name = "POLICY")]
    rp: Option<String>,
    /// Unit of the times: ns, n, us, u, ms, s, m or h
    #[arg(long, value_name = "P", default_value = "ns")]
    precision: Precision,
    #[command(flatten)]
    reading: Reading,
    /// Time of lines without one: ns, a date or RFC 3339 [default: now]
    #[arg(long, value_name = "T", value_parser = crate::time::parse_fixed_time, allow_hyphen_values = true)]
    default_time: Option<i64>,
    /// Durable copies to wait for: any, one, quorum or all
    #[arg(long, value_name = "L", default_value = "quorum")]
    consistency: Level,
    /// Lines per batch [default: 5000; more if the lines belong to many shards]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=100_000))]
    batch: Option<u32>,
    /// How long a batch may take to reach its level
    #[arg(long, value_name = "D", default_value = "10s", value_parser = parse_positive)]
    timeout: u64,
    /// How long to send a batch again after a temporary failure; 0 for never [default: 1m with --state,
    /// otherwise 0]
    #[arg(long, value_name = "D", value_parser = parse_duration)]
    retry: Option<u64>,
    /// File for lines that were not written, with reasons
    #[arg(long, value_name = "FILE")]
    rejects: Option<PathBuf>,
    /// Most points per second: 500, 20k, 1.5M
    #[arg(long, value_name = "N", value_parser = parse_rate)]
    rate: Option<u64>,
    /// Record the progress in FILE, and continue from there after an interruption
    #[arg(long, value_name = "FILE")]
    state: Option<PathBuf>,
    /// Print the steps of batches that failed, or that took longer than D, to standard error
    #[arg(long, value_name = "D", num_args = 0..=1, require_equals = true,
          default_missing_value = "1s", value_parser = parse_positive)]
    trace: Option<u64>,
    /// Only print the lines that would be written, in canonical form; needs no cluster
    #[arg(long, conflicts_with_all = ["rate", "state", "retry", "trace"])]
    dry_run: bool,
    #[command(flatten)]
    connect: Connect,
}

impl Write {
    fn options(&self, env: &Env) -> Options {
        let now = i64::try_from(env.clock.wall_ns()).unwrap_or(i64::MAX);
        Options { precision: self.precision, default_time: self.default_time.unwrap_or(now) }
    }

    fn plan(&self) -> LoadPlan {
        LoadPlan {
            database: self.database.clone(),
            policy: self.rp.clone(),
            unit_ns: self.precision.nanoseconds(),
            rejects: self.rejects.clone(),
            reading: self.reading.of(self.file.as_deref()),
        }
    }

    /// The object of `--json`.
    fn describe(&self, tally: &Tally, seconds: f64) -> Value {
        let mut object = tally.describe(seconds);
        if let Some(object) = object.as_object_mut() {
            let unit = unit::suspect(tally.times, self.precision);
            object.insert("suggested_precision".to_owned(), unit.into());
            object.insert("repeated".to_owned(), tally.repeated.into());
        }
        object
    }

    /// Tells of points that are most likely not what somebody wanted.
    fn warn(&self, tally: &Tally) {
        if let Some(warning) = unit::warning(tally.times, self.precision) {
            tell(&warning);
        } else if self.plan().reading.guesses_times() {
            unit::warning_of_1970(tally.times).into_iter().for_each(tell);
        }
        if tally.repeated > 0 {
            let rows = count(tally.repeated, "row has", "rows have");
            let least = if tally.points > repeats::REMEMBERED { "at least " } else { "" };
            tell(&format!(
                "warning: {least}{rows} the tags and the time of another one, and replaced it; \
                 --tags names the columns that tell them apart"
            ));
        }
    }

    fn patience(&self) -> Duration {
        let otherwise = if self.state.is_some() { PATIENCE } else { Duration::ZERO };
        self.retry.map_or(otherwise, Duration::from_nanos)
    }

    fn write_options(&self) -> WriteOptions {
        let options = WriteOptions {
            timeout: Duration::from_nanos(self.timeout),
            retention_policy: self.rp.clone(),
            ..WriteOptions::at(self.consistency)
        };
        if self.trace.is_some() { options.with_history() } else { options }
    }
}

pub(crate) async fn run(args: Write, env: Env) -> Result<(), Fail> {
    let mut input = Input::open(args.file.as_deref(), &args.plan().reading)?;
    if args.dry_run {
        return dry::run(&args, input, &env).await;
    }
    let mut parsing = args.options(&env);
    let (rejects, keeper) = match &args.state {
        None => (Rejects::open(args.rejects.as_deref())?, None),
        Some(path) => {
            let begun = Keeper::begin(&args, path, parsing, &mut input)?;
            if begun.finished {
                return already(&args, &begun);
            }
            parsing.default_time = begun.keeper.default_time();
            (begun.rejects, Some(begun.keeper))
        }
    };
    let patience = Patience::new(args.patience(), env.clone());
    let (client, map) = args.connect.open_for(&env, &args.database).await?;
    let known = map.databases.iter().find(|database| database.name == args.database);
    input.content.set_database(known);
    let started = Instant::now();
    let target = Target {
        client: Some(client.clone()),
        database: args.database.clone(),
        options: args.write_options(),
        in_flight: IN_FLIGHT,
        patience,
    };
    let mut run = Sending::new(target, parsing, rejects, input.size);
    run.rejects.is_marked = args.reading.needs_mark();
    run.lines = Lines::new(args.batch);
    if args.connect.json {
        run.bar.set_draw_target(ProgressDrawTarget::hidden());
    }
    run.pace = args.rate.map(Pace::new);
    run.trace = args.trace.map(|slow| Trace { slow: Duration::from_nanos(slow) });
    run.mark = input.mark.clone();
    progress::begin_at(&run.bar, input.stored.bytes());
    if let Some(keeper) = keeper {
        run.go_on(keeper);
    }
    let ended = load::load(&mut run, input).await;
    let ended = ended.and(run.rejects.finish());
    run.bar.finish_and_clear();
    client.close().await;
    report(&args, &run.tally, run.keeper(), started.elapsed())?;
    ended?;
    verdict(&run.tally, &run.rejects)
}

fn report(args: &Write, tally: &Tally, keeper: Option<&Keeper>, run: Duration) -> Result<(), Fail> {
    let seconds = keeper.map_or(run.as_secs_f64(), |keeper| keeper.seconds(run));
    args.warn(tally);
    let mut out = Output::new();
    if args.connect.json {
        let mut object = args.describe(tally, seconds);
        if let (Some(keeper), Some(object)) = (keeper, object.as_object_mut()) {
            object.insert("state".to_owned(), keeper.describe());
        }
        out.json(&object)?;
    } else {
        out.line(&tally.sentence(seconds))?;
    }
    out.flush()
}

/// The end of a run that found everything done.
fn already(args: &Write, begun: &Begun) -> Result<(), Fail> {
    let keeper = &begun.keeper;
    let path = keeper.path().display();
    tell(&format!("{path}: this load is finished; remove that file to load it again"));
    report(args, keeper.tally(), Some(keeper), Duration::ZERO)?;
    verdict(keeper.tally(), &begun.rejects)
}

/// The end of a run that read everything.
pub(crate) fn verdict(tally: &Tally, rejects: &Rejects) -> Result<(), Fail> {
    if tally.complete() {
        return Ok(());
    }
    let lost = count(tally.rejected + tally.dropped + tally.errors, "line", "lines");
    let place = match rejects.path() {
        // What was dropped would be dropped again, so it is not in the file.
        _ if tally.rejected + tally.errors == 0 => {
            "the policy does not keep data that old".to_owned()
        }
        Some(path) => format!("lines and reasons are in {}", path.display()),
        None => "--rejects FILE keeps lines and reasons".to_owned(),
    };
    Err(Fail::failed(format!("{lost} not written; {place}")))
}
