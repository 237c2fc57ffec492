//! `--tz`: dates, windows and printed times in the local time of a zone.
//!
//! Invariant: without a zone everything is in UTC, and a time with its own offset never depends on
//! the zone.

use std::ops::Range;

use quorate_influxql::{
    Tz,
    dates::{self, SECOND_NANOS},
};
use quorate_protocol::{aggregate::Windows, select::Grid};

use crate::time::{Time, parse_date, parse_time};

/// A time zone of the IANA database.
#[derive(Clone, Copy, Debug)]
pub struct Zone(Tz);

/// A time on the command line. The start of a date depends on the zone.
#[derive(Clone, Copy, Debug)]
pub struct Moment {
    in_utc: Time,
    /// Whether the time was given as a date.
    is_date: bool,
    /// The number, if the time was given as one.
    pub number: Option<i64>,
}

pub fn parse_zone(text: &str) -> Result<Zone, String> {
    let wrong = |_| format!("{text:?} is not a time zone: use a name such as Europe/Berlin or UTC");
    text.parse().map(Zone).map_err(wrong)
}

pub fn parse_moment(text: &str) -> Result<Moment, String> {
    Ok(Moment {
        in_utc: parse_time(text)?,
        is_date: parse_date(text).is_some(),
        number: text.parse().ok(),
    })
}

impl Zone {
    /// The time in ns that a moment stands for.
    pub fn resolve(self, moment: Moment, now: u64) -> i64 {
        let in_utc = moment.in_utc.resolve(now);
        if !moment.is_date {
            return in_utc;
        }
        self.0.first_second_at(in_utc / SECOND_NANOS).saturating_mul(SECOND_NANOS)
    }

    /// Windows of `every` ns for these times. They are aligned like shard groups, but on the local
    /// clock.
    pub fn grid(self, every: u64, times: Range<i64>) -> Grid {
        let grid = Grid::from(Windows::new(every));
        if self.0 == Tz::UTC {
            return grid;
        }
        grid.in_zone(times, |time| self.0.offset_at(time).seconds())
    }

    /// RFC 3339 with the zone's offset, and with as many digits as needed.
    pub fn format(self, time: i64) -> String {
        dates::format_with_offset(time, self.0.offset_at(time))
    }

    /// Like [`Self::format`], as the CSV of InfluxQL has it. It is exact also where a historical
    /// offset has seconds.
    pub fn date(self, time: i64) -> String {
        let mut text = Vec::new();
        quorate_influxql::format::write_time(&mut text, time, Some(self.0));
        String::from_utf8_lossy_owned(text)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR: i64 = 3_600_000_000_000;

    fn at(zone: &str, text: &str) -> i64 {
        parse_zone(zone).unwrap().resolve(parse_moment(text).unwrap(), 0)
    }

    #[test]
    fn only_a_date_depends_on_the_zone() {
        assert_eq!(at("UTC", "1970-01-02"), 24 * HOUR);
        assert_eq!(at("Asia/Tokyo", "1970-01-02"), 15 * HOUR);
        assert_eq!(at("Asia/Tokyo", "1970-01-02T00:00:00Z"), 24 * HOUR);
        assert_eq!(at("America/Santiago", "2024-09-08"), at("UTC", "2024-09-08T01:00:00-03:00"));
        assert!(parse_zone("Mars/Olympus").is_err());
    }

    #[test]
    fn days_and_weeks_begin_at_local_midnight() {
        let berlin = parse_zone("Europe/Berlin").unwrap();
        let bounds = |days: u64, time: &str| {
            let grid = berlin.grid(days * 24 * HOUR.unsigned_abs(), i64::MIN..i64::MAX);
            let (start, end) = grid.bounds(at("UTC", time));
            (berlin.format(start), (end - start) / HOUR)
        };
        assert_eq!(bounds(1, "2024-03-31"), ("2024-03-31T00:00:00+01:00".to_owned(), 23));
        assert_eq!(bounds(1, "2024-10-27"), ("2024-10-27T00:00:00+02:00".to_owned(), 25));
        assert_eq!(bounds(7, "2024-05-01"), ("2024-04-29T00:00:00+02:00".to_owned(), 168));
    }
}
