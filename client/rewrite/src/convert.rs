//! Scales a value, and converts it to another type.
//!
//! Invariant: integers are computed exactly, and never wrap or saturate. Nothing is rounded to an
//! integer, and no integer loses digits, unless the user has allowed that.

use std::str::FromStr;

use quorate_protocol::{point::Value, schema::FieldType};
use serde::{Deserialize, Serialize};

/// A factor, as a fraction in lowest terms. Dividing 9 by 1,000 gives 0.009, which multiplying it
/// by 0.001 does not.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Scale {
    numerator: i64,
    denominator: i64,
}

impl Scale {
    pub(super) const fn is_negative(self) -> bool {
        self.numerator < 0
    }
}

impl FromStr for Scale {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let read = || {
            let (above, below) = text.split_once('/').unwrap_or((text, "1"));
            let above = Fraction::of_decimal(above)?;
            let below = Fraction::of_decimal(below)?;
            let numerator = above.numerator.checked_mul(below.denominator)?;
            let denominator = above.denominator.checked_mul(below.numerator)?;
            if numerator == 0 || denominator <= 0 {
                return None;
            }
            let common = greatest_common_divisor(numerator.checked_abs()?, denominator);
            Some(Self {
                numerator: (numerator / common).try_into().ok()?,
                denominator: (denominator / common).try_into().ok()?,
            })
        };
        read().ok_or(
            "give a factor other than 0 with at most 18 digits, such as 0.001, -1, 1e6 or 1/3600",
        )
    }
}

const fn greatest_common_divisor(one: i128, other: i128) -> i128 {
    if other == 0 { one } else { greatest_common_divisor(other, one % other) }
}

/// An exact number. Its denominator is positive.
#[derive(Clone, Copy)]
struct Fraction {
    numerator: i128,
    denominator: i128,
}

impl Fraction {
    const fn whole(numerator: i128) -> Self {
        Self { numerator, denominator: 1 }
    }

    /// Parses a decimal number such as `-1.5e3` exactly. Returns `None` if it is malformed or does
    /// not fit.
    fn of_decimal(text: &str) -> Option<Self> {
        let (digits, exponent) = text.split_once(['e', 'E']).unwrap_or((text, "0"));
        let (whole, fraction) = digits.split_once('.').unwrap_or((digits, ""));
        let digits: i128 = [whole, fraction]
            .concat()
            .parse()
            .ok()
            .filter(|_| !fraction.starts_with(['+', '-']))?;
        let exponent =
            exponent.parse::<i32>().ok()?.checked_sub(fraction.len().try_into().ok()?)?;
        let power = 10_i128.checked_pow(exponent.unsigned_abs())?;
        if exponent < 0 {
            return Some(Self { numerator: digits, denominator: power });
        }
        digits.checked_mul(power).map(Self::whole)
    }
}

/// The reason why a value cannot be converted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ConversionError {
    /// The value could be converted if it were rounded.
    Inexact,
    Invalid,
}

/// A value during a conversion. It stays an exact fraction unless it is read as a float.
enum ConversionNumber {
    Exact(Fraction),
    Float(f64),
}

impl ConversionNumber {
    /// Reads a value as a number, for a conversion to the type `kind`. Booleans count as 0 and 1,
    /// and strings are parsed.
    fn of(value: &Value, kind: FieldType) -> Option<Self> {
        let whole = |number: i128| Self::Exact(Fraction::whole(number));
        Some(match value {
            Value::Float(number) => Self::Float(*number),
            Value::Integer(number) => whole((*number).into()),
            Value::Unsigned(number) => whole((*number).into()),
            Value::Boolean(truth) => whole((*truth).into()),
            Value::String(_) => match value.as_str()?.trim() {
                text if text.eq_ignore_ascii_case("true") => whole(1),
                text if text.eq_ignore_ascii_case("false") => whole(0),
                text if kind == FieldType::Float => match text.parse() {
                    Ok(number) => whole(number),
                    Err(_) => Self::Float(text.parse().ok()?),
                },
                text => Self::Exact(Fraction::of_decimal(text)?),
            },
        })
    }

    fn times(self, scale: Scale) -> Option<Self> {
        Some(match self {
            Self::Exact(own) => Self::Exact(Fraction {
                numerator: own.numerator.checked_mul(scale.numerator.into())?,
                denominator: own.denominator.checked_mul(scale.denominator.into())?,
            }),
            Self::Float(own) => {
                Self::Float(own * scale.numerator as f64 / scale.denominator as f64)
            }
        })
    }

    /// Returns the nearest integer, with halves rounded away from zero, and whether no rounding was
    /// needed.
    fn rounded(&self) -> (i128, bool) {
        match *self {
            Self::Exact(Fraction { numerator: above, denominator: below }) => {
                // `rest >= below - rest` tests for half or more, and cannot overflow.
                let rest = (above % below).abs();
                (above / below + if rest >= below - rest { above.signum() } else { 0 }, rest == 0)
            }
            // The cast saturates far outside the range of any field.
            Self::Float(number) => (number.round() as i128, number.fract() == 0.0),
        }
    }
}

/// Whether two values are the same number, apart from their types and from rounding errors. A
/// continuous query that computes a result from scaled values rounds differently than a scaling of
/// the result does.
pub(super) fn is_close(one: &Value, other: &Value) -> bool {
    const ROUNDING_TOLERANCE: f64 = 1e-12;
    let has_float = matches!(one, Value::Float(_)) || matches!(other, Value::Float(_));
    match one.as_f64().zip(other.as_f64()) {
        Some((one, other)) if has_float => {
            (one - other).abs() <= ROUNDING_TOLERANCE * one.abs().max(other.abs())
        }
        Some((first, second)) if one.field_type() != other.field_type() => first == second,
        _ => one == other,
    }
}

/// Multiplies a value by `scale`, and gives the product the type `kind`. With `rounds`, an inexact
/// result is accepted.
pub(super) fn convert(
    value: &Value,
    scale: Option<Scale>,
    kind: FieldType,
    rounds: bool,
) -> Result<Value, ConversionError> {
    match (scale, kind) {
        (None, _) if value.field_type() == kind => return Ok(value.clone()),
        (None, FieldType::String) => return Ok(value.to_string().into()),
        _ => {}
    }

    let mut number = ConversionNumber::of(value, kind).ok_or(ConversionError::Invalid)?;
    if let Some(scale) = scale {
        number = number.times(scale).ok_or(ConversionError::Invalid)?;
    }

    let (new, is_exact) = match (kind, number) {
        (FieldType::Float, ConversionNumber::Float(float)) => {
            (float.is_finite().then_some(Value::Float(float)), true)
        }
        (
            FieldType::Float,
            ConversionNumber::Exact(Fraction { numerator: above, denominator: below }),
        ) => {
            // An integer must survive the conversion. A quotient may be rounded as any float is.
            let float = above as f64 / below as f64;
            (Some(Value::Float(float)), below > 1 || float as i128 == above)
        }
        (_, number) => {
            let (whole, is_exact) = number.rounded();
            let new = match kind {
                FieldType::Integer => whole.try_into().ok().map(Value::Integer),
                FieldType::Unsigned => whole.try_into().ok().map(Value::Unsigned),
                FieldType::Boolean if matches!(whole, 0 | 1) => Some(Value::Boolean(whole == 1)),
                _ => None,
            };
            (new, is_exact)
        }
    };

    let new = new.ok_or(ConversionError::Invalid)?;
    if is_exact || rounds { Ok(new) } else { Err(ConversionError::Inexact) }
}
