//! The result of a verification.
//!
//! Invariant: `found` counts every problem, but `problems` describes only the first ones, so that
//! the report of a badly damaged shard stays small.

use std::fmt;

use tokio::time::Instant;

use crate::format::summary::FileStamp;

/// The kind of a problem.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[non_exhaustive]
pub enum ProblemKind {
    /// The state record cannot be read.
    State,
    /// A block has a wrong checksum or format, so this node has lost its rows.
    Block,
    /// A block's rows do not match its key, or overlap those of a neighbour.
    Order,
    /// The version table of a run is missing or wrong.
    Versions,
    /// A block's statistics do not match its values.
    Statistics,
    /// A run does not match its description in the state record (blocks, bytes, times, versions).
    Run,
    /// The tables of series (by hash, by id, by key) do not agree, or rows have no series.
    Series,
    /// The index of tags does not agree with the series.
    Index,
    /// The tables do not match their checksum.
    Checksum,
}

impl ProblemKind {
    /// The name shown to people and used in messages.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::State => "state",
            Self::Block => "block",
            Self::Order => "order",
            Self::Versions => "versions",
            Self::Statistics => "statistics",
            Self::Run => "run",
            Self::Series => "series",
            Self::Index => "index",
            Self::Checksum => "checksum",
        }
    }

    /// Whether the problem makes the whole shard untrustworthy, rather than some blocks.
    pub(crate) const fn is_of_tables(self) -> bool {
        !matches!(self, Self::Block | Self::Versions | Self::Statistics)
    }
}

/// A problem and where it is.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Problem {
    /// The kind of the problem.
    pub kind: ProblemKind,
    /// The location and the details, for people.
    pub detail: String,
}

impl fmt::Display for Problem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.kind.name(), self.detail)
    }
}

/// The amount of data that was verified, and the problems in it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct VerifyReport {
    /// Live runs.
    pub runs: u64,
    /// Their blocks.
    pub blocks: u64,
    /// Bytes of these blocks.
    pub bytes: u64,
    /// The rows in these blocks. Each version of a row counts separately.
    pub rows: u64,
    /// Values in these rows.
    pub values: u64,
    /// Series that have an id.
    pub series: u64,
    /// Blocks of runs that are not live. They are garbage that later work deletes.
    pub garbage_blocks: u64,
    /// The bytes of the garbage blocks.
    pub garbage_bytes: u64,
    /// Blocks with more cells than a new one may have. They can be read, so they are no problem.
    pub(crate) oversized: u64,
    /// The number of problems.
    pub found: u64,
    /// The first [`MAX_PROBLEMS`] of them.
    pub problems: Vec<Problem>,
}

/// The maximum number of problems that a report describes.
pub const MAX_PROBLEMS: usize = 100;

impl VerifyReport {
    /// Whether no problem was found.
    #[must_use]
    pub const fn is_good(&self) -> bool {
        self.found == 0
    }

    /// Adds the problems of another report.
    pub(crate) fn absorb(&mut self, other: Self) {
        self.found += other.found;
        let room = MAX_PROBLEMS.saturating_sub(self.problems.len());
        self.problems.extend(other.problems.into_iter().take(room));
    }

    /// Counts a problem, and describes it if it is one of the first.
    pub(crate) fn problem(&mut self, kind: ProblemKind, detail: impl FnOnce() -> String) {
        self.found += 1;
        if self.problems.len() < MAX_PROBLEMS {
            self.problems.push(Problem { kind, detail: detail() });
        }
    }
}

/// A good report, the state of the file that was verified, and when the verification ended.
#[derive(Debug)]
pub(crate) struct VerifiedCopy {
    pub(crate) report: VerifyReport,
    pub(crate) stamp: FileStamp,
    pub(crate) ended: Instant,
}
