//! Puts a date and a clock time together from the parts that a pattern has read.
//!
//! Invariant: the result agrees with every part. Only parts that are finer than all given ones are
//! filled in, so that a year, quarter, month, week, day or hour stands for its beginning. A part
//! that is missing between two others shows that the pattern is wrong.

use std::ops::RangeInclusive;

use jiff::{
    Timestamp,
    civil::{Date, DateTime, ISOWeekDate, Time, Weekday},
    tz::Offset,
};
use quorate_influxql::dates;

/// A number in the text of a time.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Part {
    Year,
    Century,
    ShortYear,
    IsoYear,
    ShortIsoYear,
    Quarter,
    Month,
    /// The week 1 begins with the year's first Sunday.
    WeekFromSunday,
    WeekFromMonday,
    IsoWeek,
    DayOfYear,
    Day,
    /// From 1 for Monday.
    Weekday,
    DaysFromSunday,
    /// The hour 24 ends the day.
    Hour,
    HourOfHalf,
    /// 0 before noon, and 1 from noon on.
    HalfOfDay,
    Minute,
    Second,
    Nanosecond,
    /// Seconds ahead of UTC.
    Offset,
    UnixSecond,
}

/// The parts of a date that a text may give besides those that determine it.
const DATE_PARTS: [Part; 13] = [
    Part::Year,
    Part::Century,
    Part::ShortYear,
    Part::IsoYear,
    Part::ShortIsoYear,
    Part::Quarter,
    Part::Month,
    Part::WeekFromSunday,
    Part::WeekFromMonday,
    Part::IsoWeek,
    Part::DayOfYear,
    Part::Day,
    Part::Weekday,
];
const CLOCK_PARTS: [Part; 4] = [Part::HourOfHalf, Part::HalfOfDay, Part::Minute, Part::Second];

/// The parts that a text has given.
#[derive(Default)]
pub(super) struct TimeParts {
    values: [Option<i64>; Part::UnixSecond as usize + 1],
}

impl Part {
    const fn range(self) -> RangeInclusive<i64> {
        match self {
            Self::Quarter => 1..=4,
            Self::Month | Self::HourOfHalf => 1..=12,
            Self::WeekFromSunday | Self::WeekFromMonday => 0..=53,
            Self::IsoWeek => 1..=53,
            Self::DayOfYear => 1..=366,
            Self::Day => 1..=31,
            Self::Weekday => 1..=7,
            Self::DaysFromSunday => 0..=6,
            Self::Hour => 0..=24,
            Self::Minute => 0..=59,
            Self::Second => 0..=60,
            _ => i64::MIN..=i64::MAX,
        }
    }

    /// The value of one of [`DATE_PARTS`] or [`CLOCK_PARTS`] at a local time.
    fn of(self, local: DateTime) -> Option<i16> {
        let week_from = |first_day: Weekday| {
            (local.day_of_year() + 6 - i16::from(local.weekday().since(first_day))) / 7
        };

        Some(match self {
            Self::Year => local.year(),
            Self::Century => local.year() / 100,
            Self::ShortYear => local.year() % 100,
            Self::IsoYear => local.iso_week_date().year(),
            Self::ShortIsoYear => local.iso_week_date().year() % 100,
            Self::Quarter => ((local.month() + 2) / 3).into(),
            Self::Month => local.month().into(),
            Self::WeekFromSunday => week_from(Weekday::Sunday),
            Self::WeekFromMonday => week_from(Weekday::Monday),
            Self::IsoWeek => local.iso_week_date().week().into(),
            Self::DayOfYear => local.day_of_year(),
            Self::Day => local.day().into(),
            Self::Weekday => local.weekday().to_monday_one_offset().into(),
            Self::HourOfHalf => ((local.hour() + 11) % 12 + 1).into(),
            Self::HalfOfDay => (local.hour() / 12).into(),
            Self::Minute => local.minute().into(),
            Self::Second => local.second().into(),
            _ => return None,
        })
    }
}

impl TimeParts {
    /// Adds a part. Returns false if it is out of range, or contradicts an earlier one.
    pub(super) fn set(&mut self, part: Part, value: i64) -> bool {
        let is_kept = *self.values[part as usize].get_or_insert(value) == value;
        if !is_kept || !part.range().contains(&value) {
            return false;
        }

        match part {
            Part::DaysFromSunday => self.set(Part::Weekday, (value + 6) % 7 + 1),
            Part::Hour => {
                self.set(Part::HalfOfDay, value % 24 / 12)
                    && self.set(Part::HourOfHalf, (value + 11) % 12 + 1)
            }
            _ => true,
        }
    }

    /// The offset of the clock, if the text gives it or counts Unix seconds.
    pub(super) fn offset(&self) -> Option<Offset> {
        let given = self.get(Part::Offset).and_then(|seconds| Offset::from_seconds(seconds).ok());
        given.or_else(|| self.has(Part::UnixSecond).then_some(Offset::UTC))
    }

    /// The date and the clock time. None if they do not exist, or a part is missing.
    pub(super) fn local(&self) -> Option<DateTime> {
        let Some(second) = self.get(Part::UnixSecond) else {
            let day = self.day()?;
            return self.on_day(day).filter(|_| self.agrees(&DATE_PARTS, day.into()));
        };

        let time = Timestamp::new(second, self.get(Part::Nanosecond).unwrap_or(0)).ok()?;
        let local = self.offset()?.to_datetime(time);
        (self.agrees(&DATE_PARTS, local) && self.agrees(&CLOCK_PARTS, local)).then_some(local)
    }

    /// The clock time on a day.
    pub(super) fn on_day(&self, day: Date) -> Option<DateTime> {
        let hour = match self.get::<i8>(Part::HourOfHalf) {
            Some(hour) => hour % 12 + 12 * self.get::<i8>(Part::HalfOfDay)?,
            None if self.has(Part::Minute) || self.get(Part::HalfOfDay) == Some(1) => return None,
            None => 0,
        };
        if self.has(Part::Nanosecond) && !self.has(Part::Second) {
            return None;
        }

        let minute = self.get(Part::Minute).unwrap_or(0);
        let second = self.get(Part::Second).unwrap_or(0);
        let nanosecond = self.get(Part::Nanosecond).unwrap_or(0);
        let local = dates::on_day(day, hour, minute, second, nanosecond)?;

        // There is no 24:30.
        match self.get(Part::Hour) {
            Some(24) => local.tomorrow().ok().filter(|end| end.time() == Time::midnight()),
            _ => Some(local),
        }
    }

    /// The day that the first sufficient set of parts gives.
    fn day(&self) -> Option<Date> {
        let year = self.year(Part::Year, Part::ShortYear, self.get(Part::Century));
        let month = self.get(Part::Month);
        if let (Some(year), Some(month), Some(day)) = (year, month, self.get(Part::Day)) {
            return Date::new(year, month, day).ok();
        }

        let new_year = year.and_then(|year| Date::new(year, 1, 1).ok());
        let nth_day = |number| new_year?.with().day_of_year(number).build().ok();
        if let (Some(_), Some(number)) = (year, self.get(Part::DayOfYear)) {
            return nth_day(number);
        }

        let iso_day = |weekday| {
            let year = self.year(Part::IsoYear, Part::ShortIsoYear, None)?;
            Some(ISOWeekDate::new(year, self.get(Part::IsoWeek)?, weekday).ok()?.date())
        };
        if let Some(number) = self.get(Part::Weekday) {
            let weekday = Weekday::from_monday_one_offset(number).ok()?;
            let in_week = |part: Part, first_day: Weekday| {
                let first_week = 1 + first_day.since(new_year?.weekday());
                let in_first_week = i16::from(first_week + weekday.since(first_day));
                nth_day(in_first_week + 7 * (self.get::<i16>(part)? - 1))
            };
            return in_week(Part::WeekFromSunday, Weekday::Sunday)
                .or_else(|| in_week(Part::WeekFromMonday, Weekday::Monday))
                .or_else(|| iso_day(weekday));
        }

        // No day is given, so the text names a longer period, which must be its finest part.
        let finer = [
            Part::WeekFromSunday,
            Part::WeekFromMonday,
            Part::DayOfYear,
            Part::Day,
            Part::HourOfHalf,
        ];
        if finer.into_iter().any(|part| self.has(part)) {
            return None;
        }
        if self.has(Part::IsoWeek) {
            return iso_day(Weekday::Monday);
        }
        let of_quarter = self.get::<i8>(Part::Quarter).map_or(1, |quarter| quarter * 3 - 2);
        Date::new(year?, month.unwrap_or(of_quarter), 1).ok()
    }

    /// A year, from its whole number or its last two digits. Without a century, those stand for
    /// 1970 to 2069.
    fn year(&self, whole: Part, short: Part, century: Option<i16>) -> Option<i16> {
        self.get(whole).or_else(|| {
            let short: i16 = self.get(short)?;
            Some(100 * century.unwrap_or(if short < 70 { 20 } else { 19 }) + short)
        })
    }

    /// Whether those of `parts` that are given have their values at a local time.
    fn agrees(&self, parts: &[Part], local: DateTime) -> bool {
        parts.iter().all(|part| {
            self.get::<i64>(*part).is_none_or(|value| part.of(local).map(i64::from) == Some(value))
        })
    }

    const fn has(&self, part: Part) -> bool {
        self.values[part as usize].is_some()
    }

    /// The value of a part, if it is given and fits the type.
    fn get<T: TryFrom<i64>>(&self, part: Part) -> Option<T> {
        self.values[part as usize]?.try_into().ok()
    }
}
