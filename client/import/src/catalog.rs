//! The *catalog* is the schema of InfluxDB as an import needs it for its plan: databases, policies,
//! field types, and tags with unusual characters. `server` reads it over HTTP, and `files`
//! from files. A *span* is a range of time.
//!
//! Invariant: the spans of a measurement do not overlap, and cover all of its points within the
//! times of the import.

pub(crate) mod files;
pub(crate) mod server;
mod survey;

use std::{collections::BTreeMap, sync::Arc};

use bytes::Bytes;
use quorate_protocol::{change::PolicySpec, schema::FieldType};

use crate::{
    error::Error,
    extent::Extents,
    names::fix_tag,
    options::{Event, ImportOptions},
    reader::Reader,
    span::Span,
};

/// The types of each field of a measurement, with the newest type first.
pub(crate) type Fields = BTreeMap<Bytes, Vec<FieldType>>;
/// The tag keys of a measurement, each with one of its values that Quorate does not allow, if it
/// has any.
pub(crate) type Tags = BTreeMap<Vec<u8>, Option<Vec<u8>>>;

/// A database of InfluxDB.
#[derive(Debug, Default)]
pub(crate) struct Database {
    pub(crate) name: String,
    /// The default policy comes first.
    pub(crate) policies: Vec<Policy>,
    /// For each measurement, the tags whose key or one of whose values Quorate does not allow.
    pub(crate) tags: BTreeMap<Bytes, Tags>,
}

/// A retention policy of InfluxDB.
#[derive(Debug)]
pub(crate) struct Policy {
    pub(crate) spec: PolicySpec,
    pub(crate) measurements: BTreeMap<Bytes, Measurement>,
}

/// A measurement in a policy of InfluxDB.
#[derive(Debug)]
pub(crate) struct Measurement {
    pub(crate) fields: Fields,
    /// The times at which it may have points.
    pub(crate) spans: Arc<[Span]>,
    pub(crate) origin: Origin,
}

/// The source from which the values of a measurement are read.
#[derive(Clone, Debug)]
pub(crate) enum Origin {
    Server(Arc<Reader>),
    Files(Arc<Extents>),
}

impl Origin {
    /// The number of series in all shards.
    pub(crate) fn series(&self) -> usize {
        match self {
            Self::Server(reader) => reader.series(),
            Self::Files(extents) => extents.series,
        }
    }
}

impl Database {
    /// Records the tags of a measurement whose key or value Quorate does not allow, and warns of
    /// tags that have the name of a field.
    pub(crate) fn add_tags(
        &mut self,
        policy: &str,
        measurement: &Bytes,
        mut tags: Tags,
        fields: &Fields,
        options: &ImportOptions,
    ) {
        for key in tags.keys().filter(|key| fields.contains_key(&key[..])) {
            let name = &self.name;
            let key = String::from_utf8_lossy(key);
            let measurement = String::from_utf8_lossy(measurement);
            options.emit(Event::Warning(&format!(
                "in database {name:?}, policy {policy:?}, measurement {measurement:?}, {key:?} is \
                 both a tag and a field; queries mean the field unless they say {key:?}::tag"
            )));
        }

        tags.retain(|key, invalid_value| invalid_value.is_some() || *key != fix_tag(key));
        if !tags.is_empty() {
            merge_tags(self.tags.entry(measurement.clone()).or_default(), tags);
        }
    }
}

/// Records one tag of a series. For each key, the first value that Quorate does not allow is kept
/// as an example.
pub(crate) fn note_tag(tags: &mut Tags, key: &[u8], value: &[u8]) {
    let is_invalid = value != fix_tag(value);
    if is_invalid || !tags.contains_key(key) {
        let known = tags.entry(key.to_vec()).or_default();
        if is_invalid && known.is_none() {
            *known = Some(value.to_vec());
        }
    }
}

pub(crate) fn merge_tags(tags: &mut Tags, others: Tags) {
    for (key, invalid_value) in others {
        let known = tags.entry(key).or_default();
        *known = known.take().or(invalid_value);
    }
}

/// Returns the `known` databases that the options choose.
pub(crate) fn choose_databases(
    mut known: Vec<String>,
    options: &ImportOptions,
) -> Result<Vec<String>, Error> {
    let chosen = &options.databases;
    if let Some(name) = chosen.iter().find(|name| !known.contains(name)) {
        return Err(Error::DatabaseNotFound { name: name.clone(), known });
    }
    known.retain(|name| options.selects(name));
    Ok(known)
}

pub(crate) fn is_excluded(options: &ImportOptions, measurement: &[u8]) -> bool {
    options.excluded.contains(&*String::from_utf8_lossy(measurement))
}

/// Converts the settings of an InfluxDB policy into a [`PolicySpec`]. Durations are in nanoseconds.
pub(crate) const fn policy_spec(
    name: String,
    duration: u64,
    group_duration: u64,
    copies: u32,
) -> PolicySpec {
    // A single InfluxDB reports one copy although no user has chosen that. Zero selects Quorate's
    // default.
    let replication = if copies > 1 { copies } else { 0 };
    PolicySpec { name, duration, group_duration, replication }
}

pub(crate) fn warn_of_write_limits(
    options: &ImportOptions,
    database: &str,
    policy: &str,
    limits: &str,
) {
    options.emit(Event::Warning(&format!(
        "in database {database:?}, policy {policy:?} has {limits}, which the import leaves out. \
         In Quorate, only the retention and the nodes' setting future_limit_s limit the times of \
         new points"
    )));
}
