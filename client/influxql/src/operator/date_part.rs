//! `date_part()`: one part of a time, on the clock of a zone.
//!
//! Invariant: every time has every part, so the result is never null.

use crate::{dates::SECOND_NANOS, zone::Tz};

/// A part of a date or of the time of day.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum DatePart {
    Year,
    Quarter,
    Month,
    /// The week of ISO 8601.
    Week,
    Day,
    DayOfYear,
    /// From 0 for Sunday.
    DayOfWeek,
    /// From 1 for Monday.
    IsoDayOfWeek,
    Hour,
    Minute,
    Second,
    /// The time since the start of the minute, in units of this many nanoseconds.
    Fraction(i64),
    /// The seconds since the Unix epoch, which are the same in every zone.
    Epoch,
}

impl DatePart {
    /// All parts, by their names in a statement.
    pub(crate) const ALL: [(&str, Self); 15] = [
        ("year", Self::Year),
        ("quarter", Self::Quarter),
        ("month", Self::Month),
        ("week", Self::Week),
        ("day", Self::Day),
        ("doy", Self::DayOfYear),
        ("dow", Self::DayOfWeek),
        ("isodow", Self::IsoDayOfWeek),
        ("hour", Self::Hour),
        ("minute", Self::Minute),
        ("second", Self::Second),
        ("millisecond", Self::Fraction(1_000_000)),
        ("microsecond", Self::Fraction(1_000)),
        ("nanosecond", Self::Fraction(1)),
        ("epoch", Self::Epoch),
    ];

    /// The part of a time in nanoseconds. Without a zone, the clock is that of UTC.
    pub(super) fn of(self, time: i64, zone: Option<Tz>) -> i64 {
        let local = zone.unwrap_or(Tz::UTC).local(time);

        match self {
            Self::Year => local.year().into(),
            Self::Quarter => ((local.month() - 1) / 3 + 1).into(),
            Self::Month => local.month().into(),
            Self::Week => local.iso_week_date().week().into(),
            Self::Day => local.day().into(),
            Self::DayOfYear => local.day_of_year().into(),
            Self::DayOfWeek => local.weekday().to_sunday_zero_offset().into(),
            Self::IsoDayOfWeek => local.weekday().to_monday_one_offset().into(),
            Self::Hour => local.hour().into(),
            Self::Minute => local.minute().into(),
            Self::Second => local.second().into(),
            Self::Fraction(unit) => {
                (i64::from(local.second()) * SECOND_NANOS + i64::from(local.subsec_nanosecond()))
                    / unit
            }
            Self::Epoch => time.div_euclid(SECOND_NANOS),
        }
    }
}
