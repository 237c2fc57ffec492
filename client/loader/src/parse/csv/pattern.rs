//! Parses times by a `strftime` pattern, and converts Go's time layouts into such patterns.
//!
//! Invariant: no part of the text is ignored. chrono would skip the zone of `%Z` and read the
//! digits of `%f` as a count of nanoseconds, so this module parses those two items itself, and also
//! the hour 24.

use chrono::{
    NaiveDateTime, NaiveTime, ParseResult, TimeDelta, Weekday,
    format::{Fixed, Item, Numeric, Parsed, StrftimeItems, parse_and_remainder},
};

use super::{
    time::TimeError,
    zone::{DefaultTimeZone, PossibleInstants},
};

/// The parts of a Go layout, with their patterns. Each part is listed before any part that is a
/// prefix of it.
#[rustfmt::skip]
const LAYOUT: [(&str, &str); 27] = [
    ("2006", "%Y"), ("January", "%B"), ("Jan", "%b"), ("Monday", "%A"), ("Mon", "%a"),
    ("MST", "%Z"), ("Z07:00", "%#z"), ("Z0700", "%#z"), ("Z07", "%#z"), ("-07:00", "%#z"),
    ("-0700", "%#z"), ("-07", "%#z"), ("002", "%j"), ("01", "%m"), ("02", "%d"), ("03", "%I"),
    ("04", "%M"), ("05", "%S%.f"), ("06", "%y"), ("15", "%H"), ("1", "%m"), ("2", "%d"),
    ("3", "%I"), ("4", "%M"), ("5", "%S%.f"), ("PM", "%p"), ("pm", "%p"),
];

/// The parts of a time that have been parsed so far.
#[derive(Default)]
struct ParsedTime<'t> {
    parsed: Parsed,
    zone: &'t str,
    /// The hour is 24, which ends the day.
    ends_day: bool,
}

/// Parses a time. `zone` applies if the text names no zone.
pub(super) fn read(
    text: &str,
    pattern: &str,
    zone: DefaultTimeZone,
) -> Result<PossibleInstants, TimeError> {
    let mut components = ParsedTime::default();
    let rest = StrftimeItems::new(pattern).try_fold(text, |rest, item| components.take(rest, item));
    if rest != Some("") {
        return Err(format!("the time {text:?} is not written as {pattern:?}").into());
    }
    let wrong = || {
        TimeError::from(format!(
            "the time {text:?} is written as {pattern:?}, but that date or clock time does not \
             exist, or --time-format lacks a part: a day needs %Y and %m, and %I needs %p"
        ))
    };
    if components.parsed.timestamp().is_some() {
        return components.parsed.to_datetime().map(|time| [time.to_utc(); 2]).map_err(|_| wrong());
    }
    let local = components.local().ok_or_else(wrong)?;
    let is_zulu = pattern.ends_with('Z') && !pattern.contains("%Z");
    match components.parsed.to_fixed_offset() {
        Ok(offset) => Ok(DefaultTimeZone::Offset(offset).at(local)?),
        Err(_) if is_zulu && matches!(zone, DefaultTimeZone::Unknown(_)) => zone.named(local, "Z"),
        Err(_) => zone.named(local, components.zone),
    }
}

impl<'t> ParsedTime<'t> {
    /// Reads one item of the pattern, and returns the rest of the text.
    fn take(&mut self, text: &'t str, item: Item<'_>) -> Option<&'t str> {
        let split = |belongs: fn(char) -> bool| {
            let length = text.find(|c| !belongs(c)).unwrap_or(text.len());
            text.split_at_checked(length).filter(|_| length > 0)
        };
        match item {
            Item::Numeric(Numeric::Nanosecond, _) => {
                let (digits, rest) = split(|c| c.is_ascii_digit())?;
                let nine = digits.bytes().chain([b'0'; 9]).take(9);
                let nanoseconds = nine.fold(0, |sum, digit| sum * 10 + i64::from(digit - b'0'));
                self.parsed.set_nanosecond(nanoseconds).ok().map(|()| rest)
            }
            Item::Fixed(Fixed::TimezoneName) => {
                let (zone, rest) = split(|c| c.is_alphanumeric() || "/_+-:".contains(c))?;
                self.zone = zone;
                Some(rest)
            }
            Item::Numeric(Numeric::Hour, _) if text.starts_with("24") => {
                self.ends_day = true;
                self.parsed.set_hour(0).ok().and(text.get(2..))
            }
            item => parse_and_remainder(&mut self.parsed, text, [item].into_iter()).ok(),
        }
    }

    fn local(&mut self) -> Option<NaiveDateTime> {
        begin_period(&mut self.parsed).ok()?;
        let local = self.parsed.to_naive_datetime_with_offset(0).ok()?;
        if self.ends_day { end_of_day(local) } else { Some(local) }
    }
}

/// The end of the day of `local`, whose hour was written as 24 and read as 0. There is no 24:30.
pub(super) fn end_of_day(local: NaiveDateTime) -> Option<NaiveDateTime> {
    local.checked_add_signed(TimeDelta::days(1)).filter(|end| end.time() == NaiveTime::MIN)
}

/// Fills in missing parts, so that a year, quarter, month, week, day or hour stands for its
/// beginning. A part that is missing between two others is not filled in, because then the pattern
/// is wrong.
fn begin_period(parsed: &mut Parsed) -> ParseResult<()> {
    if parsed.minute().is_some() {
        return Ok(());
    }
    parsed.set_minute(0)?;
    if parsed.hour_mod_12().is_some() {
        return Ok(());
    }
    parsed.set_hour(0)?;
    let day = parsed.day().or(parsed.ordinal());
    let week = parsed.week_from_mon().or(parsed.week_from_sun());
    if day.or(week).is_some() || parsed.weekday().is_some() {
        return Ok(());
    }
    if parsed.isoweek().is_some() {
        return parsed.set_weekday(Weekday::Mon);
    }
    let month = parsed.month().unwrap_or_else(|| parsed.quarter().map_or(1, |q| q * 3 - 2));
    parsed.set_month(month.into())?;
    parsed.set_day(1)
}

/// The pattern for the layout in an annotation `dateTime:LAYOUT`; empty if such times need no
/// pattern.
pub(super) fn of_layout(layout: &str) -> String {
    if ["rfc3339", "rfc3339nano", "number"].iter().any(|name| layout.eq_ignore_ascii_case(name)) {
        return String::new();
    }
    // The header of a rejects file contains the pattern itself.
    if layout.contains('%') {
        return layout.to_owned();
    }
    let mut pattern = String::new();
    let mut rest = layout;
    while let Some(next) = rest.chars().next() {
        let token =
            LAYOUT.iter().find_map(|(token, item)| Some((rest.strip_prefix(token)?, *item)));
        let Some((behind, item)) = token else {
            // The underscore of `_2` stands for a space before a day of one digit.
            let pads = rest.starts_with("_2") && !rest.starts_with("_2006");
            pattern.push(if pads { ' ' } else { next });
            rest = &rest[next.len_utf8()..];
            continue;
        };
        pattern.push_str(item);
        rest = behind;

        // Go writes decimals of seconds as `.000` or `.999`. `%.f` covers a point, and a comma
        // needs its own item.
        if item == "%S%.f" && [".0", ".9", ",0", ",9"].iter().any(|end| rest.starts_with(end)) {
            pattern.push_str(if rest.starts_with(',') { ",%f" } else { "" });
            rest = rest[1..].trim_start_matches(['0', '9']);
        }
    }
    pattern
}
