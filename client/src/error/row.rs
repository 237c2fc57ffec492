//! The error of converting a row into an application's type.
//!
//! Invariant: the error names the series, the time, and the tag or field, so that the stored value
//! can be found.

use std::fmt;

use super::{advice::Advice, explanation::write_advice};

/// The way in which a row does not fit a type.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum RowErrorKind {
    /// The series lacks a required tag.
    MissingTag,
    /// The value of a tag cannot be parsed.
    InvalidTag,
    /// The row lacks a required field.
    MissingField,
    /// The value of a field has another type, or is out of range.
    InvalidField,
    /// The time is out of range for its type.
    InvalidTime,
}

/// A row does not fit the type that it is read as. `{:#}` and `{:?}` add the advice.
#[derive(Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct RowError {
    /// The way in which the row does not fit.
    pub kind: RowErrorKind,
    /// The name of the tag or field, or `time`.
    pub name: String,
    /// The series key of the row.
    pub series: String,
    /// The time of the row, in ns since the Unix epoch.
    pub time: i64,
    /// The reason in one line of text.
    pub detail: String,
    pub(crate) advice: Vec<Advice>,
}

impl RowError {
    /// How the type could be changed to fit the row.
    #[must_use]
    pub fn advice(&self) -> Vec<Advice> {
        self.advice.clone()
    }
}

impl fmt::Display for RowError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "row of {} at time {}: {}", self.series, self.time, self.detail)?;
        write_advice(f, || self.advice())
    }
}

impl std::error::Error for RowError {}
