//! The value of a field: a float, a signed or unsigned integer, a boolean or a string.
//!
//! Invariant: two values are equal if their bits are, so that all replicas agree on which values
//! are equal. No conversion rounds or truncates a value, except [`Value::as_f64`].

use std::{
    borrow::Cow,
    cmp::Ordering,
    fmt,
    net::{IpAddr, Ipv4Addr, Ipv6Addr},
    time::Duration,
};

use bytes::Bytes;

use super::text::is_plain;
use crate::schema::FieldType;

/// A field's value.
#[derive(Clone, Debug)]
pub enum Value {
    /// A finite IEEE 754 double.
    Float(f64),
    /// A signed integer.
    Integer(i64),
    /// An unsigned integer.
    Unsigned(u64),
    /// `true` or `false`.
    Boolean(bool),
    /// Bytes, usually UTF-8.
    String(Bytes),
}

/// A borrowed [`Value`].
#[derive(Clone, Copy, Debug)]
pub enum ValueRef<'a> {
    /// A finite IEEE 754 double.
    Float(f64),
    /// A signed integer.
    Integer(i64),
    /// An unsigned integer.
    Unsigned(u64),
    /// `true` or `false`.
    Boolean(bool),
    /// Bytes, usually UTF-8.
    String(&'a [u8]),
}

impl Value {
    /// The type of the value.
    #[must_use]
    pub fn field_type(&self) -> FieldType {
        self.as_ref().field_type()
    }

    /// The same value, borrowed.
    #[must_use]
    pub fn as_ref(&self) -> ValueRef<'_> {
        match self {
            Self::Float(value) => ValueRef::Float(*value),
            Self::Integer(value) => ValueRef::Integer(*value),
            Self::Unsigned(value) => ValueRef::Unsigned(*value),
            Self::Boolean(value) => ValueRef::Boolean(*value),
            Self::String(value) => ValueRef::String(value),
        }
    }

    /// The nearest double of a number. Returns `None` for booleans and strings.
    #[must_use]
    pub fn as_f64(&self) -> Option<f64> {
        self.as_ref().as_f64()
    }

    /// The value as an `i64`, if it is a signed or unsigned integer that fits.
    #[must_use]
    pub fn as_i64(&self) -> Option<i64> {
        self.as_ref().as_i64()
    }

    /// The value as a `u64`, if it is a signed or unsigned integer that fits.
    #[must_use]
    pub fn as_u64(&self) -> Option<u64> {
        self.as_ref().as_u64()
    }

    /// The value, if it is a boolean.
    #[must_use]
    pub fn as_bool(&self) -> Option<bool> {
        self.as_ref().as_bool()
    }

    /// The value, if it is a string of valid UTF-8.
    #[must_use]
    pub fn as_str(&self) -> Option<&str> {
        self.as_ref().as_str()
    }

    /// Turns an unsigned integer into a signed one, for a field that has signed integers. An
    /// integer above `i64::MAX` stays unsigned, so such a field refuses it. Other values stay as
    /// they are.
    #[must_use]
    pub fn signed(self) -> Self {
        self.as_i64().map_or(self, Self::Integer)
    }

    /// See [`ValueRef::canonical_cmp`].
    #[doc(hidden)]
    #[must_use]
    pub fn canonical_cmp(&self, other: &Self) -> Ordering {
        self.as_ref().canonical_cmp(other.as_ref())
    }
}

impl<'a> ValueRef<'a> {
    /// The type of the value.
    #[must_use]
    pub const fn field_type(self) -> FieldType {
        match self {
            Self::Float(_) => FieldType::Float,
            Self::Integer(_) => FieldType::Integer,
            Self::Unsigned(_) => FieldType::Unsigned,
            Self::Boolean(_) => FieldType::Boolean,
            Self::String(_) => FieldType::String,
        }
    }

    /// The order that decides between two conflicting values with the same version. It compares a
    /// number's big-endian bytes, or a string's bytes, as unsigned bytes. It is not a numeric
    /// order: negative integers come after positive ones. Values of different types, which one
    /// field never has, order by type.
    #[doc(hidden)]
    #[must_use]
    pub fn canonical_cmp(self, other: ValueRef<'_>) -> Ordering {
        match (self, other) {
            (Self::String(a), ValueRef::String(b)) => a.cmp(b),
            (a, b) => (a.field_type(), a.bits()).cmp(&(b.field_type(), b.bits())),
        }
    }

    /// The nearest double of a number. Returns `None` for booleans and strings.
    #[must_use]
    pub const fn as_f64(self) -> Option<f64> {
        match self {
            Self::Float(value) => Some(value),
            Self::Integer(value) => Some(value as f64),
            Self::Unsigned(value) => Some(value as f64),
            Self::Boolean(_) | Self::String(_) => None,
        }
    }

    /// The value as an `i64`, if it is a signed or unsigned integer that fits.
    #[must_use]
    pub fn as_i64(self) -> Option<i64> {
        match self {
            Self::Integer(value) => Some(value),
            Self::Unsigned(value) => i64::try_from(value).ok(),
            Self::Float(_) | Self::Boolean(_) | Self::String(_) => None,
        }
    }

    /// The value as a `u64`, if it is a signed or unsigned integer that fits.
    #[must_use]
    pub fn as_u64(self) -> Option<u64> {
        match self {
            Self::Integer(value) => u64::try_from(value).ok(),
            Self::Unsigned(value) => Some(value),
            Self::Float(_) | Self::Boolean(_) | Self::String(_) => None,
        }
    }

    /// Converts a value from line protocol to the field type `kind`. Returns `None` for a type
    /// conflict.
    ///
    /// Only integers change their type, and only if the result is exactly equal. A float never
    /// becomes an integer. Otherwise an integer field would accept `2.0` but refuse `2.5`, which
    /// would bias the data.
    #[doc(hidden)]
    #[must_use]
    #[inline]
    pub fn convert_to(self, kind: FieldType) -> Option<Self> {
        let magnitude = match self {
            Self::Integer(value) => value.unsigned_abs(),
            Self::Unsigned(value) => value,
            _ => return (self.field_type() == kind).then_some(self),
        };
        match kind {
            FieldType::Float => {
                let zeros = magnitude.leading_zeros() + magnitude.trailing_zeros();
                let is_exact = zeros + f64::MANTISSA_DIGITS >= u64::BITS;
                self.as_f64().filter(|_| is_exact).map(Self::Float)
            }
            FieldType::Integer => self.as_i64().map(Self::Integer),
            FieldType::Unsigned => self.as_u64().map(Self::Unsigned),
            FieldType::Boolean | FieldType::String => None,
        }
    }

    /// The value, if it is a boolean.
    #[must_use]
    pub const fn as_bool(self) -> Option<bool> {
        if let Self::Boolean(value) = self { Some(value) } else { None }
    }

    /// The value, if it is a string of valid UTF-8.
    #[must_use]
    pub fn as_str(self) -> Option<&'a str> {
        if let Self::String(value) = self { str::from_utf8(value).ok() } else { None }
    }

    /// An owned copy.
    #[must_use]
    pub fn to_value(self) -> Value {
        match self {
            Self::Float(value) => Value::Float(value),
            Self::Integer(value) => Value::Integer(value),
            Self::Unsigned(value) => Value::Unsigned(value),
            Self::Boolean(value) => Value::Boolean(value),
            Self::String(value) => Value::String(Bytes::copy_from_slice(value)),
        }
    }

    /// The bits as a number that orders as the big-endian bytes do; 0 for strings.
    fn bits(self) -> u64 {
        match self {
            Self::Float(value) => value.to_bits(),
            Self::Integer(value) => value.cast_unsigned(),
            Self::Unsigned(value) => value,
            Self::Boolean(value) => u64::from(value),
            Self::String(_) => 0,
        }
    }
}

/// Values are equal if their bits are, so `-0.0 != 0.0`. Replicas compare values this way.
impl PartialEq for ValueRef<'_> {
    fn eq(&self, other: &Self) -> bool {
        self.canonical_cmp(*other).is_eq()
    }
}

impl Eq for ValueRef<'_> {}

impl PartialEq for Value {
    fn eq(&self, other: &Self) -> bool {
        self.as_ref() == other.as_ref()
    }
}

impl Eq for Value {}

/// Formats the value for people. A string has no quotes, and invalid UTF-8 in it is replaced. Width
/// and precision apply to the number or text.
impl fmt::Display for ValueRef<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Float(value) if f.precision().is_some() || is_plain(*value) => value.fmt(f),
            Self::Float(value) => fmt::LowerExp::fmt(value, f),
            Self::Integer(value) => value.fmt(f),
            Self::Unsigned(value) => value.fmt(f),
            Self::Boolean(value) => value.fmt(f),
            Self::String(value) => f.pad(&String::from_utf8_lossy(value)),
        }
    }
}

impl fmt::Display for Value {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.as_ref().fmt(f)
    }
}

macro_rules! value_from {
    ($($from:ty => $variant:ident),* $(,)?) => {$(
        impl From<$from> for Value {
            fn from(value: $from) -> Self {
                Self::$variant(value.into())
            }
        }
    )*};
}

value_from! {
    f64 => Float, f32 => Float,
    i64 => Integer, i32 => Integer, i16 => Integer, i8 => Integer,
    u64 => Unsigned, u32 => Unsigned, u16 => Unsigned, u8 => Unsigned,
    bool => Boolean,
    Bytes => String, String => String, Vec<u8> => String,
}

impl From<usize> for Value {
    fn from(value: usize) -> Self {
        // The cast is lossless, because `usize` has at most 64 bits.
        Self::Unsigned(value as u64)
    }
}

/// A duration becomes an integer of nanoseconds. One of more than 292 years becomes `i64::MAX`.
impl From<Duration> for Value {
    fn from(value: Duration) -> Self {
        Self::Integer(i64::try_from(value.as_nanos()).unwrap_or(i64::MAX))
    }
}

macro_rules! value_from_address {
    ($($from:ty),*) => {$(
        /// An address becomes a string.
        impl From<$from> for Value {
            fn from(value: $from) -> Self {
                value.to_string().into()
            }
        }
    )*};
}

value_from_address!(IpAddr, Ipv4Addr, Ipv6Addr);

impl From<&str> for Value {
    fn from(value: &str) -> Self {
        Self::String(Bytes::copy_from_slice(value.as_bytes()))
    }
}

impl From<&String> for Value {
    fn from(value: &String) -> Self {
        value.as_str().into()
    }
}

impl From<Cow<'_, str>> for Value {
    fn from(value: Cow<'_, str>) -> Self {
        value.into_owned().into()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_print_as_people_write_them() {
        let text = |value: Value| value.to_string();
        assert_eq!(text(12.5.into()), "12.5");
        assert_eq!(text(1e300.into()), "1e300");
        assert_eq!(text((-3_i64).into()), "-3");
        assert_eq!(text(7_u8.into()), "7");
        assert_eq!(text(true.into()), "true");
        assert_eq!(text("a \"b\"".into()), "a \"b\"");
        assert_eq!(text(vec![b'a', 0xff].into()), "a\u{fffd}");
        assert_eq!(
            format!("{:>7.2}|{:<4}|", Value::from(12.567), Value::from("ab")),
            "  12.57|ab  |"
        );
    }

    #[test]
    fn a_value_is_read_as_what_it_is_or_not_at_all() {
        let minus = Value::from(-1_i64);
        let many = Value::from(u64::MAX);
        assert_eq!((minus.as_f64(), minus.as_i64(), minus.as_u64()), (Some(-1.0), Some(-1), None));
        assert_eq!((many.as_i64(), many.as_u64()), (None, Some(u64::MAX)));
        assert_eq!(many.as_f64(), Some(u64::MAX as f64));
        assert_eq!((Value::from(1.5).as_f64(), Value::from(1.5).as_i64()), (Some(1.5), None));
        assert_eq!((Value::from(true).as_bool(), Value::from(true).as_f64()), (Some(true), None));
        assert_eq!((Value::from("a").as_str(), Value::from("1").as_f64()), (Some("a"), None));
        assert_eq!(Value::from(vec![0xff]).as_str(), None);
    }

    #[test]
    fn text_may_be_borrowed_for_as_long_as_it_likes() {
        let owned = String::from("a");
        let borrowed: &str = &owned;
        let cow: Cow<'_, str> = borrowed.into();
        let all = [Value::from(borrowed), (&owned).into(), cow.into(), owned.clone().into()];
        drop(owned);
        assert!(all.iter().all(|value| value.as_str() == Some("a")));
    }
}
