//! Scales a value, and gives it another type.
//!
//! Invariant: integers are computed exactly, and never wrap or saturate. Nothing is rounded to an integer, and no integer
//! loses digits, unless the user has allowed that.

use std::str::FromStr;

use quorate_protocol::{point::Value, schema::FieldType};
use serde::{Deserialize, Serialize};

/// A factor, as a fraction in lowest terms. Dividing 9 by 1,000 gives 0.009, which multiplying it by 0.001 does not.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Scale {
    numerator: i64,
    denominator: i64,
}

impl FromStr for Scale {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let read = || {
            let (above, below) = text.split_once('/').unwrap_or((text, "1"));
            let ((a, b), (c, d)) = (decimal(above)?, decimal(below)?);
            let (above, below) = (a.checked_mul(d)?, b.checked_mul(c).filter(|it| *it > 0)?);
            let (mut common, mut rest) = (below, above.checked_abs().filter(|it| *it > 0)?);
            while rest > 0 {
                (common, rest) = (rest, common % rest);
            }
            let [above, below] = [above, below].map(|it| i64::try_from(it / common).ok());
            Some(Self { numerator: above?, denominator: below? })
        };
        read().ok_or(
            "give a factor other than 0 with at most 18 digits, such as 0.001, -1, 1e6 or 1/3600",
        )
    }
}

/// Reads a decimal number as a numerator and a denominator.
fn decimal(text: &str) -> Option<(i128, i128)> {
    let (digits, exponent) = text.split_once(['e', 'E']).unwrap_or((text, "0"));
    let (whole, fraction) = digits.split_once('.').unwrap_or((digits, ""));
    let digits: i128 =
        [whole, fraction].concat().parse().ok().filter(|_| !fraction.starts_with(['+', '-']))?;
    let exponent = exponent.parse::<i32>().ok()?.checked_sub(fraction.len().try_into().ok()?)?;
    let power = 10_i128.checked_pow(exponent.unsigned_abs())?;
    Some(if exponent < 0 { (digits, power) } else { (digits.checked_mul(power)?, 1) })
}

/// Why a value has no conversion.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Unfit {
    /// It would have one if it were rounded.
    Inexact,
    Invalid,
}

enum Number {
    /// A numerator and a positive denominator.
    Exact(i128, i128),
    Float(f64),
}

impl Number {
    fn of(value: &Value, kind: FieldType) -> Option<Self> {
        Some(match value {
            Value::Float(it) => Self::Float(*it),
            Value::Integer(it) => Self::Exact((*it).into(), 1),
            Value::Unsigned(it) => Self::Exact((*it).into(), 1),
            Value::Boolean(it) => Self::Exact((*it).into(), 1),
            Value::String(_) => match value.as_str()?.trim() {
                text if text.eq_ignore_ascii_case("true") => Self::Exact(1, 1),
                text if text.eq_ignore_ascii_case("false") => Self::Exact(0, 1),
                text if kind == FieldType::Float => match text.parse() {
                    Ok(whole) => Self::Exact(whole, 1),
                    Err(_) => Self::Float(text.parse().ok()?),
                },
                text => decimal(text).map(|(above, below)| Self::Exact(above, below))?,
            },
        })
    }

    fn times(self, Scale { numerator, denominator }: Scale) -> Option<Self> {
        Some(match self {
            Self::Exact(above, below) => Self::Exact(
                above.checked_mul(numerator.into())?,
                below.checked_mul(denominator.into())?,
            ),
            Self::Float(it) => Self::Float(it * numerator as f64 / denominator as f64),
        })
    }

    /// The nearest integer, with halves away from zero, and whether it is equal.
    fn rounded(&self) -> (i128, bool) {
        match *self {
            Self::Exact(above, below) => {
                let rest = (above % below).abs();
                (above / below + if rest >= below - rest { above.signum() } else { 0 }, rest == 0)
            }
            // The cast saturates far outside the range of any field.
            Self::Float(it) => (it.round() as i128, it.fract() == 0.0),
        }
    }
}

/// Multiplies a value by `scale`, and gives the product the type `kind`.
pub(super) fn convert(
    value: &Value,
    scale: Option<Scale>,
    kind: FieldType,
    rounds: bool,
) -> Result<Value, Unfit> {
    match (scale, kind) {
        (None, _) if value.field_type() == kind => return Ok(value.clone()),
        (None, FieldType::String) => return Ok(value.to_string().into()),
        _ => {}
    }
    let mut number = Number::of(value, kind).ok_or(Unfit::Invalid)?;
    if let Some(scale) = scale {
        number = number.times(scale).ok_or(Unfit::Invalid)?;
    }
    let (new, is_exact) = match (kind, number) {
        (FieldType::Float, Number::Float(it)) => (it.is_finite().then_some(Value::Float(it)), true),
        (FieldType::Float, Number::Exact(above, below)) => {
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
    let new = new.ok_or(Unfit::Invalid)?;
    if is_exact || rounds { Ok(new) } else { Err(Unfit::Inexact) }
}
