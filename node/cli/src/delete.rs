//! `quorate delete`, and the commands that rewrite values, drop fields and measurements, and list
//! deletions.
//!
//! Invariants: a name that the database lacks is an error, so that a typing mistake does not look
//! like a success. A terminal is shown what would go, and is asked, unless `--yes` is given. A
//! script is not asked, but it needs `--yes` to delete a whole database's points. `--yes` skips the
//! question, and never the checks for slips.

mod advice;
pub(crate) mod describe;
mod drop;
pub(crate) mod full_disks;
mod list;
mod mend;
mod rewrite;
mod series;

use std::io::IsTerminal;

use clap::{Args, builder::NonEmptyStringValueParser};
use quorate_client::{
    Client, Env, Level,
    admin::{DeleteQuery, Deleted},
    read::{Affected, Condition},
};
use quorate_influxql::field_condition;
use quorate_protocol::{map::ClusterMap, point::key::SeriesName, shell};
use quorate_rewrite::Choices;
use serde_json::{Value, json};

pub(crate) use self::{
    advice::connection,
    drop::{DropFieldArgs, DropMeasurementArgs, drop_field, drop_measurement},
    list::{ListDeletionsArgs, list},
    mend::{explain_mend, usual_roots},
    rewrite::{RewriteArgs, rewrite},
};
use crate::{
    confirm::confirm,
    connect::{ConnectFlags, resolve},
    fail::Fail,
    output::Output,
    query::filter::{NO_NEGATION, Scope, measurement},
    table::{Table, grouped},
    tell,
    time::format_time,
};

const EXAMPLES: &str = "\
Examples:
  quorate delete metrics --tag host=test1 --dry-run
  quorate delete metrics --measurement cpu --tag 'host=~^tmp-' --yes
  quorate delete metrics --measurement air --field co2 --from 2024-05-01 --to 2024-05-02
  quorate delete home --rp autogen --measurement kWh --field value --where 'value > 6000'

Deleting needs the role admin. Points that are written afterwards are kept. Fields keep their types; see
'quorate drop-field' and 'quorate drop-measurement'.

Only a deletion with --where can be undone. Like 'quorate rewrite', it saves the old values first,
continues after an interruption, and prints the same report.

The command refuses likely mistakes: a field in --tag or --not-tag, a condition that selects series
although no series has its tag, and a --from such as 2024, which is nanoseconds and so means 1970.
To confirm a key that no series has at present, write it as in --not-tag keep::tag=yes.
If nothing matches, the command says so and succeeds.

--json: database, deletion (its id), version and matched. With --dry-run, one object for each policy
and measurement: policy, measurement, series, values.";

/// Delete points by measurement, tags, time and value
#[derive(Args, Debug)]
#[command(after_help = EXAMPLES)]
pub(crate) struct DeleteArgs {
    /// The database
    #[arg(value_name = "DB")]
    database: String,
    #[command(flatten)]
    selectors: SelectorFlags,
    /// Only the series with exactly this key, such as cpu,host=a
    #[arg(long, value_name = "KEY", value_parser = series::parse_key)]
    #[arg(conflicts_with_all = ["measurement", "field", "tag", "not_tag", "filter"])]
    series: Option<SeriesName>,
    #[command(flatten)]
    procedure: ExecutionFlags,
    #[command(flatten, next_help_heading = "With --where")]
    saving: mend::SavedRunFlags,
}

// The options that select the values to delete or rewrite.
#[derive(Args, Debug)]
struct SelectorFlags {
    /// Only this measurement [default: all]
    #[arg(long, value_name = "M", value_parser = NonEmptyStringValueParser::new())]
    measurement: Option<String>,
    /// Only the values of this field [default: all]
    #[arg(long, value_name = "F", requires = "measurement")]
    field: Option<String>,
    #[command(flatten)]
    scope: Scope,
    /// Only this retention policy [default: all]
    #[arg(long, value_name = "POLICY")]
    rp: Option<String>,
    /// Only the points whose fields meet this condition of InfluxQL, such as 'value > 6000'
    #[arg(long = "where", value_name = "CONDITION", requires = "measurement", value_parser = field_condition)]
    filter: Option<Condition>,
}

// The options of every command that deletes.
#[derive(Args, Debug)]
struct ExecutionFlags {
    /// Show what would happen, and change nothing
    #[arg(long)]
    dry_run: bool,
    /// Do not count the values and do not ask for confirmation on a terminal
    #[arg(long)]
    yes: bool,
    #[command(flatten)]
    connect: ConnectFlags,
}

impl SelectorFlags {
    /// The first time, if that was given as a bare number other than zero.
    fn numeric_start(&self) -> Option<i64> {
        self.scope.numeric_start().filter(|number| *number != 0)
    }

    /// The query for everything but `--where`.
    fn query(&self, database: &str, now: u64) -> Result<DeleteQuery, Fail> {
        if self.scope.has_negation() {
            return Err(Fail::usage(NO_NEGATION));
        }
        let read = self.scope.query(database, now);
        if read.from >= read.to {
            return Err(Fail::usage("--from must be before --to"));
        }
        let tags = read.selection(read.output()).condition;
        let mut query = DeleteQuery::all(database).condition(tags).range(read.from..read.to);
        query.policy.clone_from(&self.rp);
        query.measurement = self.measurement.clone().map(Into::into);
        query.field = self.field.clone().map(Into::into);
        Ok(query)
    }
}

pub(crate) async fn run(args: DeleteArgs, env: Env) -> Result<(), Fail> {
    let DeleteArgs { database, selectors, series, procedure, saving } = &args;
    if selectors.filter.is_some() {
        let command = mend::RewriteConsole::new(&env, procedure, saving, Choices::default());
        return command.run(database, selectors, None).await;
    }
    if saving.is_given() {
        return Err(Fail::usage(
            "--save-in, --again and --keep-changed need --where, because other deletions save \
             nothing",
        ));
    }
    let mut query = selectors.query(database, env.clock.wall_ns())?;
    if let Some(series) = series {
        let narrow = async |client: &Client| series::narrow(client, query, series).await;
        query = procedure.connect.with(&env, narrow).await?;
    } else {
        procedure.check_not_everything(selectors, "delete")?;
    }
    let work = async |client: &Client| client.admin().delete(&query).await;
    procedure.run(&env, &query, RemovalKind::Values(selectors), work).await
}

/// What a command does with the values that it selects.
#[derive(Clone, Copy)]
enum RemovalKind<'a> {
    /// It deletes them. The options that have selected them are checked for slips.
    Values(&'a SelectorFlags),
    /// It also drops the types of their fields, which has an effect even without values.
    Drop,
}

impl ExecutionFlags {
    /// Refuses a script that selects a whole database without `--yes`.
    fn check_not_everything(&self, selectors: &SelectorFlags, verb: &str) -> Result<(), Fail> {
        let is_everything = selectors.measurement.is_none() && selectors.scope.is_everything();
        if is_everything && !self.dry_run && !self.yes && !std::io::stdin().is_terminal() {
            return Err(Fail::usage(format!("this would {verb} every point"))
                .help("select some points with --measurement, --tag, --from or --to")
                .help("or confirm with --yes"));
        }
        Ok(())
    }

    /// Removes the values of `query` with `work`, or only counts them.
    async fn run(
        &self,
        env: &Env,
        query: &DeleteQuery,
        removal: RemovalKind<'_>,
        work: impl AsyncFnOnce(&Client) -> Result<Deleted, quorate_client::Error>,
    ) -> Result<(), Fail> {
        let is_drop = matches!(removal, RemovalKind::Drop);
        let what = if is_drop { describe::dropped(query) } else { describe::values(query) };

        let all = async |client: &Client| {
            let check = |map: &ClusterMap| {
                check_names(map, query)?;
                if is_drop { drop::check_policy(map, query) } else { Ok(()) }
            };
            resolve(client, &query.database, Level::Quorum, check).await?;
            if let RemovalKind::Values(selectors) = removal {
                check_slips(client, query, selectors).await?;
            }

            if self.dry_run {
                return self.show_dry_run(&client.preview_delete(query).await?, &what);
            }

            // Damaged data can be deleted too, so a failed read is no error.
            let matched = is_drop || query.selects_values(client).await.unwrap_or(true);
            if !self.yes && std::io::stdin().is_terminal() {
                if !matched {
                    return self.show_done(&query.database, None, false, &what);
                }
                tell(&format!("this deletes {what}, and cannot be undone"));
                show_counts(client, std::slice::from_ref(query)).await?;
                confirm("yes")?;
            }

            // A deletion without a match still covers writes below quorum, which the read may not
            // have seen.
            let deleted = work(client).await?;
            self.show_done(&query.database, Some(deleted), matched, &what)?;
            full_disks::warn(client).await;
            Ok(())
        };

        self.connect.with(env, all).await
    }

    fn show_dry_run(&self, affected: &[Affected], what: &str) -> Result<(), Fail> {
        let mut out = Output::new();
        if self.connect.json {
            affected.iter().try_for_each(|affected| out.json(&described(affected)))?;
        } else {
            out.line(&format!("this would delete {what}; nothing was changed"))?;
            out.line(&counts_table(affected))?;
        }
        out.flush()
    }

    fn show_done(
        &self,
        database: &str,
        deleted: Option<Deleted>,
        matched: bool,
        what: &str,
    ) -> Result<(), Fail> {
        let mut out = Output::new();
        if self.connect.json {
            let (id, version) = deleted.map(|deletion| (deletion.id, deletion.version)).unzip();
            out.json(&json!({"database": database, "deletion": id, "version": version, "matched": matched}))?;
        } else if !matched {
            out.line(&format!("nothing matches; the command looked for {what}"))?;
            if deleted.is_some() {
                out.line(
                    "the deletion is still recorded, so that it also applies to points still \
                     queued in hints or in writers' spools",
                )?;
            }
        } else {
            out.line(&format!("deleted {what}"))?;
            out.line(&format!(
                "'quorate usage {}' shows the space that is still to be freed",
                shell::operand(database)
            ))?;
        }
        out.flush()
    }
}

fn check_names(map: &ClusterMap, query: &DeleteQuery) -> Result<(), Fail> {
    let database = &query.database;
    let Some(name) = &query.measurement else { return Ok(()) };
    let name = String::from_utf8_lossy(name);
    let found = measurement(crate::connect::database(map, database)?.schema(), database, &name)?;
    match query.field.as_ref().filter(|field| found.field(field).is_none()) {
        None => Ok(()),
        Some(field) => Err(Fail::failed(format!(
            "measurement {name:?} has no field {:?}",
            String::from_utf8_lossy(field)
        ))
        .help(format!(
            "'quorate schema {}' lists the measurements and fields",
            shell::operand(database)
        ))),
    }
}

/// Refuses tags and a start that the user cannot have meant.
async fn check_slips(
    client: &Client,
    query: &DeleteQuery,
    selectors: &SelectorFlags,
) -> Result<(), Fail> {
    query.check_tag_keys_except(client, &selectors.scope.confirmed_keys()).await?;
    if let Some(start) = selectors.numeric_start()
        && query.reaches_from_epoch_beyond_1970(client).await?
    {
        return Err(Fail::failed(format!(
            "--from {start} counts nanoseconds and means {}, so all later points would be deleted",
            format_time(start)
        ))
        .help("write a date (2024-01-01), RFC 3339 (2024-01-01T12:00:00Z) or now-1h")
        .help("or add --to 1971-01-01 to delete only the points of 1970"));
    }
    Ok(())
}

/// Shows how much these queries select. Damaged data can be deleted too, so a failed count is no
/// error.
pub(crate) async fn show_counts(client: &Client, queries: &[DeleteQuery]) -> Result<(), Fail> {
    let mut affected = Vec::new();
    for query in queries {
        match client.preview_delete(query).await {
            Ok(more) => affected.extend(more),
            Err(error) if error.retryable() => {
                tell(&format!("warning: the values cannot be counted now: {error:#}"));
                return Ok(());
            }
            Err(error) => return Err(error.into()),
        }
    }
    tell(&counts_table(&affected));
    Ok(())
}

/// A table of the counts, without a final newline.
fn counts_table(affected: &[Affected]) -> String {
    if affected.is_empty() {
        return "no stored value is selected".to_owned();
    }
    let mut table = Table::new(&["policy", "measurement", ">series", ">values"]);
    for Affected { policy, measurement, series, values, .. } in affected {
        let measurement = String::from_utf8_lossy(measurement).into_owned();
        table.row([policy.clone(), measurement, grouped(*series), grouped(*values)]);
    }
    table.render().trim_end().to_owned()
}

fn described(Affected { policy, measurement, series, values, .. }: &Affected) -> Value {
    let measurement = String::from_utf8_lossy(measurement);
    json!({"policy": policy, "measurement": measurement, "series": series, "values": values})
}
