//! The error of a write.
//!
//! Invariant: the error names every row that did not reach its level, and says whether the row can
//! still be stored.

use std::fmt;

use quorate_protocol::{
    code::Code,
    consistency::Level,
    id::{ShardId, Version},
    text::counted,
};

use super::{
    advice::{self, Advice, distinct},
    blocked::{Blocked, is_retryable, write_facts},
    explanation::{Explanation, write_advice},
};
use crate::{
    certainty::Certainty, history::WriteHistory, receipt::Receipt, shard_versions::ResendVersions,
};

/// The most reasons that the message of a write names.
const MAX_SHOWN_REASONS: usize = 3;

/// Identifies a row of the batch that was given to `write`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct RowId {
    /// Position of the row's measurement in the batch.
    pub measurement: u32,
    /// Position of the row in its measurement, in order of arrival.
    pub row: u32,
}

/// Rows that failed for the same reason. `{:?}` prints only the first few; [`Self::rows`] has all.
#[derive(Clone)]
#[non_exhaustive]
pub struct FailedRows {
    /// The rows; the caller may send them again.
    pub rows: Vec<RowId>,
    /// The shard of the rows, if it was known.
    pub shard: Option<ShardId>,
    /// The code of the failure.
    pub code: Code,
    /// Whether the rows may still end up stored, by this attempt or by an earlier one.
    pub certainty: Certainty,
    /// The reason in one line of text.
    pub detail: String,
    /// The remedies that do not follow from the code alone.
    pub(crate) advice: Vec<Advice>,
    pub(crate) blocked: Option<Blocked>,
}

impl FailedRows {
    pub(crate) fn new(
        rows: Vec<RowId>,
        shard: Option<ShardId>,
        code: Code,
        certainty: Certainty,
        why: Explanation,
    ) -> Self {
        let Explanation { facts: detail, advice, blocked } = why;
        Self { rows, shard, code, certainty, detail, advice, blocked }
    }

    /// The detail, with the remedies that do not follow from the code alone.
    #[doc(hidden)]
    #[must_use]
    pub fn explanation(&self) -> Explanation {
        Explanation {
            facts: self.detail.clone(),
            advice: self.advice.clone(),
            blocked: self.blocked,
        }
    }

    /// What may remedy the failure of these rows.
    #[must_use]
    pub fn advice(&self) -> Vec<Advice> {
        advice::for_write(self.code, &self.advice, self.blocked)
    }
}

impl fmt::Display for FailedRows {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write_facts(f, self.code, &self.detail, self.blocked)?;
        write_advice(f, || self.advice())
    }
}

impl fmt::Debug for FailedRows {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("FailedRows")
            .field("rows", &FirstRows(&self.rows))
            .field("shard", &self.shard)
            .field("code", &self.code)
            .field("certainty", &self.certainty)
            .field("detail", &self.detail)
            .field("advice", &self.advice())
            .finish()
    }
}

/// Prints the number of rows and the first three of them.
struct FirstRows<'a>(&'a [RowId]);

impl fmt::Debug for FirstRows<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} (", self.0.len())?;
        for (at, RowId { measurement, row }) in self.0.iter().take(3).enumerate() {
            write!(f, "{}{measurement}/{row}", if at == 0 { "" } else { ", " })?;
        }
        f.write_str(if self.0.len() > 3 { ", ...)" } else { ")" })
    }
}

/// How much of a write failed. After a resend, this describes all attempts together.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum WriteErrorKind {
    /// Nothing of the write was stored, and nothing will be.
    Definite,
    /// Some rows reached their level, the failed ones did not.
    Partial,
    /// No row is known to have reached its level; some may be stored.
    Indefinite,
}

impl WriteErrorKind {
    /// The name of this kind in tracing spans.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Definite => "definite",
            Self::Partial => "partial",
            Self::Indefinite => "indefinite",
        }
    }
}

/// A write of which some rows did not reach their consistency level. `{:#}` and `{:?}` add the
/// advice to its line, so that a `main` that returns it is readable. `{:#?}` prints everything.
#[non_exhaustive]
pub struct WriteError {
    /// The state of every part, including the parts that reached their level.
    pub receipt: Box<Receipt>,
    /// The rows that failed.
    pub failed: Vec<FailedRows>,
    /// The versions of the failed rows, if the one version of the receipt is not enough.
    pub(super) versions: Option<Box<ResendVersions>>,
    /// Whether an earlier attempt has brought other rows of the write to their level.
    pub(super) follows_partial_write: bool,
}

impl WriteError {
    /// How much of the write failed.
    #[must_use]
    pub fn kind(&self) -> WriteErrorKind {
        if self.follows_partial_write || self.receipt.parts.iter().any(|part| part.reached) {
            WriteErrorKind::Partial
        } else if self.failed.iter().all(|rows| rows.certainty == Certainty::Definite) {
            WriteErrorKind::Definite
        } else {
            WriteErrorKind::Indefinite
        }
    }

    /// The rows that failed, as positions in the batch. [`Client::resend`] sends them again.
    ///
    /// [`Client::resend`]: crate::Client::resend
    pub fn rows(&self) -> impl Iterator<Item = RowId> {
        self.failed.iter().flat_map(|failed| failed.rows.iter().copied())
    }

    /// The highest version that the write has in any shard.
    #[doc(hidden)]
    #[must_use]
    pub fn highest_version(&self) -> Version {
        match self.versions.as_deref() {
            Some(ResendVersions::AtOnce(versions)) => versions.highest,
            _ => self.receipt.version,
        }
    }

    /// The step-by-step log of the write, if `WriteOptions::history_bytes` asked for it.
    #[must_use]
    pub const fn history(&self) -> Option<&WriteHistory> {
        self.receipt.history.as_ref()
    }

    /// The first failure's code.
    #[must_use]
    pub const fn code(&self) -> Code {
        match self.failed.as_slice() {
            [first, ..] => first.code,
            [] => Code::Internal,
        }
    }

    /// Whether sending the failed rows again may succeed.
    #[must_use]
    pub fn retryable(&self) -> bool {
        self.blocked().is_none()
            && self.failed.iter().any(|rows| is_retryable(rows.code, rows.blocked))
    }

    /// What may remedy the failures that the message names. [`FailedRows::advice`] has the advice
    /// for any other.
    #[must_use]
    pub fn advice(&self) -> Vec<Advice> {
        let shown = self.failed.iter().take(MAX_SHOWN_REASONS);
        let mut advice = distinct(shown.flat_map(FailedRows::advice));
        if self.receipt.level == Level::Any {
            advice.retain(|advice| *advice != Advice::LowerConsistency);
        }
        advice
    }

    /// Why the client can write nothing at all, if rows have failed for that reason.
    #[must_use]
    pub fn blocked(&self) -> Option<Blocked> {
        self.failed.iter().find_map(|rows| rows.blocked)
    }
}

impl fmt::Display for WriteError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let rows: usize = self.failed.iter().map(|failed| failed.rows.len()).sum();
        let what = match self.kind() {
            WriteErrorKind::Definite => "nothing was written",
            WriteErrorKind::Partial => "partly written",
            WriteErrorKind::Indefinite => "may or may not have been written",
        };
        write!(f, "{what}: {} failed", counted(rows, "row"))?;
        for failed in self.failed.iter().take(MAX_SHOWN_REASONS) {
            write!(f, "; {failed}")?;
        }
        if self.failed.len() > MAX_SHOWN_REASONS {
            write!(f, "; and {} more reasons", self.failed.len() - MAX_SHOWN_REASONS)?;
        }
        write_advice(f, || self.advice())
    }
}

impl fmt::Debug for WriteError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if !f.alternate() {
            return write!(f, "{self:#}");
        }
        f.debug_struct("WriteError")
            .field("kind", &self.kind())
            .field("failed", &self.failed)
            .field("receipt", &self.receipt)
            .finish()
    }
}

impl std::error::Error for WriteError {}
