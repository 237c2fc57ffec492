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
    extent::MeasurementExtents,
    names::fix_tag,
    options::{Event, ImportOptions},
    reader::MeasurementReader,
    span::TimeSpan,
};

/// The types of each field of a measurement, with the newest type first.
pub(crate) type TypesByField = BTreeMap<Bytes, Vec<FieldType>>;
/// The tag keys of a measurement, each with one of its values that Quorate does not allow, if it
/// has any.
pub(crate) type TagKeyFindings = BTreeMap<Vec<u8>, Option<Vec<u8>>>;

/// A database of InfluxDB.
#[derive(Debug, Default)]
pub(crate) struct CatalogDatabase {
    pub(crate) name: String,
    /// The default policy comes first.
    pub(crate) policies: Vec<CatalogPolicy>,
    /// For each measurement, the tags whose key or one of whose values Quorate does not allow.
    pub(crate) tags: BTreeMap<Bytes, TagKeyFindings>,
}

/// A retention policy of InfluxDB.
#[derive(Debug)]
pub(crate) struct CatalogPolicy {
    pub(crate) spec: PolicySpec,
    pub(crate) measurements: BTreeMap<Bytes, CatalogMeasurement>,
}

/// A measurement in a policy of InfluxDB.
#[derive(Debug)]
pub(crate) struct CatalogMeasurement {
    pub(crate) fields: TypesByField,
    /// The times at which it may have points.
    pub(crate) spans: Arc<[TimeSpan]>,
    pub(crate) origin: MeasurementOrigin,
}

/// The source from which the values of a measurement are read.
#[derive(Clone, Debug)]
pub(crate) enum MeasurementOrigin {
    Server(Arc<MeasurementReader>),
    Files(Arc<MeasurementExtents>),
}

impl MeasurementOrigin {
    /// The number of series in all shards.
    pub(crate) fn series(&self) -> usize {
        match self {
            Self::Server(reader) => reader.series(),
            Self::Files(extents) => extents.series,
        }
    }
}

impl CatalogDatabase {
    /// Records the tags of a measurement whose key or value Quorate does not allow, and warns of
    /// tags that have the name of a field.
    pub(crate) fn add_tags(
        &mut self,
        policy: &str,
        measurement: &Bytes,
        mut tags: TagKeyFindings,
        fields: &TypesByField,
        options: &ImportOptions,
    ) {
        for key in tags.keys().filter(|key| fields.contains_key(&key[..])) {
            let name = &self.name;
            let key = String::from_utf8_lossy(key);
            let measurement = String::from_utf8_lossy(measurement);
            options.emit(Event::Warning(&format!(
                "in database {name:?}, policy {policy:?}, measurement {measurement:?}, {key:?} is \
                 both a tag and a field; in rows with the field, queries need {key:?}::tag for the tag"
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
pub(crate) fn note_tag(tags: &mut TagKeyFindings, key: &[u8], value: &[u8]) {
    let is_invalid = value != fix_tag(value);
    if is_invalid || !tags.contains_key(key) {
        let known = tags.entry(key.to_vec()).or_default();
        if is_invalid && known.is_none() {
            *known = Some(value.to_vec());
        }
    }
}

pub(crate) fn merge_tags(tags: &mut TagKeyFindings, others: TagKeyFindings) {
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
