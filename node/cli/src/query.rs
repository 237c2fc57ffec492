//! `quorate query`: prints rows, or aggregates over windows of time.
//!
//! Invariant: rows come in the order of series key and time, and are printed as they arrive.

pub(crate) mod filter;
pub(crate) mod influxql;
pub(crate) mod tags;
#[cfg(test)]
mod tests;

use bytes::Bytes;
use clap::Args;
use quorate_cli_hot::query::{
    Answer,
    aggregate::Aggregate,
    format::{Format, Formatter},
    show,
};
use quorate_client::{
    Client, Env, Query,
    read::{Grid, Pick, Selector},
};
use quorate_protocol::{
    map::{ClusterMap, Measurement},
    shell,
};

use super::{
    connect::{ConnectFlags, resolve},
    fail::Fail,
    fields::FieldNames,
    time::parse_positive,
};
use filter::{ReadFilterFlags, incomplete, parse_limit};

const EXAMPLES: &str = "\
Examples:
  quorate query metrics cpu --from now-1h
  quorate query metrics cpu --tag host=web1 --field usage_user --limit 20
  quorate query metrics cpu --tag 'host=web1|web2' --tag 'region=~^eu-' --format csv
  quorate query metrics cpu --every 5m --agg mean --from now-6h --json
  quorate query metrics cpu --every 1d --agg max --tz Europe/Berlin
  quorate query metrics cpu --last --not-tag region=eu-west
  quorate query metrics cpu --newest-first --limit-per-series 5

Tables show control characters as text; the other formats keep them. 'quorate write' loads the CSV back,
with --spreadsheet if it was written so. CSV has no types: in a database without the field, integers that
a float can hold become floats, unless 'write --columns' says otherwise. --format lp keeps all types.

Times are integer nanoseconds, dates in --tz such as 2024-05-01, RFC 3339, or relative such as now-1h.";

/// Read rows, or aggregate them over windows of time
#[derive(Args, Debug)]
#[command(after_help = EXAMPLES)]
pub(crate) struct QueryArgs {
    /// The database
    #[arg(value_name = "DB")]
    database: String,
    /// The measurement
    #[arg(value_name = "MEASUREMENT")]
    measurement: String,
    /// Only this field; may repeat
    #[arg(long, value_name = "F")]
    field: Vec<String>,
    #[command(flatten)]
    filter: ReadFilterFlags,
    /// Length of windows to aggregate over: 10s, 5m, 1d
    #[arg(long, value_name = "D", value_parser = parse_positive, requires = "agg")]
    every: Option<u64>,
    /// What to compute per window, series and field
    #[arg(long, value_name = "A", requires = "every")]
    agg: Option<Aggregate>,
    /// Maximum number of rows to return
    #[arg(long, value_name = "N", value_parser = parse_limit)]
    limit: Option<usize>,
    /// Maximum number of rows to return of each series
    #[arg(long, value_name = "N", value_parser = parse_limit)]
    limit_per_series: Option<usize>,
    /// Show the newest rows of each series first; --limit then keeps the newest rows of all series
    #[arg(long, conflicts_with = "every")]
    newest_first: bool,
    /// Show only the rows that hold the newest value of a field of their series
    #[arg(long, conflicts_with = "every")]
    last: bool,
    /// How to show rows [default: table, or json with --json]
    #[arg(long, value_name = "FORMAT")]
    format: Option<Format>,
    /// Write CSV with an apostrophe before text that a spreadsheet would run as a formula
    #[arg(long)]
    spreadsheet: bool,
    /// Write CSV with dates in the zone of --tz, instead of nanoseconds
    #[arg(long)]
    dates: bool,
    #[command(flatten)]
    connect: ConnectFlags,
}

impl QueryArgs {
    fn format(&self) -> Format {
        match self.format {
            Some(format) => format,
            None if self.connect.json => Format::Json,
            None if self.spreadsheet || self.dates => Format::Csv,
            None => Format::Table,
        }
    }
}

pub(crate) async fn run(args: QueryArgs, env: Env) -> Result<(), Fail> {
    if args.spreadsheet && args.format() != Format::Csv {
        return Err(Fail::usage("--spreadsheet is for --format csv"));
    }
    if args.dates && args.format() != Format::Csv {
        return Err(Fail::usage("--dates is for --format csv"));
    }
    let now = env.clock.wall_ns();
    args.connect.with(&env, async |client| query(client, &args, now).await).await
}

async fn query(client: &Client, args: &QueryArgs, now: u64) -> Result<(), Fail> {
    let incomplete = |fail| incomplete("rows", fail);
    let level = args.filter.level();
    let (query, known) = resolve(client, &args.database, level, |map| plan(map, args, now)).await?;
    let mut answer = start(client, query, args).await.map_err(incomplete)?;
    // Starting the read has brought the map up to date, and it may have more fields now.
    let (query, fields) = plan(&client.map(), args, now)?;
    if fields != known {
        answer = start(client, query.clone(), args).await.map_err(incomplete)?;
    }
    let formatter = Formatter::new(args.format(), fields, args.spreadsheet, args.filter.scope.tz)?
        .with_dates(args.dates);
    let names = FieldNames::new(client, &args.database);
    let shown = show(answer, names, formatter, args.limit, args.newest_first);
    if shown.await.map_err(incomplete)? == 0 {
        args.filter.note_negation();
        crate::other_policies::note(client, &query).await;
    }
    Ok(())
}

/// Builds the query for these arguments from this map, and lists the fields that its rows can have.
fn plan(map: &ClusterMap, args: &QueryArgs, now: u64) -> Result<(Query, Vec<Bytes>), Fail> {
    let measurement = args.filter.measurement(map, &args.database, &args.measurement);
    let measurement =
        measurement.map_err(|fail| influxql::explain(fail, &args.database, &args.measurement))?;
    let fields = wanted_fields(args, measurement)?;
    // Windows of fields without the aggregate are not shown, and must not count. And a node stops
    // looking for last values early only if it knows which fields there are.
    let is_chosen = !args.field.is_empty() || fields.len() < measurement.fields.len() || args.last;
    let last = Pick { selector: Selector::Last, fields: Vec::new(), grid: Grid::WHOLE };
    let mut query = Query {
        measurement: Some(measurement.name.clone()),
        fields: if is_chosen { fields.clone() } else { Vec::new() },
        limit: args.limit,
        limit_per_series: args.limit_per_series,
        newest_first: args.newest_first,
        pick: args.last.then_some(last),
        ..args.filter.query(map, &args.database, now)?
    };
    if args.field.is_empty() && query.check().is_err() {
        // Their names do not fit into a request, so windows without the aggregate come too.
        query.fields = Vec::new();
        query.limit = args.limit.filter(|_| args.agg.is_none());
    }
    Ok((query, fields))
}

/// The fields that rows can have, sorted. Fields that the user named must exist and support the
/// aggregate.
fn wanted_fields(args: &QueryArgs, measurement: &Measurement) -> Result<Vec<Bytes>, Fail> {
    let mut fields = Vec::new();
    for name in &args.field {
        let field = measurement.field(name.as_bytes()).ok_or_else(|| {
            Fail::failed(format!("measurement {:?} has no field {name:?}", args.measurement)).help(
                format!(
                    "'quorate schema {}' lists the measurements and fields",
                    shell::operand(&args.database)
                ),
            )
        })?;
        if args.agg.is_some_and(|aggregate| aggregate.result(field.kind).is_none()) {
            return Err(Fail::usage(format!(
                "field {name:?} is of type {}, which supports only count, first and last",
                field.kind.name()
            )));
        }
        fields.push(field.name.clone());
    }
    if args.field.is_empty() {
        let possible = measurement.fields.iter().filter(|field| {
            args.agg.is_none_or(|aggregate| aggregate.result(field.kind).is_some())
        });
        fields.extend(possible.map(|field| field.name.clone()));
    }
    fields.sort();
    fields.dedup();
    Ok(fields)
}

async fn start(client: &Client, query: Query, args: &QueryArgs) -> Result<Answer, Fail> {
    let Some((every, agg)) = args.every.zip(args.agg) else {
        return Ok(Answer::Rows(client.query(query).await?));
    };
    let grid = args.filter.scope.tz.grid(every, query.from..query.to);
    Ok(Answer::Windows(client.aggregate_by(query, grid).await?, agg))
}
