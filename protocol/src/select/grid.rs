//! Divides time into the windows of an aggregate query, as in `GROUP BY time(1d)`. This division is
//! called a *grid*. Its windows may be shifted by an offset, and follow either UTC or the local
//! time of a zone.
//!
//! A grid carries the clock changes of its zone as data. Nodes therefore need no zone database, and
//! cannot disagree with their client about one.
//!
//! Invariant: windows cover all times and do not overlap, because a grid is defined as a set of
//! boundaries.

use std::ops::Range;

use serde::{Deserialize, Serialize};

use super::SelectionError;
use crate::aggregate::Windows;

const SECOND: i64 = 1_000_000_000;
/// The interval at which a zone's offset is sampled to find its changes. No zone changes its clock
/// and changes it back within a day.
const OFFSET_SAMPLE_INTERVAL: i64 = 86_400 * SECOND;
/// The years from 1840 on, before which zone databases list no changes. The rules for daylight
/// saving time have no end, so the range only leaves room for the last sample.
const ZONE_CHANGE_YEARS: Range<i64> = -4_102_444_800 * SECOND..i64::MAX - OFFSET_SAMPLE_INTERVAL;

/// Cuts time into windows. The default is [`Grid::WHOLE`].
///
/// A window begins whenever the local clock shows the Unix epoch, plus the offset, plus a multiple
/// of the window length. A clock change shortens or lengthens any window that is longer than the
/// change, so a day may have 23 or 25 hours. If the clock jumps forward over the start of a window,
/// that window begins at the moment of the jump. If the clock is set back and shows the start of a
/// window twice, only the first time counts.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Grid {
    every: u64,
    offset: i64,
    /// The zone's offsets, as `(time, seconds ahead of UTC from then on)`. The first entry also
    /// applies to all earlier times.
    zone: Vec<(i64, i32)>,
}

/// A period between two changes of the local clock, such as those for daylight saving time.
struct UtcOffsetPeriod {
    /// The times in which this period's window boundaries are valid. It excludes local times that
    /// are repeated after the clock was set back.
    valid_times: Range<i128>,
    /// The time of any one window boundary under this period's offset. It need not lie in the
    /// period.
    origin: i128,
    /// The start of the period, if the clock change at that moment skipped a window boundary.
    skipped_boundary: Option<i128>,
}

impl Grid {
    /// One window over all times, which begins at `i64::MIN`.
    pub const WHOLE: Self = Self::new(0, 0);

    /// Windows of `every` ns in UTC, one of which begins `offset` ns after the Unix epoch. A length
    /// of 0 gives [`Self::WHOLE`].
    #[must_use]
    pub const fn new(every: u64, offset: i64) -> Self {
        Self { every, offset, zone: Vec::new() }
    }

    /// Aligns the windows that overlap `times` to a zone's local time. `ahead` returns how many
    /// seconds the zone is ahead of UTC at a time in ns.
    #[must_use]
    pub fn in_zone(mut self, times: Range<i64>, ahead: impl Fn(i64) -> i32) -> Self {
        if self.every == 0 {
            return self;
        }
        // Add a margin, because the first and the last window extend beyond `times`.
        let margin = self.every.saturating_add_signed(2 * OFFSET_SAMPLE_INTERVAL);
        let within = |time: i64| time.clamp(ZONE_CHANGE_YEARS.start, ZONE_CHANGE_YEARS.end);
        let mut time = within(times.start.saturating_sub_unsigned(margin));
        let end = within(times.end.saturating_add_unsigned(margin));
        let mut current = ahead(time);
        self.zone = vec![(time, current)];
        while time < end {
            let mut next = time + OFFSET_SAMPLE_INTERVAL;
            if ahead(next) != current {
                while next - time > 1 {
                    let middle = time + (next - time) / 2;
                    if ahead(middle) == current { time = middle } else { next = middle }
                }
                current = ahead(next);
                self.zone.push((next, current));
            }
            time = next;
        }
        self
    }

    /// Creates windows of unequal lengths, such as months. Each begins `nanos` after one of the
    /// ascending `seconds` since the Unix epoch. The windows outside that range are arbitrary. The
    /// differences between each length and the longest must add up to less than 68 years.
    ///
    /// This is encoded as windows of the longest length, in an artificial time zone whose clock
    /// jumps forward at the end of each shorter window. So nodes need no special support, and
    /// [`Self::every`] returns the longest length.
    #[doc(hidden)]
    #[must_use]
    pub fn beginning_at(seconds: &[i64], nanos: i64) -> Self {
        let longest = seconds.windows(2).map(|two| two[1] - two[0]).max().unwrap_or(0);
        let starts = seconds.iter().filter_map(|second| {
            let start = i128::from(*second) * i128::from(SECOND) + i128::from(nanos);
            Some((*second, i64::try_from(start).ok()?))
        });
        let Some((first, offset)) = starts.clone().next() else { return Self::WHOLE };
        let zone = starts.zip(0_i64..).map(|((second, start), passed)| {
            (start, i32::try_from(passed * longest - (second - first)).unwrap_or(i32::MAX))
        });
        let every = longest.unsigned_abs().saturating_mul(SECOND.unsigned_abs());
        Self { every, offset, zone: zone.collect() }
    }

    /// The changes of the clock that lie within these times.
    #[doc(hidden)]
    #[must_use]
    pub fn changes(&self, times: Range<i64>) -> &[(i64, i32)] {
        let earlier = &self.zone[..self.zone.partition_point(|(at, _)| *at < times.end)];
        &earlier[earlier.partition_point(|(at, _)| *at < times.start)..]
    }

    /// A grid that has the same windows at these times, and only the changes of the clock that
    /// those need.
    #[doc(hidden)]
    #[must_use]
    pub fn within(&self, times: Range<i64>) -> Self {
        let start = self.bounds(times.start).0;
        let end = self.bounds(times.end).1;
        // Keep one more entry at the start, because a boundary depends on the offset at its time
        // and on the previous offset.
        let first = self.zone.partition_point(|(at, _)| *at <= start).saturating_sub(2);
        let last = self.zone.partition_point(|(at, _)| *at <= end);
        let zone = self.zone.iter().take(last + 1).skip(first).copied().collect();
        Self { every: self.every, offset: self.offset, zone }
    }

    /// A cache key for the windows from `first` to `last`: two grids have the same signature only
    /// if they divide these times alike. Unlike the grid itself, it does not depend on the time
    /// range of the query.
    #[doc(hidden)]
    #[must_use]
    pub fn signature(&self, (first, last): (i64, i64)) -> Vec<i64> {
        // The boundaries around each clock change are enough, because all windows between two
        // changes have the same length.
        let changes = self.changes(first..last.saturating_add(1)).iter().flat_map(|(at, _)| {
            let (start, end) = self.bounds(*at);
            [*at, start, end]
        });
        [self.every.cast_signed(), self.bounds(first).1].into_iter().chain(changes).collect()
    }

    /// The length of a window in ns, apart from clock changes; 0 for a single window.
    #[must_use]
    pub const fn every(&self) -> u64 {
        self.every
    }

    /// The window `[start, end)` that holds a time. Both ends saturate at the limits of `i64`.
    #[must_use]
    pub fn bounds(&self, time: i64) -> (i64, i64) {
        if self.every == 0 {
            return (i64::MIN, i64::MAX);
        }
        if self.zone.is_empty() {
            let start = self.floor(time.into(), self.offset.into());
            let end = start + i128::from(self.every);
            return (start.try_into().unwrap_or(i64::MIN), end.try_into().unwrap_or(i64::MAX));
        }
        let now = self.zone.partition_point(|(from, _)| *from <= time).saturating_sub(1);
        let time = i128::from(time);
        let stretches = self.zone.len().max(1);
        let start = (0..=now).rev().find_map(|index| {
            let UtcOffsetPeriod { valid_times, origin, skipped_boundary } =
                self.offset_period(index);
            let boundary = self.floor(time.min(valid_times.end - 1), origin);
            if boundary >= valid_times.start { Some(boundary) } else { skipped_boundary }
        });
        let end = (now..stretches).find_map(|index| {
            let UtcOffsetPeriod { valid_times, origin, skipped_boundary } =
                self.offset_period(index);
            let boundary =
                self.floor(time.max(valid_times.start - 1), origin) + i128::from(self.every);
            skipped_boundary
                .filter(|at| *at > time)
                .or((boundary < valid_times.end).then_some(boundary))
        });
        let fit =
            |time: Option<i128>, limit| time.and_then(|time| time.try_into().ok()).unwrap_or(limit);
        (fit(start, i64::MIN), fit(end, i64::MAX))
    }

    /// The window `[start, end)` that holds `time`. The argument `end` is the end of a known
    /// window, and must be at most `time`. Unlike [`Self::bounds`], this avoids a division if
    /// `time` is in the very next window.
    #[inline]
    pub(super) fn bounds_after(&self, end: i64, time: i64) -> (i64, i64) {
        match end.checked_add_unsigned(self.every) {
            Some(next) if time < next && self.zone.is_empty() => (end, next),
            _ => self.bounds(time),
        }
    }

    /// Splits ascending times by window. Returns the start of each window that has times, and their
    /// positions.
    #[doc(hidden)]
    pub fn split<'a>(&'a self, times: &'a [i64]) -> impl Iterator<Item = (i64, Range<usize>)> + 'a {
        let mut row = 0;
        std::iter::from_fn(move || {
            let (start, end) = self.bounds(*times.get(row)?);
            let rows = row..row + times[row..].partition_point(|time| *time < end).max(1);
            row = rows.end;
            Some((start, rows))
        })
    }

    /// Checks a grid that came over the wire.
    pub(super) fn check(&self) -> Result<(), SelectionError> {
        let ascends = self.zone.is_sorted_by(|earlier, later| earlier.0 < later.0);
        if ascends { Ok(()) } else { Err(SelectionError::Unordered("clock changes of a zone")) }
    }

    /// The latest boundary at or before a time, on a clock that has a boundary at `origin`.
    fn floor(&self, time: i128, origin: i128) -> i128 {
        // Use a 64-bit division if the numbers fit, as they nearly always do. It is several times
        // faster than a 128-bit one.
        match (i64::try_from(time - origin), i64::try_from(self.every)) {
            (Ok(since), Ok(every)) => time - i128::from(since.rem_euclid(every)),
            _ => time - (time - origin).rem_euclid(self.every.into()),
        }
    }

    fn offset_period(&self, index: usize) -> UtcOffsetPeriod {
        const FAR: i128 = 1 << 100;
        let origin_of = |index: usize| {
            let ahead = self.zone.get(index).map_or(0, |(_, seconds)| *seconds);
            i128::from(self.offset) - i128::from(ahead) * i128::from(SECOND)
        };
        let origin = origin_of(index);
        let end = self.zone.get(index + 1).map_or(FAR, |(from, _)| i128::from(*from));
        let Some(before) = index.checked_sub(1).map(origin_of) else {
            return UtcOffsetPeriod { valid_times: -FAR..end, origin, skipped_boundary: None };
        };
        let start = i128::from(self.zone[index].0);
        // A window that is no longer than the clock change needs no adjustment, and simply follows
        // the new offset.
        let forward =
            Some(before - origin).filter(|shift| shift.abs() < self.every.into()).unwrap_or(0);
        let skips = self.floor(start + forward - 1, before) >= start;
        UtcOffsetPeriod {
            valid_times: start + (-forward).max(0)..end,
            origin,
            skipped_boundary: skips.then_some(start),
        }
    }
}

impl From<Windows> for Grid {
    /// Creates a grid with the same windows as `windows`, which are aligned like shard groups.
    fn from(windows: Windows) -> Self {
        match windows.bounds(0) {
            _ if windows.every() == 0 => Self::WHOLE,
            (i64::MIN, end) => Self::new(windows.every(), end),
            (start, _) => Self::new(windows.every(), start),
        }
    }
}
