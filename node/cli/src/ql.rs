//! `quorate ql`: runs InfluxQL from the command line, from standard input, or at a prompt.
//!
//! Invariants: no statement of a text runs unless all of it parses, and none runs after one has
//! failed. Rows are printed as they arrive, so the exit code says whether the answer is complete.
//! On a terminal, no statement destroys data unless the user has seen what would go and has agreed,
//! or has given `--yes`.

mod complete;
mod prompt;
mod script;
mod warning;

use std::io::{IsTerminal, Read, stdin};

use clap::Args;
use futures_util::StreamExt;
use quorate_cli_hot::query::printer::{Format, Look, Printer};
use quorate_client::{Client, Env};
use quorate_influxql::{
    Bound, Command, Context, Engine, Error, Limits, Statement, WriteCounter, format::Epoch,
};
use quorate_protocol::{consistency::Level, text};
use serde_json::Value;

use self::script::{ScriptStep, read};
use crate::{confirm::confirm, connect::ConnectFlags, delete::full_disks, fail::Fail, tell};

const EXAMPLES: &str = "\
Examples:
  quorate ql metrics 'SHOW MEASUREMENTS'
  quorate ql metrics 'SELECT mean(usage) FROM cpu WHERE time > now() - 1h GROUP BY time(5m), host'
  quorate ql metrics 'SELECT * FROM cpu WHERE host = $h' --params '{\"h\": \"web1\"}' --format csv
  quorate ql metrics < downsample.sql
  quorate ql metrics 'INSERT cpu,host=web1 usage=0.5'
  quorate ql 'SHOW DATABASES'
  quorate ql                          a prompt, with history and completion

On a terminal, a statement that destroys data shows what it would delete and asks first.

CSV and JSON are those of the gateway's /query. The limits of a query are the gateway's defaults, except that
it may take a day and return any number of rows. --set changes one, such as --set query.max_windows=5000000.";

/// The maximum size of the statements on standard input, in bytes.
const MAX_INPUT: u64 = 16 << 20;

/// Run InfluxQL statements, or open a prompt for them
#[derive(Args, Debug)]
#[command(after_help = EXAMPLES)]
pub(crate) struct QlArgs {
    /// The database of statements that name none
    #[arg(value_name = "DB")]
    database: Option<String>,
    /// Statements, separated by semicolons or one on each line [default: standard input, or a
    /// prompt on a terminal]
    #[arg(value_name = "INFLUXQL")]
    text: Option<String>,
    /// The retention policy of statements that name none [default: the database's default one; all
    /// for deletions]
    #[arg(long, value_name = "POLICY")]
    rp: Option<String>,
    /// How many replicas of each shard must be read: one, quorum or all
    #[arg(long, value_name = "L", default_value = "quorum")]
    consistency: Level,
    /// The values of bound parameters, as a JSON object
    #[arg(long, value_name = "JSON")]
    params: Option<String>,
    /// How to show rows [default: table, or json with --json]
    #[arg(long, value_name = "FORMAT")]
    format: Option<Format>,
    /// Show times as a number of this unit since 1970
    #[arg(long, value_name = "UNIT", value_parser = ["ns", "u", "ms", "s", "m", "h"])]
    epoch: Option<String>,
    /// Write CSV with an apostrophe before text that a spreadsheet would run as a formula
    #[arg(long)]
    spreadsheet: bool,
    /// Write CSV with dates in the zone of tz(), instead of nanoseconds
    #[arg(long, conflicts_with = "epoch")]
    dates: bool,
    /// Change a limit of queries; may repeat
    #[arg(long, value_name = "query.NAME=N")]
    set: Vec<String>,
    /// Do not ask on a terminal before a statement destroys data
    #[arg(long)]
    yes: bool,
    /// Run a start-up script of a container, which need not have a statement; true if its gateway
    /// checks no passwords
    #[arg(long, hide = true, value_name = "IS_OPEN")]
    start_up: Option<bool>,
    #[command(flatten)]
    connect: ConnectFlags,
}

impl QlArgs {
    fn look(&self) -> Result<Look, Fail> {
        let format = match self.format {
            Some(format) => format,
            None if self.connect.json => Format::Json,
            None if self.spreadsheet || self.dates => Format::Csv,
            None => Format::Table,
        };
        if self.spreadsheet && format != Format::Csv {
            return Err(Fail::usage("--spreadsheet is for --format csv"));
        }
        if self.dates && format != Format::Csv {
            return Err(Fail::usage("--dates is for --format csv"));
        }
        let epoch = self.epoch.as_deref().map(Epoch::named);
        Ok(Look { format, epoch, guards: self.spreadsheet, dates: self.dates })
    }
}

pub(crate) async fn run(mut args: QlArgs, env: Env) -> Result<(), Fail> {
    let look = args.look()?;
    let limits = limits(&args.set)?;
    let bound = Bound::read(args.params.as_deref().unwrap_or("null"));
    let bound = bound.map_err(|error| Fail::usage(format!("--params: {error}")))?;

    if args.database.as_ref().is_some_and(|first| {
        read(first, &bound).is_ok_and(|steps| !matches!(steps[..], [ScriptStep::Use(_)]))
    }) {
        if args.text.is_some() {
            return Err(Fail::usage("name the database first: quorate ql DB 'SELECT ...'"));
        }
        args.text = args.database.take();
    }

    let statements = match &args.text {
        Some(text) => Some(read(text, &bound)?),
        None if stdin().is_terminal() => None,
        None if args.start_up.is_some() => Some(script::steps(&read_stdin()?, &bound)?),
        None => Some(read(&read_stdin()?, &bound)?),
    };

    let context = Context {
        database: args.database,
        policy: args.rp,
        level: args.consistency,
        ..Context::default()
    };

    let work = async |client: &Client| {
        let engine = Engine::new(client.clone(), limits).deleting_in_policy();
        let engine = engine.open(args.start_up == Some(true));
        let needs_confirmation = !args.yes && stdin().is_terminal();
        let mut session = QlSession {
            client: client.clone(),
            engine,
            context,
            bound,
            look,
            needs_confirmation,
            has_agreed: args.yes,
            env: env.clone(),
            counter: WriteCounter::default(),
            has_deleted: false,
        };
        match statements {
            Some(statements) => session.run_script(&statements).await,
            None => prompt::run(&mut session).await,
        }
    };

    args.connect.with(&env, work).await
}

/// The limits of the command, with the changes of `--set`.
fn limits(changes: &[String]) -> Result<Limits, Fail> {
    // Nobody shares this process, and its user can interrupt it.
    let limits = Limits { timeout_ms: 86_400_000, max_rows: u64::MAX, ..Limits::default() };
    let mut settings = serde_json::to_value(limits).map_err(Fail::failed)?;
    for change in changes {
        let (name, number) = change.split_once('=').unwrap_or((change, ""));
        let number = number.trim().parse::<std::num::NonZeroU64>();
        let number = number.map_err(|_| {
            Fail::usage(format!(
                "--set {change:?} needs a positive number, as in query.max_series=10"
            ))
        })?;
        settings[name.trim().trim_start_matches("query.")] = Value::from(number.get());
    }
    serde_json::from_value(settings).map_err(|error| Fail::usage(format!("--set: {error}")))
}

/// The text on standard input, in any encoding that a byte order mark names.
fn read_stdin() -> Result<String, Fail> {
    let mut bytes = Vec::new();
    let read = stdin().take(MAX_INPUT + 1).read_to_end(&mut bytes);
    let length =
        read.map_err(|error| Fail::failed(format!("cannot read standard input: {error}")))?;
    if length as u64 > MAX_INPUT {
        return Err(
            Fail::usage("standard input has more than 16 MiB").help("'quorate write' loads points")
        );
    }
    let text = String::from_utf8(text::clean(&bytes).into_owned());
    text.map_err(|error| Fail::usage(format!("standard input is not UTF-8 or UTF-16: {error}")))
}

/// What the statements of one command share.
struct QlSession {
    client: Client,
    engine: Engine,
    context: Context,
    bound: Bound,
    look: Look,
    /// Whether the user must agree before a statement destroys data.
    needs_confirmation: bool,
    /// Whether the user has agreed to everything with `--yes`.
    has_agreed: bool,
    env: Env,
    /// What the running statement has written.
    counter: WriteCounter,
    /// Whether a deletion has run. Only the first one looks for full disks, so that a long script
    /// stays fast.
    has_deleted: bool,
}

impl QlSession {
    /// Runs statements without a prompt. A signal must not end an `INTO` without a word.
    async fn run_script(&mut self, steps: &[ScriptStep]) -> Result<(), Fail> {
        let has = |test: fn(&Command) -> bool| {
            steps
                .iter()
                .any(|step| matches!(step, ScriptStep::Command(command, _) if test(command)))
        };
        // A question blocks this thread, so only the default action of a signal ends it.
        if !has(Command::has_into)
            || (self.needs_confirmation && has(|command| command.changes() && !command.has_into()))
        {
            return self.run(steps, || confirm("yes")).await;
        }
        let stop = crate::signals::stop_signal(false)?;
        tokio::select! {
            done = self.run(steps, || confirm("yes")) => done,
            () = stop => Err(self.interruption()),
        }
    }

    /// The failure after [`Self::run`] was cancelled.
    fn interruption(&mut self) -> Fail {
        let error = std::mem::take(&mut self.counter).explain(Error::statement("interrupted"));
        Fail::facts_of(&error).advise(error.advice())
    }

    /// Runs statements in order, and prints their answers. `confirm` asks the user to agree to a
    /// loss.
    async fn run(
        &mut self,
        steps: &[ScriptStep],
        mut confirm: impl FnMut() -> Result<(), Fail>,
    ) -> Result<(), Fail> {
        self.context.now = self.env.clock.wall_ns().try_into().unwrap_or(i64::MAX);
        let mut printer = Printer::new(self.look);
        let mut has_written = false;

        for (number, step) in steps.iter().enumerate() {
            let (statement, in_minutes) = match step {
                ScriptStep::Command(command, in_minutes) => (&**command, in_minutes),
                ScriptStep::Insert(insert) => match insert.write(&self.client, &self.context).await
                {
                    Ok(()) => continue,
                    Err(fail) => return printer.finish().and(Err(fail)),
                },
                ScriptStep::Use(name) => match prompt::choose_database(self, name).await {
                    Ok(()) => continue,
                    Err(fail) => return printer.finish().and(Err(fail)),
                },
            };

            self.context.retentions_in_minutes.clone_from(in_minutes);
            if let Err(mut fail) = self.confirm_if_destructive(statement, &mut confirm).await {
                if number > 0 && matches!(fail, Fail::Failed(_)) {
                    fail = fail.map_facts(|facts| {
                        format!("statement {}: {facts}; those before it have run", number + 1)
                    });
                }
                if let Fail::Failed(text) = &fail {
                    printer.end_statement(Some(&Error::statement(text.in_one_line())))?;
                }
                printer.finish()?;
                return Err(fail);
            }

            let mut chunks;
            (chunks, self.counter) = self.engine.execute_counted(statement, &self.context);
            let error = loop {
                match chunks.next().await {
                    Some(Ok(chunk)) => printer.show(chunk)?,
                    Some(Err(error)) => break Some(error),
                    None => break None,
                }
            };
            self.counter = WriteCounter::default();

            let had_rows = printer.end_statement(error.as_ref())?;
            if let Some(error) = error {
                printer.finish()?;
                let note = statement.note_after(&error);
                let earlier = if has_written {
                    "; an INTO before this statement has run in full"
                } else {
                    ""
                };
                let fail = explain(error, had_rows);
                return Err(fail.map_facts(|facts| format!("{facts}{note}{earlier}")));
            }

            has_written |= statement.has_into();
            let message = self.context.messages.take();
            if let Some(warning) = message.or_else(|| statement.warning(&self.client.map())) {
                tell(&format!("warning: {warning}"));
            }
            if !self.has_deleted && matches!(statement, Command::Statement(Statement::Delete(_))) {
                self.has_deleted = true;
                full_disks::warn(&self.client).await;
            }
            if !had_rows && !statement.changes() && self.look.format == Format::Table {
                tell("no rows");
            }
        }

        printer.finish()
    }

    /// Goes on only if the statement destroys nothing, or if the user agrees or need not be asked.
    /// An agreement also confirms a retention in minutes.
    async fn confirm_if_destructive(
        &mut self,
        statement: &Command,
        confirm: impl FnOnce() -> Result<(), Fail>,
    ) -> Result<(), Fail> {
        if self.has_agreed {
            self.context.retentions_in_minutes.clear();
        }
        if !self.needs_confirmation {
            return Ok(());
        }
        let loss = self.engine.loss_of(statement, &self.context).await;
        let Some(loss) = loss.map_err(|error| explain(error, false))? else { return Ok(()) };
        warning::show(&self.client, &loss, self.env.clock.wall_ns()).await?;
        self.context.retentions_in_minutes.clear();
        confirm()
    }
}

/// Adds the next step to an error, and says so if the printed rows are not all.
fn explain(error: Error, had_rows: bool) -> Fail {
    let advice = match error.reason() {
        _ if matches!(&error, Error::Unfinished { written, .. } if written.reads_target) => None,
        Error::DatabaseNotFound(_) => Some("SHOW DATABASES lists them"),
        Error::NoDatabase => Some(script::NAME_A_DATABASE),
        Error::PolicyNotFound(_) => Some("SHOW RETENTION POLICIES lists them"),
        Error::Limit { .. } => Some("--set changes the limit"),
        _ => None,
    };
    let fail = Fail::facts_of(&error).advise(error.advice()).help_all(advice.map(str::to_owned));
    if had_rows {
        fail.map_facts(|facts| format!("not all rows could be read: {facts}"))
    } else {
        fail
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_limit_is_changed_by_its_name_and_a_wrong_one_is_refused() {
        let set = |change: &str| limits(&[change.to_owned()]);
        assert_eq!(set("query.max_series=7").unwrap().max_series, 7);
        for (change, words) in
            [("query.serie=7", "max_series"), ("max_series=0", "positive"), ("x", "positive")]
        {
            assert!(
                matches!(set(change), Err(Fail::Usage(text)) if text.to_string().contains(words)),
                "{change}"
            );
        }
    }
}
