//! Why a call failed, in types.
//!
//! Invariant: nothing decides by the text of an error. A write's error says for each group of rows
//! whether it can still appear ([`Certainty`]) and whether sending it again makes sense; sending
//! again is always safe.

use std::fmt;

use quorate_protocol::{
    code::{Class, Code},
    id::ShardId,
};

use crate::{
    builder::SetupError, history::WriteHistory, query::QueryError, receipt::Receipt,
    spool::SpoolError, write::converged::NotConverged, writer::GivenUp,
};

/// Whether rows that failed can still be stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Certainty {
    /// Nothing was stored or will be: the rows were never sent, or refused before they were appended.
    Definite,
    /// The rows may be stored now, or later.
    Indefinite,
}

/// Names a row of the batch that was given to `write`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct RowId {
    /// Position of the row's measurement in the batch.
    pub measurement: u32,
    /// Position of the row in its measurement, in order of arrival.
    pub row: u32,
}

/// Rows that failed for the same reason. `{:?}` names the first of the rows, [`Self::rows`] all.
#[derive(Clone)]
pub struct FailedRows {
    /// The rows; the caller may send them again.
    pub rows: Vec<RowId>,
    /// Their shard, if it was known.
    pub shard: Option<ShardId>,
    /// Why.
    pub code: Code,
    /// Whether they can still be stored.
    pub certainty: Certainty,
    /// The reason in one line of text.
    pub detail: String,
}

impl fmt::Debug for FailedRows {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("FailedRows")
            .field("rows", &First(&self.rows))
            .field("shard", &self.shard)
            .field("code", &self.code)
            .field("certainty", &self.certainty)
            .field("detail", &self.detail)
            .finish()
    }
}

/// So many rows, and which the first ones are.
struct First<'a>(&'a [RowId]);

impl fmt::Debug for First<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} (", self.0.len())?;
        for (at, RowId { measurement, row }) in self.0.iter().take(3).enumerate() {
            write!(f, "{}{measurement}/{row}", if at == 0 { "" } else { ", " })?;
        }
        f.write_str(if self.0.len() > 3 { ", ...)" } else { ")" })
    }
}

/// How much of a write failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WriteErrorKind {
    /// Nothing of the write was stored, and nothing will be.
    Definite,
    /// Some rows reached their level, the failed ones did not.
    Partial,
    /// No row is known to have reached its level; some may be stored.
    Indefinite,
}

impl WriteErrorKind {
    /// The name in traces.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Definite => "definite",
            Self::Partial => "partial",
            Self::Indefinite => "indefinite",
        }
    }
}

/// A write of which some rows did not reach their level. `{:?}` is the one line that `{}` is, so that a `main` that
/// returns it says it to people; `{:#?}` is everything.
pub struct WriteError {
    /// The parts that reached their level, and what is known of the others.
    pub receipt: Box<Receipt>,
    /// The rows that failed.
    pub failed: Vec<FailedRows>,
}

impl WriteError {
    /// How much of the write failed.
    #[must_use]
    pub fn kind(&self) -> WriteErrorKind {
        if self.receipt.parts.iter().any(|part| part.reached) {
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

    /// The history of the write, if `WriteOptions::history_bytes` asked for it.
    #[must_use]
    pub const fn history(&self) -> Option<&WriteHistory> {
        self.receipt.history.as_ref()
    }

    /// The first failure's code.
    #[must_use]
    pub fn code(&self) -> Code {
        self.failed.first().map_or(Code::Internal, |rows| rows.code)
    }

    /// Whether sending the failed rows again may succeed.
    #[must_use]
    pub fn retryable(&self) -> bool {
        self.failed.iter().any(|rows| rows.code.class() != Class::Never)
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
        write!(f, "{what}: {rows} rows failed")?;
        for failed in self.failed.iter().take(3) {
            write!(f, "; {}", failed.code)?;
            if !failed.detail.is_empty() {
                write!(f, ": {}", failed.detail)?;
            }
        }
        if self.failed.len() > 3 {
            write!(f, "; and {} more reasons", self.failed.len() - 3)?;
        }
        Ok(())
    }
}

impl fmt::Debug for WriteError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if !f.alternate() {
            return fmt::Display::fmt(self, f);
        }
        f.debug_struct("WriteError")
            .field("kind", &self.kind())
            .field("failed", &self.failed)
            .field("receipt", &self.receipt)
            .finish()
    }
}

impl std::error::Error for WriteError {}

/// Why a call other than a write failed. `{:?}` is the line that `{}` is; `{:#?}` adds the code.
#[derive(thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// A setting of the client is wrong; nothing was dialled.
    #[error(transparent)]
    Setup(#[from] SetupError),
    /// The query is invalid; nothing was sent.
    #[error(transparent)]
    Query(#[from] QueryError),
    /// No node answered.
    #[error("no node reachable at {seeds}: {reason}")]
    Unreachable {
        /// The seeds or the node.
        seeds: String,
        /// Why the last one did not answer.
        reason: String,
    },
    /// A node, or the client itself, refused the call.
    #[error("{code}{}{detail}", if detail.is_empty() { "" } else { ": " })]
    Refused {
        /// Why.
        code: Code,
        /// The reason in one line of text.
        detail: String,
    },
    /// Too few owners of a shard answered for the read level.
    #[error("shard {shard} has {answered} of {required} owners readable: {reason}")]
    ReadLevel {
        /// The shard.
        shard: ShardId,
        /// How many answered.
        answered: usize,
        /// How many the level needs.
        required: usize,
        /// Why the last owner that was asked did not answer; `Busy`, for example, passes in a moment.
        code: Code,
        /// The same as text.
        reason: String,
    },
    /// The client has been closed.
    #[error("the client is closed")]
    Closed,
}

impl fmt::Debug for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if !f.alternate() {
            return fmt::Display::fmt(self, f);
        }
        f.debug_struct("Error")
            .field("code", &self.code())
            .field("retryable", &self.retryable())
            .field("text", &format_args!("{self}"))
            .finish()
    }
}

/// Makes `{:?}` the line that `{}` is, for a `main` that returns the error.
macro_rules! debug_is_display {
    ($($error:ty),*) => {$(
        impl fmt::Debug for $error {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                fmt::Display::fmt(self, f)
            }
        }
    )*};
}

debug_is_display!(SetupError, QueryError, SpoolError, NotConverged, GivenUp);

impl Error {
    pub(crate) fn refused(code: Code, detail: impl Into<String>) -> Self {
        Self::Refused { code, detail: detail.into() }
    }

    /// The code of the failure, and the reason without it: for those who tell both, and would say the code twice.
    pub(crate) fn into_reason(self) -> (Code, String) {
        match self {
            Self::Refused { code, detail } => (code, detail),
            other => (other.code(), other.to_string()),
        }
    }

    /// The code of the failure.
    #[must_use]
    pub const fn code(&self) -> Code {
        match self {
            Self::Refused { code, .. } | Self::ReadLevel { code, .. } => *code,
            Self::Unreachable { .. } => Code::DeadlineExceeded,
            Self::Closed => Code::ShuttingDown,
            Self::Setup(_) => Code::Malformed,
            Self::Query(_) => Code::Invalid,
        }
    }

    /// Whether another attempt may succeed.
    #[must_use]
    pub fn retryable(&self) -> bool {
        match self {
            // Asked again, the client reads the shards of a newer map.
            Self::ReadLevel { code: Code::ShardGone, .. } => true,
            other => other.code().class() != Class::Never,
        }
    }
}

#[cfg(test)]
mod tests {
    use quorate_protocol::{
        consistency::Level,
        id::{MetaIndex, NodeId, Version},
        point::PointError,
    };

    use super::*;
    use crate::{write::converged::Lacking, writer::PushError};

    #[test]
    fn a_main_that_returns_an_error_says_one_line_to_people() {
        let error = Error::refused(Code::DatabaseNotFound, "\"x\"; create it");
        assert_eq!(format!("{error:?}"), "database not found: \"x\"; create it");
        assert!(format!("{error:#?}").contains("code: DatabaseNotFound"));

        let (owner, shard, reason) = (NodeId(1), ShardId(2), Lacking::Refused);
        let push = PushError {
            code: Code::Busy,
            certainty: Certainty::Definite,
            version: Some(Version(7)),
            detail: "the reason".into(),
        };
        assert!(format!("{push:#?}").contains("certainty: Definite"));
        let others: [&dyn std::error::Error; 6] = [
            &SetupError::BadSeed("n1".to_owned()),
            &QueryError::ZeroLimit,
            &SpoolError::Newer("spool".into()),
            &NotConverged { owner, shard, reason },
            &push,
            &PointError::NoFields,
        ];
        for error in others {
            assert_eq!(format!("{error:?}"), error.to_string());
        }

        let rows: Vec<RowId> = (0..20_000).map(|row| RowId { measurement: 1, row }).collect();
        let (code, certainty) = (Code::Busy, Certainty::Definite);
        let failed = vec![FailedRows { rows, shard: None, code, certainty, detail: String::new() }];
        let receipt = Box::new(Receipt {
            version: Version(7),
            meta_index: MetaIndex(1),
            level: Level::Quorum,
            parts: Vec::new(),
            dropped: None,
            history: None,
        });
        let error = WriteError { receipt, failed };
        assert_eq!(format!("{error:?}"), "nothing was written: 20000 rows failed; busy");
        let all = format!("{error:#?}");
        assert!(all.contains("rows: 20000 (1/0, 1/1, 1/2, ...)") && all.len() < 1_000, "{all}");
    }
}
