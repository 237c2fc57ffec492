//! The filter that limits a backfill to some of its results.
//!
//! Invariant: the filter tests the series and the field of a result, never the points that the
//! query reads. A selected result therefore has the same value as it would have without the filter.

use quorate_protocol::{
    message::TagMatch,
    point::key::{measurement_of, unescape_measurement},
    select::{Condition, Matcher},
};

use super::Query;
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

impl Selection {
    /// Carries a selection from one query, `feeder`, to a query that reads its results, `follower`.
    /// Returns the results of `follower` that can depend on the selected results of `feeder`, or
    /// `None` if it reads none of them.
    #[must_use]
    pub fn passed_on(&self, feeder: &Query, follower: &Query) -> Option<Self> {
        let (database, policy) = feeder.target();
        let mut measurements = self.measurements.clone();
        measurements.retain(|name| follower.reads((database, policy), name, None));
        if !feeder.feeds(follower) || (measurements.is_empty() && !self.measurements.is_empty()) {
            return None;
        }

        // Only `INTO :MEASUREMENT` keeps the names of the selected measurements.
        if follower.measurement.is_some() {
            measurements.clear();
        }
        let mut tags = self.tags.clone();
        tags.retain(|tag| follower.keeps_tag(&tag.key));
        Some(Self { measurements, tags, fields: Vec::new() })
    }

    /// Returns a selection that includes both `self` and `other`.
    #[must_use]
    pub fn widened(mut self, other: Self) -> Self {
        if self.measurements.is_empty() || other.measurements.is_empty() {
            self.measurements.clear();
        } else {
            self.measurements.extend(other.measurements);
            self.measurements.sort();
            self.measurements.dedup();
        }
        self.tags.retain(|tag| other.tags.contains(tag));
        if self.fields != other.fields {
            self.fields.clear();
        }
        self
    }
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
