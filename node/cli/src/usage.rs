//! `quorate usage`: shows what takes the space in databases.
//!
//! Invariant: a figure that leaves shards out is never shown without a warning, and the exit code
//! is then 1.

use clap::Args;
use indicatif::ProgressBar;
use quorate_client::{
    Client, Env, Error,
    admin::{DatabaseUsage, MeasurementUsage},
};
use quorate_protocol::code::Code;
use quorate_status::usage::{Advice, advice, describe, figure, gaps};

use crate::{
    connect::{ConnectFlags, map_with},
    fail::Fail,
    output::Output,
    style::HEADING,
    table::{Table, bytes, count, cut},
    tell, tell_with_help,
};

const EXAMPLES: &str = "\
Examples:
  quorate usage
  quorate usage metrics --all
  quorate usage metrics --json

Nodes count from their indexes, in one copy of each shard. A series counts once, however many shards
have it. '~' marks an estimate. The size of a measurement is its share of the shards' files, index
included. The exit code is 1 if some shards could not be measured.";

const JSON_KEYS_HELP: &str = "\
--json prints one object for each database, with all measurements and tags. Later versions may add keys.
  database           its name
  bytes              the size of one copy: the sum of the measurements
  fresh_bytes        the part of it that is only in journals so far
  deleted_bytes      the part of it that deletions will free, roughly
  disk_bytes         the size of the shard files of all copies
  shards             the number of shards
  unpurged_shards    the number of shards in which deleted data may still count
  unmeasured         [{shard, reason}]: shards that the measurements leave out
  uncounted_nodes    names of the nodes whose files disk_bytes lacks
  measurement_count  the number of measurements
  measurements       [{name, series, series_estimated, values, values_estimated,
                     bytes, tags: [{key, values, values_estimated}]}], the
                     largest first
  advice             [{text, command}]: tags that make very many series";

/// The measurements of a database, and the tags of a measurement, that are shown without `--all`.
const MAX_SHOWN_MEASUREMENTS: usize = 20;
const MAX_SHOWN_TAGS: usize = 3;
/// Tag keys are cut to this many characters, so that their numbers stay visible.
const KEY_WIDTH: usize = 24;

/// Show what uses disk space: series, values and bytes by measurement, and the largest tags
#[derive(Args, Debug)]
#[command(after_help = EXAMPLES, after_long_help = format!("{EXAMPLES}\n\n{JSON_KEYS_HELP}"))]
pub(crate) struct UsageArgs {
    /// The database [default: all that you may read]
    #[arg(value_name = "DB")]
    database: Option<String>,
    /// Show all measurements and all tags, and not only the largest
    #[arg(long)]
    all: bool,
    #[command(flatten)]
    connect: ConnectFlags,
}

pub(crate) async fn run(args: UsageArgs, env: Env) -> Result<(), Fail> {
    args.connect.with(&env, async |client| show_databases(client, &args).await).await
}

async fn show_databases(client: &Client, args: &UsageArgs) -> Result<(), Fail> {
    let names = match &args.database {
        Some(name) => map_with(client, name).await.map(|_| vec![name.clone()])?,
        None => client.admin().databases().await?,
    };
    if names.is_empty() {
        tell_with_help("note: there are no databases", &["'quorate db create' makes a database"]);
    }

    let mut out = Output::new();
    let mut is_complete = true;
    for (at, name) in names.iter().enumerate() {
        let usage = match measure(client, name).await {
            Err(error) if args.database.is_none() && is_out_of_reach(&error) => {
                tell(&format!("note: database '{name}' is left out: {error:#}"));
                continue;
            }
            usage => usage?,
        };

        if args.connect.json {
            out.json(&describe(&usage, usize::MAX, usize::MAX))?;
        } else {
            out.bytes(if at > 0 { b"\n" } else { b"" })?;
            show(&mut out, &usage, args.all)?;
        }
        out.flush()?;
        for gap in gaps(&usage) {
            tell(&format!("warning: {gap}"));
        }
        is_complete &= usage.unmeasured.is_empty();
    }

    if is_complete { Ok(()) } else { Err(Fail::Told) }
}

/// Whether the client may not read a database, or the database was dropped meanwhile.
fn is_out_of_reach(error: &Error) -> bool {
    matches!(error.code(), Code::Unauthorised | Code::DatabaseNotFound)
}

/// Measures a database, with a progress bar on a terminal.
async fn measure(client: &Client, database: &str) -> Result<DatabaseUsage, Error> {
    let bar = ProgressBar::new(0);
    bar.set_style(crate::progress::style("{wide_bar} {pos}/{len} shards"));
    let progress = |done: usize, all: usize| {
        bar.set_length(all as u64);
        bar.set_position(done as u64);
    };
    let usage = client.admin().database_usage_with(database, progress).await;
    bar.finish_and_clear();
    usage
}

fn show(out: &mut Output, usage: &DatabaseUsage, all: bool) -> Result<(), Fail> {
    out.styled(HEADING, &title(usage))?;

    let (shown, tags, width) = if all {
        (usize::MAX, usize::MAX, usize::MAX)
    } else {
        (MAX_SHOWN_MEASUREMENTS, MAX_SHOWN_TAGS, 100)
    };
    let header = ["measurement", ">series", ">values", ">size", "tags with the most values"];
    let mut table = Table::new(&header).with_max_width(width);
    for measurement in usage.measurements.iter().take(shown) {
        table.row(row(measurement, tags));
    }
    if !usage.measurements.is_empty() {
        out.table(&table)?;
    }

    if let Some(rest) = usage.measurements.get(shown..).filter(|rest| !rest.is_empty()) {
        let size = bytes(rest.iter().map(|measurement| measurement.bytes).sum());
        let rest = count(rest.len(), "more measurement", "more measurements");
        out.line(&format!("{rest} with {size}; --all shows them"))?;
    }
    if usage.fresh_bytes > 0 {
        let size = bytes(usage.fresh_bytes);
        out.line(&format!(
            "{size} per replica are recent writes that are not yet flushed from the journal."
        ))?;
    }
    if usage.unpurged_shards > 0 {
        out.line(&to_be_freed(usage))?;
    }

    for Advice { text, command } in advice(usage) {
        out.line(&format!("\n{text}"))?;
        command.into_iter().try_for_each(|command| out.line(&format!("  {command}")))?;
    }
    Ok(())
}

fn title(usage: &DatabaseUsage) -> String {
    let one_copy = bytes(usage.measurements.iter().map(|measurement| measurement.bytes).sum());
    let name = &usage.database;
    let shards = count(usage.shards, "shard", "shards");
    let disk = bytes(usage.disk_bytes);
    format!("database '{name}': {one_copy} in one copy; all copies of {shards} take {disk} on disk")
}

fn row(measurement: &MeasurementUsage, tags: usize) -> [String; 5] {
    let tags = measurement.tags.iter().take(tags).map(|(key, values)| {
        format!("{} {}", cut(&String::from_utf8_lossy(key), KEY_WIDTH), figure(*values))
    });
    [
        String::from_utf8_lossy(&measurement.name).into_owned(),
        figure(measurement.series),
        figure(measurement.values),
        bytes(measurement.bytes),
        tags.collect::<Vec<_>>().join(", "),
    ]
}

fn to_be_freed(usage: &DatabaseUsage) -> String {
    let shards = count(usage.unpurged_shards as usize, "shard", "shards");
    let amount = match usage.deleted_bytes {
        0 => "deleted data".to_owned(),
        known => format!("about {}", bytes(known)),
    };
    format!("Still to be freed: {amount} in {shards}. The figures above still include this data.")
}
