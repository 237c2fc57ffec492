//! The conditions on tags and fields by which a query filters rows, like a `WHERE` clause, and
//! their wire format.
//!
//! Invariant: a condition travels as a flat list, and decoding refuses one that nests deeper than
//! [`MAX_DEPTH`]. So no request can exhaust a node's stack.

use std::cmp::Ordering;

use bytes::Bytes;
use serde::{Deserialize, Deserializer, Serialize, Serializer, de::Error};

use crate::{
    message::TagMatch,
    point::{Value, ValueRef},
};

/// The maximum number of levels of a condition. A list of any length is one level.
pub const MAX_DEPTH: usize = 128;

/// A condition on a row. A missing tag counts as having the empty value. Any test of a missing
/// field is false. Names and values are unescaped, and a pattern matches anywhere unless it is
/// anchored.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Condition {
    /// True if all of these conditions hold, and so for an empty list.
    All(Vec<Self>),
    /// True if at least one of these conditions holds, and so false for an empty list.
    Any(Vec<Self>),
    /// True if the inner condition does not hold.
    Not(Box<Self>),
    /// A tag has one of the values.
    TagIn {
        /// The tag's key.
        key: Bytes,
        /// The values.
        values: Vec<Bytes>,
    },
    /// A tag's value matches a regular expression.
    TagMatches {
        /// The tag's key.
        key: Bytes,
        /// The regular expression.
        pattern: String,
    },
    /// Two tags have the same value.
    TagsEqual(Bytes, Bytes),
    /// A field compares with a constant; see [`Comparison::holds`].
    Field {
        /// The field's name.
        name: Bytes,
        /// How the field, on the left, must relate to the constant.
        comparison: Comparison,
        /// The constant.
        value: Value,
    },
    /// A field holds a string that matches a regular expression, or one that does not.
    FieldMatches {
        /// The field's name.
        name: Bytes,
        /// The regular expression.
        pattern: String,
        /// Whether the string must not match.
        negated: bool,
    },
    /// The series belongs to one of these measurements.
    #[doc(hidden)]
    MeasurementIn(Vec<Bytes>),
}

/// How two values must relate.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Comparison {
    /// `=`
    Equal,
    /// `!=`
    NotEqual,
    /// `<`
    Less,
    /// `<=`
    LessOrEqual,
    /// `>`
    Greater,
    /// `>=`
    GreaterOrEqual,
}

impl Comparison {
    /// Whether two values relate in this way. Two integers are compared exactly, and other numbers
    /// as floats. A number, a string and a boolean do not relate to each other at all, not even as
    /// unequal.
    #[doc(hidden)]
    #[must_use]
    #[inline]
    pub fn holds(self, left: ValueRef<'_>, right: ValueRef<'_>) -> bool {
        order(left, right).is_some_and(|order| match self {
            Self::Equal => order.is_eq(),
            Self::NotEqual => order.is_ne(),
            Self::Less => order.is_lt(),
            Self::LessOrEqual => order.is_le(),
            Self::Greater => order.is_gt(),
            Self::GreaterOrEqual => order.is_ge(),
        })
    }
}

#[inline]
fn order(left: ValueRef<'_>, right: ValueRef<'_>) -> Option<Ordering> {
    use ValueRef::{Boolean, Integer, String, Unsigned};
    Some(match (left, right) {
        (Integer(left), Integer(right)) => left.cmp(&right),
        (Unsigned(left), Unsigned(right)) => left.cmp(&right),
        (Integer(left), Unsigned(right)) => i128::from(left).cmp(&right.into()),
        (Unsigned(left), Integer(right)) => i128::from(left).cmp(&right.into()),
        (Boolean(left), Boolean(right)) => left.cmp(&right),
        (String(left), String(right)) => left.cmp(right),
        _ => left.as_f64()?.partial_cmp(&right.as_f64()?)?,
    })
}

impl Default for Condition {
    /// The condition that every row meets.
    fn default() -> Self {
        Self::All(Vec::new())
    }
}

impl From<TagMatch> for Condition {
    fn from(TagMatch { key, values, pattern }: TagMatch) -> Self {
        match pattern {
            Some(pattern) => Self::TagMatches { key, pattern },
            None => Self::TagIn { key, values },
        }
    }
}

impl std::ops::Not for Condition {
    type Output = Self;

    fn not(self) -> Self {
        match self {
            Self::Not(inner) => *inner,
            other => Self::Not(Box::new(other)),
        }
    }
}

impl Condition {
    /// The tag has this value. The empty value selects the series without the tag.
    pub fn tag(key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> Self {
        Self::TagIn { key: copy(key), values: vec![copy(value)] }
    }

    /// The tag's value matches this regular expression.
    pub fn tag_matches(key: impl AsRef<[u8]>, pattern: impl Into<String>) -> Self {
        Self::TagMatches { key: copy(key), pattern: pattern.into() }
    }

    /// A condition that compares the field `name` with a constant, such as `value < 25000`.
    pub fn field(name: impl AsRef<[u8]>, comparison: Comparison, value: impl Into<Value>) -> Self {
        Self::Field { name: copy(name), comparison, value: value.into() }
    }

    /// Both conditions hold. A chain of calls stays one level deep.
    #[must_use]
    pub fn and(self, other: Self) -> Self {
        let mut all = if let Self::All(all) = self { all } else { vec![self] };
        match other {
            Self::All(more) => all.extend(more),
            other => all.push(other),
        }
        Self::All(all)
    }

    /// At least one of the conditions holds. A chain of calls stays one level deep.
    #[must_use]
    pub fn or(self, other: Self) -> Self {
        let mut any = if let Self::Any(any) = self { any } else { vec![self] };
        match other {
            Self::Any(more) => any.extend(more),
            other => any.push(other),
        }
        Self::Any(any)
    }

    /// The names of the fields that the condition tests, with repeats.
    #[doc(hidden)]
    #[must_use]
    pub fn fields(&self) -> Vec<Bytes> {
        match self {
            Self::All(parts) | Self::Any(parts) => parts.iter().flat_map(Self::fields).collect(),
            Self::Not(inner) => inner.fields(),
            Self::Field { name, .. } | Self::FieldMatches { name, .. } => vec![name.clone()],
            Self::TagIn { .. }
            | Self::TagMatches { .. }
            | Self::TagsEqual(..)
            | Self::MeasurementIn(_) => Vec::new(),
        }
    }

    /// The first conjunct that is a [`Self::MeasurementIn`].
    #[doc(hidden)]
    #[must_use]
    pub fn measurement_set(&self) -> Option<&Self> {
        match self {
            Self::All(parts) => parts.iter().find_map(Self::measurement_set),
            Self::MeasurementIn(_) => Some(self),
            _ => None,
        }
    }

    /// Whether any part of the condition is a [`Self::MeasurementIn`].
    pub(crate) fn has_measurement_set(&self) -> bool {
        match self {
            Self::All(parts) | Self::Any(parts) => parts.iter().any(Self::has_measurement_set),
            Self::Not(inner) => inner.has_measurement_set(),
            test => matches!(test, Self::MeasurementIn(_)),
        }
    }

    fn flatten(&self, terms: &mut Vec<Term>) {
        let (term, parts) = match self {
            Self::All(parts) => (Term::All(parts.len() as u64), &parts[..]),
            Self::Any(parts) => (Term::Any(parts.len() as u64), &parts[..]),
            Self::Not(inner) => (Term::Not, std::slice::from_ref(&**inner)),
            Self::TagIn { key, values } => (Term::TagIn(key.clone(), values.clone()), &[][..]),
            Self::TagMatches { key, pattern } => {
                (Term::TagMatches(key.clone(), pattern.clone()), &[][..])
            }
            Self::TagsEqual(one, other) => (Term::TagsEqual(one.clone(), other.clone()), &[][..]),
            Self::Field { name, comparison, value } => {
                (Term::Field(name.clone(), *comparison, value.into()), &[][..])
            }
            Self::FieldMatches { name, pattern, negated } => {
                (Term::FieldMatches(name.clone(), pattern.clone(), *negated), &[][..])
            }
            Self::MeasurementIn(names) => (Term::MeasurementIn(names.clone()), &[][..]),
        };
        terms.push(term);
        for part in parts {
            part.flatten(terms);
        }
    }

    /// Rebuilds one condition from the front of `terms`, which lists a tree in prefix order.
    /// Returns `None` if the terms run out, or nest deeper than `levels`.
    fn from_terms(terms: &mut std::vec::IntoIter<Term>, levels: usize) -> Option<Self> {
        let levels = levels.checked_sub(1)?;
        let term = terms.next()?;
        let mut parts =
            |count| (0..count).map(|_| Self::from_terms(terms, levels)).collect::<Option<_>>();
        Some(match term {
            Term::All(count) => Self::All(parts(count)?),
            Term::Any(count) => Self::Any(parts(count)?),
            Term::Not => Self::Not(Box::new(Self::from_terms(terms, levels)?)),
            Term::TagIn(key, values) => Self::TagIn { key, values },
            Term::TagMatches(key, pattern) => Self::TagMatches { key, pattern },
            Term::TagsEqual(one, other) => Self::TagsEqual(one, other),
            Term::Field(name, comparison, value) => {
                Self::Field { name, comparison, value: value.into() }
            }
            Term::FieldMatches(name, pattern, negated) => {
                Self::FieldMatches { name, pattern, negated }
            }
            Term::MeasurementIn(names) => Self::MeasurementIn(names),
        })
    }

    /// Returns the conditions on tags that a scan can express, and that every matching row meets.
    #[doc(hidden)]
    #[must_use]
    pub fn implied_tags(&self) -> Vec<TagMatch> {
        match self {
            Self::All(parts) => parts.iter().flat_map(Self::implied_tags).collect(),
            Self::TagIn { key, values } if !values.is_empty() => {
                vec![TagMatch { key: key.clone(), values: values.clone(), pattern: None }]
            }
            Self::TagMatches { key, pattern } => {
                let pattern = Some(pattern.clone());
                vec![TagMatch { key: key.clone(), values: Vec::new(), pattern }]
            }
            _ => Vec::new(),
        }
    }
}

fn copy(text: impl AsRef<[u8]>) -> Bytes {
    Bytes::copy_from_slice(text.as_ref())
}

/// One node of a condition's tree, as it is sent. The tree is sent as a flat list in prefix order,
/// so the operands of `All`, `Any` and `Not` follow them.
#[derive(Serialize, Deserialize)]
enum Term {
    All(u64),
    Any(u64),
    Not,
    TagIn(Bytes, Vec<Bytes>),
    TagMatches(Bytes, String),
    TagsEqual(Bytes, Bytes),
    Field(Bytes, Comparison, Constant),
    FieldMatches(Bytes, String, bool),
    MeasurementIn(Vec<Bytes>),
}

/// A value on the wire. The format of message bodies has no floats, so a float is sent as its bits.
#[derive(Serialize, Deserialize)]
enum Constant {
    Float(u64),
    Integer(i64),
    Unsigned(u64),
    Boolean(bool),
    String(Bytes),
}

impl From<&Value> for Constant {
    fn from(value: &Value) -> Self {
        match value {
            Value::Float(value) => Self::Float(value.to_bits()),
            Value::Integer(value) => Self::Integer(*value),
            Value::Unsigned(value) => Self::Unsigned(*value),
            Value::Boolean(value) => Self::Boolean(*value),
            Value::String(value) => Self::String(value.clone()),
        }
    }
}

impl From<Constant> for Value {
    fn from(constant: Constant) -> Self {
        match constant {
            Constant::Float(bits) => Self::Float(f64::from_bits(bits)),
            Constant::Integer(value) => Self::Integer(value),
            Constant::Unsigned(value) => Self::Unsigned(value),
            Constant::Boolean(value) => Self::Boolean(value),
            Constant::String(value) => Self::String(value),
        }
    }
}

impl Serialize for Condition {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut terms = Vec::new();
        self.flatten(&mut terms);
        terms.serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for Condition {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let mut terms = Vec::<Term>::deserialize(deserializer)?.into_iter();
        let condition = Self::from_terms(&mut terms, MAX_DEPTH).filter(|_| terms.len() == 0);
        condition
            .ok_or_else(|| D::Error::custom("the terms are not one condition, or nest too deep"))
    }
}
