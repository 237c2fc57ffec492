//! Converts a local time into an instant.
//!
//! Invariant: a zone that a time names is never ignored. An abbreviation such as `CST` has several
//! meanings, so it counts only if it agrees with `--timezone`. A time without a zone is taken for
//! UTC only on a machine in UTC.

use std::{env, fs, str::FromStr};

use chrono::{
    DateTime, FixedOffset, Local, LocalResult, NaiveDateTime, Offset, TimeDelta, TimeZone, Utc,
};
use chrono_tz::{OffsetName, TZ_VARIANTS, Tz};

use super::time::TimeError;

/// The earlier and the later instant that a local time may mean. They differ only in the hour that
/// clocks repeat.
pub(super) type PossibleInstants = [DateTime<Utc>; 2];

/// The zone of times that name no offset.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum DefaultTimeZone {
    Offset(FixedOffset),
    Named(Tz),
    /// Such times are refused. The zone of the machine is suggested, if its name is known.
    Unknown(Option<Tz>),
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
    /// The zone if no option gives one. On a machine that is not in UTC, a file may as well have
    /// local times as times in UTC.
    pub(super) fn without_option() -> Self {
        // The system may lack the rules of a zone that it names, as many containers do.
        let named = zone_of_machine();
        let offset_at = |time: DateTime<Utc>| match named {
            Some(zone) => time.with_timezone(&zone).offset().fix(),
            None => *time.with_timezone(&Local).offset(),
        };

        // A zone such as that of London differs from UTC only for a part of the year.
        let now = Utc::now();
        let mut quarters = (0..4).map(|quarter| now - TimeDelta::days(91 * quarter));
        let is_utc = quarters.all(|time| offset_at(time).local_minus_utc() == 0)
            && (named.is_some() || may_be_utc(&env::var("TZ").unwrap_or_default()));

        // Unit tests must not depend on the machine that runs them.
        if is_utc || cfg!(test) { Self::default() } else { Self::Unknown(named) }
    }

    /// The instants of a local time in this zone.
    pub(super) fn at(self, local: NaiveDateTime) -> Result<PossibleInstants, String> {
        let found = match self {
            Self::Offset(offset) => offset.from_local_datetime(&local).map(|time| time.to_utc()),
            Self::Named(zone) => zone.from_local_datetime(&local).map(|time| time.to_utc()),
            Self::Unknown(suggested) => {
                return Err(format!(
                    "the time {local} has no zone, and this machine is not in UTC; --timezone {} \
                     reads local times, and --timezone UTC reads times in UTC",
                    suggested.map_or("ZONE", |zone| zone.name())
                ));
            }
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
    ) -> Result<PossibleInstants, TimeError> {
        match name {
            "" => return Ok(self.at(local)?),
            "Z" | "z" | "UTC" | "GMT" => return Ok([local.and_utc(); 2]),
            _ => {}
        }
        if let Some(zone) = parse_explicit_zone(name) {
            return Ok(zone.at(local)?);
        }
        if !name.chars().all(char::is_alphabetic) {
            return Err(TimeError::with_advice(
                format!("{local} is followed by {name:?}, which is not a time zone"),
                "--time-format says how the time is written",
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
            Self::Unknown(_) => None,
        };
        time.map(|time| [time; 2]).ok_or_else(|| {
            format!(
                "{local} is followed by {name:?}, and an abbreviation does not identify a time \
                 zone; --timezone ZONE names the zone that uses it on that day, such as \
                 Europe/Berlin for CET"
            )
            .into()
        })
    }
}

/// The zone that the variable `TZ` or the link `/etc/localtime` names.
fn zone_of_machine() -> Option<Tz> {
    let linked = || Some(fs::read_link("/etc/localtime").ok()?.to_str()?.to_owned());
    let name = env::var("TZ").ok().or_else(linked)?;
    name.trim_start_matches(':').rsplit("zoneinfo/").next()?.parse().ok()
}

/// Whether a value of `TZ` that is not the name of a zone may mean UTC. chrono also assumes UTC for
/// rules that it cannot read, such as `CET-1CEST`.
fn may_be_utc(variable: &str) -> bool {
    let variable = variable.trim_start_matches(':');
    variable.is_empty() || variable.starts_with('/') || names_utc(variable)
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

/// The offset other than zero that a column's name has, as in `Date Time, GMT+02:00`.
pub(super) fn offset_in_name(name: &str) -> Option<FixedOffset> {
    let name = name.to_ascii_uppercase();
    let last_word = || name.rfind(['(', '[', ' ']).map(|at| at + 1);
    let start = name.find("GMT").or_else(|| name.find("UTC")).or_else(last_word)?;
    match parse_explicit_zone(name[start..].trim_end_matches([')', ']']))? {
        DefaultTimeZone::Offset(offset) if offset.local_minus_utc() != 0 => Some(offset),
        _ => None,
    }
}

/// Whether the last word of a name is UTC or GMT, with no offset other than zero.
pub(super) fn names_utc(name: &str) -> bool {
    let name = name.trim_end_matches([')', ']', '0', ':', '+', '-']);
    let word = name.rsplit(['(', '[', ' ', '_', ',']).next().unwrap_or_default();
    word.eq_ignore_ascii_case("UTC") || word.eq_ignore_ascii_case("GMT")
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_variable_that_is_not_understood_is_not_utc() {
        for variable in ["", "UTC0", "utc", "GMT+0", ":/etc/localtime"] {
            assert!(may_be_utc(variable), "{variable}");
        }
        for variable in ["CET-1CEST", "GMT0BST", "UTC+10", "Europe/Berlim"] {
            assert!(!may_be_utc(variable), "{variable}");
        }
    }
}
