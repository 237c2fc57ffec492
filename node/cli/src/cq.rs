//! `quorate cq`: shows how the continuous queries are doing, and has one compute past windows.
//!
//! Invariant: a gateway does the work, and the cluster stores its progress. So a backfill goes on without this command.

use std::time::Duration;

use clap::{Args, Subcommand};
use indicatif::ProgressBar;
use quorate_client::{Client, Env};
use quorate_protocol::{definition::Edit, name::shell_word};
use serde_json::{Value, json};

use crate::{
    connect::{Connect, database, map_with},
    fail::Fail,
    output::Output,
    progress::{Throttle, animate},
    table::Table,
    tell,
    time::{Time, format_duration, parse_time},
};

const POLL: Duration = Duration::from_millis(500);
/// The time between two lines of progress where there is no bar, and between two warnings.
const LINE_GAP: Duration = Duration::from_secs(10);
const NO_RUNNER: &str =
    "no gateway runs continuous queries; start one whose certificate has the role admin";

/// Show continuous queries, and compute their past
#[derive(Debug, Subcommand)]
#[command(
    after_help = "InfluxQL creates and drops them, for example:\n  quorate ql metrics 'CREATE CONTINUOUS QUERY hourly ON metrics BEGIN\n    SELECT mean(*) INTO year.:MEASUREMENT FROM /.*/ GROUP BY time(1h), * END'"
)]
pub(crate) enum Cq {
    /// List the continuous queries with their lag and their last error
    Ls(Connect),
    Backfill(Backfill),
}

/// Compute the windows of a continuous query for points that are already stored
#[derive(Args, Debug)]
#[command(
    after_help = "A gateway does the work, and goes on if this command is interrupted. Windows whose source has begun to\nexpire, or was partly deleted, keep the results that they have."
)]
pub(crate) struct Backfill {
    /// The database
    #[arg(value_name = "DB")]
    database: String,
    /// The continuous query
    name: String,
    /// Start of the time range: a date, RFC 3339, now-7d or ns [default: the oldest point]
    #[arg(long, value_name = "T", value_parser = parse_time, allow_hyphen_values = true)]
    from: Option<Time>,
    /// End of the time range, excluded [default: now]
    #[arg(long, value_name = "T", value_parser = parse_time, allow_hyphen_values = true)]
    to: Option<Time>,
    #[command(flatten)]
    connect: Connect,
}

pub(crate) async fn run(command: Cq, env: Env) -> Result<(), Fail> {
    match command {
        Cq::Ls(connect) => {
            connect.with(&env, async |client| list(client, connect.json).await).await
        }
        Cq::Backfill(args) => {
            args.connect.with(&env, async |client| backfill(client, &args).await).await
        }
    }
}

async fn list(client: &Client, json: bool) -> Result<(), Fail> {
    let known = client.admin().definitions().await?;
    let (queries, mut out) =
        (quorate_status::continuous_queries(&known, &client.map()), Output::new());
    if json {
        queries.iter().try_for_each(|query| out.json(query))?;
        return out.flush();
    }
    if queries.is_empty() {
        tell("there are no continuous queries; 'quorate cq --help' shows how to create one");
        return Ok(());
    }
    let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
    let mut table = Table::new(&["DATABASE", "NAME", "LAG", "STATE"]);
    for query in &queries {
        let lag = query["lag_s"].as_u64().filter(|lag| *lag > 0);
        let lag =
            lag.map_or("0s".to_owned(), |lag| format_duration(lag.saturating_mul(1_000_000_000)));
        let state = match (&query["error"], query["backfill_percent"].as_u64()) {
            (Value::String(_), _) => "failing".to_owned(),
            (_, Some(percent)) => format!("backfill at {percent}%"),
            _ => "ok".to_owned(),
        };
        table.row([text(&query["database"]), text(&query["name"]), lag, state]);
    }
    out.table(&table)?;
    out.flush()?;
    for query in queries.iter().filter(|query| query["error"].is_string()) {
        tell(&format!(
            "warning: {} of {} fails: {}",
            query["name"],
            query["database"],
            text(&query["error"])
        ));
    }
    if known.runs.turn_at(known.now_ns).is_none() {
        tell(&format!("warning: {NO_RUNNER}"));
    }
    Ok(())
}

async fn backfill(client: &Client, args: &Backfill) -> Result<(), Fail> {
    let (map, admin) = (map_with(client, &args.database).await?, client.admin());
    let (id, mut known) = (database(&map, &args.database)?.id, admin.definitions().await?);
    let find = |known: &quorate_client::admin::Definitions| {
        let query = known.queries().find(|it| it.database == id && it.name == args.name).cloned();
        query.ok_or_else(|| {
            Fail::failed(format!(
                "database {:?} has no continuous query {:?}; 'quorate cq ls' lists them",
                args.database, args.name
            ))
        })
    };
    let (query, now) = (find(&known)?, known.now_ns);
    let unfinished = query.backfill.filter(|it| known.runs.backfilled(&query) < Some(it.to));
    let to = args.to.map(|time| time.resolve(now));
    let end = to.unwrap_or(now.cast_signed());
    let starts = map.policies().filter_map(|policy| Some(policy.groups.first()?.start));
    let oldest = starts.fold(end.saturating_sub(1), i64::min);
    let from = args.from.map_or(oldest, |time| time.resolve(now));
    // An unfinished backfill that covers these times goes on, because times such as "now" have moved since it began.
    let covering =
        unfinished.filter(|it| it.from <= from && to.map_or(it.to >= query.from, |to| to <= it.to));
    let (from, to) = covering.map_or((from, end), |it| (it.from, it.to));
    admin
        .define(Edit::Backfill {
            database: args.database.clone(),
            name: args.name.clone(),
            from,
            to,
        })
        .await?;
    known = admin.definitions().await?;

    let bar = if args.connect.json { ProgressBar::hidden() } else { ProgressBar::new(100) };
    animate(&bar, "computing {wide_bar} {pos}%");
    let [lines, warnings] = [(); 2].map(|()| Throttle::new(LINE_GAP, LINE_GAP));
    loop {
        let query = find(&known)?;
        let done = known
            .runs
            .backfilled(&query)
            .filter(|_| query.backfill.is_some_and(|it| (it.from, it.to) == (from, to)));
        let done = done.ok_or_else(|| {
            Fail::failed("another backfill of this query has taken the place of this one")
        })?;
        if done >= to {
            break;
        }
        bar.set_position(
            (100 * u128::from(done.abs_diff(from)) / u128::from(to.abs_diff(from))) as u64,
        );
        let error = known.runs.of(query.id).and_then(|progress| progress.error.as_deref());
        let obstacle =
            if known.runs.turn_at(known.now_ns).is_none() { Some(NO_RUNNER) } else { error };
        if let Some(obstacle) = obstacle.filter(|_| warnings.allows()) {
            bar.suspend(|| tell(&format!("warning: the backfill waits: {obstacle}")));
        } else if bar.is_hidden() && lines.allows() {
            tell(&format!("{}% computed", bar.position()));
        }
        tokio::time::sleep(POLL).await;
        if let Err(error) = admin.update_definitions(&mut known, LINE_GAP).await {
            bar.suspend(|| tell(&format!("warning: the progress is unknown: {error}")));
        }
    }
    bar.finish_and_clear();
    let mut out = Output::new();
    if args.connect.json {
        out.json(&json!({"database": args.database, "name": args.name, "from": from, "to": to}))?;
    } else {
        out.line(&format!("computed the past windows of {}", shell_word(&args.name)))?;
    }
    out.flush()
}
