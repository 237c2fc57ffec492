//! Parses the times of CSV rows.
//!
//! Invariant: a text is a time only if it can be read in one way. A date such as `01/02/2024` needs
//! a pattern. A local time that a change of clocks skipped is refused. For a local time that it
//! repeated, the caller gets both instants.

use std::fmt;

use jiff::{
    SignedDuration,
    civil::{Date, DateTime},
};
use quorate_influxql::dates;
use quorate_protocol::line::Precision;

use super::{
    pattern,
    zone::{DefaultTimeZone, PossibleInstants},
};

/// The format and the default zone of a table's times.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct CsvTimeParser {
    /// None if there is no `--time-format`.
    format: Option<CsvTimeFormat>,
    zone: DefaultTimeZone,
}

#[derive(Clone, Debug, PartialEq)]
enum CsvTimeFormat {
    Rfc3339,
    /// Numbers in this unit.
    Unit(Precision),
    /// Days since the end of 1899, as spreadsheets count them.
    Days,
    /// A `strftime` pattern, with `%d` and the like.
    Pattern(String),
}

/// Why a text is not a time.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct TimeError {
    pub(super) reason: String,
    /// The general advice on `--time-format`, which a pattern that fits can replace.
    pub(super) format_advice: Option<String>,
}

impl TimeError {
    pub(super) fn with_advice(reason: String, advice: impl Into<String>) -> Self {
        Self { reason, format_advice: Some(advice.into()) }
    }
}

impl From<String> for TimeError {
    fn from(reason: String) -> Self {
        Self { reason, format_advice: None }
    }
}

impl fmt::Display for TimeError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.reason)?;
        self.format_advice.as_ref().map_or(Ok(()), |advice| write!(f, "; {advice}"))
    }
}

impl CsvTimeFormat {
    /// Reads `rfc3339`, `s`, `ms`, `us`, `ns`, `spreadsheet`, or a pattern such as
    /// `%d.%m.%Y %H:%M`.
    fn new(text: &str) -> Result<Self, String> {
        if text.eq_ignore_ascii_case("rfc3339") {
            return Ok(Self::Rfc3339);
        }
        if text == "spreadsheet" {
            return Ok(Self::Days);
        }
        if let Ok(unit) = text.parse() {
            return Ok(Self::Unit(unit));
        }
        if !text.contains('%') || !pattern::is_valid(text) {
            return Err(format!(
                "--time-format {text:?} is neither a unit (s, ms, us, ns), nor spreadsheet, nor a \
                 pattern such as '%d/%m/%Y %H:%M'"
            ));
        }
        // Programs leave out the point together with decimals that are zero, and `%.f` allows that.
        Ok(Self::Pattern(text.replace("%S.%f", "%S%.f")))
    }
}

impl CsvTimeParser {
    pub(super) fn new(format: Option<&str>, zone: Option<&str>) -> Result<Self, String> {
        let zone = zone.map_or_else(|| Ok(DefaultTimeZone::without_option()), str::parse)?;
        Ok(Self { format: format.map(CsvTimeFormat::new).transpose()?, zone })
    }

    /// Whether times without a zone are refused.
    pub(super) const fn needs_zone(&self) -> bool {
        matches!(self.zone, DefaultTimeZone::Unknown(_))
    }

    /// A parser that refuses times without a zone.
    pub(super) fn needing_zone(&self) -> Self {
        Self { zone: DefaultTimeZone::Unknown(None), ..self.clone() }
    }

    /// A parser that takes times without a zone for UTC, unless an option gives their zone.
    pub(super) fn assuming_utc(&self) -> Self {
        let zone = if self.needs_zone() { DefaultTimeZone::default() } else { self.zone };
        Self { zone, ..self.clone() }
    }

    /// A parser for times that are written in this pattern.
    pub(super) fn with_pattern(&self, pattern: &str) -> Self {
        Self { format: Some(CsvTimeFormat::Pattern(pattern.to_owned())), zone: self.zone }
    }

    /// Whether the options give a time format.
    pub(super) const fn has_format(&self) -> bool {
        self.format.is_some()
    }

    /// The earlier and the later instant that a time may mean, in nanoseconds since the Unix epoch.
    /// `layout` is the pattern from the header, or empty.
    pub(super) fn read(
        &self,
        text: &str,
        layout: &str,
        unit: Precision,
    ) -> Result<[i64; 2], TimeError> {
        let [first, second] = match &self.format {
            Some(CsvTimeFormat::Pattern(pattern)) => pattern::read(text, pattern, self.zone)?,
            Some(CsvTimeFormat::Days) => {
                self.zone.at(parse_spreadsheet_days(text).ok_or_else(|| {
                    format!(
                        "the time {text:?} is not a day as spreadsheets count them, like 45292.25"
                    )
                })?)?
            }
            None if !layout.is_empty() => {
                pattern::read(text, layout, self.zone).map_err(|error| {
                    format!("{error}; the header gives this layout, and --time-format overrides it")
                })?
            }
            None | Some(CsvTimeFormat::Rfc3339) if is_date(text) => {
                let unit = match text.len() {
                    ..=10 => "s",
                    11..=13 => "ms",
                    _ => "us",
                };
                let pattern = &"%Y%m%d%H%M%S"[..text.len() - 2];
                return Err(TimeError::with_advice(
                    format!("the time {text:?} may be a date or a number"),
                    format!("--time-format '{pattern}' or --time-format {unit} says which"),
                ));
            }
            format => {
                let unit = if let Some(CsvTimeFormat::Unit(unit)) = format { *unit } else { unit };
                match number(text, unit)? {
                    Some(time) => return Ok([time; 2]),
                    None => self.infer(text)?,
                }
            }
        };

        let both = i64::try_from(first).ok().zip(i64::try_from(second).ok());
        both.map(Into::into).ok_or_else(|| format!("the time {text:?} is out of range").into())
    }

    /// Parses a time without a pattern: a date (year first, or day first with dots), then a clock
    /// time, then a zone.
    fn infer(&self, text: &str) -> Result<PossibleInstants, TimeError> {
        if let Some(time) = dates::parse_rfc3339(text) {
            return Ok([time; 2]);
        }

        let unclear = || {
            TimeError::with_advice(
                format!("the time {text:?} is ambiguous or in an unknown format"),
                "--time-format PATTERN says how it is written, with %d, %m, %Y, %H and %M as in \
                 strftime",
            )
        };
        let (day, rest) = text.split_once(['T', 't', ' ']).unwrap_or((text, ""));
        let day = date(day).or_else(|| month(text)).ok_or_else(unclear)?;
        let rest = rest.trim();
        let zone = rest.trim_start_matches(|c| matches!(c, '0'..='9' | ':' | '.' | ','));
        let clock_text = rest.strip_suffix(zone).unwrap_or_default();
        let zone = zone.trim_start();
        let is_half = ["am", "pm"].iter().any(|half| zone.eq_ignore_ascii_case(half));
        let local = parse_time_of_day(day, clock_text).filter(|_| !is_half).ok_or_else(unclear)?;
        self.zone.named(local, zone)
    }
}

/// Whether a cell is a date, with or without a clock time, that needs no pattern.
pub(super) fn is_plain_date(text: &str) -> bool {
    CsvTimeParser::default().infer(text).is_ok()
}

/// Parses a spreadsheet's day number. The result is rounded to milliseconds, because the decimals
/// are no more precise.
fn parse_spreadsheet_days(text: &str) -> Option<DateTime> {
    // Before March 1900 spreadsheets disagree, and such a number is more likely a duration.
    let days = text.replace(',', ".").parse().ok().filter(|days| (61.0..1e6).contains(days));
    let milliseconds = days.map(|days: f64| (days * 86_400_000.0).round() as i64)?;
    let zero = DateTime::constant(1899, 12, 30, 0, 0, 0, 0);
    zero.checked_add(SignedDuration::from_millis(milliseconds)).ok()
}

/// Parses a count of units since the Unix epoch, with or without decimals.
fn number(text: &str, unit: Precision) -> Result<Option<i64>, String> {
    let digits = text.strip_prefix('-').unwrap_or(text);
    let (whole, decimals) = digits.split_once('.').unwrap_or((digits, ""));
    let all = |text: &str| text.bytes().all(|byte| byte.is_ascii_digit());
    if whole.is_empty() || !all(whole) || !all(decimals) {
        return match text.parse::<f64>() {
            Ok(number) if number.is_finite() => Err(format!(
                "the time {text:?} has lost its last digits, as spreadsheets shorten long numbers"
            )),
            _ => Ok(None),
        };
    }

    let scale = i128::from(unit.nanoseconds());
    // Further decimals are below a nanosecond in every unit.
    let decimals = decimals.get(..decimals.len().min(18)).unwrap_or_default();
    let value = |digits: &str| match digits {
        "" => 0,
        digits => digits.parse().unwrap_or(i128::MAX),
    };
    let fraction =
        value(decimals) * scale / 10_i128.pow(u32::try_from(decimals.len()).unwrap_or(0));
    let time = value(whole).saturating_mul(scale).saturating_add(fraction);
    let time = if digits.len() < text.len() { -time } else { time };
    i64::try_from(time)
        .map(Some)
        .map_err(|_| format!("the time {text:?} is out of range; is --precision right?"))
}

/// Whether digits look like a date from 1970 to 2099: 20240131, or 2024013123 up to 20240131235959
/// with a clock time.
fn is_date(digits: &str) -> bool {
    let is_number = digits.bytes().all(|byte| byte.is_ascii_digit());
    if !is_number || !matches!(digits.len(), 8 | 10 | 12 | 14) {
        return false;
    }

    let component =
        |range| digits.get(range).and_then(|component: &str| component.parse().ok()).unwrap_or(0);
    let year = component(0..4);
    let month = component(4..6);
    let day = component(6..8);
    (1970..2100).contains(&year) && Date::new(year, month as i8, day as i8).is_ok()
}

fn date(text: &str) -> Option<Date> {
    let separator = text.find(['-', '/', '.']).and_then(|at| text.get(at..=at))?;
    let (first, rest) = text.split_once(separator)?;
    let (month, last) = rest.split_once(separator)?;
    let number = |text: &str| text.parse::<u16>().ok().filter(|_| text.len() <= 4);
    let (year, day) = match (first.len(), last.len()) {
        (4, _) => (first, last),
        // Dates with dots never have the month first.
        (_, 4) if separator == "." => (last, first),
        _ => return None,
    };
    let month = number(month)?.try_into().ok()?;
    let day = number(day)?.try_into().ok()?;
    Date::new(number(year)?.cast_signed(), month, day).ok()
}

/// The first day of a month that is written as `2024-01`.
fn month(text: &str) -> Option<Date> {
    (text.len() == "2024-01".len()).then(|| date(&format!("{text}-01")))?
}

/// Parses hours, minutes and optional seconds with decimals. An empty text is midnight, and 24:00
/// is the end of the day.
fn parse_time_of_day(day: Date, text: &str) -> Option<DateTime> {
    if text.is_empty() {
        return Some(day.into());
    }
    let has_seconds = text.matches(':').count() > 1;
    let pattern = if has_seconds { "%H:%M:%S%.f" } else { "%H:%M" };
    pattern::read_on_day(&text.replace(',', "."), pattern, day)
}

#[cfg(test)]
mod tests {
    use super::*;

    const NEW_YEAR: i64 = 1_704_067_200_000_000_000;
    const HOUR: i64 = 3_600_000_000_000;

    fn read(text: &str, format: Option<&str>, zone: Option<&str>) -> Result<i64, String> {
        let read = CsvTimeParser::new(format, zone).unwrap().read(text, "", Precision::Seconds);
        let [first, second] = read.map_err(|error| error.to_string())?;
        if first == second { Ok(first) } else { Err(format!("twice: {first} and {second}")) }
    }

    #[test]
    fn usual_times_are_read_without_a_word() {
        for (text, expected) in [
            ("1704067200", NEW_YEAR),
            ("1704067200.25", NEW_YEAR + 250_000_000),
            ("-1", -1_000_000_000),
            ("2024-01-01T00:00:00Z", NEW_YEAR),
            ("2024-01-01T01:00:00.5+01:00", NEW_YEAR + 500_000_000),
            ("2023-12-31 19:00:00 -0500", NEW_YEAR),
            ("2024-01-01 00:00:00 UTC", NEW_YEAR),
            ("2024-01-01 00:00", NEW_YEAR),
            ("2024/01/01", NEW_YEAR),
            ("2024-01", NEW_YEAR),
            ("2023-12-31 24:00", NEW_YEAR),
            ("2023-12-31T24:00:00.000Z", NEW_YEAR),
            ("2024-01-01 01:00:00 +0100 CET", NEW_YEAR),
            ("2024-01-01 02:00 UTC+2", NEW_YEAR),
            ("2024-01-01 02:00 GMT +02:00", NEW_YEAR),
            ("2024-01-01 09:00 Asia/Tokyo", NEW_YEAR),
            ("01.01.2024 01:00:00,000", NEW_YEAR + HOUR),
        ] {
            assert_eq!(read(text, None, None), Ok(expected), "{text}");
        }
    }

    #[test]
    fn a_time_in_doubt_is_refused_with_the_way_out() {
        for (text, words) in [
            ("01/02/2024 10:00", "--time-format"),
            ("20240131", "--time-format"),
            ("31 Jan 2024", "--time-format"),
            ("1.70407E+18", "lost its last digits"),
            ("99999999999", "--precision"),
            ("yesterday", "--time-format"),
            ("2024-13-01", "--time-format"),
            ("2024-01-01 24:30", "--time-format"),
            ("2024-01-01T10:00:00+01:00 35", "--time-format"),
            ("2024-01-01 01:00 PM", "--time-format"),
            ("2024-01-01 01:00 CST", "--timezone"),
        ] {
            let refused = read(text, None, None).unwrap_err();
            assert!(refused.contains(words), "{text}: {refused}");
        }
    }

    #[test]
    fn patterns_and_units_are_taken_as_given() {
        for (text, format, expected) in [
            ("01/02/2024 00:30", "%d/%m/%Y %H:%M", NEW_YEAR + 31 * 24 * HOUR + HOUR / 2),
            ("01/02/2024", "%m/%d/%Y", NEW_YEAR + 24 * HOUR),
            ("Jan 1 2024 1:00 AM +0100", "%b %d %Y %I:%M %p %z", NEW_YEAR),
            ("20240101", "%Y%m%d", NEW_YEAR),
            ("1704067200000", "ms", NEW_YEAR),
            ("2024-01-01 00:00:00.5", "%F %H:%M:%S.%f", NEW_YEAR + 500_000_000),
            ("2024-01-01 00:00:00", "%F %H:%M:%S.%f", NEW_YEAR),
            ("2024-01-01 00:00:00,025", "%F %T,%f", NEW_YEAR + 25_000_000),
            ("20240101000000250", "%Y%m%d%H%M%S%f", NEW_YEAR + 250_000_000),
            ("1704067200.5", "%s.%f", NEW_YEAR + 500_000_000),
            ("31/12/2023 24:00", "%d/%m/%Y %H:%M", NEW_YEAR),
            ("2023-12-31 24", "%F %H", NEW_YEAR),
            ("2024", "%Y", NEW_YEAR),
            ("Feb 2024", "%b %Y", NEW_YEAR + 31 * 24 * HOUR),
            ("2024-Q2", "%Y-Q%q", NEW_YEAR + 91 * 24 * HOUR),
            ("2024-W02", "%G-W%V", NEW_YEAR + 7 * 24 * HOUR),
            ("45292.25", "spreadsheet", NEW_YEAR + 6 * HOUR),
            ("45292,4166666667", "spreadsheet", NEW_YEAR + 10 * HOUR),
            ("2024-01-01T00:00:00Z", "rfc3339", NEW_YEAR),
        ] {
            assert_eq!(read(text, Some(format), None), Ok(expected), "{text}");
        }
        assert!(read("x", Some("%d"), None).unwrap_err().contains("not written as"));
        for wrong in ["seconds", "%Q"] {
            assert!(CsvTimeParser::new(Some(wrong), None).is_err(), "{wrong}");
        }
    }

    /// Implementations of `strptime` differ in these.
    #[test]
    fn patterns_keep_the_meaning_that_saved_loads_rely_on() {
        for (text, pattern, expected) in [
            ("31/12/69", "%d/%m/%y", "2069-12-31T00:00:00Z"),
            ("01/01/70", "%d/%m/%y", "1970-01-01T00:00:00Z"),
            ("19 24 001", "%C %y %j", "1924-01-01T00:00:00Z"),
            ("2016-12-31 23:59:60.5", "%F %T%.f", "2017-01-01T00:00:00.5Z"),
            ("2024-01-01 00:00:00.1234567891", "%F %T.%f", "2024-01-01T00:00:00.123456789Z"),
            ("00000012520240101", "%H%M%S%3f%Y%m%d", "2024-01-01T00:00:00.125Z"),
            ("2024-01-01 01:30+01:30", "%F %R%z", "2024-01-01T00:00:00Z"),
            ("2024-01-01 01:30 +0130", "%F %R%:z", "2024-01-01T00:00:00Z"),
            ("2024-01-01 01:00+01", "%F %R%#z", "2024-01-01T00:00:00Z"),
            ("2024-01-01 1:00:00 +0100", "%+", "2024-01-01T00:00:00Z"),
            ("1704067200 +0100", "%s %z", "2024-01-01T00:00:00Z"),
            ("JAN  1,2024\u{a0}0:5", "%B %e, %Y %k:%-M", "2024-01-01T00:05:00Z"),
            ("monday 1 january 2024", "%A %d %B %Y", "2024-01-01T00:00:00Z"),
            ("Mon Jan  1 00:00:00 2024", "%c", "2024-01-01T00:00:00Z"),
            ("01/02/24 12:30:00 am", "%x %r", "2024-01-02T00:30:00Z"),
            ("2024 00 6", "%Y %U %w", "2024-01-06T00:00:00Z"),
            ("2024 01 7", "%Y %W %u", "2024-01-07T00:00:00Z"),
            ("25-W01", "%g-W%V", "2024-12-30T00:00:00Z"),
        ] {
            let expected = expected.parse::<jiff::Timestamp>().unwrap().as_nanosecond();
            assert_eq!(read(text, Some(pattern), None).map(i128::from), Ok(expected), "{text}");
        }
    }

    #[test]
    fn parts_that_contradict_each_other_are_refused() {
        for (text, pattern) in [
            ("Tue 2024-01-01", "%a %F"),
            ("2024-01-01 002", "%F %j"),
            ("2024-01-01 02", "%F %d"),
            ("2024-01-01 Q2", "%F Q%q"),
            ("2024-01-01 01:00 PM", "%F %R %p"),
            ("1704067200 2023", "%s %Y"),
            ("2024-01-01 00:00 +2400", "%F %R %z"),
        ] {
            assert!(read(text, Some(pattern), None).is_err(), "{text}");
        }
    }

    #[test]
    fn a_pattern_with_a_gap_makes_nothing_up() {
        for (text, pattern) in [
            ("2024-03-04", "%Y-%M-%d"),
            ("2024-03", "%Y-%M"),
            ("2024-03 10:00", "%Y-%m %H:%M"),
            ("03-04", "%m-%d"),
            ("2024-03-04 01:00", "%F %I:%M"),
            ("2024-03-04 24:01", "%F %H:%M"),
        ] {
            let refused = read(text, Some(pattern), None).unwrap_err();
            assert!(refused.contains("lacks a part"), "{pattern}: {refused}");
        }
    }

    #[test]
    fn the_name_of_a_zone_counts_or_is_refused() {
        let named = |text, zone| read(text, Some("%F %R %Z"), zone);
        let utc = |text| read(text, None, None);
        let berlin = Some("Europe/Berlin");
        assert_eq!(named("2024-01-01 00:00 UTC", berlin), Ok(NEW_YEAR));
        assert_eq!(named("2024-10-27 02:30 CEST", berlin), utc("2024-10-27 00:30"));
        assert_eq!(named("2024-10-27 02:30 CET", berlin), utc("2024-10-27 01:30"));
        assert_eq!(named("2024-01-01 01:00 CET", Some("+01:00")), Ok(NEW_YEAR));
        for zone in [None, Some("America/Chicago"), Some("+01:00")] {
            assert!(named("2024-07-01 12:00 CEST", zone).unwrap_err().contains("--timezone"));
        }
    }

    #[test]
    fn layouts_of_go_are_followed() {
        for (layout, text) in [
            ("01.02.2006", "01.02.2024"),
            ("2006-01-02T15:04:05.999Z07:00", "2024-01-02T01:00:00.000+01:00"),
            ("2006-01-02T15:04:05Z07:00", "2024-01-02T00:00:00Z"),
            ("2006-01-02 15:04:05,000 -0700", "2024-01-01 19:00:00,000 -0500"),
            ("Mon Jan _2 3:04PM MST 06", "Tue Jan  2 12:00AM UTC 24"),
            ("20060102150405", "20240102000000"),
            ("RFC3339Nano", "2024-01-02T00:00:00Z"),
        ] {
            let read = CsvTimeParser::default().read(
                text,
                &pattern::of_layout(layout),
                Precision::Seconds,
            );
            assert_eq!(read, Ok([NEW_YEAR + 24 * HOUR; 2]), "{layout}");
        }
    }

    /// Clocks in Berlin went back from 3:00 to 2:00 on 27 October 2024, and forward on 31 March.
    #[test]
    fn local_times_follow_their_zone() {
        let berlin = |text| read(text, None, Some("Europe/Berlin"));
        assert_eq!(berlin("2024-01-01 01:00"), Ok(NEW_YEAR));
        assert_eq!(berlin("2024-07-01 02:00"), read("2024-07-01", None, None));
        assert!(berlin("2024-10-27 02:30").unwrap_err().contains("twice"));
        assert!(berlin("2024-03-31 02:30").unwrap_err().contains("skipped"));
        assert_eq!(berlin("2024-01-01T00:00:00Z"), Ok(NEW_YEAR));
        assert_eq!(read("2024-01-01 02:00", None, Some("+02:00")), Ok(NEW_YEAR));
        assert!(CsvTimeParser::new(None, Some("Mars")).is_err());
    }
}
