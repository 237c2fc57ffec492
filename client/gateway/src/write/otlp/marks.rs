//! The fields that say how the values of a stored data point are meant. Remote read interprets them.
//!
//! Invariant: a mark is a string. Remote read makes no metric of a string, also in gateways that know no marks, and the
//! numeric aggregates of InfluxQL's `*` leave strings out.

/// A field with a fixed text.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Mark {
    pub(crate) field: &'static str,
    pub(crate) text: &'static str,
}

/// The point belongs to a monotonic sum or a histogram, and counts only what happened since the previous export.
pub(crate) const DELTA: Mark = Mark { field: "otel_temporality", text: "delta" };
/// The series has ended. Such a point has no other field.
pub(crate) const STALE: Mark = Mark { field: "otel_flags", text: "no_recorded_value" };

/// Whether this field of a [`DELTA`] point can be added up over time: a sum, a count or a bucket.
pub(crate) fn is_additive(field: &str) -> bool {
    matches!(field, "gauge" | "count" | "sum") || field.parse::<f64>().is_ok()
}
