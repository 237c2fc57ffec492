//! Selections: the part of a query that is pushed down to the nodes, with its filters and
//! aggregates.
//!
//! A [`Selection`] names series, times and fields, filters rows by a [`Condition`], and reduces
//! them to an [`Output`]. An [`Evaluator`] computes it, one series at a time. A [`Reducer`]
//! aggregates the selected rows of many series into [`Table`]s instead.
//!
//! Invariant: the evaluator is the only definition of what a selection means. Usually a node runs
//! it on its stored rows. If the owners disagree, the client fetches their rows, merges them and
//! runs the evaluator itself. The answer is the same either way.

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
mod pack;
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
    pack::Packer,
    reducer::Reducer,
    table::{FieldCells, Table},
};

/// Which rows to read from a shard, and what to compute from them. All names are unescaped.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "wire::Selection", into = "wire::Selection")]
pub struct Selection {
    /// One measurement, or `None` for all.
    pub measurement: Option<Bytes>,
    /// The canonical keys of the series to read, ascending. An empty list selects all series.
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
    /// If set, the answer consists of [`Table`]s that aggregate many series, instead of one answer
    /// per series. [`Self::grouped`] sets it.
    pub grouping: Option<Box<Grouping>>,
}

impl Selection {
    /// Turns this into a selection that aggregates the same rows into [`Table`]s. If the result is
    /// given to an [`Evaluator`] instead of a `Reducer`, it still computes the aggregates by
    /// window, but for each series separately.
    #[must_use]
    pub fn grouped(self, grouping: Grouping) -> Self {
        let output = Output::Windows(grouping.grid.clone());
        Self { output, grouping: Some(Box::new(grouping)), ..self }
    }

    /// Returns `First` or `Last` if this is a grouped selection that needs only the first or only
    /// the last value of each series, and otherwise `None`.
    #[must_use]
    pub fn end(&self) -> Option<Selector> {
        let grouping = self
            .grouping
            .as_ref()
            .filter(|grouping| grouping.only_ends && grouping.grid.every() == 0)?;
        match (&grouping.selectors[..], &self.fields[..]) {
            ([end @ (Selector::First | Selector::Last)], [_]) => Some(*end),
            _ => None,
        }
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

/// The form of the answer for each series. Rows in an answer always ascend by time. Only
/// [`Self::Versions`] keeps their versions, and the other forms give each row version 0.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Output {
    /// One row for each time.
    Rows {
        /// Whether the series is read from its end, so that the newest rows are kept if the answer
        /// is limited in rows or bytes.
        newest_first: bool,
        /// The maximum number of rows of each series; 0 for no limit.
        limit: u64,
    },
    /// Only the rows with the smallest, largest, first or last value of a field in each window.
    Picked(Pick),
    /// The partial aggregates of each field in each window.
    Windows(Grid),
    /// Rows with their versions, so that a client can merge the copies of several owners.
    /// Conditions on fields are not applied, because they can only be evaluated on merged rows. The
    /// fields that they test are returned instead.
    Versions {
        /// Whether the series is read from its end.
        newest_first: bool,
        /// The number of distinct timestamps after which the answer for a series is cut off, or 0
        /// for no limit.
        limit: u64,
    },
}

/// Which aggregates a [`Table`] holds for each field, group and window. The count is always
/// included.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Grouping {
    /// The windows.
    pub grid: Grid,
    /// The tag keys to group by, without duplicates. If the list is empty, all series form one
    /// group.
    pub tags: Vec<Bytes>,
    /// Whether the sums of numbers are wanted.
    pub sums: bool,
    /// Which of the minimum, maximum, first and last value to compute. If several values have the
    /// same time, the largest counts as both first and last.
    pub selectors: Vec<Selector>,
    /// Whether the exact times of the minimum and the maximum are needed. Otherwise any time in
    /// their window may be returned.
    pub has_times: bool,
    /// The memory limit of one table, in bytes. A larger answer is split into several tables.
    pub bytes: u32,
    /// Whether to return only the digests of a table, without its aggregates. A client asks one
    /// owner for the whole table, and sets this for the other owners, which only have to confirm
    /// it. It has no effect if no digests were requested.
    pub only_digests: bool,
    /// Whether each series may contribute only its first or last value, which makes counts and sums
    /// meaningless. It takes effect if the selection has one field, one window, and `First` or
    /// `Last` as its only selector.
    pub only_ends: bool,
    /// Whether the [`Deviations`](crate::aggregate::Deviations) of numbers are wanted.
    #[serde(skip)]
    pub deviations: bool,
    /// Whether the [`Area`](crate::aggregate::Area) under the points of numbers is wanted.
    #[serde(skip)]
    pub areas: bool,
}

impl Grouping {
    /// A grouping by these tags and windows that computes only the counts.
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
            deviations: false,
            areas: false,
        }
    }

    /// The windows whose partial aggregates can replace the tables, series by series. Returns
    /// `None` if only rows can, because a partial aggregate has no deviations and no area.
    #[must_use]
    pub fn grid_by_series(&self) -> Option<&Grid> {
        (!self.deviations && !self.areas).then_some(&self.grid)
    }
}

/// Keeps only the rows that hold the smallest, largest, first or last value of a field in a window.
///
/// Applying the selector to the kept rows gives the same result as applying it to all rows. So a
/// client can apply the same `Pick` again to combine the answers of several shards.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Pick {
    /// Which value of a window is picked.
    pub selector: Selector,
    /// The fields to apply the selector to, or empty for every selected field. They are included in
    /// the answer. Without windows, reading stops as soon as the first or last value of each named
    /// field is found.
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
        /// The tag or field that the expression tests.
        name: String,
        /// Why the expression cannot be used.
        reason: PatternError,
    },
    /// The condition nests deeper than [`MAX_DEPTH`].
    #[error("the condition nests more than {MAX_DEPTH} levels deep")]
    TooDeep,
    /// The condition has more than [`MAX_PATTERNS`] regular expressions.
    #[error(
        "the condition has more than {MAX_PATTERNS} regular expressions; help: join some with '|'"
    )]
    TooManyPatterns,
    /// The series keys, or the clock changes of a time zone, are not in ascending order.
    #[error("the {0} must ascend")]
    Unordered(&'static str),
}

#[cfg(test)]
mod tests;
