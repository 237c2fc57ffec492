//! A time zone, and the conversions between instants and the times on its clock.
//!
//! Invariant: all zones of a process come from the one release of the time zone database that
//! [`rules`] has chosen. No other code of the workspace looks up a zone by its name.

mod rules;

use std::{fmt, str::FromStr, sync::LazyLock};

use jiff::{
    civil::DateTime,
    tz::{AmbiguousOffset, Offset, TimeZone},
};

use self::rules::{NamedRules, ZoneDatabase};
use crate::{
    dates::{self, SECOND_NANOS},
    error::Error,
};

static DATABASE: LazyLock<ZoneDatabase> = LazyLock::new(ZoneDatabase::of_this_machine);
static UTC_RULES: NamedRules = NamedRules { name: "UTC", rules: TimeZone::UTC };

/// A zone of the IANA time zone database. Parse its exact name, such as `Europe/Berlin`, to get
/// one.
#[derive(Clone, Copy)]
pub struct Tz(&'static NamedRules);

impl Tz {
    /// Coordinated Universal Time.
    pub const UTC: Self = Self(&UTC_RULES);

    /// The name of the zone.
    #[must_use]
    pub const fn name(self) -> &'static str {
        self.0.name
    }

    /// The release of the time zone database that this process uses, such as `2026f`. It is the
    /// newer of the compiled release and the system's. The rules are read once, at the first use of
    /// a zone or of this function.
    #[must_use]
    pub fn release() -> &'static str {
        DATABASE.release()
    }

    /// The release that a process would use if it started now. Unlike [`Self::release`], this reads
    /// no rules.
    #[doc(hidden)]
    #[must_use]
    pub fn newest_release() -> String {
        rules::newest_release()
    }

    /// All zones, ordered by name.
    #[doc(hidden)]
    pub fn all() -> impl Iterator<Item = Self> {
        DATABASE.all().map(Self)
    }

    /// The rules of the zone.
    #[doc(hidden)]
    #[must_use]
    pub const fn rules(self) -> &'static TimeZone {
        &self.0.rules
    }

    /// The zone's offset from UTC at a time in ns.
    #[doc(hidden)]
    #[must_use]
    pub fn offset_at(self, time: i64) -> Offset {
        self.rules().to_offset(dates::whole_second(time.div_euclid(SECOND_NANOS)))
    }

    /// What the zone's clock shows at a time in ns.
    pub(crate) fn local(self, time: i64) -> DateTime {
        self.rules().to_datetime(dates::timestamp(time))
    }

    /// The first time in ns at which the zone's clock shows `local`. A time that the clock skipped
    /// is read with the offset before that change. Returns `None` if nanoseconds cannot count that
    /// far.
    pub(crate) fn instant(self, local: DateTime) -> Option<i64> {
        let offset = match self.rules().to_ambiguous_timestamp(local).offset() {
            AmbiguousOffset::Unambiguous { offset } => offset,
            AmbiguousOffset::Gap { before, .. } | AmbiguousOffset::Fold { before, .. } => before,
        };
        dates::nanos(local, offset).try_into().ok()
    }

    /// The first Unix second at which the zone's clock shows the second `local` or a later one.
    /// `local` counts from the start of 1970 on that clock.
    #[doc(hidden)]
    #[must_use]
    pub fn first_second_at(self, local: i64) -> i64 {
        let shown = Offset::UTC.to_datetime(dates::whole_second(local));
        let second_with = |offset: Offset| local - i64::from(offset.seconds());

        match self.rules().to_ambiguous_timestamp(shown).offset() {
            AmbiguousOffset::Unambiguous { offset } => second_with(offset),
            AmbiguousOffset::Fold { before, .. } => second_with(before),
            // With the later offset, a skipped time gives an instant shortly before the change.
            AmbiguousOffset::Gap { before, after } => {
                let mut changes = self.rules().following(dates::whole_second(second_with(after)));
                changes.next().map_or(second_with(before), |change| change.timestamp().as_second())
            }
        }
    }
}

impl FromStr for Tz {
    type Err = Error;

    fn from_str(name: &str) -> Result<Self, Error> {
        if name == Self::UTC.name() {
            return Ok(Self::UTC);
        }
        let zone = DATABASE.get(name).map(Self);
        zone.ok_or_else(|| Error::Statement(format!("unable to find time zone {name}")))
    }
}

impl PartialEq for Tz {
    fn eq(&self, other: &Self) -> bool {
        self.name() == other.name()
    }
}

impl Eq for Tz {}

impl fmt::Display for Tz {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

impl fmt::Debug for Tz {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(text: &str) -> i64 {
        dates::parse_rfc3339(text).unwrap().try_into().unwrap()
    }

    #[test]
    fn zones_that_stopped_changing_their_clocks_in_2026_keep_their_offset() {
        for (name, hours) in [
            ("America/Vancouver", -7),
            ("Canada/Pacific", -7),
            ("America/Edmonton", -6),
            ("America/Winnipeg", -5),
            ("America/Havana", -4),
            ("Africa/Casablanca", 0),
        ] {
            let offset = name.parse::<Tz>().unwrap().offset_at(at("2026-12-09T12:00:00Z"));
            assert_eq!(offset, Offset::constant(hours), "{name}");
        }
    }

    #[test]
    fn an_offset_begins_with_the_nanosecond_of_its_change() {
        let zone: Tz = "America/New_York".parse().unwrap();
        for change in ["1968-04-28T07:00:00Z", "2024-03-10T07:00:00Z", "2150-03-08T07:00:00Z"] {
            assert_eq!(zone.offset_at(at(change) - 1), Offset::constant(-5), "{change}");
            assert_eq!(zone.offset_at(at(change)), Offset::constant(-4), "{change}");
            assert_eq!([-1, 0].map(|ns| zone.local(at(change) + ns).hour()), [1, 3], "{change}");
        }
    }

    #[test]
    fn only_the_exact_name_is_a_zone() {
        for name in ["europe/berlin", "utc", "Local", "Etc/Unknown", "+01:00", "../UTC", ""] {
            assert!(name.parse::<Tz>().is_err(), "{name}");
        }
        assert!(Tz::all().all(|zone| zone.name().parse::<Tz>().ok() == Some(zone)));
    }
}
