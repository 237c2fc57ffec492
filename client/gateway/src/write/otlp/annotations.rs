//! The *annotations* of a stored OTLP data point: extra fields which say that its values are
//! deltas, when their interval began, or that its series has ended. Remote read interprets them.
//!
//! Invariant: stored data has these names, so they never change.

pub(crate) use quorate_influxql::annotations::{
    Annotation, BITS_SUFFIX, DELTA, SAMPLE_BITS, STALE, START, is_additive,
};
