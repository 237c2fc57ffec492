//! `quorate cq`: shows how the continuous queries are doing. [`backfill`] has one compute past
//! windows, and [`advice`] prints the commands that correct results.

pub(crate) mod advice;
mod backfill;

use clap::Subcommand;
use quorate_client::{Client, Env};
use serde_json::Value;

use self::backfill::BackfillArgs;
use crate::{
    connect::ConnectFlags, fail::Fail, listing::ListLevel, output::Output, table::Table, tell,
    tell_with_help, time::format_duration,
};

const NO_RUNNER: &str = "no gateway runs continuous queries; see 'quorate status'";

/// Show continuous queries, and backfill them
#[derive(Debug, Subcommand)]
#[command(
    after_help = "InfluxQL creates and drops them, for example:\n  quorate ql metrics 'CREATE CONTINUOUS QUERY hourly ON metrics BEGIN\n    SELECT mean(*) INTO year.:MEASUREMENT FROM /.*/ GROUP BY time(1h), * END'"
)]
pub(crate) enum CqCommand {
    /// List the continuous queries with their lag and their last error
    #[command(visible_alias = "list")]
    Ls {
        #[command(flatten)]
        level: ListLevel,
        #[command(flatten)]
        connect: ConnectFlags,
    },
    Backfill(BackfillArgs),
}

pub(crate) async fn run(command: CqCommand, env: Env) -> Result<(), Fail> {
    match command {
        CqCommand::Ls { level, connect } => {
            connect.with(&env, async |client| list(client, &level, connect.json).await).await
        }
        CqCommand::Backfill(args) => {
            args.connect.with(&env, async |client| backfill::run(client, &args).await).await
        }
    }
}

async fn list(client: &Client, level: &ListLevel, json: bool) -> Result<(), Fail> {
    level.confirm(client).await?;
    let known = client.admin().definitions().await?;
    let queries = quorate_status::continuous_queries(&known, &client.map());
    let mut out = Output::new();
    if json {
        queries.iter().try_for_each(|query| out.json(query))?;
        return out.flush();
    }
    if queries.is_empty() {
        tell_with_help(
            "there are no continuous queries",
            &["'quorate cq --help' shows how to create a continuous query"],
        );
        return Ok(());
    }

    let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
    let mut table = Table::new(&["DATABASE", "NAME", "LAG", "LATE POINTS", "LEFT ALONE", "STATE"]);
    for query in &queries {
        let lag = query["lag_s"].as_u64().filter(|lag| *lag > 0);
        let lag =
            lag.map_or("0s".to_owned(), |lag| format_duration(lag.saturating_mul(1_000_000_000)));
        let state = match (&query["error"], query["backfill_percent"].as_u64()) {
            (Value::String(_), _) => "failing".to_owned(),
            (_, Some(percent)) => format!("backfill at {percent}%"),
            _ if query["warnings"][0].is_string() => "partial results".to_owned(),
            _ if query["runner"].is_null() => "no gateway".to_owned(),
            _ => "ok".to_owned(),
        };
        let late = query["why_no_late_points"]
            .as_str()
            .map_or("yes".to_owned(), |why| format!("no, {why}"));
        table.row([
            text(&query["database"]),
            text(&query["name"]),
            lag,
            late,
            query["left_alone"].to_string(),
            state,
        ]);
    }

    out.table(&table)?;
    out.flush()?;

    for query in &queries {
        let name = &query["name"];
        let database = &query["database"];
        if let Some(error) = query["error"].as_str() {
            tell(&format!("warning: {name} of {database} fails: {error}"));
        }
        if let Some(why) = query["why_left_alone"].as_str() {
            tell_with_help(
                &format!(
                    "{name} of {database} did not overwrite a differing result, most recently \
                     because {why}"
                ),
                &["'quorate cq backfill --help' shows how to overwrite such a result"],
            );
        }
        let warnings = query["warnings"].as_array().into_iter().flatten();
        for warning in warnings.filter_map(Value::as_str) {
            tell(&format!("warning: {name} of {database}: {warning}"));
        }
    }

    if known.runs.turn_at(known.now_ns).is_none() {
        tell(&format!("warning: {NO_RUNNER}"));
    }
    Ok(())
}
