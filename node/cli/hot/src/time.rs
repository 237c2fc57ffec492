//! Parses and prints times and durations.
//!
//! Invariant: everything is in nanoseconds; times count from the Unix epoch. Each printed value can
//! be parsed again. There is no clock here: the caller says what `now` is.

use std::time::Duration;

use quorate_influxql::dates;

/// Units of durations, longest first; `us` has two more spellings. A year has 365 days.
const UNITS: [(&str, u64); 9] = [
    ("y", 365 * 86_400_000_000_000),
    ("w", 7 * 86_400_000_000_000),
    ("d", 86_400_000_000_000),
    ("h", 3_600_000_000_000),
    ("m", 60_000_000_000),
    ("s", 1_000_000_000),
    ("ms", 1_000_000),
    ("us", 1_000),
    ("ns", 1),
];

/// A point in time, perhaps relative to the moment the command runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Time {
    /// Nanoseconds since the Unix epoch.
    At(i64),
    /// Nanoseconds before (negative) or after now.
    FromNow(i64),
}

impl Time {
    /// The time in ns, cut to what can be said.
    pub fn resolve(self, now_ns: u64) -> i64 {
        match self {
            Self::At(time) => time,
            Self::FromNow(offset) => {
                i64::try_from(now_ns).unwrap_or(i64::MAX).saturating_add(offset)
            }
        }
    }
}

/// Reads integer nanoseconds, RFC 3339, a date (its midnight in UTC), `now`, `now-1h` or `now+5m`.
pub fn parse_time(text: &str) -> Result<Time, String> {
    let wrong = || {
        format!(
            "{text:?} is not a time: use nanoseconds, a date (2024-05-01), RFC 3339 (2024-05-01T12:00:00Z) or now-1h"
        )
    };
    if let Ok(time) = text.parse() {
        return Ok(Time::At(time));
    }
    if let Some(offset) = text.strip_prefix("now") {
        let (sign, duration) = match offset.split_at_checked(1) {
            None if offset.is_empty() => return Ok(Time::FromNow(0)),
            Some(("-", duration)) => (-1, duration),
            Some(("+", duration)) => (1, duration),
            _ => return Err(wrong()),
        };
        let duration = i64::try_from(parse_duration(duration)?).map_err(|_| wrong())?;
        return Ok(Time::FromNow(sign * duration));
    }
    let time = dates::parse_rfc3339(text).or_else(|| parse_date(text)).ok_or_else(wrong)?;
    time.try_into()
        .map(Time::At)
        .map_err(|_| format!("{text:?} is out of range: times reach from 1677-09-21 to 2262-04-11"))
}

/// Reads a date such as `2024-05-01` as its midnight in UTC, in ns.
pub(crate) fn parse_date(text: &str) -> Option<i128> {
    dates::parse_rfc3339(&format!("{text}T00:00:00Z"))
}

/// As [`parse_time`], for a time that must be the same whenever the command runs.
pub fn parse_fixed_time(text: &str) -> Result<i64, String> {
    match parse_time(text)? {
        Time::At(time) => Ok(time),
        Time::FromNow(_) => {
            Err("must not depend on 'now': use nanoseconds, a date or RFC 3339".to_owned())
        }
    }
}

/// Reads `1y`, `30d`, `1d12h`, `5m`, `250ms`; 0 needs no unit.
pub fn parse_duration(text: &str) -> Result<u64, String> {
    let wrong = || {
        format!(
            "{text:?} is not a duration: use numbers with y, w, d, h, m (minutes), s, ms, us or ns"
        )
    };
    if text == "0" {
        return Ok(0);
    }
    let mut total = 0u64;
    let mut rest = text;
    while !rest.is_empty() {
        let digits = rest.find(|c: char| !c.is_ascii_digit()).ok_or_else(wrong)?;
        let (number, behind) = rest.split_at(digits);
        let letters = behind.find(|c: char| c.is_ascii_digit()).unwrap_or(behind.len());
        let (unit, behind) = behind.split_at(letters);
        let unit = if matches!(unit, "µs" | "μs") { "us" } else { unit };
        let factor = UNITS.iter().find(|(name, _)| *name == unit).ok_or_else(wrong)?.1;
        let number: u64 = number.parse().map_err(|_| wrong())?;
        let part = number.checked_mul(factor).ok_or_else(|| format!("{text:?} is too long"))?;
        total = total.checked_add(part).ok_or_else(|| format!("{text:?} is too long"))?;
        rest = behind;
    }
    if text.is_empty() { Err(wrong()) } else { Ok(total) }
}

/// As [`parse_duration`], but not 0.
pub fn parse_positive(text: &str) -> Result<u64, String> {
    match parse_duration(text)? {
        0 => Err("must be longer than 0".to_owned()),
        duration => Ok(duration),
    }
}

/// As [`parse_duration`]; a number without a unit is seconds.
pub fn parse_seconds(text: &str) -> Result<Duration, String> {
    match text.parse::<u32>() {
        Ok(seconds) => Ok(Duration::from_secs(seconds.into())),
        Err(_) => parse_duration(text).map(Duration::from_nanos),
    }
}

/// As [`parse_duration`]; `inf` or 0 is for ever.
pub fn parse_retention(text: &str) -> Result<u64, String> {
    if matches!(text, "inf" | "INF" | "forever") { Ok(0) } else { parse_duration(text) }
}

/// RFC 3339 in UTC, with as many digits as needed.
pub fn format_time(ns: i64) -> String {
    dates::format(ns)
}

/// The shortest form of a duration, which [`parse_duration`] reads back.
pub fn format_duration(ns: u64) -> String {
    if ns == 0 {
        return "0".to_owned();
    }
    let mut out = String::new();
    let mut rest = ns;
    // Years and weeks are left out: people say 30d, not 4w2d, and 400d, not 1y35d.
    for (unit, factor) in &UNITS[2..] {
        if rest >= *factor {
            out.push_str(&format!("{}{unit}", rest / factor));
            rest %= factor;
        }
    }
    out
}

/// As [`format_duration`]; 0 is for ever.
pub fn format_retention(ns: u64) -> String {
    if ns == 0 { "forever".to_owned() } else { format_duration(ns) }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const HOUR: i64 = 3_600_000_000_000;

    #[test]
    fn reads_times() {
        let now = 1_700_000_000_000_000_000;
        let at = |text: &str| parse_time(text).map(|time| time.resolve(now));
        assert_eq!(at("0"), Ok(0));
        assert_eq!(at("-5"), Ok(-5));
        assert_eq!(at("1970-01-01T00:00:01.5Z"), Ok(1_500_000_000));
        assert_eq!(at("1970-01-01T01:00:00+01:00"), Ok(0));
        assert_eq!(at("now"), Ok(now as i64));
        assert_eq!(at("now-1h"), Ok(now as i64 - HOUR));
        assert_eq!(at("now+1h30m"), Ok(now as i64 + HOUR + HOUR / 2));
        assert_eq!(at("1970-01-02"), Ok(24 * HOUR));
        assert_eq!(parse_fixed_time("1969-12-31"), Ok(-24 * HOUR));
        assert!(parse_fixed_time("now").is_err());
        for bad in
            ["", "yesterday", "now-", "now1h", "now-1", "2024-02-30", "24-05-01", "9999-01-01"]
        {
            assert!(at(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn reads_durations() {
        assert_eq!(parse_duration("30d"), Ok(30 * 24 * HOUR as u64));
        assert_eq!(parse_duration("1d12h"), Ok(36 * HOUR as u64));
        assert_eq!(parse_duration("2y"), parse_duration("730d"));
        assert_eq!(parse_seconds("300"), Ok(Duration::from_secs(300)));
        assert_eq!(parse_duration("10us"), Ok(10_000));
        assert_eq!(parse_duration("10µs"), Ok(10_000));
        assert_eq!(parse_duration("0"), Ok(0));
        assert_eq!(parse_retention("inf"), Ok(0));
        assert!(parse_positive("0s").is_err());
        for bad in ["", "1", "h", "6mo", "1.5h", "-1h", "1 h", "99999999999w", "h1"] {
            assert!(parse_duration(bad).is_err(), "{bad}");
        }
    }

    proptest! {
        #[test]
        fn what_is_printed_reads_back(ns: u64, time: i64) {
            prop_assert_eq!(parse_duration(&format_duration(ns)), Ok(ns));
            prop_assert_eq!(parse_time(&format_time(time)), Ok(Time::At(time)));
        }

        #[test]
        fn no_text_panics(text in "(now)?[-+]?[0-9]{0,22}[a-zµ]{0,3}[0-9]{0,3}[a-z]{0,2}") {
            let _ = (parse_time(&text), parse_duration(&text));
        }
    }
}
