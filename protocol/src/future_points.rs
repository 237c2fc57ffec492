//! Helps an operator remove points with times far in the future, which keep their shard group from
//! ending early. It finds these points, describes them for a message, and builds the command line
//! that deletes them.
//!
//! Invariant: the command deletes from only one series, and only from its last sequence of
//! consecutive days with points. So legitimate future data, such as a forecast, is spared if it
//! lies days before a mistaken point, even in the same series.

use std::{collections::BTreeMap, ops::RangeInclusive};

use crate::shell;

const SECOND: i64 = 1_000_000_000;
const DAY: i64 = 86_400 * SECOND;
/// The longest series key that a message shows, in characters.
const KEY_CHARS: usize = 500;

/// The latest points of one series: those of its last day with points, and of the days with points
/// that precede it without a gap.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FuturePoints {
    /// The canonical key of the series.
    pub series: Vec<u8>,
    /// The times of the first and the last point, in ns.
    pub times: RangeInclusive<i64>,
}

impl FuturePoints {
    /// Describes the points for a message, as in "points of SERIES from FIRST to LAST". `date`
    /// formats a time that is given in ns.
    #[must_use]
    pub fn describe(&self, date: fn(i64) -> String) -> String {
        let key = String::from_utf8_lossy(&self.series);
        let series: String = key.chars().filter(|c| !c.is_control()).take(KEY_CHARS).collect();
        let first = date(*self.times.start());
        if self.times.start() == self.times.end() {
            format!("a point of {series} at {first}")
        } else {
            format!("points of {series} from {first} to {}", date(*self.times.end()))
        }
    }

    /// The quoted command that deletes the points. If the series key cannot be pasted into a shell,
    /// this returns a description in words instead.
    #[must_use]
    pub fn deletion(&self, database: &str, policy: &str, date: fn(i64) -> String) -> String {
        let fits = |key: &&str| key.chars().count() <= KEY_CHARS;
        let Some(series) = shell::pasteable(&self.series).filter(fits) else {
            return "a deletion of that series at those times".to_owned();
        };
        let last = *self.times.end();
        let options = [
            shell::option("--rp", policy),
            shell::option("--series", series),
            shell::option("--from", &date(*self.times.start())),
            shell::option("--to", &date(last.saturating_add(SECOND - last.rem_euclid(SECOND)))),
        ];
        format!("'quorate delete {}'", shell::arguments(&[database], &options.join(" ")))
    }
}

/// Searches the rows of a scan for the point that lies furthest in the future. The result, a
/// [`FuturePoints`], names that point's series and the time range of its last points.
#[derive(Debug, Default)]
pub struct Finder {
    /// The series that is being read.
    series: Vec<u8>,
    /// The first and last time of the current series on each day.
    days: BTreeMap<i64, RangeInclusive<i64>>,
    latest: Option<FuturePoints>,
}

impl Finder {
    /// Adds the times of some rows. All rows of one series must be added consecutively, but in any
    /// order of time.
    pub fn add(&mut self, series: &[u8], times: &[i64]) {
        if self.series != series {
            self.end_series();
            self.series = series.to_vec();
        }
        for &time in times {
            let day = self.days.entry(time.div_euclid(DAY)).or_insert(time..=time);
            *day = time.min(*day.start())..=time.max(*day.end());
        }
    }

    /// The result, or `None` if there were no rows.
    #[must_use]
    pub fn finish(mut self) -> Option<FuturePoints> {
        self.end_series();
        self.latest
    }

    fn end_series(&mut self) {
        let mut days = std::mem::take(&mut self.days);
        let Some((mut day, mut times)) = days.pop_last() else { return };
        while let Some(earlier) = days.get(&(day - 1)) {
            times = *earlier.start()..=*times.end();
            day -= 1;
        }
        if self.latest.as_ref().is_none_or(|latest| latest.times.end() < times.end()) {
            self.latest = Some(FuturePoints { series: self.series.clone(), times });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_last_run_of_the_latest_series_is_deleted() {
        let mut finder = Finder::default();
        finder.add(b"a", &[9 * DAY]);
        finder.add(b"b", &[DAY, 2 * DAY, 10 * DAY]);
        finder.add(b"b", &[8 * DAY, 9 * DAY]);
        finder.add(b"c", &[7 * DAY]);
        let mut points = finder.finish().unwrap();
        let seconds = |time: i64| (time / SECOND).to_string();
        assert_eq!(
            points.deletion("d", "p", seconds),
            "'quorate delete d --rp p --series b --from 691200 --to 864001'"
        );
        points.series.push(b'\t');
        assert!(!points.deletion("d", "p", seconds).contains("quorate"));
    }
}
