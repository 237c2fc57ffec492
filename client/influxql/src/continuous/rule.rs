//! Conflict resolution for continuous queries: decides whether a computed value is written, given
//! the value that is already stored for the same series, field and time. A query reads points from
//! its *source* (`FROM`), and writes results to its *target* (`INTO`).
//!
//! A *punctual* run is a scheduled run that executes on time and for the first time.
//!
//! Invariants:
//!
//! - Only a punctual run or [`Purpose::Overwrite`] replaces a value that the query did not write.
//! - Only `Overwrite` replaces the result of a finished window if the source has lost points of
//!   that window.
//! - Only `Overwrite` replaces a result that was written after a backup of the source and before
//!   that backup was restored.
//! - No result is added beside an *old result*, which lies on an old boundary of the time zone.

use quorate_protocol::{
    definition::Tally,
    point::{Value, ValueRef},
};

/// The relative difference up to which two floats count as the same result. Summing the same points
/// in another order can change the last bits.
const FLOAT_TOLERANCE: f64 = 256.0 * f64::EPSILON;

/// The messages that explain why a computed result was not written. Their order matches
/// [`left_alone`] and the protocol's `SkipReason`.
pub const REASONS: [&str; 4] = [
    "source points were removed by a deletion, retention or a restore",
    "results in that time range were deleted",
    "the target has a value that this query has not written",
    "the window already has results, and the query cannot be recomputed",
];

/// Returns the number of results that were not written, for each of the [`REASONS`].
#[must_use]
pub const fn left_alone(tally: &Tally) -> [u64; 4] {
    [tally.incomplete, tally.deleted, tally.foreign, tally.unrepeatable]
}

/// The reason why a continuous query computes some windows. It determines which stored values the
/// results may replace.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Purpose {
    /// A scheduled run that executes on time and for the first time. It overwrites stored values as
    /// InfluxDB does.
    ///
    /// The field is the start of the window that was still open at the previous run. Windows from
    /// that time on are overwritten even if their source has lost points, unless those have
    /// expired since the stored result was written. Older windows are overwritten only if their
    /// source is complete.
    Punctual(i64),
    /// A scheduled run that was missed and now executes late, for the first time.
    Missed,
    /// A scheduled run that may already have been executed, fully or partly, before an
    /// interruption.
    Resumed,
    /// The windows are recomputed because late points may have arrived, or because a backfill
    /// covers them.
    Again,
    /// The windows are recomputed because an earlier run of them failed.
    Retry,
    /// A user has confirmed that the stored results should be replaced with results from the
    /// current source data.
    Overwrite,
}

impl Purpose {
    pub(super) const fn is_scheduled(self) -> bool {
        matches!(self, Self::Punctual(_) | Self::Missed | Self::Resumed)
    }
}

/// The facts that decide whether one computed value is written.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct ResultFacts {
    /// The timestamp of the computed value, in ns since the Unix epoch.
    pub(super) time: i64,
    /// The value that the target already stores for the same series, field and time, if any.
    pub(super) stored: Option<StoredValue>,
    /// Whether some source points of the computed value may have been deleted, expired or lost.
    pub(super) is_source_incomplete: bool,
    /// Whether a deletion in the target may have removed an earlier result for the same series,
    /// field and time.
    pub(super) may_be_deleted: bool,
    /// `Some` if the window already has results and the query is not repeatable, which means that
    /// computing it again could give different rows. The `bool` is true if the existing results may
    /// come from an earlier attempt of the current run.
    pub(super) window_written_by_this_run: Option<bool>,
}

/// Describes the value that the target already stores where a computed value would be written.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct StoredValue {
    /// Whether the stored value equals the computed one, apart from float rounding.
    pub(super) equals_computed: bool,
    /// Whether this continuous query wrote the stored value.
    pub(super) is_from_this_query: bool,
    /// Whether the stored value was written after a backup of the source and before that backup was
    /// restored. It may then include points that the source no longer has.
    pub(super) is_rolled_back: bool,
    /// Whether a later run than the current one may have written the stored value.
    pub(super) may_be_from_later_run: bool,
}

/// What to do with one computed value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum WriteRuleVerdict {
    /// Write the value, because the target has none for this series, field and time.
    Add,
    /// Write the value over the stored one.
    Replace,
    /// Write nothing, because the stored value is equal or comes from a later run.
    Keep,
    /// Keep the stored value, because the source may have lost points that went into it.
    SkipIncomplete,
    /// Write nothing, because that could bring back a result that was deleted.
    SkipDeleted,
    /// Keep the stored value, because this query did not write it.
    SkipForeign,
    /// Write nothing, because the window already has results and recomputing the query could give
    /// different rows.
    SkipUnrepeatable,
}

/// Decides whether a computed value is written, and if not, why.
pub(super) fn decide_write(purpose: Purpose, facts: ResultFacts) -> WriteRuleVerdict {
    let ResultFacts {
        time,
        stored,
        is_source_incomplete,
        may_be_deleted,
        window_written_by_this_run,
    } = facts;
    let overwrites_like_influxdb = matches!(
        purpose,
        Purpose::Punctual(open_from) if time >= open_from || !is_source_incomplete
    );

    // An unrepeatable query adds to a window with results only in a scheduled run that has not
    // written the window yet, and only if the source is complete.
    let must_keep_window = window_written_by_this_run
        .is_some_and(|is_written| is_written || is_source_incomplete || !purpose.is_scheduled());

    match stored {
        None if overwrites_like_influxdb => WriteRuleVerdict::Add,
        Some(stored) if overwrites_like_influxdb && !stored.is_rolled_back => {
            WriteRuleVerdict::Replace
        }
        Some(stored)
            if stored.equals_computed
                || (stored.is_from_this_query && stored.may_be_from_later_run) =>
        {
            WriteRuleVerdict::Keep
        }
        _ if must_keep_window => WriteRuleVerdict::SkipUnrepeatable,
        None if may_be_deleted && purpose != Purpose::Overwrite => WriteRuleVerdict::SkipDeleted,
        None => WriteRuleVerdict::Add,
        Some(_) if purpose == Purpose::Overwrite => WriteRuleVerdict::Replace,
        Some(stored) if is_source_incomplete || stored.is_rolled_back => {
            WriteRuleVerdict::SkipIncomplete
        }
        Some(stored) if stored.is_from_this_query => WriteRuleVerdict::Replace,
        Some(_) => WriteRuleVerdict::SkipForeign,
    }
}

/// Decides about a value whose window has an old result. Returns `None` if that is no obstacle.
/// `has_stored` says whether the window has a result on its present boundary too, and `can_remove`
/// whether the old result is deleted before the value is written.
pub(super) fn decide_beside_old_result(
    purpose: Purpose,
    has_stored: bool,
    is_source_incomplete: bool,
    can_remove: bool,
) -> Option<WriteRuleVerdict> {
    match (has_stored, is_source_incomplete) {
        (true, _) if purpose != Purpose::Overwrite => None,
        (_, true) => Some(WriteRuleVerdict::SkipIncomplete),
        (true, false) => None,
        (false, false) if can_remove => Some(WriteRuleVerdict::Replace),
        (false, false) => Some(WriteRuleVerdict::SkipForeign),
    }
}

impl WriteRuleVerdict {
    pub(super) const fn writes(self) -> bool {
        matches!(self, Self::Add | Self::Replace)
    }

    /// Increments the counter for this verdict in `tally`. `Keep` is not counted.
    pub(super) const fn add_to_tally(self, tally: &mut Tally) {
        let counter = match self {
            Self::Add => &mut tally.added,
            Self::Replace => &mut tally.replaced,
            Self::Keep => return,
            Self::SkipIncomplete => &mut tally.incomplete,
            Self::SkipDeleted => &mut tally.deleted,
            Self::SkipForeign => &mut tally.foreign,
            Self::SkipUnrepeatable => &mut tally.unrepeatable,
        };
        *counter += 1;
    }
}

/// Whether a computed value equals a stored one. Floats may differ by rounding.
pub(super) fn is_same_value(computed: &Value, stored: ValueRef<'_>) -> bool {
    match (computed.as_ref(), stored) {
        (ValueRef::Float(computed), ValueRef::Float(stored)) => {
            (computed - stored).abs() <= FLOAT_TOLERANCE * computed.abs().max(stored.abs())
        }
        (computed, stored) => computed == stored,
    }
}
