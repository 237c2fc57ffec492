//! `quorate series`: lists series keys, measurements, tag keys or tag values.
//!
//! Invariant: names ascend, each is printed once and on one line, and no values are read for them.

use bytes::Bytes;
use clap::{Args, builder::NonEmptyStringValueParser};
use quorate_cli_hot::query::names;
use quorate_client::{Client, Env, Query, read::Listed};
use quorate_protocol::map::ClusterMap;

use crate::{
    connect::{ConnectFlags, resolve},
    fail::Fail,
    query::filter::{ReadFilterFlags, incomplete, parse_limit},
};

const EXAMPLES: &str = "\
Examples:
  quorate series metrics
  quorate series metrics cpu --tag 'region=~^eu-' --not-tag host=web1
  quorate series metrics cpu --tag-keys
  quorate series metrics cpu --tag-values host --from now-1d --json

Names are printed as they stand in line protocol: cpu,host=web1. They come from the index, which knows
no times, so --from and --to select the shard groups that overlap the range.";

/// List series, or their measurements, tag keys or tag values
#[derive(Args, Debug)]
#[command(after_help = EXAMPLES)]
pub(crate) struct SeriesArgs {
    /// The database
    #[arg(value_name = "DB")]
    database: String,
    /// The measurement [default: all]
    #[arg(value_name = "MEASUREMENT")]
    measurement: Option<String>,
    /// List the measurements of the series
    #[arg(long, group = "names")]
    measurements: bool,
    /// List the tag keys of each measurement
    #[arg(long, group = "names")]
    tag_keys: bool,
    /// List the values of this tag in each measurement; may repeat
    #[arg(long, value_name = "KEY", group = "names", value_parser = NonEmptyStringValueParser::new())]
    tag_values: Vec<String>,
    /// Maximum number of names to return
    #[arg(long, value_name = "N", value_parser = parse_limit)]
    limit: Option<usize>,
    #[command(flatten)]
    filter: ReadFilterFlags,
    #[command(flatten)]
    connect: ConnectFlags,
}

impl SeriesArgs {
    fn listed(&self) -> Listed {
        match &self.tag_values[..] {
            [] if self.measurements => Listed::Measurements,
            [] if self.tag_keys => Listed::TagKeys,
            [] => Listed::Series,
            keys => Listed::TagValues(keys.iter().cloned().map(Bytes::from).collect()),
        }
    }

    fn query(&self, map: &ClusterMap, now: u64) -> Result<Query, Fail> {
        let named = self
            .measurement
            .as_deref()
            .map(|name| self.filter.measurement(map, &self.database, name));
        let measurement = named.transpose()?.map(|measurement| measurement.name.clone());
        Ok(Query { measurement, limit: self.limit, ..self.filter.query(map, &self.database, now)? })
    }
}

pub(crate) async fn run(args: SeriesArgs, env: Env) -> Result<(), Fail> {
    let now = env.clock.wall_ns();
    let list = async |client: &Client| {
        let level = args.filter.level();
        let query = resolve(client, &args.database, level, |map| args.query(map, now)).await?;
        query.check().map_err(Fail::usage)?;
        print(client, query, &args).await.map_err(|fail| incomplete("names", fail))
    };
    args.connect.with(&env, list).await
}

async fn print(client: &Client, query: Query, args: &SeriesArgs) -> Result<(), Fail> {
    let listed = args.listed();
    let names = client.list(query, listed.clone()).await?;
    if names::print(names, listed, args.connect.json).await? {
        args.filter.note_negation();
    }
    Ok(())
}
