//! `quorate schema`: shows measurements, fields with their types, and tag keys.
//!
//! Fields and types are metadata. Tag keys are not, so they are collected from one row of each
//! series.

use std::collections::{BTreeMap, BTreeSet};

use clap::Args;
use quorate_client::{Client, Env, Query};
use quorate_protocol::{consistency::Level, point::key::SeriesName};
use serde_json::json;

use super::{
    connect::{ConnectFlags, database, map_with},
    fail::Fail,
    output::Output,
    table::{pack, printable},
    time::{Time, parse_time},
};

/// Show the measurements of a database with their fields, types and tag keys
#[derive(Args, Debug)]
pub(crate) struct SchemaArgs {
    /// The database
    #[arg(value_name = "DB")]
    database: String,
    /// Only this retention policy [default: every field with its first type, and the default
    /// policy's tag keys]
    #[arg(long, value_name = "POLICY")]
    rp: Option<String>,
    /// Look for tag keys only from this time on, which is faster
    #[arg(long, value_name = "T", value_parser = parse_time, allow_hyphen_values = true)]
    from: Option<Time>,
    #[command(flatten)]
    connect: ConnectFlags,
}

type TagKeys = BTreeMap<Vec<u8>, BTreeSet<String>>;

pub(crate) async fn run(args: SchemaArgs, env: Env) -> Result<(), Fail> {
    let from = args.from.map_or(i64::MIN, |time| time.resolve(env.clock.wall_ns()));
    let look = args.connect.with(&env, async |client| {
        let map = map_with(client, &args.database).await?;
        Ok((map, tag_keys(client, &args, from).await?))
    });
    let (map, tags) = look.await?;

    let mut out = Output::new();
    let own = args.rp.as_deref().and_then(|policy| map.schema_named(&args.database, Some(policy)));
    for measurement in own.unwrap_or(database(&map, &args.database)?.schema()).measurements {
        let name = String::from_utf8_lossy(&measurement.name);
        let keys: Vec<String> =
            tags.get(measurement.name.as_ref()).into_iter().flatten().cloned().collect();
        let fields = measurement.fields.iter();
        let fields = fields.map(|field| (String::from_utf8_lossy(&field.name), field.kind.name()));

        if args.connect.json {
            let fields: Vec<_> =
                fields.map(|(name, kind)| json!({"name": name, "type": kind})).collect();
            out.json(&json!({"measurement": name, "fields": fields, "tags": keys}))?;
        } else {
            out.line(&printable(&name))?;
            out.bytes(pack(fields.map(|(name, kind)| format!("{name}:{kind}")), "  ").as_bytes())?;
            if !keys.is_empty() {
                out.line("  tags")?;
                out.bytes(pack(keys, "    ").as_bytes())?;
            }
        }
    }

    out.flush()
}

async fn tag_keys(client: &Client, args: &SchemaArgs, from: i64) -> Result<TagKeys, Fail> {
    let query = Query {
        from,
        policy: args.rp.clone(),
        level: Level::One,
        limit_per_series: Some(1),
        ..Query::all(&args.database)
    };
    let mut stream = client.query(query).await?;
    let mut tags = TagKeys::new();
    while let Some(series) = stream.next().await {
        let name = SeriesName::parse(&series?.0);
        let keys = tags.entry(name.measurement).or_default();
        keys.extend(name.tags.iter().map(|(key, _)| String::from_utf8_lossy(key).into_owned()));
    }
    Ok(tags)
}
