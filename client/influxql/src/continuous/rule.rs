//! Conflict resolution for continuous queries: decides whether one computed value is written, given
//! what the target already has in its place.
//!
//! A *punctual* run is a scheduled run that executes for the first time, when it falls due.
//!
//! Invariants: only a punctual run and [`Purpose::Overwrite`] replace a value that the query has
//! not written. Only the latter replaces a finished result whose source has lost points, or a
//! result that was written between a backup and its restore.

use quorate_protocol::{
    definition::Tally,
    point::{Value, ValueRef},
};

/// Floats that differ by less than this share of their size are the same result, added up in another order.
const ROUNDING: f64 = 256.0 * f64::EPSILON;

/// Why a differing result is left alone, in the order of [`left_alone`] and of the protocol's `SkipReason`.
pub const REASONS: [&str; 4] = [
    "its source has lost points, by a deletion, its retention or a restore",
    "results of its time were deleted",
    "the target has a value that this query has not written",
    "its window has results, and the query cannot be computed twice",
];

/// How many results were left alone for each of the [`REASONS`].
#[must_use]
pub const fn left_alone(tally: &Tally) -> [u64; 4] {
    [tally.incomplete, tally.deleted, tally.foreign, tally.unrepeatable]
}

/// Why windows are computed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Purpose {
    /// A run that has fallen due in this turn, and cannot have been executed before. It overwrites as in InfluxDB: the windows
    /// from this time on, which were open at the run before, and older ones while their source is complete.
    Punctual(i64),
    /// A run that is made up for, and has not been executed before.
    Missed,
    /// A run that may have been executed before, in whole or in part.
    Resumed,
    /// The windows may have got late points, or a backfill asks for them.
    Again,
    /// A run of the windows has failed.
    Retry,
    /// A user has confirmed that the results are to be what the source gives now.
    Overwrite,
}

impl Purpose {
    pub(super) const fn is_scheduled(self) -> bool {
        matches!(self, Self::Punctual(_) | Self::Missed | Self::Resumed)
    }
}

/// What is known about one computed value.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Facts {
    pub(super) time: i64,
    /// What the target has in its place.
    pub(super) stored: Option<Stored>,
    /// Whether its source may have lost points.
    pub(super) is_incomplete: bool,
    /// Whether a result in its place may have been deleted.
    pub(super) is_deleted: bool,
    /// If the query cannot be computed twice and the window has results, whether this very run may have written one.
    pub(super) window: Option<bool>,
}

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Stored {
    pub(super) is_same: bool,
    /// Whether this very query has written it.
    pub(super) is_own: bool,
    /// Whether it was written between a backup of the source and its restore.
    pub(super) is_rolled_back: bool,
    /// Whether a later run than this one may have written it.
    pub(super) is_later: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    Add,
    Replace,
    /// The target has what it should have.
    Keep,
    Incomplete,
    Deleted,
    /// The value is somebody else's.
    Foreign,
    Unrepeatable,
}

pub(super) fn judge(purpose: Purpose, facts: Facts) -> Verdict {
    let Facts { time, stored, is_incomplete, is_deleted, window } = facts;
    let is_as_influxdb =
        matches!(purpose, Purpose::Punctual(open) if time >= open || !is_incomplete);
    let is_taken =
        window.is_some_and(|has_run| has_run || is_incomplete || !purpose.is_scheduled());
    match stored {
        None if is_as_influxdb => Verdict::Add,
        Some(stored) if is_as_influxdb && !stored.is_rolled_back => Verdict::Replace,
        Some(stored) if stored.is_same || stored.is_own && stored.is_later => Verdict::Keep,
        _ if is_taken => Verdict::Unrepeatable,
        None if is_deleted && purpose != Purpose::Overwrite => Verdict::Deleted,
        None => Verdict::Add,
        Some(_) if purpose == Purpose::Overwrite => Verdict::Replace,
        Some(stored) if is_incomplete || stored.is_rolled_back => Verdict::Incomplete,
        Some(stored) if stored.is_own => Verdict::Replace,
        Some(_) => Verdict::Foreign,
    }
}

impl Verdict {
    pub(super) const fn count(self, tally: &mut Tally) {
        *match self {
            Self::Add => &mut tally.added,
            Self::Replace => &mut tally.replaced,
            Self::Keep => return,
            Self::Incomplete => &mut tally.incomplete,
            Self::Deleted => &mut tally.deleted,
            Self::Foreign => &mut tally.foreign,
            Self::Unrepeatable => &mut tally.unrepeatable,
        } += 1;
    }
}

pub(super) fn is_same(computed: &Value, stored: ValueRef<'_>) -> bool {
    match (computed.as_ref(), stored) {
        (ValueRef::Float(one), ValueRef::Float(other)) => {
            (one - other).abs() <= ROUNDING * one.abs().max(other.abs())
        }
        (computed, stored) => computed == stored,
    }
}
