//! `quorate write`: writes line protocol or CSV from a file or standard input into a database.
//!
//! Invariant: `quorate_loader` does the loading. This module has only arguments, signals, messages
//! and the exit code.

mod flags;
mod progress;
mod report;

use std::{
    io::{self, IsTerminal},
    path::{Path, PathBuf},
    time::Duration,
};

use clap::Args;
use indicatif::ProgressDrawTarget;
use quorate_client::{Client, Env, Level};
use quorate_loader::{LoadError, LoadOptions, Loader, Precision, Report, Source, dry_run};
use tokio::time::Instant;

use self::flags::ReadFlags;
pub(crate) use self::{
    flags::{MixedTypesFlag, WithFlag, parse_rate},
    progress::LoadConsole,
    report::{describe, sentence, verdict},
};
use super::{
    connect::ConnectFlags,
    fail::Fail,
    output::Output,
    signals::StopSignals,
    table::printable_lines,
    tell, tell_with_help,
    time::{parse_duration, parse_positive},
};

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
  quorate write plant export.gz --create    a database of an influx_inspect export, with its policies
  quorate write plant export.gz --context plant:year --rp year    only one of its policies

A line is MEASUREMENT[,TAG=VALUE...] FIELD=VALUE[,FIELD=VALUE...] [TIME]. Values are 1.5 (float),
1i (integer), 1u (unsigned), true, or \"text\". Writing a line twice changes nothing.

A line without a time gets the start of the load. From a pipe or standard input it gets the time of its
arrival, unless --default-time or --state is given. Such a line is rejected if it would replace another
value of the load. Times that look like seconds, milliseconds or microseconds need --precision.

UTF-8, and UTF-16 with a byte-order mark, need no flags. Other text is rejected, unless --encoding says
how to read it. Lines end in LF or CR LF, and rows of CSV may also end in CR.

CSV: the header is the first row with a column for the time. Columns are fields, except those in
--tags and those that the measurement already has as tags and not as fields; '--columns id=field' overrides
that. A field that the database has keeps its type. A new one is a float if its first cells are
numbers, otherwise a boolean or a string; '--columns count=integer,id=string' decides it. Empty cells,
dashes and the texts of --missing are left out, and so are rows of units under the header. If the first rows
can be read in more than one way, or would lose values, nothing is written, and the error says what to type.
A later row that does not fit is rejected. One that shows earlier rows to be misread stops the load. Tables
from InfluxDB (annotated CSV) need no flags; #constant, #concat and #timezone are refused. --dry-run asks
no cluster, so it shows all fields as new ones, and tags as fields unless the file or --tags declares them.

Times in CSV: a pattern is that of strftime. %f is the decimals of a second, 24:00 is the end of a day, and
a year, month or week stands for its beginning. An abbreviation such as CEST needs its --timezone.
So do times without a zone, unless the machine is in UTC.
'--time-format spreadsheet' reads days such as 45292.25. Rows in the hour that clocks repeat in autumn are
rejected without --repeated-hour; with 'order', each series is in the first pass until its clock jumps.

A row of CSV is refused if it has the tags and the time of an earlier row, but another value. Beyond 900,000
rows or 4 million values, the load compares a row with the latest rows and a sample of the rest. A continued
load compares only its own rows.

Compressed input: gzip and zstd are detected, also on standard input. If the data is damaged or cut
off, the load writes the whole lines before that point and ends with an error. zstd windows above
128 MiB (--long=28 and more) are refused.

Interrupted loads: run the same command with the same --state to continue after Ctrl-C, a kill or a
crash. The load sends a few batches again. That changes nothing, unless another client has written the
same points since: then the values of the load win. The input must begin with the same bytes, which the
load reads and compares. Lines without a time keep the time of the first start. Only one load at a time
may use a state file.

Failed batches: if nodes are down, the load sends its batches again until it has made no progress for
--retry. With --state it then stops, and the same command continues there. Without --state, or with
--retry 0, it skips the batches that fail, and --rejects keeps their lines. By default a pipe is retried for
as long as it is open. Its lines wait in up to 128 MiB of memory, and keep the times of their arrival.";

/// Write line protocol or CSV from a file or standard input
#[derive(Args, Debug)]
#[command(after_help = EXAMPLES)]
pub(crate) struct WriteArgs {
    /// The database
    #[arg(value_name = "DB")]
    database: String,
    /// File to read; '-' for standard input [default: -]
    #[arg(value_name = "FILE")]
    file: Option<PathBuf>,
    /// The retention policy [default: the database's default one]
    #[arg(long, value_name = "POLICY")]
    rp: Option<String>,
    /// Create the database and the policies at the head of an influx_inspect export, and load each
    /// policy into its own
    #[arg(long)]
    create: bool,
    /// Unit of the times: ns, n, us, u, ms, s, m or h [default: ns]
    #[arg(long, value_name = "P")]
    precision: Option<Precision>,
    #[command(flatten)]
    reading: ReadFlags,
    /// Time of lines without one: ns, a date or RFC 3339 [default: now]
    #[arg(long, value_name = "T", value_parser = crate::time::parse_fixed_time, allow_hyphen_values = true)]
    default_time: Option<i64>,
    /// Durable copies to wait for: any, one, quorum or all
    #[arg(long, value_name = "L", default_value = "quorum")]
    consistency: Level,
    /// Lines per batch [default: 5000; more if the lines belong to many shards]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=100_000))]
    batch: Option<u32>,
    /// How long a batch may take to reach its consistency level
    #[arg(long, value_name = "D", default_value = "10s", value_parser = parse_positive)]
    timeout: u64,
    /// How long to send failed batches again without progress; 0 for never [default: 1m, for a pipe
    /// from the end of its input]
    #[arg(long, value_name = "D", value_parser = parse_duration)]
    retry: Option<u64>,
    /// File for lines that were not written, with reasons
    #[arg(long, value_name = "FILE")]
    rejects: Option<PathBuf>,
    /// Maximum points per second: 500, 20k, 1.5M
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
    #[arg(long, conflicts_with_all = ["rate", "state", "retry", "trace", "create"])]
    dry_run: bool,
    #[command(flatten)]
    connect: ConnectFlags,
}

impl WriteArgs {
    fn source(&self) -> Source {
        match self.file.as_deref().filter(|path| *path != Path::new("-")) {
            Some(path) => Source::file(path),
            None => Source::reader("standard input", io::stdin()),
        }
    }

    fn options(&self, env: &Env) -> LoadOptions {
        let options = LoadOptions::new(&self.database);
        self.reading
            .apply(if self.create { options.create() } else { options })
            .with(self.rp.as_ref(), LoadOptions::retention_policy)
            .with(self.precision, LoadOptions::precision)
            .with(self.default_time, LoadOptions::default_time)
            .consistency(self.consistency)
            .with(self.batch, LoadOptions::batch)
            .timeout(Duration::from_nanos(self.timeout))
            .with(self.retry.map(Duration::from_nanos), LoadOptions::retry)
            .with(self.rejects.as_ref(), LoadOptions::rejects)
            .with(self.rate, LoadOptions::rate)
            .with(self.state.as_ref(), LoadOptions::state)
            .with(self.trace.map(Duration::from_nanos), LoadOptions::trace)
            .env(env.clone())
    }

    /// Prints the report. In a dry run it goes to standard error, because standard output has the
    /// lines.
    fn print(&self, report: &Report) -> Result<(), Fail> {
        for warning in report::warnings(report) {
            tell(&warning);
        }
        let object = report::describe_load(report);
        let sentence = sentence(&report.tally, report.seconds);
        let mut out = Output::new();
        match (self.dry_run, self.connect.json) {
            (true, true) => tell(&object.to_string()),
            (true, false) => tell(&format!("dry run: {sentence}")),
            (false, true) => out.json(&object)?,
            (false, false) => out.line(&sentence)?,
        }
        out.flush()
    }

    /// Prints the report of a load that read all of its input, and fails unless every line was
    /// written.
    fn conclude(&self, report: &Report) -> Result<(), Fail> {
        self.print(report)?;
        report::check_types(report)?;
        verdict(&report.tally, self.rejects.as_deref())
    }
}

/// The output of a dry run, which writes whole batches of lines. Only a terminal gets their control
/// characters as text.
struct DryRunOutput(io::Stdout);

impl io::Write for DryRunOutput {
    fn write(&mut self, lines: &[u8]) -> io::Result<usize> {
        if self.0.is_terminal() {
            self.0.write_all(printable_lines(&String::from_utf8_lossy(lines)).as_bytes())?;
        } else {
            self.0.write_all(lines)?;
        }
        Ok(lines.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.0.flush()
    }
}

pub(crate) async fn run(args: WriteArgs, env: Env) -> Result<(), Fail> {
    let console = LoadConsole::new(args.rejects.as_deref(), args.state.as_deref());
    let options = console.follow(args.options(&env));
    if args.dry_run {
        let out = DryRunOutput(io::stdout());
        return args.conclude(&dry_run(args.source(), &options, out).await?);
    }

    let loader = Loader::open(args.source(), &options)?;
    if let Some((report, path)) = loader.finished().zip(args.state.as_ref()) {
        let path = path.display();
        tell_with_help(
            &format!("{path}: this load is finished"),
            &["remove that file to load the input again"],
        );
        return args.conclude(&report);
    }

    let client = if args.create {
        args.connect.open(&env).await?
    } else {
        args.connect.open_for_write(&env, &args.database).await?.0
    };

    let mut signals = StopSignals::new()
        .map_err(|error| Fail::failed(format!("cannot watch for signals: {error}")))?;
    let bar = console.start_bar(loader.size(), loader.position());
    if args.connect.json {
        bar.set_draw_target(ProgressDrawTarget::hidden());
    }
    let mut ended = load(loader, &client, &mut signals).await;
    bar.finish_and_clear();

    // Closing waits for the copies beyond the consistency level, so its time belongs to the load.
    let closing = Instant::now();
    tokio::select! {
        _ = client.close() => {}
        () = signals.next() => {}
    }
    let report = ended.as_mut().unwrap_or_else(|error| &mut error.report);
    report.seconds += closing.elapsed().as_secs_f64();

    args.print(report)?;
    verdict(&ended?.tally, args.rejects.as_deref())
}

/// Runs a load, and passes SIGINT and SIGTERM on to it.
async fn load(
    loader: Loader,
    client: &Client,
    signals: &mut StopSignals,
) -> Result<Report, LoadError> {
    let interrupter = loader.interrupter();
    let mut load = std::pin::pin!(loader.load(client));
    loop {
        tokio::select! {
            ended = &mut load => return ended,
            () = signals.next() => interrupter.interrupt(),
        }
    }
}

/// What `quorate write --dry-run` prints with these flags for a text that has no fault.
#[cfg(test)]
pub(crate) fn canonical_lines(flags: &[&str], text: &str) -> String {
    use clap::FromArgMatches;
    use quorate_loader::Event;

    let command = WriteArgs::augment_args(clap::Command::new("write"));
    let matches = command.try_get_matches_from([&["write", "db"], flags].concat()).unwrap();
    let options = WriteArgs::from_arg_matches(&matches).unwrap().options(&Env::system());
    let options = options.on_event(|event| {
        assert!(!matches!(event, Event::Warning(_) | Event::Rejected(_)), "{event:?}");
    });
    let source = Source::reader("text", io::Cursor::new(text.to_owned()));
    let mut lines = Vec::new();
    let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
    runtime.block_on(dry_run(source, &options, &mut lines)).unwrap();
    String::from_utf8(lines).unwrap()
}
