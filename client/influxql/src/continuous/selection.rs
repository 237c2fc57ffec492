//! The filter that limits a backfill to some of its results.
//!
//! Invariant: the filter tests the series and the field of a result, never the points that the
//! query reads. A selected result therefore has the same value as it would have without the filter.

use quorate_protocol::{
    message::TagMatch,
    point::key::{measurement_of, unescape_measurement},
    select::{Condition, Matcher},
};

use crate::error::Error;

/// Selects series and fields among the results of a query. The default selects all.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Selection {
    /// The measurements of the results. An empty list selects all.
    pub measurements: Vec<String>,
    /// The conditions on their tags, which must all hold.
    pub tags: Vec<TagMatch>,
    /// The fields of the results. An empty list selects all.
    pub fields: Vec<String>,
}

/// A compiled [`Selection`].
pub(super) struct BackfillFilter {
    measurements: Vec<String>,
    tags: Matcher,
    fields: Vec<String>,
}

impl BackfillFilter {
    pub(super) fn new(selection: &Selection) -> Result<Self, Error> {
        let tags = selection.tags.iter().cloned().map(Condition::from).collect();
        let tags =
            Matcher::new(&Condition::All(tags)).map_err(|why| Error::statement(why.to_string()))?;
        let measurements = selection.measurements.clone();
        Ok(Self { measurements, tags, fields: selection.fields.clone() })
    }

    pub(super) fn has_field(&self, name: &[u8]) -> bool {
        self.fields.is_empty() || self.fields.iter().any(|own| own.as_bytes() == name)
    }

    pub(super) fn has_measurement(&self, name: &[u8]) -> bool {
        self.measurements.is_empty() || self.measurements.iter().any(|own| own.as_bytes() == name)
    }

    pub(super) fn has_series(&self, key: &[u8]) -> bool {
        self.has_measurement(&unescape_measurement(measurement_of(key)))
            && self.tags.decide(key) == Some(true)
    }
}
