//! The fields of a stored data point that remote read interprets.
//!
//! Invariant: stored data has these names, so they never change.

pub(crate) use quorate_influxql::annotations::{Annotation, DELTA, STALE};

/// The time in ns since which the values of a point were summed up.
pub(crate) const START: &str = "start_time_unix_nano";

/// Whether this field of a [`DELTA`] point can be added up over time: a sum, a count or a bucket.
pub(crate) fn is_additive(field: &str) -> bool {
    matches!(field, "gauge" | "count" | "sum") || field.parse::<f64>().is_ok()
}
