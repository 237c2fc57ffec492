//! Decides whether one computed value is written.
//!
//! Invariant: only [`Purpose::Overwrite`] replaces a value whose source is incomplete. The same source always gives the same
//! result, so a result of the query itself that differs shows that its source has got a value. A value from somebody else
//! shows nothing, and the versions of the source decide.

use quorate_protocol::{
    definition::Tally,
    id::Version,
    point::{Value, ValueRef},
};

/// Floats that differ by less than this share of their size are the same result, added up in another order.
const ROUNDING: f64 = 256.0 * f64::EPSILON;

/// Why windows are computed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Purpose {
    /// A scheduled run that has not been executed before. It overwrites as in InfluxDB, while the source is complete.
    Scheduled,
    /// A scheduled run that may have been executed before, in whole or in part.
    Resumed,
    /// The windows may have got late points, or a backfill asks for them.
    Again,
    /// A run of the windows has failed.
    Retry,
    /// A user has confirmed that the results are to be what the source gives now.
    Overwrite,
}

/// What is known about one computed value.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Facts {
    /// What the target has in its place.
    pub(super) stored: Option<Stored>,
    /// Whether its source may have lost points.
    pub(super) is_incomplete: bool,
    /// Whether a result in its place may have been deleted.
    pub(super) is_deleted: bool,
    /// For a query that cannot be computed twice, the highest version of any result in the window.
    pub(super) window: Option<Version>,
}

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Stored {
    pub(super) version: Version,
    pub(super) is_same: bool,
    /// Whether the query has written it.
    pub(super) is_own: bool,
    /// Whether it was written between a backup of the source and its restore.
    pub(super) is_rolled_back: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    Add,
    Replace,
    /// The target has what it should have.
    Keep,
    Incomplete,
    Deleted,
    /// The value is somebody else's. It is replaced only if its source has a later one.
    Foreign,
    Unrepeatable,
}

/// Judges a value of the run that was due at the time of the version `due`.
pub(super) fn judge(purpose: Purpose, due: Version, facts: Facts) -> Verdict {
    let Facts { stored, is_incomplete, is_deleted, window } = facts;
    let overwrites = purpose == Purpose::Scheduled && !is_incomplete;
    if !overwrites && stored.is_some_and(|it| it.is_same) {
        return Verdict::Keep;
    }
    let is_later =
        |version: Version| purpose != Purpose::Resumed || is_incomplete || version >= due;
    if !overwrites && window.is_some_and(is_later) {
        return Verdict::Unrepeatable;
    }
    match stored {
        None if is_deleted && !overwrites && purpose != Purpose::Overwrite => Verdict::Deleted,
        None => Verdict::Add,
        Some(_) if purpose == Purpose::Overwrite => Verdict::Replace,
        Some(it) if is_incomplete || it.is_rolled_back && (it.is_own || !overwrites) => {
            Verdict::Incomplete
        }
        Some(it) if purpose == Purpose::Resumed && it.version >= due => Verdict::Keep,
        Some(it) if overwrites || it.is_own => Verdict::Replace,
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
