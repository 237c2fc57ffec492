//! The values that are bound to a query's parameters. The text refers to them as `$name`, and a
//! request passes them in `params`.
//!
//! Invariant: a value becomes exactly one token, whatever it contains, so it cannot inject syntax
//! into the query.

use std::{
    collections::HashMap,
    fmt,
    time::{Duration, SystemTime},
};

use quorate_protocol::point::time::unix_ns;
use serde_json::{Map, Number, Value};

use super::token::{Keyword, TokenKind};

/// The values of the parameters that a query writes as `$name`. The default has none.
#[derive(Clone, Default)]
pub struct Bound(HashMap<String, (TokenKind, String)>);

/// The value of a parameter. Whatever it contains, it cannot change what its query does.
///
/// | from | becomes |
/// |---|---|
/// | `&str`, `String` | a string, such as the value of a tag |
/// | integers, floats, `bool` | a number or a boolean |
/// | `Duration` | a duration, as in `GROUP BY time($every)` or `now() - $age` |
/// | `SystemTime` | a time, as in `time >= $from` |
/// | [`Self::identifier`] | the name of a measurement, a field or a tag |
/// | [`Self::regex`] | a regular expression |
#[derive(Clone)]
pub struct Parameter(TokenKind, String);

impl Parameter {
    /// The name of a measurement, a field or a tag, without quotes.
    pub fn identifier(name: impl Into<String>) -> Self {
        Self(TokenKind::Name, name.into())
    }

    /// A regular expression in Go's syntax, without slashes around it.
    pub fn regex(pattern: impl Into<String>) -> Self {
        Self(TokenKind::Regex, pattern.into())
    }
}

macro_rules! parameters {
    ($($($type:ty),+ => |$value:ident| $token:expr;)*) => {$($(
        impl From<$type> for Parameter {
            fn from($value: $type) -> Self {
                let (kind, text) = $token;
                Self(kind, text)
            }
        }
    )+)*};
}

parameters! {
    String => |text| (TokenKind::Text, text);
    &str, &String => |text| (TokenKind::Text, text.to_owned());
    i8, i16, i32, i64, u8, u16, u32, u64, usize => |value| (TokenKind::Integer, value.to_string());
    f64 => |value| (TokenKind::Number, value.to_string());
    // This is the value that a point stores for the same `f32`.
    f32 => |value| (TokenKind::Number, f64::from(value).to_string());
    bool => |value| token(Value::Bool(value));
    Duration => |length| (TokenKind::Duration, format!("{}ns", i64::try_from(length.as_nanos()).unwrap_or(i64::MAX)));
    SystemTime => |time| (TokenKind::Integer, unix_ns(time).to_string());
}

/// Shows no value, because one may be a password.
impl fmt::Debug for Parameter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Parameter").finish_non_exhaustive()
    }
}

/// Shows only the names, because a value may be a password.
impl fmt::Debug for Bound {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_set().entries(self.0.keys()).finish()
    }
}

impl Bound {
    /// Gives the parameter `$name` a value, in place of any that it had.
    #[must_use]
    pub fn bind(mut self, name: &str, value: impl Into<Parameter>) -> Self {
        let Parameter(kind, text) = value.into();
        self.0.insert(name.strip_prefix('$').unwrap_or(name).to_owned(), (kind, text));
        self
    }

    /// Reads an object in JSON, such as `{"host": "a", "every": {"duration": "1h"}}`. A value is a
    /// text, a number or a boolean, or it names its type: `identifier`, `regex`, `string`, `float`,
    /// `integer` or `duration`.
    ///
    /// # Errors
    /// A sentence that says why the text is no such object. It does not quote the text, which may
    /// hold a password.
    pub fn read(json: &str) -> Result<Self, String> {
        match serde_json::from_str(json) {
            Ok(Value::Null) => Ok(Self::default()),
            Ok(Value::Object(values)) => {
                Ok(Self(values.into_iter().map(|(name, value)| (name, token(value))).collect()))
            }
            Ok(_) => Err("expected an object".to_owned()),
            Err(error) => Err(error.to_string()),
        }
    }

    /// Returns an upper bound on the memory that [`Self::read`] needs for a text.
    pub(super) fn most_bytes(json: &str) -> usize {
        let mut bytes = json.bytes();
        let mut is_quoted = false;
        let mut sum = 3 * json.len();
        while let Some(byte) = bytes.next() {
            match byte {
                b'\\' => _ = bytes.next(),
                b'"' => is_quoted = !is_quoted,
                _ if is_quoted => {}
                // `{` allocates a node of a B-tree, `:` an entry in both maps, and `[` or `,` an
                // element of a vector that doubles as it grows.
                b'{' => sum += 768,
                b':' => sum += 320,
                b'[' | b',' => sum += 144,
                _ => {}
            }
        }
        sum
    }

    pub(super) fn get(&self, name: &str) -> Option<(TokenKind, &str)> {
        self.0.get(name).map(|(kind, text)| (*kind, text.as_str()))
    }
}

/// Converts a JSON value to the kind and text of the token that replaces its parameter.
fn token(value: Value) -> (TokenKind, String) {
    match value {
        Value::String(text) => (TokenKind::Text, text),
        Value::Number(number) => (kind(&number), number.to_string()),
        Value::Bool(true) => (Keyword::True.into(), String::new()),
        Value::Bool(false) => (Keyword::False.into(), String::new()),
        Value::Object(typed) => typed_token(typed),
        Value::Null => invalid_token("unable to bind parameter with type null"),
        Value::Array(_) => invalid_token("unable to bind parameter with type array"),
    }
}

/// The token of a value that says its type: `{"duration": "1h"}`.
fn typed_token(typed: Map<String, Value>) -> (TokenKind, String) {
    let mut entries = typed.into_iter();
    let has_one_entry = entries.len() == 1;
    let Some((name, value)) = entries.next().filter(|_| has_one_entry) else {
        return invalid_token("bound object parameter value must have exactly one entry");
    };
    match (name.as_str(), value) {
        ("ident" | "identifier", Value::String(text)) => (TokenKind::Name, text),
        ("ident" | "identifier", _) => invalid_token("identifier must be a string value"),
        ("regex", Value::String(text)) => (TokenKind::Regex, text),
        ("regex", _) => invalid_token("regex literal must be a string value"),
        ("string", Value::String(text)) => (TokenKind::Text, text),
        ("string", _) => invalid_token("string literal must be a string value"),
        ("float" | "number", Value::Number(number)) => (TokenKind::Number, number.to_string()),
        ("float" | "number", _) => invalid_token("number literal must be a float value"),
        ("int" | "integer", Value::Number(number)) if kind(&number) == TokenKind::Integer => {
            (TokenKind::Integer, number.to_string())
        }
        ("int" | "integer", _) => invalid_token("integer literal must be an integer value"),
        ("duration", Value::String(text)) => (TokenKind::Duration, text),
        ("duration", Value::Number(ns)) if kind(&ns) == TokenKind::Integer => {
            (TokenKind::Duration, format!("{ns}ns"))
        }
        ("duration", _) => invalid_token("duration literal must be a string or integer value"),
        _ => invalid_token("unknown bind object type"),
    }
}

fn kind(number: &Number) -> TokenKind {
    if number.is_f64() { TokenKind::Number } else { TokenKind::Integer }
}

/// Returns a token for an unusable value. The parser reports `why` only if the query uses it.
fn invalid_token(why: &str) -> (TokenKind, String) {
    (TokenKind::Unbound, why.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    proptest::proptest! {
        #[test]
        fn a_float_stays_the_same_number(value in proptest::prop_oneof![proptest::num::f64::NORMAL, 0.0..100.0]) {
            let bound = Bound::read(&format!(r#"{{"x":{value:?}}}"#)).unwrap();
            proptest::prop_assert_eq!(bound.get("x").unwrap().1.parse(), Ok(value));
        }
    }

    #[test]
    fn values_become_tokens_of_their_type() {
        let cases = [
            (r#""a;b""#, TokenKind::Text, "a;b"),
            ("7", TokenKind::Integer, "7"),
            ("-7.5", TokenKind::Number, "-7.5"),
            ("true", TokenKind::Keyword(Keyword::True), ""),
            (r#"{"identifier":"a\" b"}"#, TokenKind::Name, "a\" b"),
            (r#"{"regex":"^a/b"}"#, TokenKind::Regex, "^a/b"),
            (r#"{"string":"a b"}"#, TokenKind::Text, "a b"),
            (r#"{"number":1}"#, TokenKind::Number, "1"),
            (r#"{"integer":1}"#, TokenKind::Integer, "1"),
            (r#"{"duration":"1h30m"}"#, TokenKind::Duration, "1h30m"),
            (r#"{"duration":1500}"#, TokenKind::Duration, "1500ns"),
            (r#"{"integer":1.5}"#, TokenKind::Unbound, "integer literal must be an integer value"),
            (r#"{"ident":1}"#, TokenKind::Unbound, "identifier must be a string value"),
            ("{}", TokenKind::Unbound, "bound object parameter value must have exactly one entry"),
            ("[1]", TokenKind::Unbound, "unable to bind parameter with type array"),
        ];
        for (json, kind, text) in cases {
            let bound = Bound::read(&format!(r#"{{"x":{json}}}"#)).unwrap();
            assert_eq!(bound.get("x"), Some((kind, text)), "{json}");
        }
    }

    #[test]
    fn what_is_no_object_is_refused_without_quoting_it() {
        assert!(Bound::read("null").unwrap().get("x").is_none());
        for json in [r#""hunter2""#, r#"["hunter2"]"#, r#"{"hunter2"}"#, r#"{"x":"hunter2"#] {
            let error = Bound::read(json).err().unwrap();
            assert!(!error.contains("hunter2"), "{error}");
        }
    }
}
