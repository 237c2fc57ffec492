//! The errors of all calls.
//!
//! Writes return a [`WriteError`], and most other calls an [`Error`]. Both have a [`Code`] and say whether another
//! attempt may succeed, so a program never has to look at the text. The error of a write also says, for each group of
//! rows, whether the rows can still be stored ([`Certainty`]). Sending them again is always safe.

// Invariant: the files of this module import only data types, never the code that makes calls.

mod converged;
mod lines;
mod query;
mod row;
mod setup;
mod spool;
mod write;
mod writer;

use std::fmt;

#[doc(inline)]
pub use quorate_protocol::{
    aggregate::SumOverflow, batch::FillError, code::Code, pattern::PatternError, point::PointError,
};
use quorate_protocol::{code::Class, id::ShardId};

pub(crate) use self::query::MAX_QUERY_BYTES;
pub use self::{
    converged::{Lacking, NotConverged},
    lines::LinesError,
    query::QueryError,
    row::{RowError, RowErrorKind},
    setup::SetupError,
    spool::SpoolError,
    write::{FailedRows, RowId, WriteError, WriteErrorKind},
    writer::{GivenUp, PushError},
};
pub use crate::certainty::Certainty;

/// Why a call other than a write failed. `{:?}` prints the same line as `{}`; `{:#?}` adds the code.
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
        /// The seeds, or the node, that the client tried to reach.
        seeds: String,
        /// Why the last attempt failed.
        reason: String,
    },
    /// A node, or the client itself, refused the call.
    #[error("{code}{}{detail}", if detail.is_empty() { "" } else { ": " })]
    Refused {
        /// The code of the refusal.
        code: Code,
        /// The reason in one line of text.
        detail: String,
    },
    /// Too few owners of a shard answered for the read level.
    #[error("shard {shard} has {answered} of {required} owners readable: {reason}")]
    ReadLevel {
        /// The shard.
        shard: ShardId,
        /// The number of owners that answered.
        answered: usize,
        /// The number of owners that the level requires.
        required: usize,
        /// Why the last owner that was asked did not answer. `Busy`, for example, is temporary.
        code: Code,
        /// The same reason as text.
        reason: String,
    },
    /// The client has been closed.
    #[error("the client is closed")]
    Closed,
    /// A row does not fit the type that it is read as.
    #[error(transparent)]
    Row(#[from] RowError),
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

/// Implements `{:?}` as `{}`, so that a `main` that returns the error prints a readable line.
macro_rules! debug_is_display {
    ($($error:ty),*) => {$(
        impl fmt::Debug for $error {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                fmt::Display::fmt(self, f)
            }
        }
    )*};
}

debug_is_display!(SetupError, QueryError, RowError, SpoolError, NotConverged, GivenUp);

impl Error {
    pub(crate) fn refused(code: Code, detail: impl Into<String>) -> Self {
        Self::Refused { code, detail: detail.into() }
    }

    /// Splits the error into its code and its reason, for callers that print both and must not repeat the code.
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
            Self::Query(_) | Self::Row(_) => Code::Invalid,
        }
    }

    /// Whether another attempt may succeed.
    #[must_use]
    pub fn retryable(&self) -> bool {
        match self {
            // A new query reads the shards of a newer map.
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
    };

    use super::*;
    use crate::receipt::Receipt;

    #[test]
    fn debug_prints_one_readable_line() {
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
