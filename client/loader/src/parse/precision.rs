//! Notices times that are written in another unit than the load's precision.
//!
//! Invariant: a unit is suggested only if all times of a load point to it. Points in 1970 may be
//! intended, so single lines are rejected only while every time in 1970 looks like another unit.

use quorate_protocol::{
    batch::Batch,
    line::{Options, Precision},
};

/// Seconds since the Unix epoch between which nearly all measured times lie: from 1990 to 2100.
const PLAUSIBLE_SECONDS: (i64, i64) = (631_152_000, 4_102_444_800);
/// The length of the year 1970, in nanoseconds.
pub(crate) const YEAR: i64 = 365 * 86_400 * 1_000_000_000;
const UNITS: [Precision; 4] =
    [Precision::Seconds, Precision::Milliseconds, Precision::Microseconds, Precision::Nanoseconds];

/// The first and the last time.
pub(crate) type TimestampSpan = (i64, i64);

/// The range of the times in a batch, without the default time.
pub(crate) fn span(batch: &Batch, options: Options) -> Option<TimestampSpan> {
    let unit = options.precision.nanoseconds();
    let default = options.default_time.div_euclid(unit).saturating_mul(unit);
    let rows = batch.measurements().iter().flat_map(|measurement| measurement.rows());
    let times = rows.map(|(_, _, time)| time).filter(|time| *time != default);
    times.map(|time| (time, time)).reduce(join)
}

pub(crate) fn join(a: TimestampSpan, b: TimestampSpan) -> TimestampSpan {
    (a.0.min(b.0), a.1.max(b.1))
}

/// The unit that the times of a load most likely have, if it differs from `given`.
pub(crate) fn suggest(times: Option<TimestampSpan>, given: Precision) -> Option<Precision> {
    let (first, last) = times?;

    // Whether the numbers, as they were written, are plausible times in this unit.
    let is_usual = |unit: Precision| {
        let per_second = 1_000_000_000 / unit.nanoseconds();
        let count = |time: i64| time / given.nanoseconds();
        let from = PLAUSIBLE_SECONDS.0.saturating_mul(per_second);
        count(first) >= from && count(last) <= PLAUSIBLE_SECONDS.1.saturating_mul(per_second)
    };
    UNITS.into_iter().find(|unit| is_usual(*unit)).filter(|unit| *unit != given)
}

/// Refuses times in seconds, milliseconds or microseconds in a load whose user has given no
/// precision. They would be stored in 1970.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct UnitCheck {
    has_times: bool,
    /// Whether a time in 1970 was plausible in no unit. Then the input is meant to lie there.
    means_1970: bool,
}

impl UnitCheck {
    /// Takes the times of a batch and their range. Returns whether its lines need
    /// [`Self::check_line`].
    ///
    /// # Errors
    /// With the reason, if these are the first times of the load, and all have another unit.
    pub(crate) fn check_batch(
        &mut self,
        span: TimestampSpan,
        times: impl Iterator<Item = i64>,
    ) -> Result<bool, String> {
        if !self.has_times
            && let Some((name, option)) = other_unit(span)
        {
            return Err(format!(
                "the first times, such as {}, look like {name}, and would be stored in 1970, so \
                 nothing was written; add --precision {option}, or --precision ns if they are \
                 nanoseconds",
                span.0
            ));
        }

        self.has_times = true;
        if self.means_1970 || span.0 >= YEAR {
            return Ok(false);
        }
        Ok(self.observe(times))
    }

    /// Takes the range of the times of earlier runs. If those have stored all their times in 1970,
    /// as version 0.1.11 did without an option, the load continues as it began.
    pub(crate) fn resume(&mut self, span: TimestampSpan) {
        self.observe([span.0, span.1].into_iter());
        self.means_1970 |= other_unit(span).is_some();
    }

    /// Takes times of the load. Returns whether some of them are a mistake.
    fn observe(&mut self, times: impl Iterator<Item = i64>) -> bool {
        self.has_times = true;
        let mut has_other_unit = false;
        for time in times.filter(|time| (0..YEAR).contains(time)) {
            match other_unit((time, time)) {
                Some(_) => has_other_unit = true,
                None => self.means_1970 = true,
            }
        }
        has_other_unit && !self.means_1970
    }

    /// Returns why a line is rejected if its time has another unit.
    pub(crate) fn check_line(time: i64) -> Result<(), String> {
        let Some((name, option)) = other_unit((time, time)) else { return Ok(()) };
        Err(format!(
            "the time looks like {name}, and would be stored in 1970; load such lines by \
             themselves with --precision {option}, or add --precision ns if they are nanoseconds"
        ))
    }
}

/// The name and the value of `--precision` of the unit that times have, unless it is nanoseconds.
fn other_unit(times: TimestampSpan) -> Option<(&'static str, &'static str)> {
    match suggest(Some(times), Precision::Nanoseconds)? {
        Precision::Seconds => Some(("seconds", "s")),
        Precision::Milliseconds => Some(("milliseconds", "ms")),
        Precision::Microseconds => Some(("microseconds", "us")),
        _ => None,
    }
}

/// Whether all times lie within a year of the Unix epoch, so that the numbers are probably not
/// times in any unit.
pub(crate) fn is_near_epoch(times: Option<TimestampSpan>) -> bool {
    times.is_some_and(|(first, last)| -YEAR < first && last < YEAR)
}

#[cfg(test)]
mod tests {
    use quorate_protocol::line::parse_into;

    use super::*;

    fn suggested(text: &str, precision: Precision) -> Option<Precision> {
        let options = Options { precision, default_time: 1_790_000_000_000_000_007 };
        let mut batch = Batch::new();
        assert!(parse_into(&mut batch, text.as_bytes(), options).errors.is_empty());
        suggest(span(&batch, options), precision)
    }

    #[test]
    fn a_wrong_unit_is_noticed_only_where_all_times_show_it() {
        use Precision::{Microseconds, Milliseconds, Nanoseconds, Seconds};
        for (text, given, expected) in [
            ("m v=1 1533441720\nm v=2 1533441780", Nanoseconds, Some(Seconds)),
            ("m v=1 1533441720000", Nanoseconds, Some(Milliseconds)),
            ("m v=1 1533441720000000\nm v=1", Nanoseconds, Some(Microseconds)),
            ("m v=1 1533441720", Milliseconds, Some(Seconds)),
            ("m v=1 1533441720000000000", Nanoseconds, None),
            ("m v=1 1533441720", Seconds, None),
            ("m v=1 1533441720\nm v=2 1533441720000000000", Nanoseconds, None),
            ("m v=1 0\nm v=2 1533441720", Nanoseconds, None),
            ("m v=1 5\nm v=1 5000", Nanoseconds, None),
            ("m v=1", Nanoseconds, None),
        ] {
            assert_eq!(suggested(text, given), expected, "{text}");
        }
    }

    #[test]
    fn a_load_that_has_stored_seconds_in_1970_continues_as_it_began() {
        const SECONDS: i64 = 1_704_067_200;
        let rejects_after = |span| {
            let mut check = UnitCheck::default();
            check.resume(span);
            check.check_batch((SECONDS, SECONDS), [SECONDS].into_iter())
        };
        assert_eq!(rejects_after((SECONDS - 60, SECONDS - 1)), Ok(false));
        assert_eq!(rejects_after((SECONDS - 60, SECONDS * 1_000_000_000)), Ok(true));
    }

    #[test]
    fn a_table_with_all_its_times_in_1970_gets_a_warning() {
        assert!(is_near_epoch(Some((-35, 47))));
        assert!(!is_near_epoch(Some((35, YEAR))) && !is_near_epoch(None));
    }
}
