//! Parses and prints InfluxQL durations, which are one or more integers with units, such as
//! `1h30m`.
//!
//! Invariant: a printed duration parses to the same duration.

use std::time::Duration;

const SECOND_NANOS: u64 = 1_000_000_000;

/// The units with their lengths in ns, from the shortest to the longest. No unit is a prefix of a
/// later one.
const UNITS: [(&str, u64); 9] = [
    ("ns", 1),
    ("µ", 1_000),
    ("u", 1_000),
    ("ms", 1_000_000),
    ("s", SECOND_NANOS),
    ("m", 60 * SECOND_NANOS),
    ("h", 3_600 * SECOND_NANOS),
    ("d", 86_400 * SECOND_NANOS),
    ("w", 7 * 86_400 * SECOND_NANOS),
];

/// Why a text is not a duration.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum DurationError {
    #[error("invalid duration")]
    Invalid,
    #[error("overflowed duration: choose a smaller duration")]
    TooLong,
    /// The text means months or years, in any spelling. The field is about their number of days.
    #[error(
        "invalid duration: months and years have no fixed length; write days such as {0}d (1m is a minute)"
    )]
    Calendar(u32),
}

/// Whether a text seems to mean months or years, such as `1mo`, `6M` or `2years`.
pub(crate) fn is_like_months(text: &str) -> bool {
    text.split(|character: char| character.is_ascii_digit()).any(|unit| {
        let lower = unit.to_ascii_lowercase();
        unit == "M" || ["y", "mo", "mth"].iter().any(|start| lower.starts_with(start))
    })
}

/// Returns the number of days to suggest in place of a text of months or years. It is at least the
/// length of the shortest window of that many months.
fn suggested_days(text: &str) -> u32 {
    let (count, unit) = text.split_at(text.bytes().take_while(u8::is_ascii_digit).count());
    let each = if unit.starts_with(['y', 'Y']) { 12 } else { 1 };
    let meant = months(text).or_else(|| count.parse::<u32>().ok()?.checked_mul(each));
    let months = meant.unwrap_or(1).clamp(1, 1_200);
    months / 12 * 365 + months % 12 * 30
}

/// Reads a number of months, such as `3mo`, `1y` or `1y6mo`. It saturates.
pub(crate) fn months(text: &str) -> Option<u32> {
    let count = |digits: &str| {
        let is_number = !digits.is_empty() && digits.bytes().all(|byte| byte.is_ascii_digit());
        is_number.then(|| digits.parse().unwrap_or(u32::MAX))
    };
    let (years, rest) = match text.split_once('y') {
        Some((years, "")) => (years, "0mo"),
        Some(both) => both,
        None => ("0", text),
    };
    Some(count(years)?.saturating_mul(12).saturating_add(count(rest.strip_suffix("mo")?)?))
}

/// Reads a duration of at most 292 years, the longest that fits in ns.
pub(crate) fn parse(text: &str) -> Result<Duration, DurationError> {
    if text.is_empty() {
        return Err(DurationError::Invalid);
    }
    if is_like_months(text) {
        return Err(DurationError::Calendar(suggested_days(text)));
    }
    let mut rest = text;
    let mut total = 0;
    while !rest.is_empty() {
        let digits = rest.bytes().take_while(u8::is_ascii_digit).count();
        let (count, behind) = rest.split_at(digits);
        let unit = UNITS.iter().find(|(unit, _)| behind.starts_with(unit));
        let (unit, ns) = unit.filter(|_| digits > 0).ok_or(DurationError::Invalid)?;
        let count: Option<u64> = count.parse().ok();
        let sum = count
            .and_then(|count| count.checked_mul(*ns))
            .and_then(|nanos| nanos.checked_add(total));
        total = sum.filter(|sum| i64::try_from(*sum).is_ok()).ok_or(DurationError::TooLong)?;
        rest = &behind[unit.len()..];
    }
    Ok(Duration::from_nanos(total))
}

/// Prints a duration in the longest unit that divides it evenly, such as `2w` or `90m`.
pub(crate) fn short(duration: Duration) -> String {
    let ns = duration.as_nanos();
    let fits = |(_, length): &&(&str, u64)| ns > 0 && ns.is_multiple_of(u128::from(*length));
    match UNITS.iter().rev().find(fits) {
        Some((unit, length)) => format!("{}{unit}", ns / u128::from(*length)),
        None => "0s".to_owned(),
    }
}

/// Prints a duration in hours, minutes and seconds, as InfluxDB shows policies: `168h0m0s`.
pub(crate) fn clock(duration: Duration) -> String {
    if duration.subsec_nanos() > 0 {
        return short(duration);
    }
    let seconds = duration.as_secs();
    match (seconds / 3_600, seconds / 60 % 60, seconds % 60) {
        (0, 0, seconds) => format!("{seconds}s"),
        (0, minutes, seconds) => format!("{minutes}m{seconds}s"),
        (hours, minutes, seconds) => format!("{hours}h{minutes}m{seconds}s"),
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn durations_are_sums_of_integers_with_units() {
        let cases = [
            ("0s", 0),
            ("1h30m", 5_400 * SECOND_NANOS),
            ("2w", 14 * 86_400 * SECOND_NANOS),
            ("1w1d1h1m1s", 694_861 * SECOND_NANOS),
            ("3ms2u2µ1ns", 3_004_001),
            ("106751d", 106_751 * 86_400 * SECOND_NANOS),
        ];
        for (text, ns) in cases {
            assert_eq!(parse(text), Ok(Duration::from_nanos(ns)), "{text}");
        }
    }

    #[test]
    fn other_texts_are_no_durations() {
        for text in
            ["", "5", "h", "1x", "1h5", "-1h", "1 h", "1.5h", "1H", "1us", "7days", "5Min", "10MS"]
        {
            assert_eq!(parse(text), Err(DurationError::Invalid), "{text}");
        }
        for text in ["300000w", "106751d24h", "99999999999999999999s"] {
            assert_eq!(parse(text), Err(DurationError::TooLong), "{text}");
        }
    }

    #[test]
    fn durations_print_as_influxdb_shows_them() {
        let cases = [
            (0, "0s", "0s"),
            (90, "90s", "1m30s"),
            (3_600, "1h", "1h0m0s"),
            (7 * 86_400, "1w", "168h0m0s"),
            (30 * 86_400, "30d", "720h0m0s"),
        ];
        for (seconds, brief, long) in cases {
            let duration = Duration::from_secs(seconds);
            assert_eq!((short(duration).as_str(), clock(duration).as_str()), (brief, long));
        }
    }

    proptest! {
        #[test]
        fn a_printed_duration_is_read_as_the_same(count in 0..10_000u64, unit in 0..UNITS.len()) {
            let duration = Duration::from_nanos(count * UNITS[unit].1);
            prop_assert_eq!(parse(&short(duration)), Ok(duration));
            prop_assert_eq!(parse(&clock(duration)), Ok(duration));
        }
    }
}
