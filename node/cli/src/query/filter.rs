//! The options that `query`, `series` and `delete` share: which series and times are meant, and the
//! level of a read.
//!
//! Invariant: all these commands select the same series for the same options.

use bytes::Bytes;
use clap::Args;
use quorate_cli_hot::query::zone::{Moment, Zone, parse_moment, parse_zone};
use quorate_client::{Query, read::Condition};
use quorate_protocol::{
    consistency::Level,
    map::{ClusterMap, Measurement, Schema},
    message::TagMatch,
    shell,
};

use super::tags::{confirmed_key, parse_tag};
use crate::{connect::database, export::node_id, fail::Fail, tell};

pub(crate) const NO_NEGATION: &str =
    "--tag has no '!='; use --not-tag KEY=VALUE to leave series out";

// The series and times that a command is about.
#[derive(Args, Debug)]
pub(crate) struct Scope {
    /// Only series with this tag: KEY=VALUE, KEY=A|B or KEY=~REGEX; may repeat, all must hold
    #[arg(long, value_name = "K=V", value_parser = parse_tag)]
    tag: Vec<TagMatch>,
    /// Leave out the series with this tag, in the forms of --tag; may repeat
    #[arg(long, value_name = "K=V", value_parser = parse_tag)]
    not_tag: Vec<TagMatch>,
    /// Start of the time range, included
    #[arg(long, value_name = "T", value_parser = parse_moment, allow_hyphen_values = true)]
    from: Option<Moment>,
    /// End of the time range, excluded
    #[arg(long, value_name = "T", value_parser = parse_moment, allow_hyphen_values = true)]
    to: Option<Moment>,
    /// The time zone of dates, windows and tables, such as Europe/Berlin
    #[arg(long, value_name = "ZONE", value_parser = parse_zone, default_value = "UTC")]
    pub(super) tz: Zone,
}

impl Scope {
    /// Whether the options leave out no series and no time.
    pub(crate) const fn is_everything(&self) -> bool {
        self.tag.is_empty() && self.not_tag.is_empty() && self.from.is_none() && self.to.is_none()
    }

    /// Whether a tag was given as `KEY!=VALUE`, which tests a tag whose key ends with `!`.
    pub(crate) fn has_negation(&self) -> bool {
        self.tag.iter().chain(&self.not_tag).any(|tag| tag.key.ends_with(b"!"))
    }

    /// The keys that were given as `KEY::tag`.
    pub(crate) fn confirmed_keys(&self) -> Vec<Bytes> {
        self.tag.iter().chain(&self.not_tag).filter_map(confirmed_key).collect()
    }

    /// The start of the time range, if it was given as a bare number.
    pub(crate) fn numeric_start(&self) -> Option<i64> {
        self.from?.number
    }

    /// The query for these series and times.
    pub(crate) fn query(&self, database: &str, now: u64) -> Query {
        let plain = |tag: &TagMatch| TagMatch {
            key: confirmed_key(tag).unwrap_or_else(|| tag.key.clone()),
            ..tag.clone()
        };
        let excluded = self.not_tag.iter().map(|tag| !Condition::from(plain(tag)));
        Query {
            tags: self.tag.iter().map(plain).collect(),
            condition: excluded.reduce(Condition::and),
            from: self.from.map_or(i64::MIN, |time| self.tz.resolve(time, now)),
            to: self.to.map_or(i64::MAX, |time| self.tz.resolve(time, now)),
            ..Query::all(database)
        }
    }
}

#[derive(Args, Debug)]
pub(crate) struct ReadFilterFlags {
    #[command(flatten)]
    pub(super) scope: Scope,
    /// How many replicas of each shard must be read: one, quorum or all
    #[arg(long, value_name = "L", default_value = "quorum")]
    consistency: Level,
    /// The retention policy [default: the database's default one]
    #[arg(long, value_name = "POLICY")]
    rp: Option<String>,
    /// Read only the copy of this node
    #[arg(long, value_name = "ID|NAME", hide = true)]
    node: Option<String>,
}

impl ReadFilterFlags {
    /// The level at which the read happens.
    pub(crate) const fn level(&self) -> Level {
        if self.node.is_some() { Level::One } else { self.consistency }
    }

    /// The query for all measurements and fields of a database that pass the filter.
    pub(crate) fn query(&self, map: &ClusterMap, database: &str, now: u64) -> Result<Query, Fail> {
        Ok(Query {
            policy: self.rp.clone(),
            level: self.consistency,
            node: self.node.as_deref().map(|text| node_id(map, text)).transpose()?,
            ..self.scope.query(database, now)
        })
    }

    /// Looks up a measurement in the policy of the read. If only other policies have it, the read
    /// finds no rows.
    pub(crate) fn measurement<'m>(
        &self,
        map: &'m ClusterMap,
        db: &str,
        name: &str,
    ) -> Result<&'m Measurement, Fail> {
        let own = map
            .schema_named(db, self.rp.as_deref())
            .and_then(|schema| schema.measurement(name.as_bytes()));
        own.map_or_else(|| measurement(database(map, db)?.schema(), db, name), Ok)
    }

    /// Explains an empty result if a tag was given as `KEY!=VALUE`.
    pub(crate) fn note_negation(&self) {
        if self.scope.has_negation() {
            tell(&format!("note: {NO_NEGATION}"));
        }
    }
}

/// Looks up a measurement that the user has named.
pub(crate) fn measurement<'m>(
    schema: Schema<'m>,
    db: &str,
    name: &str,
) -> Result<&'m Measurement, Fail> {
    schema.measurement(name.as_bytes()).ok_or_else(|| {
        Fail::failed(format!("nothing was ever written to measurement {name:?}, or it was dropped"))
            .help(format!(
                "'quorate schema {}' lists the measurements and fields",
                shell::operand(db)
            ))
    })
}

/// Reads the value of an option that limits the output.
pub(crate) fn parse_limit(text: &str) -> Result<usize, String> {
    match text.parse() {
        Ok(0) => Err("the limit must be at least 1".to_owned()),
        Ok(limit) => Ok(limit),
        Err(error) => Err(format!("{text:?} is not a number of rows: {error}")),
    }
}

/// Adds to the error of a read that the output so far is incomplete.
pub(crate) fn incomplete(what: &str, fail: Fail) -> Fail {
    match fail {
        Fail::Failed(_) => fail.map_facts(|why| format!("not all {what} could be read: {why}")),
        other => other,
    }
}
