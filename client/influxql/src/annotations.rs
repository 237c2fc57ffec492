//! The fields that say how the values of a stored OTLP point are meant. The gateway writes them, and remote read interprets them.
//!
//! Invariant: an annotation is a string. Remote read makes no metric of a string, also in gateways that know no annotations. A call on a
//! wildcard or a pattern leaves annotations out, but raw rows have them, so that copies keep them.

/// A field with a fixed text.
#[derive(Clone, Copy, Debug)]
pub struct Annotation {
    /// The name of the field.
    pub field: &'static str,
    /// Its value.
    pub text: &'static str,
}

/// The point belongs to a monotonic sum or a histogram, and counts only what happened since the previous export.
pub const DELTA: Annotation = Annotation { field: "otel_temporality", text: "delta" };
/// The series has ended. Such a point has no other field.
pub const STALE: Annotation = Annotation { field: "otel_flags", text: "no_recorded_value" };

/// Whether a string field with this name is an annotation.
pub(crate) fn is_annotation(field: &str) -> bool {
    field == DELTA.field || field == STALE.field
}
