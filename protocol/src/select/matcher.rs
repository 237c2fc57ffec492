//! Compiles the filter condition of a query, and evaluates it on a series key or on the fields of
//! the series' rows.
//!
//! Invariant: if [`Matcher::decide`] returns true or false for a series key, [`Matcher::rows`]
//! returns the same for each row of that series. So the caller can skip the series, or read it
//! without testing its rows.

use std::borrow::Cow;

use bytes::Bytes;
use regex::bytes::Regex;

use super::{Comparison, Condition, MAX_DEPTH, SelectionError};
use crate::{
    pattern,
    point::{
        Value, ValueRef,
        key::{escape_measurement, measurement_of, tags_of, unescaped_tag},
    },
    rows::Rows,
};

/// The maximum number of regular expressions in one condition. It bounds the time and memory of
/// compiling them.
pub const MAX_PATTERNS: usize = 256;

/// A [`Condition`] whose patterns are compiled and whose lists of values are sorted. It is public
/// so that a series index can traverse it.
#[derive(Clone, Debug)]
pub enum Matcher {
    /// [`Condition::All`].
    All(Vec<Self>),
    /// [`Condition::Any`].
    Any(Vec<Self>),
    /// [`Condition::Not`].
    Not(Box<Self>),
    /// [`Condition::TagIn`]: the key, and the values in ascending order.
    TagIn(Bytes, Vec<Bytes>),
    /// [`Condition::TagMatches`]: the key and the pattern.
    TagMatches(Bytes, Regex),
    /// [`Condition::TagsEqual`]: the two keys.
    TagsEqual(Bytes, Bytes),
    /// [`Condition::Field`]: the name, the comparison and the constant.
    Field(Bytes, Comparison, Value),
    /// [`Condition::FieldMatches`]: the name, the pattern, and whether it is negated.
    FieldMatches(Bytes, Regex, bool),
    /// [`Condition::MeasurementIn`]: the names, escaped as in series keys, in ascending order.
    MeasurementIn(Vec<Vec<u8>>),
}

impl Matcher {
    /// Compiles a condition.
    ///
    /// # Errors
    /// A pattern cannot be used, or the condition is beyond a limit.
    pub fn new(condition: &Condition) -> Result<Self, SelectionError> {
        Self::compile(condition, MAX_DEPTH, &mut 0)
    }

    fn compile(
        condition: &Condition,
        levels: usize,
        patterns: &mut usize,
    ) -> Result<Self, SelectionError> {
        let levels = levels.checked_sub(1).ok_or(SelectionError::TooDeep)?;
        let mut each = |parts: &[Condition]| -> Result<Vec<Self>, SelectionError> {
            parts.iter().map(|part| Self::compile(part, levels, patterns)).collect()
        };

        Ok(match condition {
            Condition::All(parts) => Self::All(each(parts)?),
            Condition::Any(parts) => Self::Any(each(parts)?),
            Condition::Not(inner) => Self::Not(Box::new(Self::compile(inner, levels, patterns)?)),
            Condition::TagIn { key, values } => {
                let mut values = values.clone();
                values.sort_unstable();
                values.dedup();
                Self::TagIn(key.clone(), values)
            }
            Condition::TagMatches { key, pattern } => {
                Self::TagMatches(key.clone(), regex(key, pattern, patterns)?)
            }
            Condition::TagsEqual(one, other) => Self::TagsEqual(one.clone(), other.clone()),
            Condition::Field { name, comparison, value } => {
                Self::Field(name.clone(), *comparison, value.clone())
            }
            Condition::FieldMatches { name, pattern, negated } => {
                Self::FieldMatches(name.clone(), regex(name, pattern, patterns)?, *negated)
            }
            Condition::MeasurementIn(names) => {
                let mut escaped = vec![Vec::new(); names.len()];
                for (escaped, name) in escaped.iter_mut().zip(names) {
                    escape_measurement(escaped, name);
                }
                escaped.sort_unstable();
                escaped.dedup();
                Self::MeasurementIn(escaped)
            }
        })
    }

    /// The smallest set of measurements that the condition names as one of its conjuncts. Every
    /// selected series belongs to one of them. The names are escaped, and ascend.
    #[must_use]
    pub fn measurements(&self) -> Option<&[Vec<u8>]> {
        match self {
            Self::All(parts) => {
                parts.iter().filter_map(Self::measurements).min_by_key(|names| names.len())
            }
            Self::MeasurementIn(names) => Some(names),
            _ => None,
        }
    }

    /// Evaluates the condition on a series' canonical key. Returns `None` if the result depends on
    /// the fields of each row.
    #[must_use]
    pub fn decide(&self, series: &[u8]) -> Option<bool> {
        // `decisive` is the value that short-circuits the list: false for `All`, and true for
        // `Any`.
        let list = |parts: &[Self], decisive: bool| {
            let mut verdict = Some(!decisive);
            for part in parts {
                match part.decide(series) {
                    Some(part) if part == decisive => return Some(decisive),
                    Some(_) => {}
                    None => verdict = None,
                }
            }
            verdict
        };
        match self {
            Self::All(parts) => list(parts, false),
            Self::Any(parts) => list(parts, true),
            Self::Not(inner) => inner.decide(series).map(|verdict| !verdict),
            Self::TagIn(key, values) => {
                let value = tag(series, key);
                Some(values.binary_search_by(|known| known[..].cmp(&value)).is_ok())
            }
            Self::TagMatches(key, pattern) => Some(pattern.is_match(&tag(series, key))),
            Self::TagsEqual(one, other) => Some(tag(series, one) == tag(series, other)),
            Self::MeasurementIn(names) => {
                let name = measurement_of(series);
                Some(names.binary_search_by(|known| known[..].cmp(name)).is_ok())
            }
            Self::Field(..) | Self::FieldMatches(..) => None,
        }
    }

    /// Evaluates the condition on each row of a series. The rows must have distinct times.
    #[must_use]
    pub fn rows(&self, series: &[u8], rows: &Rows) -> Vec<bool> {
        let list = |parts: &[Self], decisive: bool| {
            // If the tags alone decide the list, its fields need no test.
            if let Some(verdict) = self.decide(series) {
                return vec![verdict; rows.len()];
            }

            let mut verdicts = vec![!decisive; rows.len()];
            for part in parts {
                for (verdict, part) in verdicts.iter_mut().zip(part.rows(series, rows)) {
                    *verdict = if part == decisive { decisive } else { *verdict };
                }
            }
            verdicts
        };
        match self {
            Self::All(parts) => list(parts, false),
            Self::Any(parts) => list(parts, true),
            Self::Not(inner) => inner.rows(series, rows).into_iter().map(|holds| !holds).collect(),
            Self::Field(name, comparison, constant) => {
                test(rows, name, |value| comparison.holds(value, constant.as_ref()))
            }
            Self::FieldMatches(name, pattern, negated) => test(rows, name, |value| match value {
                ValueRef::String(text) => pattern.is_match(text) != *negated,
                _ => false,
            }),
            Self::TagIn(..)
            | Self::TagMatches(..)
            | Self::TagsEqual(..)
            | Self::MeasurementIn(_) => {
                vec![self.decide(series) == Some(true); rows.len()]
            }
        }
    }
}

fn regex(name: &[u8], text: &str, compiled: &mut usize) -> Result<Regex, SelectionError> {
    *compiled += 1;
    if *compiled > MAX_PATTERNS {
        return Err(SelectionError::TooManyPatterns);
    }
    let name = || String::from_utf8_lossy(name).into_owned();
    pattern::compile(text).map_err(|reason| SelectionError::Pattern { name: name(), reason })
}

/// Tests a field's value in each row. A row without the field fails.
fn test(rows: &Rows, field: &[u8], holds: impl Fn(ValueRef<'_>) -> bool) -> Vec<bool> {
    let mut verdicts = vec![false; rows.len()];
    for column in rows.columns.iter().filter(|column| column.name == field) {
        for (row, verdict) in verdicts.iter_mut().enumerate() {
            *verdict |= column.get(row).is_some_and(&holds);
        }
    }
    verdicts
}

/// The unescaped value of a tag in a canonical key. It is empty if the series lacks the tag.
fn tag<'a>(series: &'a [u8], key: &[u8]) -> Cow<'a, [u8]> {
    let found = tags_of(series).find(|(name, _)| *unescaped_tag(name) == *key);
    unescaped_tag(found.map_or(&[], |(_, value)| value))
}
