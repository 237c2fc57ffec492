//! Annotations are the fields and tags that record how stored OTLP and Prometheus values are to be
//! interpreted. The gateway writes them, remote read interprets them, and a rewrite moves them
//! together with their values.
//!
//! Invariants: an annotation is a string. Remote read never turns a string into a metric, even in
//! older gateways that do not know annotations. A function call on a wildcard or a pattern skips
//! annotations and the bits of samples, but raw rows include them, so that copies keep them.

use quorate_protocol::{
    map::{Field, Measurement},
    schema::FieldType,
};

/// An annotation that is stored as a string field with a fixed value.
#[derive(Clone, Copy, Debug)]
pub struct Annotation {
    /// The name of the field.
    pub field: &'static str,
    /// Its value.
    pub text: &'static str,
}

/// The point belongs to a monotonic sum or a histogram, and counts only what happened since the
/// previous export.
pub const DELTA: Annotation = Annotation { field: "otel_temporality", text: "delta" };
/// The series has ended. Such a point has no other field.
pub const STALE: Annotation = Annotation { field: "otel_flags", text: "no_recorded_value" };

/// The field with the time in ns since which the values of an OTLP point were summed up.
pub const START: &str = "start_time_unix_nano";
/// The tag with the name of a Prometheus metric. It equals the measurement.
pub const NAME_TAG: &str = "__name__";
/// The field of a Prometheus sample.
pub const SAMPLE: &str = "value";
/// The field that has the bits of a Prometheus sample which is not finite, such as a staleness
/// marker.
pub const SAMPLE_BITS: &str = "value_bits";
/// Follows the name of another field of OTLP, such as `sum`, to name the field for its bits.
pub const BITS_SUFFIX: &str = "_value_bits";

/// Whether this field has the values of an OTLP gauge or sum. Those that are not finite are in
/// [`SAMPLE_BITS`].
#[must_use]
pub const fn is_otlp_number(field: &[u8]) -> bool {
    matches!(field, b"gauge" | b"counter")
}

/// The total or quantile of OTLP whose values that are not finite are in this field, if any.
#[must_use]
pub fn bits_owner(field: &[u8]) -> Option<&str> {
    let owner = str::from_utf8(field.strip_suffix(BITS_SUFFIX.as_bytes())?).ok()?;
    (matches!(owner, "sum" | "min" | "max") || owner.parse::<f64>().is_ok()).then_some(owner)
}

/// Whether this field of a [`DELTA`] point can be added up over time: a sum, a count or a bucket.
#[must_use]
pub fn is_additive(field: &str) -> bool {
    matches!(field, "gauge" | "count" | "sum") || field.parse::<f64>().is_ok()
}

/// Whether a field is an annotation, or has the bits of samples.
pub(crate) fn is_annotation(field: &[u8], kind: FieldType) -> bool {
    let is_text = field == DELTA.field.as_bytes() || field == STALE.field.as_bytes();
    (is_text && kind == FieldType::String) || is_sample_bits(field, kind)
}

/// Whether [`SAMPLE_BITS`] is an application's own field here, because the measurement has other
/// values, but no samples. If the field is alone, it may belong to a metric that was never finite.
pub(crate) fn has_own_bits_field(measurement: &Measurement) -> bool {
    let has = |name: &str| measurement.field(name.as_bytes()).is_some();
    let is_other = |field: &Field| field.name != START && !is_annotation(&field.name, field.kind);
    has(SAMPLE_BITS)
        && ![SAMPLE, "gauge", "counter"].into_iter().any(has)
        && measurement.fields.iter().any(is_other)
}

/// Whether a field may have the bits of floats, which a reader must not take for samples.
pub(crate) fn is_sample_bits(field: &[u8], kind: FieldType) -> bool {
    kind == FieldType::Integer && (field == SAMPLE_BITS.as_bytes() || bits_owner(field).is_some())
}
