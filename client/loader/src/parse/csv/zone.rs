//! Converts a local time into an instant.
//!
//! Invariant: a zone that a time names is never ignored. An abbreviation such as `CST` has several
//! meanings, so it counts only if it agrees with `--timezone`. A time without a zone is taken for
//! UTC only on a machine in UTC.

use std::{env, fmt::Display, fs, path::Path, str::FromStr};

use jiff::{
    SignedDuration, Timestamp,
    civil::DateTime,
    tz::{AmbiguousOffset, Offset, TimeZone},
};
use quorate_influxql::{Tz, dates};

use super::time::TimeError;

/// The file with the rules of the machine's zone, unless the variable `TZ` is set.
const MACHINE_ZONE_FILE: &str = "/etc/localtime";

/// The earlier and the later instant that a local time may mean, in ns since the Unix epoch. They
/// differ only in the hour that clocks repeat.
pub(super) type PossibleInstants = [i128; 2];

/// The zone of times that name no offset.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum DefaultTimeZone {
    Offset(Offset),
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
        // Unit tests must not depend on the machine that runs them.
        if cfg!(test) {
            return Self::default();
        }
        Self::of_machine(env::var("TZ").ok().as_deref(), MACHINE_ZONE_FILE.as_ref())
    }

    /// Like [`Self::without_option`], on a machine with this variable `TZ` and this file.
    fn of_machine(variable: Option<&str>, usual_file: &Path) -> Self {
        let variable = variable.map(|variable| variable.trim_start_matches(':'));
        let linked = || Some(fs::read_link(usual_file).ok()?.to_str()?.to_owned());
        let name = variable.map(str::to_owned).or_else(linked).unwrap_or_default();
        let named = name.rsplit("zoneinfo/").next().and_then(|name| name.parse::<Tz>().ok());

        // Both the name and the file count. Many containers lack the file of the zone that they
        // name. Others mount the host's file, which then lies behind a link that still names UTC.
        let file = match variable {
            Some(variable) => Some(Path::new(variable)).filter(|path| path.is_absolute()),
            None => Some(usual_file),
        };
        let stored = file.and_then(|file| TimeZone::tzif(&name, &fs::read(file).ok()?).ok());
        let is_stored_utc = stored.as_ref().is_none_or(is_utc);

        match named {
            Some(zone) if !is_utc(zone.rules()) => Self::Unknown(named),
            Some(_) if is_stored_utc => Self::default(),
            None if is_stored_utc && variable.is_none_or(may_be_utc) => Self::default(),
            _ => Self::Unknown(None),
        }
    }

    /// The instants of a local time in this zone.
    pub(super) fn at(self, local: DateTime) -> Result<PossibleInstants, String> {
        let offsets = match self {
            Self::Offset(offset) => [offset; 2],
            Self::Named(zone) => possible_offsets(zone, local).ok_or_else(|| {
                format!("clocks skipped {} that day; is --timezone right?", shown(local))
            })?,
            Self::Unknown(suggested) => {
                return Err(format!(
                    "the time {} has no zone, and this machine is not in UTC; --timezone {} reads \
                     local times, and --timezone UTC reads times in UTC",
                    shown(local),
                    suggested.map_or("ZONE", Tz::name)
                ));
            }
        };
        Ok(offsets.map(|offset| dates::nanos(local, offset)))
    }

    /// The instants of a local time that is followed by `name`: nothing, an offset, a zone, or an
    /// abbreviation.
    pub(super) fn named(self, local: DateTime, name: &str) -> Result<PossibleInstants, TimeError> {
        match name {
            "" => return Ok(self.at(local)?),
            "Z" | "z" | "UTC" | "GMT" => return Ok([dates::nanos(local, Offset::UTC); 2]),
            _ => {}
        }
        if let Some(zone) = parse_explicit_zone(name) {
            return Ok(zone.at(local)?);
        }
        if !name.chars().all(char::is_alphabetic) {
            return Err(TimeError::with_advice(
                format!("{} is followed by {name:?}, which is not a time zone", shown(local)),
                "--time-format says how the time is written",
            ));
        }
        let offset = match self {
            Self::Named(zone) => offset_with_abbreviation(zone, local, name),
            Self::Offset(given) => Tz::all()
                .filter_map(|zone| offset_with_abbreviation(zone, local, name))
                .find(|offset| *offset == given),
            Self::Unknown(_) => None,
        };
        offset.map(|offset| [dates::nanos(local, offset); 2]).ok_or_else(|| {
            format!(
                "{} is followed by {name:?}, and an abbreviation does not identify a time zone; \
                 --timezone ZONE names the zone that uses it on that day, such as Europe/Berlin \
                 for CET",
                shown(local)
            )
            .into()
        })
    }
}

/// A local time, for a message.
fn shown(local: DateTime) -> impl Display {
    local.strftime("%F %T%.f")
}

/// Whether a zone has been in UTC for the last year. A zone such as that of London differs from UTC
/// only for a part of the year.
fn is_utc(rules: &TimeZone) -> bool {
    let now = Timestamp::now();
    let mut quarters = (0..4).map(|quarter| now - SignedDuration::from_hours(24 * 91 * quarter));
    quarters.all(|time| rules.to_offset(time).is_zero())
}

/// Whether a value of `TZ` that is not the name of a zone may mean UTC. Rules such as `CET-1CEST`
/// do not.
fn may_be_utc(variable: &str) -> bool {
    let variable = variable.trim_start_matches(':');
    variable.is_empty() || variable.starts_with('/') || names_utc(variable)
}

/// The offsets of a zone when its clocks first and last showed this time. None if they skipped it.
fn possible_offsets(zone: Tz, local: DateTime) -> Option<[Offset; 2]> {
    match zone.rules().to_ambiguous_timestamp(local).offset() {
        AmbiguousOffset::Unambiguous { offset } => Some([offset; 2]),
        AmbiguousOffset::Fold { before, after } => Some([before, after]),
        AmbiguousOffset::Gap { .. } => None,
    }
}

/// The offset of a zone when its clocks showed this time with this abbreviation.
fn offset_with_abbreviation(zone: Tz, local: DateTime, name: &str) -> Option<Offset> {
    let has_name = |time| zone.rules().to_offset_info(time).abbreviation() == name;
    let mut offsets = possible_offsets(zone, local)?.into_iter();
    offsets.find(|offset| offset.to_timestamp(local).is_ok_and(has_name))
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
pub(super) fn offset_in_name(name: &str) -> Option<Offset> {
    let name = name.to_ascii_uppercase();
    let last_word = || name.rfind(['(', '[', ' ']).map(|at| at + 1);
    let start = name.find("GMT").or_else(|| name.find("UTC")).or_else(last_word)?;
    match parse_explicit_zone(name[start..].trim_end_matches([')', ']']))? {
        DefaultTimeZone::Offset(offset) if !offset.is_zero() => Some(offset),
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
fn offset(text: &str) -> Option<Offset> {
    let (sign, digits) = match text.split_at_checked(1)? {
        ("+", digits) => (1, digits.replace(':', "")),
        ("-", digits) => (-1, digits.replace(':', "")),
        _ => return None,
    };
    let (hours, minutes) = digits.as_bytes().split_at_checked(2)?;
    let minutes = match minutes.len() {
        0 => 0,
        2 => dates::two_digits(minutes)?,
        _ => return None,
    };
    dates::offset(sign, dates::two_digits(hours)?, minutes)
}

/// Writes an offset as `+02:00`.
pub(super) fn offset_text(offset: Offset) -> String {
    let sign = if offset.is_negative() { '-' } else { '+' };
    let minutes = offset.seconds().abs() / 60;
    format!("{sign}{:02}:{:02}", minutes / 60, minutes % 60)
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

    /// A file of a zone that has always been this many hours ahead of UTC.
    fn zone_file(hours: i32) -> Vec<u8> {
        let counts = [0_i32, 0, 0, 0, 1, 4].map(i32::to_be_bytes).concat();
        [b"TZif".as_slice(), &[0; 16], &counts, &(hours * 3_600).to_be_bytes(), b"\0\0ANY\0"]
            .concat()
    }

    #[cfg(unix)]
    #[test]
    fn a_machine_is_in_utc_only_if_the_name_and_the_content_of_its_file_say_so() {
        let utc = DefaultTimeZone::default();
        let unknown = DefaultTimeZone::Unknown(None);
        let berlin = DefaultTimeZone::Unknown("Europe/Berlin".parse().ok());

        for (name, hours, expected) in [
            ("zoneinfo/UTC", Some(0), utc),
            ("zoneinfo/UTC", None, utc),
            ("zoneinfo/UTC", Some(1), unknown),
            ("zoneinfo/Europe/Berlin", Some(0), berlin),
            ("zoneinfo/Europe/Berlin", None, berlin),
            ("copy", Some(0), utc),
            ("copy", Some(1), unknown),
        ] {
            let directory = tempfile::tempdir().unwrap();
            let target = directory.path().join(name);
            let link = directory.path().join("localtime");
            fs::create_dir_all(target.parent().unwrap()).unwrap();
            if let Some(hours) = hours {
                fs::write(&target, zone_file(hours)).unwrap();
            }
            std::os::unix::fs::symlink(&target, &link).unwrap();

            let with = |variable| DefaultTimeZone::of_machine(variable, &link);
            let path = format!(":{}", target.display());
            assert_eq!(with(None), expected, "{name} with {hours:?}");
            assert_eq!(with(Some(&path)), expected, "{name} with {hours:?}");
            assert_eq!(with(Some("UTC")), utc);
            assert_eq!(with(Some("Europe/Berlin")), berlin);
        }
    }
}
