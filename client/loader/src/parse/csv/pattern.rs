//! Parses times by a `strftime` pattern, and converts Go's time layouts into such patterns.
//!
//! Invariant: no part of the text is ignored, and a pattern keeps its meaning, because state files
//! and rejects files store it. jiff's `strptime` cannot be used for that reason. It lacks `%Z`,
//! `%q` and the hour 24, takes `%z` only without a colon, reads `%I` without `%p` as the morning,
//! and lets a part overrule one that contradicts it.

mod parts;

use jiff::{
    civil::{Date, DateTime},
    tz::Offset,
};
use quorate_influxql::dates;

use self::parts::{Part, TimeParts};
use super::{
    time::TimeError,
    zone::{DefaultTimeZone, PossibleInstants},
};

#[rustfmt::skip]
const MONTHS: [&str; 12] = [
    "January", "February", "March", "April", "May", "June", "July", "August", "September",
    "October", "November", "December",
];
const WEEKDAYS: [&str; 7] =
    ["Monday", "Tuesday", "Wednesday", "Thursday", "Friday", "Saturday", "Sunday"];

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

/// What a character or a directive of a pattern expects in the text.
#[derive(Clone, Copy)]
enum Item {
    Literal(char),
    /// Any amount of white space, or none.
    Space,
    /// A number of up to this many digits, which white space may precede.
    Number(Part, usize),
    /// The first three letters of one of these names, which count from 1. With `may_be_long`, also
    /// the whole name.
    Name {
        part: Part,
        names: &'static [&'static str],
        may_be_long: bool,
    },
    /// `AM` or `PM`.
    HalfOfDay,
    /// The decimals of a second: exactly this many, or all that follow. With `has_point`, they
    /// follow a point, and may be left out together with it.
    Decimals {
        count: Option<usize>,
        has_point: bool,
    },
    /// `+02:00` or `+0200`. With `may_be_short`, also `+02` or `Z`.
    Offset {
        may_be_short: bool,
    },
    ZoneName,
    Rfc3339,
    /// The directive stands for this pattern.
    Pattern(&'static str),
}

/// What has been read of a time so far.
#[derive(Default)]
struct ParsedTime<'t> {
    parts: TimeParts,
    zone: &'t str,
}

/// Whether all directives of a pattern are known.
pub(super) fn is_valid(mut pattern: &str) -> bool {
    while let Some((_, rest)) = split_item(pattern) {
        pattern = rest;
    }
    pattern.is_empty()
}

/// Parses a time. `zone` applies if the text names no zone.
pub(super) fn read(
    text: &str,
    pattern: &str,
    zone: DefaultTimeZone,
) -> Result<PossibleInstants, TimeError> {
    let mut parsed = ParsedTime::default();
    if parsed.take_all(text, pattern) != Some("") {
        return Err(format!("the time {text:?} is not written as {pattern:?}").into());
    }

    let local = parsed.parts.local().ok_or_else(|| {
        format!(
            "the time {text:?} is written as {pattern:?}, but that date or clock time does not \
             exist, or --time-format lacks a part: a day needs %Y and %m, and %I needs %p"
        )
    })?;
    let is_zulu = || pattern.ends_with('Z') && !pattern.contains("%Z");
    match parsed.parts.offset() {
        Some(offset) => Ok([dates::nanos(local, offset); 2]),
        None if matches!(zone, DefaultTimeZone::Unknown(_)) && is_zulu() => zone.named(local, "Z"),
        None => zone.named(local, parsed.zone),
    }
}

/// Parses a clock time of a known day.
pub(super) fn read_on_day(text: &str, pattern: &str, day: Date) -> Option<DateTime> {
    let mut parsed = ParsedTime::default();
    parsed.take_all(text, pattern).filter(|rest| rest.is_empty())?;
    parsed.parts.on_day(day)
}

/// The first item of a pattern, and the rest. None at its end, and at an unknown directive.
fn split_item(pattern: &str) -> Option<(Item, &str)> {
    let mut characters = pattern.chars();
    let directive = match characters.next()? {
        '%' => characters.as_str(),
        space if space.is_whitespace() => return Some((Item::Space, characters.as_str())),
        literal => return Some((Item::Literal(literal), characters.as_str())),
    };

    // A flag for the padding of a number makes no difference to reading it.
    let unpadded = directive.strip_prefix(['-', '0', '_']);
    let directive = unpadded.unwrap_or(directive);
    let is_modifier = |byte: &u8| b"#:.369".contains(byte);
    let length = directive.bytes().take_while(is_modifier).count() + 1;
    let (directive, rest) = directive.split_at_checked(length)?;

    let item = item_of(directive.as_bytes())?;
    (unpadded.is_none() || matches!(item, Item::Number(..))).then_some((item, rest))
}

/// The item of a directive, which is given without its `%`.
fn item_of(directive: &[u8]) -> Option<Item> {
    let month = |may_be_long| Item::Name { part: Part::Month, names: &MONTHS, may_be_long };
    let weekday = |may_be_long| Item::Name { part: Part::Weekday, names: &WEEKDAYS, may_be_long };
    let decimals = |count: Option<&u8>, has_point| Item::Decimals {
        count: count.map(|digit| usize::from(digit - b'0')),
        has_point,
    };

    Some(match directive {
        b"Y" => Item::Number(Part::Year, 4),
        b"C" => Item::Number(Part::Century, 2),
        b"y" => Item::Number(Part::ShortYear, 2),
        b"G" => Item::Number(Part::IsoYear, 4),
        b"g" => Item::Number(Part::ShortIsoYear, 2),
        b"q" => Item::Number(Part::Quarter, 1),
        b"m" => Item::Number(Part::Month, 2),
        b"b" | b"h" => month(false),
        b"B" => month(true),
        b"U" => Item::Number(Part::WeekFromSunday, 2),
        b"W" => Item::Number(Part::WeekFromMonday, 2),
        b"V" => Item::Number(Part::IsoWeek, 2),
        b"j" => Item::Number(Part::DayOfYear, 3),
        b"d" | b"e" => Item::Number(Part::Day, 2),
        b"u" => Item::Number(Part::Weekday, 1),
        b"w" => Item::Number(Part::DaysFromSunday, 1),
        b"a" => weekday(false),
        b"A" => weekday(true),

        b"H" | b"k" => Item::Number(Part::Hour, 2),
        b"I" | b"l" => Item::Number(Part::HourOfHalf, 2),
        b"p" | b"P" => Item::HalfOfDay,
        b"M" => Item::Number(Part::Minute, 2),
        b"S" => Item::Number(Part::Second, 2),
        b"s" => Item::Number(Part::UnixSecond, usize::MAX),
        b"f" => decimals(None, false),
        b".f" => decimals(None, true),
        [count @ (b'3' | b'6' | b'9'), b'f'] => decimals(Some(count), false),
        [b'.', count @ (b'3' | b'6' | b'9'), b'f'] => decimals(Some(count), true),

        b"z" | b":z" | b"::z" | b":::z" => Item::Offset { may_be_short: false },
        b"#z" => Item::Offset { may_be_short: true },
        b"Z" => Item::ZoneName,

        b"F" => Item::Pattern("%Y-%m-%d"),
        b"D" | b"x" => Item::Pattern("%m/%d/%y"),
        b"v" => Item::Pattern("%e-%b-%Y"),
        b"R" => Item::Pattern("%H:%M"),
        b"T" | b"X" => Item::Pattern("%H:%M:%S"),
        b"r" => Item::Pattern("%I:%M:%S %p"),
        b"c" => Item::Pattern("%a %b %e %T %Y"),
        b"+" => Item::Rfc3339,
        b"n" | b"t" => Item::Space,
        b"%" => Item::Literal('%'),
        _ => return None,
    })
}

impl<'t> ParsedTime<'t> {
    /// Reads all items of a pattern, and returns the rest of the text.
    fn take_all(&mut self, mut text: &'t str, mut pattern: &str) -> Option<&'t str> {
        while !pattern.is_empty() {
            let (item, rest) = split_item(pattern)?;
            text = self.take(text, item)?;
            pattern = rest;
        }
        Some(text)
    }

    /// Reads one item, and returns the rest of the text.
    fn take(&mut self, text: &'t str, item: Item) -> Option<&'t str> {
        let (part, (value, rest)) = match item {
            Item::Literal(expected) => return text.strip_prefix(expected),
            Item::Space => return Some(text.trim_start()),
            Item::Pattern(pattern) => return self.take_all(text, pattern),
            Item::Rfc3339 => return self.take_rfc3339(text),
            Item::ZoneName => {
                let rest =
                    text.trim_start_matches(|c: char| c.is_alphanumeric() || "/_+-:".contains(c));
                self.zone = &text[..text.len() - rest.len()];
                return (!self.zone.is_empty()).then_some(rest);
            }
            Item::Decimals { has_point: true, .. } if !text.starts_with('.') => return Some(text),

            Item::Decimals { count, has_point } => {
                (Part::Nanosecond, split_decimals(&text[usize::from(has_point)..], count)?)
            }
            Item::Number(part, digits) => (part, split_number(text.trim_start(), part, digits)?),
            Item::Name { part, names, may_be_long } => {
                (part, split_name(text, names, may_be_long)?)
            }
            Item::HalfOfDay => {
                let morning = strip_word(text, "AM").map(|rest| (0, rest));
                (Part::HalfOfDay, morning.or_else(|| Some((1, strip_word(text, "PM")?)))?)
            }
            Item::Offset { may_be_short } => {
                let (offset, rest) = split_offset(text.trim_start(), may_be_short)?;
                (Part::Offset, (offset.seconds().into(), rest))
            }
        };
        self.parts.set(part, value).then_some(rest)
    }

    /// Reads `%+`, which is RFC 3339 with optional spaces and with more ways to write the offset.
    fn take_rfc3339(&mut self, text: &'t str) -> Option<&'t str> {
        let clock = self.take_all(text, "%Y -%m -%d")?.strip_prefix(['T', 't', ' '])?;
        let zone = self.take_all(clock, "%H :%M :%S%.f ")?;
        match strip_word(zone, "UTC") {
            Some(rest) => self.parts.set(Part::Offset, 0).then_some(rest),
            None => self.take_all(zone, "%#z"),
        }
    }
}

/// The text behind a word that it begins with, in any case.
fn strip_word<'t>(text: &'t str, word: &str) -> Option<&'t str> {
    let (start, rest) = text.split_at_checked(word.len())?;
    start.eq_ignore_ascii_case(word).then_some(rest)
}

/// Reads a number of up to `most` digits. A year may have a sign, and then any number of digits.
fn split_number(text: &str, part: Part, most: usize) -> Option<(i64, &str)> {
    let has_sign = matches!(part, Part::Year | Part::IsoYear) && text.starts_with(['+', '-']);
    let start = usize::from(has_sign);
    let most = if has_sign { usize::MAX } else { most };

    let count = text.bytes().skip(start).take(most).take_while(u8::is_ascii_digit).count();
    let (number, rest) = text.split_at(start + count);
    Some((number.parse().ok()?, rest))
}

fn split_name<'t>(text: &'t str, names: &[&str], may_be_long: bool) -> Option<(i64, &'t str)> {
    (1..).zip(names).find_map(|(number, name)| {
        let behind_short = strip_word(text, &name[..3])?;
        let behind_long = strip_word(text, name).filter(|_| may_be_long);
        Some((number, behind_long.unwrap_or(behind_short)))
    })
}

fn split_decimals(text: &str, count: Option<usize>) -> Option<(i64, &str)> {
    let (nanosecond, rest) = match count {
        Some(count) => {
            let (digits, rest) = text.split_at_checked(count)?;
            let (nanosecond, "") = dates::split_decimals(digits)? else { return None };
            (nanosecond, rest)
        }
        None => dates::split_decimals(text)?,
    };
    Some((nanosecond.into(), rest))
}

fn split_offset(text: &str, may_be_short: bool) -> Option<(Offset, &str)> {
    if may_be_short && let Some(rest) = strip_word(text, "Z") {
        return Some((Offset::UTC, rest));
    }

    let (sign, digits) = dates::split_sign(text)?;
    let hours = dates::two_digits(digits.as_bytes())?;
    let behind_hours = &digits[2..];
    let behind_colon = behind_hours.trim_start_matches(|c: char| c == ':' || c.is_whitespace());
    let (minutes, rest) = match dates::two_digits(behind_colon.as_bytes()) {
        Some(minutes) => (minutes, &behind_colon[2..]),
        None if may_be_short && behind_colon.is_empty() => (0, behind_colon),
        None if may_be_short => (0, behind_hours.strip_prefix(':').unwrap_or(behind_hours)),
        None => return None,
    };
    Some((dates::offset(sign, hours, minutes)?, rest))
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
