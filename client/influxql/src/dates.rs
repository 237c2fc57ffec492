//! Reads and writes dates, and converts between them and nanoseconds since the Unix epoch.
//!
//! Invariant: a leap second is read as the second that follows it, and decimals below a nanosecond
//! are dropped. jiff's own parsers would merge a leap second with the one before it and refuse
//! such decimals. They also accept forms of ISO 8601 that are not RFC 3339.

use jiff::{
    SignedDuration, Timestamp,
    civil::{Date, DateTime, Time},
    fmt::{strtime::BrokenDownTime, temporal::DateTimePrinter},
    tz::Offset,
};

/// The nanoseconds of a second.
pub const SECOND_NANOS: i64 = 1_000_000_000;

const UNIX_EPOCH: DateTime = DateTime::constant(1970, 1, 1, 0, 0, 0, 0);

/// The instant of a time in ns. jiff's years include all such times.
pub(crate) fn timestamp(time: i64) -> Timestamp {
    Timestamp::new(time / SECOND_NANOS, (time % SECOND_NANOS) as i32).unwrap_or_default()
}

/// The instant of a Unix second, which must lie in the years up to 9999.
pub(crate) fn whole_second(second: i64) -> Timestamp {
    Timestamp::from_second(second).unwrap_or_default()
}

/// The time in ns at which a clock with this offset shows `local`. It may not fit into an `i64`.
#[must_use]
pub fn nanos(local: DateTime, offset: Offset) -> i128 {
    let ahead = i64::from(offset.seconds()) * SECOND_NANOS;
    local.duration_since(UNIX_EPOCH).as_nanos() - i128::from(ahead)
}

/// A time of a day. The second may be a leap second.
#[must_use]
pub fn on_day(day: Date, hour: i8, minute: i8, second: i8, nanosecond: i32) -> Option<DateTime> {
    if second == 60 {
        let before = on_day(day, hour, minute, 59, nanosecond)?;
        return before.checked_add(SignedDuration::from_secs(1)).ok();
    }
    Some(day.to_datetime(Time::new(hour, minute, second, nanosecond).ok()?))
}

/// Reads RFC 3339, as in `2024-03-31T12:00:00.5+02:00`, into ns. They may not fit into an `i64`.
#[must_use]
pub fn parse_rfc3339(text: &str) -> Option<i128> {
    let (head, rest) = text.split_at_checked("2024-03-31T12:00:00".len())?;
    let head = head.as_bytes();
    let separators = [head[4], head[7], head[10], head[13], head[16]];
    if !matches!(separators, [b'-', b'-', b'T' | b't' | b' ', b':', b':']) {
        return None;
    }

    let number = |at: usize| two_digits(&head[at..]);
    let year = i16::from(number(0)?) * 100 + i16::from(number(2)?);
    let day = Date::new(year, number(5)?, number(8)?).ok()?;
    let (nanosecond, zone) = split_fraction(rest)?;
    let clock = on_day(UNIX_EPOCH.date(), number(11)?, number(14)?, number(17)?, nanosecond)?;

    let offset = match split_sign(zone) {
        Some((sign, digits)) if digits.len() == "02:00".len() => {
            let (hours, minutes) = digits.split_once(':')?;
            offset(sign, two_digits(hours.as_bytes())?, two_digits(minutes.as_bytes())?)?
        }
        _ if matches!(zone, "Z" | "z") => Offset::UTC,
        _ => return None,
    };
    Some(nanos(day.into(), offset) + nanos(clock, Offset::UTC))
}

/// Reads `2024-03-31 12:00:00`, with optional decimals, or `2024-03-31`.
pub(crate) fn parse_local(text: &str) -> Option<DateTime> {
    let Ok((parts, length)) = BrokenDownTime::parse_prefix("%Y-%m-%d %H:%M:%S", text) else {
        return Date::strptime("%Y-%m-%d", text).ok().map(DateTime::from);
    };
    let (head, rest) = text.split_at_checked(length)?;
    let (nanosecond, "") = split_fraction(rest)? else { return None };
    let second = if head.ends_with("60") { 60 } else { parts.second()? };
    on_day(parts.to_date().ok()?, parts.hour()?, parts.minute()?, second, nanosecond)
}

/// Reads the point and the decimals of a second, if the text begins with a point. Returns them in
/// ns, and the rest of the text.
fn split_fraction(text: &str) -> Option<(i32, &str)> {
    text.strip_prefix('.').map_or(Some((0, text)), split_decimals)
}

/// Reads the digits that a text begins with as decimals of a second. Returns them in ns, and the
/// rest of the text.
#[must_use]
pub fn split_decimals(text: &str) -> Option<(i32, &str)> {
    let (digits, rest) = text.split_at(text.bytes().take_while(u8::is_ascii_digit).count());
    let nine = digits.bytes().chain([b'0'; 9]).take(9);
    let nanosecond = nine.fold(0, |sum, digit| sum * 10 + i32::from(digit - b'0'));
    (!digits.is_empty()).then_some((nanosecond, rest))
}

/// Reads the sign of an offset, which may be a typographic minus. Returns 1 or -1, and the rest of
/// the text.
#[must_use]
pub fn split_sign(text: &str) -> Option<(i32, &str)> {
    let negative = || Some((-1, text.strip_prefix(['-', '−'])?));
    text.strip_prefix('+').map(|rest| (1, rest)).or_else(negative)
}

/// The number of the two digits that a text begins with.
#[must_use]
pub fn two_digits(text: &[u8]) -> Option<i8> {
    let [tens @ b'0'..=b'9', ones @ b'0'..=b'9', ..] = *text else { return None };
    Some(((tens - b'0') * 10 + (ones - b'0')).cast_signed())
}

/// An offset from UTC, which must be less than a day.
#[must_use]
pub fn offset(sign: i32, hours: i8, minutes: i8) -> Option<Offset> {
    let seconds = i32::from(hours) * 3_600 + i32::from(minutes) * 60;
    Offset::from_seconds(sign * seconds).ok().filter(|_| hours < 24 && minutes < 60)
}

/// RFC 3339 in UTC, with as many of 0, 3, 6 or 9 decimals as the time needs.
#[must_use]
pub fn format(time: i64) -> String {
    format_with_offset(time, Offset::UTC)
}

/// Like [`format()`], on a clock with this offset.
#[must_use]
pub fn format_with_offset(time: i64, offset: Offset) -> String {
    let is_enough = |decimals: &u8| time % 10_i64.pow(u32::from(9 - decimals)) == 0;
    let printer = DateTimePrinter::new().precision([0, 3, 6, 9].into_iter().find(is_enough));
    if offset.is_zero() {
        printer.timestamp_to_string(&timestamp(time))
    } else {
        printer.timestamp_with_offset_to_string(&timestamp(time), offset)
    }
}

/// RFC 3339 in UTC, without decimals.
#[must_use]
pub fn format_second(time: i64) -> String {
    whole_second(time.div_euclid(SECOND_NANOS)).to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    const NEW_YEAR: i128 = 1_483_228_800_000_000_000;

    #[test]
    fn rfc_3339_is_read_in_all_its_forms_and_no_others() {
        for (text, expected) in [
            ("2017-01-01T00:00:00Z", NEW_YEAR),
            ("2017-01-01t00:00:00z", NEW_YEAR),
            ("2016-12-31 18:30:00-05:30", NEW_YEAR),
            ("2016-12-31T23:00:00−01:00", NEW_YEAR),
            ("2016-12-31T23:59:60.5Z", NEW_YEAR + 500_000_000),
            ("2017-01-01T01:00:00.0000000019+01:00", NEW_YEAR + 1),
            ("9999-12-31T23:59:59Z", 253_402_300_799_000_000_000),
        ] {
            assert_eq!(parse_rfc3339(text), Some(expected), "{text}");
        }
        for text in [
            "2017-01-01T00:00:00",
            "2017-01-01T00:00Z",
            "20170101T000000+00:00",
            "2017-01-01T00:00:00.Z",
            "2017-01-01T00:00:00,5Z",
            "2017-01-01T00:00:00+0100",
            "2017-01-01T00:00:00+24:00",
            "2017-01-01T00:00:00Z[UTC]",
            "2017-02-29T00:00:00Z",
            "2017-01-01T24:00:00Z",
            "2017-01-01T00:00:é0Z",
        ] {
            assert_eq!(parse_rfc3339(text), None, "{text}");
        }
    }

    #[test]
    fn a_local_time_is_a_date_with_or_without_a_whole_clock_time() {
        let read = |text| parse_local(text).map(|local| nanos(local, Offset::UTC));
        for text in ["2017-01-01", "2017-1-1 0:0:0", "2016-12-31 23:59:60.0000000009"] {
            assert_eq!(read(text), Some(NEW_YEAR), "{text}");
        }
        for text in ["20170101", "2017-01-01 00:00", "2017-01-01 00:00:00 x", "2017-02-29"] {
            assert_eq!(read(text), None, "{text}");
        }
    }

    #[test]
    fn decimals_are_written_in_threes() {
        for (time, text) in [
            (0, "1970-01-01T00:00:00Z"),
            (-500_000_000, "1969-12-31T23:59:59.500Z"),
            (10_000, "1970-01-01T00:00:00.000010Z"),
            (i64::MIN, "1677-09-21T00:12:43.145224192Z"),
            (i64::MAX, "2262-04-11T23:47:16.854775807Z"),
        ] {
            assert_eq!(format(time), text);
        }
        assert_eq!(format_with_offset(0, Offset::constant(2)), "1970-01-01T02:00:00+02:00");
        assert_eq!(format_second(-1), "1969-12-31T23:59:59Z");
    }
}
