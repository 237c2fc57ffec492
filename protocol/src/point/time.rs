//! Conversions between `SystemTime` and nanoseconds since the Unix epoch.
//!
//! Invariant: a time that does not fit into `i64` nanoseconds becomes `i64::MIN` or `i64::MAX`.
//! Those are invalid for a point, so building one fails. As the bound of a time range, they mean
//! that the range is unbounded.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// Converts a [`SystemTime`], or a type that converts into one, to nanoseconds since the Unix
/// epoch.
///
/// ```
/// use std::time::{Duration, UNIX_EPOCH};
///
/// use quorate_protocol::point::time::{system_time, unix_ns};
///
/// let time = UNIX_EPOCH + Duration::from_millis(1_500);
/// assert_eq!(unix_ns(time), 1_500_000_000);
/// assert_eq!(system_time(1_500_000_000), time);
/// ```
#[must_use]
pub fn unix_ns(time: impl Into<SystemTime>) -> i64 {
    let ns = |distance: Duration| i64::try_from(distance.as_nanos());
    match time.into().duration_since(UNIX_EPOCH) {
        Ok(after) => ns(after).unwrap_or(i64::MAX),
        Err(before) => ns(before.duration()).map_or(i64::MIN, |ns| -ns),
    }
}

/// Converts nanoseconds since the Unix epoch, which may be negative.
#[must_use]
pub fn system_time(ns: i64) -> SystemTime {
    let distance = Duration::from_nanos(ns.unsigned_abs());
    if ns < 0 { UNIX_EPOCH - distance } else { UNIX_EPOCH + distance }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::point::{MAX_TIME, MIN_TIME, Point, PointError};

    #[test]
    fn times_of_points_come_back_and_others_are_refused() {
        for ns in [MIN_TIME, -1, 0, 1, 1_700_000_000_123_456_789, MAX_TIME] {
            assert_eq!(unix_ns(system_time(ns)), ns);
            let point = Point::builder("m").field("f", 1.0).at_time(system_time(ns)).unwrap();
            assert_eq!((point.time(), point.system_time()), (ns, system_time(ns)));
        }
        let age = Duration::from_secs(400 * 365 * 86_400);
        let at = |time: SystemTime| Point::builder("m").field("f", 1.0).at_time(time);
        assert_eq!(at(UNIX_EPOCH + age), Err(PointError::TimeOutOfRange(i64::MAX)));
        assert_eq!(at(UNIX_EPOCH - age), Err(PointError::TimeOutOfRange(i64::MIN)));
    }
}
