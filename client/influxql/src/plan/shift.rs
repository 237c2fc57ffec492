//! Moves times for `OFFSET` in a call, as in `sum(v OFFSET 1w)`. The statement's range is moved
//! back to where the call reads, and the call's results are moved forward again.
//!
//! Invariant: each window of the earlier range becomes exactly one window of the statement, in the
//! same order. For an exact duration, the earlier range is cut at the statement's own boundaries,
//! moved back. On the calendar, it has its natural days or months.

use std::{ops::Range, sync::Arc};

use jiff::{SignedDuration, Span, civil::DateTime};
use quorate_protocol::select::Grid;

use super::{grouping::GroupByWindows, refuse};
use crate::{error::Error, syntax::additions::CallOffset, zone::Tz};

const DAY_NANOS: i64 = 86_400_000_000_000;
/// The mean length of a month. Any number of months differs from its mean length by only a few
/// days.
const MEAN_MONTH_NANOS: i64 = DAY_NANOS / 4_800 * 146_097;

/// An offset, and how it applies to the windows of its statement.
#[derive(Clone, Copy, Debug)]
pub(super) struct TimeShift {
    offset: CallOffset,
    /// The windows, if the offset follows their calendar.
    calendar: Option<GroupByWindows>,
    /// The time at which a range without an end ends.
    now: i64,
}

/// The step that moves the results of a call to the times of its statement.
#[derive(Clone, Debug)]
pub(crate) struct ShiftStep {
    shift: TimeShift,
    /// The windows that the call reads, and those of the statement.
    grids: Option<(Arc<Grid>, Arc<Grid>)>,
}

impl TimeShift {
    pub(super) fn new(
        offset: CallOffset,
        windows: Option<GroupByWindows>,
        now: i64,
    ) -> Result<Self, Error> {
        let months = windows.and_then(|windows| windows.months);
        let calendar = match (offset, months) {
            (CallOffset::Months(count), Some(months)) if count % months.count() == 0 => windows,
            (CallOffset::Months(_), None) => refuse!(
                "months and years differ in length, so OFFSET takes them only with GROUP BY time(1mo) or time(1y); \
                 otherwise write days or weeks, as in OFFSET 30d or OFFSET 52w"
            ),
            (_, Some(months)) => refuse!(
                "with GROUP BY time() in months, OFFSET must be a whole number of windows, as in \
                 OFFSET {}mo",
                months.count()
            ),
            // A duration follows the calendar only in a time zone, because in UTC every day has the
            // same length.
            (CallOffset::Nanoseconds(ns), None) => windows.filter(|windows| {
                windows.zone.is_some() && windows.every % DAY_NANOS == 0 && ns % windows.every == 0
            }),
        };
        Ok(Self { offset, calendar, now })
    }

    /// Returns how much earlier the call's windows begin than those of the statement, or 0 if they
    /// follow the calendar.
    pub(super) const fn lead(self) -> i64 {
        if self.calendar.is_some() { 0 } else { self.approximate_nanos() }
    }

    /// The length of the offset in ns, apart from changes of the clock and the lengths of months.
    pub(super) const fn approximate_nanos(self) -> i64 {
        match self.offset {
            CallOffset::Nanoseconds(ns) => ns,
            CallOffset::Months(months) => months.saturating_mul(MEAN_MONTH_NANOS),
        }
    }

    /// The times that the call reads for a range of its statement. A range without an end ends at
    /// `now()`, or the call would read a longer time than its statement, up to the present.
    pub(super) fn earlier(self, times: &Range<i64>) -> Range<i64> {
        let end = if times.end == i64::MAX { self.now.saturating_add(1) } else { times.end };
        if end <= times.start {
            return times.start..end;
        }
        self.earlier_time(times.start)..self.earlier_time(end - 1).saturating_add(1)
    }

    /// Moves one time back by the offset.
    pub(super) fn earlier_time(self, time: i64) -> i64 {
        let roughly = time.saturating_sub(self.approximate_nanos());
        match self.calendar {
            _ if time == i64::MIN => time,
            Some(windows) => self.move_between_grids(
                time,
                -1,
                &windows.grid(time..time),
                &windows.grid(roughly..roughly),
            ),
            None => roughly,
        }
    }

    /// Creates the step that moves results from the windows that were `read` to those that are
    /// `shown`.
    pub(super) fn step(self, read: Option<Arc<Grid>>, shown: Option<Arc<Grid>>) -> ShiftStep {
        ShiftStep { shift: self, grids: read.zip(shown).filter(|_| self.calendar.is_some()) }
    }

    /// Moves a time on the calendar, from its window of one grid into the corresponding window of
    /// another.
    fn move_between_grids(self, time: i64, sign: i64, from: &Grid, to: &Grid) -> i64 {
        // Find the corresponding window by the middle of this one, because the offset in ns is only
        // approximate.
        let (start, end) = from.bounds(time);
        let middle =
            start.midpoint(end).saturating_add(self.approximate_nanos().saturating_mul(sign));
        let (new_start, new_end) = to.bounds(middle);
        let new_last = new_end.saturating_sub(1);

        // A whole window stays whole, although its first or last time may not exist on the other
        // day.
        if time == start {
            return new_start;
        }
        if time == end.saturating_sub(1) {
            return new_last;
        }
        self.on_clock(time, sign).unwrap_or(middle).min(new_last).max(new_start)
    }

    /// Returns the time at which the local clock shows the same time of day, after moving by the
    /// offset in the direction `sign`.
    fn on_clock(self, time: i64, sign: i64) -> Option<i64> {
        let zone = self.calendar?.zone.unwrap_or(Tz::UTC);
        let local = zone.local(time);

        let moved = match self.offset {
            CallOffset::Nanoseconds(ns) => {
                local.checked_add(SignedDuration::from_nanos(ns.checked_mul(sign)?)).ok()
            }
            CallOffset::Months(months) => add_months(local, months.checked_mul(sign)?),
        };
        zone.instant(moved?)
    }
}

impl ShiftStep {
    /// Converts the time of a call's result to the time of its statement.
    pub(crate) fn later(&self, time: i64) -> i64 {
        match &self.grids {
            Some((read, shown)) => self.shift.move_between_grids(time, 1, read, shown),
            None => time.saturating_add(self.shift.approximate_nanos()),
        }
    }
}

/// Adds months to a date. The last day of a month stays the last, and a day that does not exist
/// becomes the last.
fn add_months(date: DateTime, months: i64) -> Option<DateTime> {
    let moved = date.checked_add(Span::new().try_months(months).ok()?).ok()?;
    Some(if date.day() == date.days_in_month() { moved.last_of_month() } else { moved })
}
