//! Turns the text of a cell into a value.
//!
//! Invariant: a text becomes a value of the type that its field has, or is refused. It is never cut
//! or rounded to fit.

use quorate_protocol::{point::Value, schema::FieldType};

use super::number::{DecimalMark, MAX_EXACT_FLOAT, ParsedNumber, normalised, number, whole};

/// The type of a cell whose column has no known type.
pub(super) fn type_of(text: &str, marks: DecimalMark) -> FieldType {
    match number(text, marks) {
        ParsedNumber::Is(_) | ParsedNumber::Missing => FieldType::Float,
        _ if is_boolean(text) => FieldType::Boolean,
        ParsedNumber::Ambiguous | ParsedNumber::Not => FieldType::String,
    }
}

pub(super) fn is_boolean(text: &str) -> bool {
    ["true", "false"].iter().any(|word| text.eq_ignore_ascii_case(word))
}

/// Normalises a cell by the format in an annotation. The format of a boolean is
/// `TRUE,...:FALSE,...`, where an empty list stands for all other words. The format of a number is
/// its decimal mark, then the characters to remove.
pub(super) fn by_format(text: &str, kind: FieldType, format: &str) -> String {
    if let Some((yes, no)) = format.split_once(':').filter(|_| kind == FieldType::Boolean) {
        let has = |words: &str| words.split(',').any(|word| word == text);
        let belongs_to =
            |words: &str, opposite: &str| has(words) || (words.is_empty() && !has(opposite));
        return match (belongs_to(yes, no), belongs_to(no, yes)) {
            (true, false) => "true".to_owned(),
            (false, true) => "false".to_owned(),
            _ => text.to_owned(),
        };
    }

    let mut characters = format.chars();
    let mark = characters.next();
    let to_remove = characters.as_str();
    let kept = text.chars().filter(|c| Some(*c) == mark || !to_remove.contains(*c));
    kept.map(|c| if Some(c) == mark { '.' } else { c }).collect()
}

/// Reads a text as a value of this type; none if the text stands for a missing value.
///
/// # Errors
/// Says why the text is refused, in words that follow it in a sentence: "is not a valid ...".
pub(super) fn value(
    text: &str,
    kind: FieldType,
    marks: DecimalMark,
) -> Result<Option<Value>, String> {
    let wrong = || Err(format!("is not a valid {}", kind.name()));
    if kind == FieldType::String {
        return Ok(Some(Value::from(text)));
    }
    let number = number(text, marks);
    if number == ParsedNumber::Missing {
        return Ok(None);
    }
    let value = match (kind, number) {
        (FieldType::Boolean, _) => boolean(text).map(Value::Boolean),
        (_, ParsedNumber::Ambiguous) => {
            return Err(ambiguity([text].into_iter(), marks.is_given).to_owned());
        }
        (FieldType::Float, ParsedNumber::Is(value)) => Some(Value::Float(value)),
        (FieldType::Integer, ParsedNumber::Is(value)) => {
            integer(text, value, marks).map(Value::Integer)
        }
        (FieldType::Unsigned, ParsedNumber::Is(value)) => {
            integer(text, value, marks).map(Value::Unsigned)
        }
        _ => None,
    };
    value.map_or_else(wrong, |value| Ok(Some(value)))
}

/// Explains why a number is ambiguous, in words that follow the number in a sentence. The advice
/// names only the decimal marks that read all numbers among `cells`.
pub(super) fn ambiguity<'t>(cells: impl Iterator<Item = &'t str>, is_given: bool) -> &'static str {
    if is_given {
        return "has a separator that does not match --decimal, and does not separate thousands";
    }

    let mut point_fits = true;
    let mut comma_fits = true;
    for text in cells {
        let reads = |comma| {
            matches!(number(text, DecimalMark { comma, is_given: true }), ParsedNumber::Is(_))
        };
        point_fits &= reads(false) || !reads(true);
        comma_fits &= reads(true) || !reads(false);
    }

    match (point_fits, comma_fits) {
        (true, true) => {
            "may be read in two ways; --decimal ',' or --decimal '.' says which mark comes before \
             the decimals"
        }
        (true, false) => "seems to need a decimal point; --decimal '.' sets it for all numbers",
        (false, true) => "seems to need a decimal comma; --decimal ',' sets it for all numbers",
        (false, false) => {
            "cannot be read, because some numbers have a decimal point and others a decimal comma"
        }
    }
}

/// Reads a whole number, even if it is written as a float. Some programs write an integer column as
/// floats if it has missing values.
fn integer<T: TryFrom<i128>>(text: &str, value: f64, marks: DecimalMark) -> Option<T> {
    let exact: i128 = if value.abs() < MAX_EXACT_FLOAT {
        (value.fract() == 0.0).then_some(value as i128)?
    } else {
        text.parse().ok().or_else(|| whole(&normalised(text, marks))?.parse().ok())?
    };
    exact.try_into().ok()
}

/// Reads a cell of a boolean column: `true` and `false` in any case, their first letters, 1 and 0.
fn boolean(text: &str) -> Option<bool> {
    match text.to_ascii_lowercase().as_str() {
        "true" | "t" | "1" => Some(true),
        "false" | "f" | "0" => Some(false),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_text_fits_its_type_or_is_refused() {
        use FieldType::{Boolean, Float, Integer, String, Unsigned};
        for (text, kind, expected) in [
            ("20.5", Float, Some(Value::Float(20.5))),
            ("20", Float, Some(Value::Float(20.0))),
            ("NaN", Float, None),
            ("20", Integer, Some(Value::Integer(20))),
            ("20.0", Integer, Some(Value::Integer(20))),
            ("9223372036854775807", Integer, Some(Value::Integer(i64::MAX))),
            ("18446744073709551615", Unsigned, Some(Value::Unsigned(u64::MAX))),
            ("9007199254740993.0", Integer, Some(Value::Integer(9_007_199_254_740_993))),
            ("9,007,199,254,740,993", Unsigned, Some(Value::Unsigned(9_007_199_254_740_993))),
            ("TRUE", Boolean, Some(Value::Boolean(true))),
            ("0", Boolean, Some(Value::Boolean(false))),
            ("null", Boolean, None),
            ("00042", String, Some(Value::from("00042"))),
        ] {
            assert_eq!(value(text, kind, DecimalMark::default()), Ok(expected), "{text}");
        }
        for (text, kind) in [
            ("about 5", Float),
            ("20.5", Integer),
            ("-1", Unsigned),
            ("maybe", Boolean),
            ("1,234", Float),
        ] {
            assert!(value(text, kind, DecimalMark::default()).is_err(), "{text}");
        }
    }
}
