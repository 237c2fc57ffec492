//! The findings of an *audit*. An audit is a dry run of a continuous query: it computes some
//! windows as a backfill with `--overwrite` would, and writes nothing.

use bytes::Bytes;
use quorate_protocol::point::Value;

use super::{OldResult, Outcome};

/// One computed result.
#[derive(Clone, Debug)]
pub struct Finding {
    /// The key of its series.
    pub series: Bytes,
    /// Its field.
    pub field: Bytes,
    /// Its timestamp.
    pub time: i64,
    /// The computed value.
    pub value: Value,
    /// Whether an overwrite would write it.
    pub is_overwritten: bool,
    /// Whether the write rule would let the query write it after a late point.
    pub follows_late_points: bool,
    /// The results of its window that lie on old boundaries of the time zone.
    pub old_results: Vec<OldResult>,
    /// Whether an overwrite would delete those, which it must do before it writes the value.
    pub removes_old_results: bool,
    /// The old results of adjacent windows that covered a part of its window, if the source of both
    /// windows is complete.
    pub overlapping: Vec<OldResult>,
}

/// The findings of some consecutive windows.
#[derive(Debug, Default)]
pub struct AuditStep {
    /// The end of the last window.
    pub end: i64,
    /// The computed results.
    pub findings: Vec<Finding>,
    /// What an overwrite would do, and what cannot be computed.
    pub outcome: Outcome,
}
