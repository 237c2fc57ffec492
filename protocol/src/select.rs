//! Selections: the part of a query that is pushed down to the nodes, with its filters and
//! aggregates.
//!
//! A [`Selection`] names series, times and fields, filters rows by a [`Condition`], and reduces
//! them to an [`Output`]. An [`Evaluator`] computes it, one series at a time. A [`Reducer`]
//! aggregates the selected rows of many series into [`Table`]s instead.
//!
//! Invariant: the evaluator is the only definition of what a selection means. A node feeds it the
//! stored rows. A client feeds it merged rows if the owners differ, or are too old to evaluate. The
//! answer is the same either way.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::pattern::PatternError;

mod answer;
mod cells;
mod collect;
mod condition;
mod digest;
mod evaluator;
mod grid;
pub mod group;
mod listed;
mod matcher;
mod reducer;
mod table;
mod totals;
mod wire;

#[doc(hidden)]
pub use self::reducer::recording::{Recording, Reduction};
pub use self::{
    answer::{Content, EncodedAnswer, SeriesAnswer},
    condition::{Comparison, Condition, MAX_DEPTH},
    evaluator::{ANSWER_BYTES, Evaluator, SeriesEvaluator},
    grid::Grid,
    listed::Listed,
    matcher::{MAX_PATTERNS, Matcher},
    reducer::Reducer,
    table::{FieldCells, Table},
};

/// What to read from a shard, and what to make of it. All names are unescaped.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "wire::Selection", into = "wire::Selection")]
pub struct Selection {
    /// One measurement, or `None` for all.
    pub measurement: Option<Bytes>,
    /// Only the series with these canonical keys, which ascend. An empty list selects all series.
    pub series: Vec<Bytes>,
    /// The condition that a row must meet. It may test fields that are not in `fields`.
    pub condition: Condition,
    /// The fields of the answer; empty for all. A row without any of them is left out.
    pub fields: Vec<Bytes>,
    /// The first time, in ns.
    pub from: i64,
    /// The end of the range, exclusive, in ns; `i64::MAX` for no end.
    pub to: i64,
    /// The form of the answer.
    pub output: Output,
    /// Asks for [`Table`]s of many series, in the place of an answer for each. [`Self::grouped`] sets it.
    pub grouping: Option<Box<Grouping>>,
}

impl Selection {
    /// The same rows, reduced to [`Table`]s. For a single series, an [`Evaluator`] gives its windows.
    #[must_use]
    pub fn grouped(self, grouping: Grouping) -> Self {
        let output = Output::Windows(grouping.grid.clone());
        Self { output, grouping: Some(Box::new(grouping)), ..self }
    }

    /// The selector, if each series adds only its first or its last value to a table.
    #[must_use]
    pub fn end(&self) -> Option<Selector> {
        let grouping = self.grouping.as_ref().filter(|it| it.only_ends && it.grid.every() == 0)?;
        match (&grouping.selectors[..], &self.fields[..]) {
            ([end @ (Selector::First | Selector::Last)], [_]) => Some(*end),
            _ => None,
        }
    }

    /// The first minor version of the protocol that can answer it.
    #[must_use]
    pub const fn minor(&self) -> u16 {
        if self.grouping.is_some() { 5 } else { 3 }
    }
}

impl Default for Selection {
    /// Selects all rows.
    fn default() -> Self {
        Self {
            measurement: None,
            series: Vec::new(),
            condition: Condition::default(),
            fields: Vec::new(),
            from: i64::MIN,
            to: i64::MAX,
            output: Output::Rows { newest_first: false, limit: 0 },
            grouping: None,
        }
    }
}

/// The form of the answer for each series. Rows in an answer always ascend by time. Only [`Self::Versions`] keeps
/// their versions, and the other forms give each row version 0.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Output {
    /// One row for each time.
    Rows {
        /// Whether the series is read from its end, so that a limit or a cut keeps the newest rows.
        newest_first: bool,
        /// The maximum number of rows of each series; 0 for no limit.
        limit: u64,
    },
    /// The rows that a selector picks.
    Picked(Pick),
    /// The partial aggregates of each field in each window.
    Windows(Grid),
    /// Rows with their versions, for merging the copies of several owners. The tests of fields are not applied, because
    /// only merged rows can be judged. The tested fields are returned instead.
    Versions {
        /// Whether the series is read from its end.
        newest_first: bool,
        /// The number of times after which the answer for a series is cut; 0 for no limit.
        limit: u64,
    },
}

/// Which aggregates a [`Table`] has for each field, group and window. It always has the count.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Grouping {
    /// The windows.
    pub grid: Grid,
    /// The distinct keys of the tags whose values make a group. Without any, all series are one group.
    pub tags: Vec<Bytes>,
    /// Whether the sums of numbers are wanted.
    pub sums: bool,
    /// The wanted selectors. Of values with the same time, the largest is the first and the last.
    pub selectors: Vec<Selector>,
    /// Whether the times of the smallest and the largest value are needed. Otherwise they are just times of their window.
    pub has_times: bool,
    /// The most memory of a table. The answer is cut into several tables to fit.
    pub bytes: u32,
    /// Whether a table that has digests leaves out its fields. A client sets this for the owners that only confirm another's table.
    pub only_digests: bool,
    /// Whether a series may add only its first or its last value, so that counts and sums mean nothing. That happens if the
    /// selection has one field, one window, and one of those two selectors alone.
    pub only_ends: bool,
}

impl Grouping {
    /// Counts the values in these windows, for each group of these tags.
    #[must_use]
    pub const fn new(grid: Grid, tags: Vec<Bytes>) -> Self {
        let bytes = ANSWER_BYTES as u32;
        Self {
            grid,
            tags,
            sums: false,
            selectors: Vec::new(),
            has_times: false,
            bytes,
            only_digests: false,
            only_ends: false,
        }
    }
}

/// Keeps only the rows that hold the smallest, largest, first or last value of a field in a window.
///
/// The selector gives the same result over these rows as over all rows. Picking from picked rows changes nothing, so the
/// answers of several shards can be picked from again.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Pick {
    /// Which value of a window is picked.
    pub selector: Selector,
    /// The fields that each pick a row; empty for every selected field. They are part of the answer. Without windows,
    /// reading ends as soon as each named field has its first or last value.
    pub fields: Vec<Bytes>,
    /// The windows.
    pub grid: Grid,
}

/// Chooses one value of a window. Among equal values the earliest wins.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Selector {
    /// The smallest value.
    Min,
    /// The largest value.
    Max,
    /// The earliest value.
    First,
    /// The latest value.
    Last,
}

/// A selection that cannot be evaluated.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum SelectionError {
    /// A regular expression cannot be used.
    #[error("the condition on {name:?}: {reason}")]
    Pattern {
        /// The tag or field that it tests.
        name: String,
        /// What is wrong with it.
        reason: PatternError,
    },
    /// The condition nests deeper than [`MAX_DEPTH`].
    #[error("the condition nests more than {MAX_DEPTH} levels deep")]
    TooDeep,
    /// The condition has more than [`MAX_PATTERNS`] regular expressions.
    #[error("the condition has more than {MAX_PATTERNS} regular expressions; join some with '|'")]
    TooManyPatterns,
    /// The keys of series, or the clock changes of a zone, do not ascend.
    #[error("the {0} must ascend")]
    Unordered(&'static str),
}

#[cfg(test)]
mod tests;
