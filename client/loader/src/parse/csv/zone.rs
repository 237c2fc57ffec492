//! Converts a local time into an instant.
//!
//! Invariant: a zone that a time names is never ignored. An abbreviation such as `CST` has several
//! meanings, so it counts only if it agrees with `--timezone`.

use std::str::FromStr;

use chrono::{DateTime, FixedOffset, LocalResult, NaiveDateTime, Offset, TimeZone, Utc};
use chrono_tz::{OffsetName, TZ_VARIANTS, Tz};

/// The earlier and the later instant that a local time may mean. They differ only in the hour that
/// clocks repeat.
pub(super) type PossibleInstants = [DateTime<Utc>; 2];

/// The zone of times that name no offset.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum DefaultTimeZone {
    Offset(FixedOffset),
    Named(Tz),
}

impl Default for DefaultTimeZone {
    fn default() -> Self {
        Self::Named(Tz::UTC)
    }
}

impl FromStr for DefaultTimeZone {
    type Err = String;

    /// Reads `Europe/Berlin` or `+02:00`.
    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let named = || text.parse().ok().map(Self::Named);
        offset(text).map(Self::Offset).or_else(named).ok_or_else(|| {
            format!("{text:?} is not a time zone; use Europe/Berlin, +02:00 or the like")
        })
    }
}

impl DefaultTimeZone {
    /// The instants of a local time in this zone.
    pub(super) fn at(self, local: NaiveDateTime) -> Result<PossibleInstants, String> {
        let found = match self {
            Self::Offset(offset) => offset.from_local_datetime(&local).map(|time| time.to_utc()),
            Self::Named(zone) => zone.from_local_datetime(&local).map(|time| time.to_utc()),
        };
        match found {
            LocalResult::Single(time) => Ok([time; 2]),
            LocalResult::Ambiguous(first, second) => Ok([first, second]),
            LocalResult::None => {
                Err(format!("clocks skipped {local} that day; is --timezone right?"))
            }
        }
    }

    /// The instants of a local time that is followed by `name`: nothing, an offset, a zone, or an
    /// abbreviation.
    pub(super) fn named(
        self,
        local: NaiveDateTime,
        name: &str,
    ) -> Result<PossibleInstants, String> {
        match name {
            "" => return self.at(local),
            "Z" | "z" | "UTC" | "GMT" => return Ok([local.and_utc(); 2]),
            _ => {}
        }
        if let Some(zone) = parse_explicit_zone(name) {
            return zone.at(local);
        }
        if !name.chars().all(char::is_alphabetic) {
            return Err(format!(
                "{local} is followed by {name:?}, which is not a time zone; --time-format says \
                 how the time is written"
            ));
        }
        let time = match self {
            Self::Named(zone) => {
                instant_with_abbreviation(zone, local, name).map(|time| time.to_utc())
            }
            Self::Offset(offset) => {
                let mut times =
                    TZ_VARIANTS.iter().filter_map(|tz| instant_with_abbreviation(*tz, local, name));
                times.find(|time| time.offset().fix() == offset).map(|time| time.to_utc())
            }
        };
        time.map(|time| [time; 2]).ok_or_else(|| {
            format!(
                "{local} is followed by {name:?}, and an abbreviation does not identify a time \
                 zone; --timezone Europe/Berlin or the like names the zone that uses it on that day"
            )
        })
    }
}

/// The instant at which the clocks of a zone showed this time with this abbreviation.
fn instant_with_abbreviation(zone: Tz, local: NaiveDateTime, name: &str) -> Option<DateTime<Tz>> {
    let found = zone.from_local_datetime(&local);
    let mut times = found.earliest().into_iter().chain(found.latest());
    times.find(|time| time.offset().abbreviation() == Some(name))
}

/// Reads an unambiguous zone: `+02:00`, `+0200 CEST`, `UTC+2` or `Europe/Berlin`.
fn parse_explicit_zone(name: &str) -> Option<DefaultTimeZone> {
    if name.contains('/') {
        return name.parse().ok().map(DefaultTimeZone::Named);
    }
    let behind = name.strip_prefix("UTC").or_else(|| name.strip_prefix("GMT"));
    let rest = behind.unwrap_or(name).trim_start();
    let (word, more) = rest.split_once(' ').unwrap_or((rest, ""));
    // Only the zone's abbreviation may follow the offset. A zone without an abbreviation repeats
    // the offset.
    if more.contains(|c: char| c.is_ascii_digit()) && offset(more) != offset(word) {
        return None;
    }
    let one_digit = || {
        let (sign, hour) = word.split_at_checked(1).filter(|_| behind.is_some())?;
        offset(&format!("{sign}0{hour}"))
    };
    offset(word).or_else(one_digit).map(DefaultTimeZone::Offset)
}

/// Reads `+02:00`, `+0200` or `+02`.
fn offset(text: &str) -> Option<FixedOffset> {
    let (sign, digits) = match text.split_at_checked(1)? {
        ("+", digits) => (1, digits.replace(':', "")),
        ("-", digits) => (-1, digits.replace(':', "")),
        _ => return None,
    };
    let number: i32 = digits.parse().ok().filter(|_| digits.bytes().all(|b| b.is_ascii_digit()))?;
    let minutes = match digits.len() {
        2 => number * 60,
        4 if number % 100 < 60 => number / 100 * 60 + number % 100,
        _ => return None,
    };
    FixedOffset::east_opt(sign * minutes * 60)
}
