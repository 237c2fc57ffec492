//! Converts the value of an OTLP gauge or sum to the type of the field that stores it.
//!
//! One metric may have integers and doubles, but a field has one type. New fields are floats, and a
//! field that exists keeps its type. Invariant: a number is stored exactly or refused; it is never
//! rounded.

use quorate_client::{read::FieldType, write::Value};

/// A number that its field cannot hold.
#[derive(Debug, PartialEq, thiserror::Error)]
pub(super) enum InexactNumber {
    #[error(
        "a float cannot hold the integer {0} exactly; send it as a double, or in a larger unit"
    )]
    Integer(i64),
    #[error("its field exists as {kind} and cannot hold {0}; send the metric under another name", kind = .1.name())]
    Field(f64, FieldType),
}

/// Converts a finite number to the type of its field. `field` is `None` for a new field.
pub(super) fn fit(number: &Value, field: Option<FieldType>) -> Result<Value, InexactNumber> {
    let (float, whole) = match *number {
        Value::Integer(integer) => (integer as f64, Some(i128::from(integer))),
        // The cast saturates far outside the range of either kind of integer field.
        Value::Float(float) => (float, (float.fract() == 0.0).then_some(float as i128)),
        _ => return Ok(number.clone()),
    };
    match (field, number) {
        (Some(kind @ FieldType::Integer), _) => {
            let fitted = whole.and_then(|whole| whole.try_into().ok());
            fitted.map(Value::Integer).ok_or(InexactNumber::Field(float, kind))
        }
        (Some(kind @ FieldType::Unsigned), _) => {
            let fitted = whole.and_then(|whole| whole.try_into().ok());
            fitted.map(Value::Unsigned).ok_or(InexactNumber::Field(float, kind))
        }
        (_, Value::Integer(integer)) if whole != Some(float as i128) => {
            Err(InexactNumber::Integer(*integer))
        }
        _ => Ok(Value::Float(float)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use FieldType::{Float, Integer, Unsigned};

    #[test]
    fn a_number_takes_the_type_of_its_field_if_it_stays_the_same() {
        let odd = (1 << 53) + 1;
        let two_63 = 9_223_372_036_854_775_808.0;
        let cases = [
            (Value::Integer(7), None, Ok(Value::Float(7.0))),
            (Value::Float(0.5), None, Ok(Value::Float(0.5))),
            (Value::Integer(1 << 60), Some(Float), Ok(Value::Float(2_f64.powi(60)))),
            (Value::Integer(odd), None, Err(InexactNumber::Integer(odd))),
            (Value::Integer(i64::MAX), Some(Float), Err(InexactNumber::Integer(i64::MAX))),
            (Value::Integer(odd), Some(Integer), Ok(Value::Integer(odd))),
            (Value::Float(-3.0), Some(Integer), Ok(Value::Integer(-3))),
            (Value::Float(0.5), Some(Integer), Err(InexactNumber::Field(0.5, Integer))),
            (Value::Float(two_63), Some(Integer), Err(InexactNumber::Field(two_63, Integer))),
            (Value::Float(two_63), Some(Unsigned), Ok(Value::Unsigned(1 << 63))),
            (Value::Integer(-1), Some(Unsigned), Err(InexactNumber::Field(-1.0, Unsigned))),
        ];
        for (number, field, expected) in cases {
            assert_eq!(fit(&number, field), expected, "{number:?} for {field:?}");
        }
    }
}
