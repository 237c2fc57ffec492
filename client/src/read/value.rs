//! Converts the values of fields into Rust types.
//!
//! Invariant: a conversion either keeps the value or fails. Only the conversions into floats may
//! round.

use std::{
    net::{IpAddr, Ipv4Addr, Ipv6Addr},
    time::Duration,
};

use bytes::Bytes;
use quorate_protocol::point::{Value, ValueRef};

/// A type that the value of a field can be read as.
///
/// | type | reads |
/// |---|---|
/// | `f64`, `f32` | any number, rounded to the nearest float |
/// | `i8` to `i64`, `u8` to `u64`, `usize` | a signed or unsigned integer that fits |
/// | `bool` | a boolean |
/// | `String` | a string that is UTF-8 |
/// | `Vec<u8>`, `Bytes` | any string |
/// | `Duration` | an integer of nanoseconds that is not negative |
/// | `IpAddr`, `Ipv4Addr`, `Ipv6Addr` | a string that is such an address |
/// | [`Value`] | any value |
///
/// ```
/// use quorate_client::read::{FromValue, ValueRef};
///
/// struct Celsius(f64);
///
/// impl FromValue for Celsius {
///     const EXPECTED: &str = "a temperature";
///
///     fn from_value(value: ValueRef<'_>) -> Option<Self> {
///         value.as_f64().map(Self)
///     }
/// }
/// ```
#[diagnostic::on_unimplemented(
    message = "a field cannot be read as `{Self}`",
    note = "use a number, `bool`, `String`, `Duration` or `IpAddr`, implement `quorate_client::read::FromValue`, or add `#[point(skip)]`"
)]
pub trait FromValue: Sized {
    /// Describes the values that the type accepts. An error message ends with "expected" and this
    /// text.
    const EXPECTED: &'static str;

    /// Converts a value. Returns `None` if it has another type or is out of range.
    fn from_value(value: ValueRef<'_>) -> Option<Self>;
}

macro_rules! from_value {
    ($($type:ty, $expected:expr, |$value:ident| $convert:expr;)*) => {$(
        impl FromValue for $type {
            const EXPECTED: &'static str = $expected;

            fn from_value($value: ValueRef<'_>) -> Option<Self> {
                $convert
            }
        }
    )*};
}

from_value! {
    f64, "a number", |value| value.as_f64();
    f32, "a number that fits f32", |value| Some(value.as_f64()? as Self).filter(|number| number.is_finite());
    i64, "an integer that fits i64", |value| value.as_i64();
    i32, "an integer that fits i32", |value| value.as_i64()?.try_into().ok();
    i16, "an integer that fits i16", |value| value.as_i64()?.try_into().ok();
    i8, "an integer that fits i8", |value| value.as_i64()?.try_into().ok();
    u64, "an integer that fits u64", |value| value.as_u64();
    u32, "an integer that fits u32", |value| value.as_u64()?.try_into().ok();
    u16, "an integer that fits u16", |value| value.as_u64()?.try_into().ok();
    u8, "an integer that fits u8", |value| value.as_u64()?.try_into().ok();
    usize, "an integer that fits usize", |value| value.as_u64()?.try_into().ok();
    bool, "a boolean", |value| value.as_bool();
    String, "a string in UTF-8", |value| value.as_str().map(str::to_owned);
    Vec<u8>, "a string", |value| bytes(value).map(<[u8]>::to_vec);
    Bytes, "a string", |value| bytes(value).map(Self::copy_from_slice);
    Duration, "a duration: a non-negative integer of nanoseconds", |value| value.as_u64().map(Self::from_nanos);
    IpAddr, "a string with an IP address", |value| value.as_str()?.parse().ok();
    Ipv4Addr, "a string with an IPv4 address", |value| value.as_str()?.parse().ok();
    Ipv6Addr, "a string with an IPv6 address", |value| value.as_str()?.parse().ok();
    Value, "any value", |value| Some(value.to_value());
}

const fn bytes(value: ValueRef<'_>) -> Option<&[u8]> {
    if let ValueRef::String(bytes) = value { Some(bytes) } else { None }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_conversion_keeps_the_value_or_fails() {
        assert_eq!(u8::from_value(ValueRef::Integer(255)), Some(255));
        assert_eq!(u8::from_value(ValueRef::Integer(256)), None);
        assert_eq!(u64::from_value(ValueRef::Integer(-1)), None);
        assert_eq!(i64::from_value(ValueRef::Unsigned(u64::MAX)), None);
        assert_eq!(i64::from_value(ValueRef::Float(1.0)), None);
        assert_eq!(f64::from_value(ValueRef::Integer(3)), Some(3.0));
        assert_eq!(f32::from_value(ValueRef::Float(1e300)), None);
        assert_eq!(Duration::from_value(ValueRef::Integer(-1)), None);
        assert_eq!(String::from_value(ValueRef::String(b"\xff")), None);
        assert_eq!(Vec::<u8>::from_value(ValueRef::String(b"\xff")), Some(vec![0xff]));
        assert_eq!(Ipv4Addr::from_value(ValueRef::String(b"::1")), None);
    }
}
