//! Windows of calendar months and years. They reach the nodes as a grid whose clock jumps ahead at
//! the end of each short month. A request has only the windows of its own time range, and one more
//! on each side.
//!
//! Invariant: a window begins when the local clock first shows its start time. If a daylight saving
//! change skips that time, the window begins at the change. Windows of a fixed length follow the
//! same rule.

use std::ops::Range;

use jiff::civil::Date;
use quorate_protocol::select::Grid;

use super::refuse;
use crate::{
    ast::{Calendar, CalendarOffset},
    dates::SECOND_NANOS,
    error::Error,
    zone::Tz,
};

const DAY_NANOS: i64 = 86_400 * SECOND_NANOS;

/// The windows of a valid [`Calendar`]. They are numbered from the one that belongs to
/// January 1970.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct MonthWindows {
    /// The length of a window, in months.
    count: i64,
    /// The months by which the windows are shifted from January 1970.
    offset_months: i64,
    /// The offset on the local clock, in ns.
    pub(super) offset: i64,
}

impl MonthWindows {
    pub(crate) fn new(calendar: Calendar) -> Result<Self, Error> {
        let count = i64::from(calendar.months);
        if !(1..=1_200).contains(&count) {
            refuse!("calendar windows must last from 1mo to 100y, but got {calendar}");
        }
        match calendar.offset {
            CalendarOffset::Months(months) => {
                Ok(Self { count, offset_months: i64::from(months) % count, offset: 0 })
            }
            CalendarOffset::Duration(offset) if offset / DAY_NANOS / 28 == 0 => {
                Ok(Self { count, offset_months: 0, offset })
            }
            CalendarOffset::Duration(_) => refuse!(
                "the offset of {calendar} must be less than 28d (the shortest month) or a number \
                 of months, as in time(1y, 3mo)"
            ),
        }
    }

    /// The months of one window.
    pub(super) const fn count(self) -> i64 {
        self.count
    }

    /// Returns a lower bound on the length of a window in ns, ignoring daylight saving changes.
    pub(crate) const fn shortest(self) -> i64 {
        (self.count / 12 * 365 + self.count % 12 * 28) * DAY_NANOS
    }

    /// Returns an upper bound on the length of a window in ns, ignoring daylight saving changes.
    pub(crate) const fn longest(self) -> i64 {
        (self.count / 12 * 366 + self.count % 12 * 31) * DAY_NANOS
    }

    /// The window that holds a time. Its ends saturate.
    pub(crate) fn window(self, zone: Option<Tz>, time: i64) -> Range<i64> {
        let number = self.number(zone, time);
        let [start, end] = [number, number + 1].map(|number| {
            let start = self.in_nanos(self.start(zone, number));
            start.clamp(i64::MIN.into(), i64::MAX.into()) as i64
        });
        start..end
    }

    /// A grid that has the windows of these times, and one more on each side.
    pub(super) fn grid(self, zone: Option<Tz>, times: Range<i64>) -> Grid {
        let [first, last] =
            [times.start, times.end.max(times.start)].map(|time| self.number(zone, time));
        let starts: Vec<_> =
            (first - 1..=last + 2).map(|number| self.start(zone, number)).collect();
        Grid::beginning_at(&starts, self.offset.rem_euclid(SECOND_NANOS))
    }

    /// The number of the window that holds a time.
    fn number(self, zone: Option<Tz>, time: i64) -> i64 {
        let date = Tz::UTC.local(time);
        let month = i64::from(date.year() - 1970) * 12 + i64::from(date.month() - 1);
        let has_begun = |number| self.in_nanos(self.start(zone, number)) <= i128::from(time);
        // Start from the window of the time's month, and adjust. The offset and the zone may each
        // have moved the time into a neighbouring window.
        let mut number = (month - self.offset_months).div_euclid(self.count);
        while !has_begun(number) {
            number -= 1;
        }
        while has_begun(number + 1) {
            number += 1;
        }
        number
    }

    /// The second since the Unix epoch in which a window begins.
    fn start(self, zone: Option<Tz>, number: i64) -> i64 {
        let month = number * self.count + self.offset_months;
        let year = 1970 + month.div_euclid(12);
        let month = 1 + month.rem_euclid(12);
        let first = Date::new(year as i16, month as i8, 1).unwrap_or_default();
        let midnight = first.duration_since(Date::constant(1970, 1, 1)).as_secs();
        let local = midnight + self.offset.div_euclid(SECOND_NANOS);
        zone.map_or(local, |zone| zone.first_second_at(local))
    }

    /// The start of a window in ns, given its second.
    fn in_nanos(self, second: i64) -> i128 {
        i128::from(second) * i128::from(SECOND_NANOS)
            + i128::from(self.offset.rem_euclid(SECOND_NANOS))
    }
}

#[cfg(test)]
mod tests {
    use super::{CalendarOffset::Duration, *};

    fn at(text: &str) -> i64 {
        crate::dates::parse_rfc3339(text).unwrap().try_into().unwrap()
    }

    #[test]
    fn windows_follow_the_calendar_and_the_local_clock() {
        let none = Duration(0);
        let hour = DAY_NANOS / 24;
        let january = CalendarOffset::Months(-12);
        let april = CalendarOffset::Months(3);

        for (months, offset, zone, start, end) in [
            (1, none, "UTC", "2024-02-01T00:00:00Z", "2024-03-01T00:00:00Z"),
            (1, none, "UTC", "1900-02-01T00:00:00Z", "1900-03-01T00:00:00Z"),
            (3, january, "UTC", "1969-10-01T00:00:00Z", "1970-01-01T00:00:00Z"),
            (5, none, "UTC", "1970-11-01T00:00:00Z", "1971-04-01T00:00:00Z"),
            (12, april, "Asia/Tokyo", "2023-04-01T00:00:00+09:00", "2024-04-01T00:00:00+09:00"),
            (
                1,
                Duration(-1),
                "UTC",
                "2024-01-31T23:59:59.999999999Z",
                "2024-02-29T23:59:59.999999999Z",
            ),
            (
                1,
                Duration(14 * DAY_NANOS),
                "Europe/Berlin",
                "2024-03-15T00:00:00+01:00",
                "2024-04-15T00:00:00+02:00",
            ),
            // The clock skips midnight, shows it twice, and skips the half hours around half past
            // two.
            (1, none, "America/Asuncion", "2023-10-01T01:00:00-03:00", "2023-11-01T00:00:00-03:00"),
            (1, none, "America/Havana", "2020-11-01T00:00:00-04:00", "2020-12-01T00:00:00-05:00"),
            (
                1,
                Duration(25 * DAY_NANOS + 5 * hour / 2),
                "Europe/Berlin",
                "2023-03-26T03:00:00+02:00",
                "2023-04-26T02:30:00+02:00",
            ),
        ] {
            let windows = MonthWindows::new(Calendar { months, offset }).unwrap();
            let zone = Some(zone.parse::<Tz>().unwrap());
            let times = at(start)..at(end);
            for time in [times.start, times.end - 1] {
                assert_eq!(windows.window(zone, time), times, "{start}");
                assert_eq!(windows.grid(zone, time..time).bounds(time), (times.start, times.end));
            }
        }
    }

    #[test]
    fn a_grid_of_all_times_has_every_window() {
        // Alaska had a month of 32 days, when it moved across the date line.
        let zone = Some("America/Juneau".parse().unwrap());
        for months in [1, 1_200] {
            let windows = MonthWindows::new(Calendar { months, offset: Duration(0) }).unwrap();
            let grid = windows.grid(zone, i64::MIN..i64::MAX);
            let mut time = i64::MIN;
            while time < i64::MAX {
                let window = windows.window(zone, time);
                assert_eq!(grid.bounds(time), (time, window.end));
                time = window.end;
            }
        }
    }
}
