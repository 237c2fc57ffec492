//! Notices times that were written in another unit than the load was told.
//!
//! Invariant: only if all times of a load show it. Single points of 1970 are nobody's mistake.

use quorate_protocol::{
    batch::Batch,
    line::{Options, Precision},
};

use crate::time::format_time;

/// Seconds since the Unix epoch between which nearly all measured times lie: from 1990 to 2100.
const USUAL: (i64, i64) = (631_152_000, 4_102_444_800);
/// Nanoseconds of the year 1970.
pub(super) const YEAR: i64 = 365 * 86_400 * 1_000_000_000;
const UNITS: [(&str, Precision); 4] = [
    ("s", Precision::Seconds),
    ("ms", Precision::Milliseconds),
    ("us", Precision::Microseconds),
    ("ns", Precision::Nanoseconds),
];

/// The first and the last time.
pub(super) type Span = (i64, i64);

/// Of all points that have a time of their own.
pub(super) fn span(batch: &Batch, options: Options) -> Option<Span> {
    let unit = options.precision.nanoseconds();
    let default = options.default_time.div_euclid(unit).saturating_mul(unit);
    let rows = batch.measurements().iter().flat_map(|measurement| measurement.rows());
    let times = rows.map(|(_, _, time)| time).filter(|time| *time != default);
    times.map(|time| (time, time)).reduce(join)
}

pub(super) fn join(a: Span, b: Span) -> Span {
    (a.0.min(b.0), a.1.max(b.1))
}

/// The name of the unit that the times of a load most likely have, if it is not the one that was given.
pub(super) fn suspect(times: Option<Span>, given: Precision) -> Option<&'static str> {
    let (first, last) = times?;
    let is_usual = |unit: Precision| {
        let per_second = 1_000_000_000 / unit.nanoseconds();
        let count = |time: i64| time / given.nanoseconds();
        let from = USUAL.0.saturating_mul(per_second);
        count(first) >= from && count(last) <= USUAL.1.saturating_mul(per_second)
    };
    let (name, unit) = UNITS.into_iter().find(|(_, unit)| is_usual(*unit))?;
    (unit != given).then_some(name)
}

/// What to tell people of it.
pub(super) fn warning(times: Option<Span>, given: Precision) -> Option<String> {
    let (name, (first, last)) = suspect(times, given).zip(times)?;
    let (first, last) = (format_time(first), format_time(last));
    Some(format!(
        "warning: all times lie between {first} and {last}; did you mean --precision {name}?"
    ))
}

/// The warning for a table whose times all lie in 1970, in whichever unit: its numbers are most likely no times.
pub(super) fn warning_of_1970(times: Option<Span>) -> Option<&'static str> {
    times.filter(|(first, last)| -YEAR < *first && *last < YEAR).map(|_| {
        "warning: all times lie within a year of 1970-01-01; if the column has durations or \
         counts, --time names another one, and --time-format says how it is written"
    })
}

#[cfg(test)]
mod tests {
    use quorate_protocol::line::parse_into;

    use super::*;

    fn told(text: &str, precision: Precision) -> Option<&'static str> {
        let options = Options { precision, default_time: 1_790_000_000_000_000_007 };
        let mut batch = Batch::new();
        assert!(parse_into(&mut batch, text.as_bytes(), options).errors.is_empty());
        suspect(span(&batch, options), precision)
    }

    #[test]
    fn a_wrong_unit_is_noticed_only_where_all_times_show_it() {
        use Precision::{Milliseconds, Nanoseconds, Seconds};
        for (text, given, expected) in [
            ("m v=1 1533441720\nm v=2 1533441780", Nanoseconds, Some("s")),
            ("m v=1 1533441720000", Nanoseconds, Some("ms")),
            ("m v=1 1533441720000000\nm v=1", Nanoseconds, Some("us")),
            ("m v=1 1533441720", Milliseconds, Some("s")),
            ("m v=1 1533441720000000000", Nanoseconds, None),
            ("m v=1 1533441720", Seconds, None),
            ("m v=1 1533441720\nm v=2 1533441720000000000", Nanoseconds, None),
            ("m v=1 0\nm v=2 1533441720", Nanoseconds, None),
            ("m v=1 5\nm v=1 5000", Nanoseconds, None),
            ("m v=1", Nanoseconds, None),
        ] {
            assert_eq!(told(text, given), expected, "{text}");
        }
        let warning = warning(Some((1_533_441_720, 1_533_441_780)), Nanoseconds).unwrap();
        assert!(warning.contains("1970-01-01") && warning.contains("--precision s?"), "{warning}");
    }

    #[test]
    fn a_table_with_all_its_times_in_1970_gets_a_warning() {
        assert!(warning_of_1970(Some((-35, 47))).is_some());
        assert_eq!((warning_of_1970(Some((35, YEAR))), warning_of_1970(None)), (None, None));
    }
}
