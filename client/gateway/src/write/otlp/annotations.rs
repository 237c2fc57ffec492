//! The fields of a stored data point that remote read interprets.
//!
//! Invariant: stored data has these names, so they never change.

pub(crate) use quorate_influxql::annotations::{Annotation, DELTA, STALE, START, is_additive};
