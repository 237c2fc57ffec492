//! Recognises *old results*: those that were stored under other rules of the query's time zone, and
//! so lie beside the start of their window instead of on it.
//!
//! The cluster does not record the rules under which a result was computed, and gateways with
//! different rules may have taken turns. So an old result is known by its time alone.
//!
//! Invariants: an old result belongs to exactly one window, the one with the nearest start. Only a
//! query with `tz()` has old results. The module does no I/O.

use std::ops::Range;

use quorate_protocol::{id::Version, point::Value};

use super::{Query, signed};
use crate::Schedule;

/// The offsets of all zones are multiples of a quarter of an hour, in ns.
const OFFSET_STEP_NS: i64 = 900_000_000_000;
/// The most that new rules move a boundary: three hours, in ns.
const MAX_SHIFT_NS: i64 = 12 * OFFSET_STEP_NS;

/// A stored value on an old boundary.
#[derive(Clone, Debug)]
pub struct OldResult {
    /// Its timestamp.
    pub time: i64,
    /// Its value.
    pub value: Value,
    /// Its version.
    pub version: Version,
}

impl OldResult {
    /// Whether the result was written before its window had ended under the old rules. `window` is
    /// that window under the present ones.
    pub(super) fn is_unfinished(&self, window: &Range<i64>) -> bool {
        signed(self.version.0) < window.end.saturating_add(self.time - window.start)
    }
}

/// The stored values of one series and field that lie around a window's start.
#[derive(Default)]
pub(super) struct NearbyValues {
    /// The old results of this window.
    pub(super) own: Vec<OldResult>,
    /// The old results of the adjacent windows that covered a part of this window.
    pub(super) overlapping: Vec<OldResult>,
    /// The number of values around the start that the query has not written, old results or not.
    pub(super) foreign_count: usize,
}

impl NearbyValues {
    /// The old results of this window. A value without the query's mark may be one, after an
    /// import, an undo or a correction by hand. Several such values are the points of another
    /// writer.
    pub(super) fn old_results(&self, query: &Query) -> impl Iterator<Item = &OldResult> {
        self.own.iter().filter(move |old| self.foreign_count == 1 || query.has_marked(old.version))
    }
}

/// Whether the boundaries of these windows depend on the offset of their zone.
pub(super) fn can_shift(schedule: &Schedule) -> bool {
    let window = schedule.window(0);
    OFFSET_STEP_NS.checked_rem(window.end.saturating_sub(window.start)) != Some(0)
}

/// Whether other rules could have moved `boundary` to `time`.
pub(super) const fn is_shifted(time: i64, boundary: i64) -> bool {
    let distance = time.abs_diff(boundary);
    distance > 0
        && distance <= MAX_SHIFT_NS.unsigned_abs()
        && distance.is_multiple_of(OFFSET_STEP_NS.unsigned_abs())
}

impl Query {
    /// Whether the query may have old results. That needs windows that follow a time zone, and one
    /// row at the start of each.
    #[doc(hidden)]
    #[must_use]
    pub const fn may_have_old_results(&self) -> bool {
        self.follows_zone && self.unrepeatable.is_none()
    }

    /// Returns the window to which a result with this time belongs, even if it is an old result.
    #[doc(hidden)]
    #[must_use]
    pub fn result_window(&self, time: i64) -> Range<i64> {
        let window = self.schedule.window(time);
        let is_nearer_to_end = time.abs_diff(window.end) < time.abs_diff(window.start);
        if self.may_have_old_results() && is_nearer_to_end {
            return self.schedule.window(window.end);
        }
        window
    }

    /// Extends some windows by one on each side.
    #[doc(hidden)]
    #[must_use]
    pub fn with_adjacent_windows(&self, windows: &Range<i64>) -> Range<i64> {
        let before = self.schedule.window(windows.start.saturating_sub(1));
        before.start..self.schedule.window(windows.end).end
    }

    /// Moves a stored time to `boundary`, if other rules of the zone may have put that boundary
    /// there.
    #[doc(hidden)]
    #[must_use]
    pub const fn realigned(&self, time: i64, boundary: i64) -> i64 {
        if self.follows_zone && is_shifted(time, boundary) { boundary } else { time }
    }
}
