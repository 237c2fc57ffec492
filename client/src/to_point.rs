//! Converts an application's types into points.
//!
//! Invariant: a derived point is validated exactly as if it had been built with [`Point::builder`].

use quorate_protocol::point::{Point, PointBuilder, PointError};

/// A type that can be turned into a point. It is usually derived:
///
/// ```
/// use std::time::SystemTime;
///
/// use quorate_client::{Batch, ToPoint};
///
/// #[derive(ToPoint)]
/// #[point(measurement = "http")]            // the default is the struct's name: `http_request`
/// struct HttpRequest {
///     #[point(tag)]
///     method: String,                       // a tag can have any type that implements `Display`
///     #[point(tag, rename = "route")]
///     path: Option<String>,                 // a tag or field that is `None` is left out
///     status: u16,                          // a member without an attribute is a field
///     seconds: f64,
///     #[point(skip)]
///     body: Vec<u8>,
///     #[point(time)]
///     begun: SystemTime,
/// }
///
/// # fn main() -> Result<(), Box<dyn std::error::Error>> {
/// let request = HttpRequest {
///     method: "GET".to_owned(),
///     path: None,
///     status: 200,
///     seconds: 0.012,
///     body: Vec::new(),
///     begun: SystemTime::UNIX_EPOCH,
/// };
/// let mut batch = Batch::new();
/// batch.push(&request.to_point()?);
/// assert_eq!(request.to_point()?.to_line(), b"http,method=GET seconds=0.012,status=200u 0");
/// # Ok(())
/// # }
/// ```
///
/// **Fields** can have any type that converts into a [`Value`](crate::write::Value): numbers,
/// `bool`, strings, `Duration` (stored as an integer of nanoseconds) and `IpAddr` (stored as a
/// string). For a type of your own, implement `From<Mine> for Value`. Unsigned types are stored as
/// unsigned integers. If the field has signed integers, as those of Telegraf and InfluxDB 1.x do,
/// mark the member `#[point(signed)]`; see [`Value::signed`](crate::write::Value::signed).
///
/// **The time** can be a `SystemTime`, any type that converts into it, nanoseconds since the Unix
/// epoch as `i64` or `u64`, or a `Duration` since that epoch. If the struct has no time, a
/// [`Writer`](crate::Writer) uses the time of the call. For a batch, give it one with
/// `value.to_builder().at_time(SystemTime::now())?`.
///
/// [`FromRow`](trait@crate::FromRow) reads such a struct back.
pub trait ToPoint {
    /// The point without its time.
    #[must_use]
    fn to_builder(&self) -> PointBuilder;

    /// The point, if the type has a time.
    ///
    /// # Errors
    /// As [`PointBuilder::at`].
    fn to_point(&self) -> Result<Point, PointError>
    where
        Self: PointTime,
    {
        self.to_builder().at(self.point_time())
    }
}

/// A type that knows the time of its point. `#[derive(ToPoint)]` implements this if a field is
/// marked `#[point(time)]`.
#[diagnostic::on_unimplemented(
    message = "`{Self}` has no time for its point",
    note = "mark a field with `#[point(time)]`, or give it a time: `value.to_builder().at_time(SystemTime::now())`"
)]
pub trait PointTime {
    /// Nanoseconds since the Unix epoch.
    fn point_time(&self) -> i64;
}

/// Marks a [`ToPoint`] type that has no time of its own. A [`Writer`](crate::Writer) gives its
/// points the time of the call. `#[derive(ToPoint)]` implements this if no field is marked
/// `#[point(time)]`.
pub trait Untimed {}

#[cfg(test)]
#[cfg(feature = "derive")]
mod tests {
    use std::{
        borrow::Cow,
        net::IpAddr,
        time::{Duration, SystemTime},
    };

    use super::*;
    use crate::write::Value;

    fn line(point: Result<Point, PointError>) -> String {
        String::from_utf8(point.unwrap().to_line()).unwrap()
    }

    #[derive(Clone, Copy)]
    enum DoorState {
        Open,
    }

    impl From<DoorState> for Value {
        fn from(state: DoorState) -> Self {
            match state {
                DoorState::Open => "open".into(),
            }
        }
    }

    #[derive(crate::ToPoint)]
    struct DoorEvent<'a> {
        #[point(tag)]
        house: &'a str,
        #[point(tag)]
        floor: Option<u8>,
        #[point(field)]
        r#type: Cow<'a, str>,
        state: DoorState,
        #[point(rename = "temp")]
        temperature: Option<f64>,
        #[point(skip)]
        _cache: Vec<u8>,
        #[point(time)]
        at: i64,
    }

    #[test]
    fn a_struct_becomes_a_point_with_its_tags_and_fields() {
        let house = String::from("a b");
        let mut event = DoorEvent {
            house: &house,
            floor: None,
            r#type: "front".into(),
            state: DoorState::Open,
            temperature: None,
            _cache: vec![1],
            at: 7,
        };
        let text = r#"door_event,house=a\ b state="open",type="front" 7"#;
        assert_eq!(line(event.to_point()), text);
        event.floor = Some(2);
        event.temperature = Some(20.5);
        let text = r#"door_event,floor=2,house=a\ b state="open",temp=20.5,type="front" 7"#;
        assert_eq!(line(event.to_point()), text);
    }

    /// Stands for a type of another crate that converts into `SystemTime`.
    #[derive(Clone)]
    struct Stamp(u64);

    impl From<Stamp> for SystemTime {
        fn from(Stamp(seconds): Stamp) -> Self {
            Self::UNIX_EPOCH + Duration::from_secs(seconds)
        }
    }

    #[test]
    fn a_time_comes_from_a_member_or_is_given_later() {
        #[derive(crate::ToPoint)]
        #[point(measurement = "load", crate = "crate")]
        struct Timed {
            one: f32,
            #[point(time)]
            at: Stamp,
        }
        #[derive(crate::ToPoint)]
        struct Load {
            one: usize,
        }
        assert_eq!(line(Timed { one: 0.5, at: Stamp(2) }.to_point()), "load one=0.5 2000000000");
        let at = SystemTime::UNIX_EPOCH + Duration::from_nanos(3);
        assert_eq!(line(Load { one: 1 }.to_builder().at_time(at)), "load one=1u 3");
    }

    #[test]
    fn durations_addresses_and_unsigned_times_are_converted() {
        #[derive(crate::ToPoint)]
        struct Ping {
            #[point(tag)]
            from: IpAddr,
            to: Option<IpAddr>,
            took: Duration,
            #[point(time)]
            at: u64,
        }
        #[derive(crate::ToPoint)]
        struct Tick {
            on: bool,
            #[point(time)]
            at: Duration,
        }
        let from = [10, 0, 0, 1].into();
        let to = "::1".parse().ok();
        let ping = Ping { from, to, took: Duration::from_micros(3), at: 7 };
        assert_eq!(line(ping.to_point()), r#"ping,from=10.0.0.1 to="::1",took=3000i 7"#);
        let too_late = Err(PointError::TimeOutOfRange(i64::MAX));
        assert_eq!(Ping { at: u64::MAX, ..ping }.to_point(), too_late);
        assert_eq!(
            line(Tick { on: true, at: Duration::from_secs(2) }.to_point()),
            "tick on=true 2000000000"
        );
        assert_eq!(Tick { on: true, at: Duration::MAX }.to_point(), too_late);
    }

    #[test]
    fn an_invalid_struct_is_refused_like_an_invalid_point() {
        #[derive(crate::ToPoint)]
        struct Empty {
            #[point(time)]
            at: i64,
            value: Option<bool>,
        }
        assert_eq!(Empty { at: 0, value: None }.to_point(), Err(PointError::NoFields));
        let late = Empty { at: i64::MAX, value: Some(true) }.to_point();
        assert_eq!(late, Err(PointError::TimeOutOfRange(i64::MAX)));
    }
}
