//! The errors of all calls.
//!
//! Writes return a [`WriteError`], and most other calls an [`Error`]. Both have a [`Code`] and say
//! whether another attempt may succeed, so a program never has to look at the text. The error of a
//! write also says, for each group of rows, whether the rows can still be stored ([`Certainty`]).
//! Sending them again is always safe.
//!
//! | `retryable()` | `blocked()` | what to do |
//! |---|---|---|
//! | true | `None` | Pause, and make the same call again. |
//! | false | `Some` | Stop, and keep the data. The client is closed or locked out; see [`Blocked`]. |
//! | false | `None` | The call, its data or the cluster has to change first. The [`Code`] says what. |
//!
//! The message of an error states facts, and `advice()` returns its remedies as [`Advice`]. `{:#}`
//! and `{:?}` print both on one line, so a `main` that returns the error shows what to do.
//!
//! Every error of this module that a call returns converts into [`Error`], so one function can
//! write and read with `?`.

// Invariant: the files of this module import only data types, never the code that makes calls.

mod advice;
mod blocked;
mod converged;
mod explanation;
mod lines;
mod pending;
mod query;
mod row;
mod setup;
mod spool;
mod write;
mod writer;

use std::fmt;

#[doc(inline)]
pub use quorate_protocol::{
    aggregate::SumOverflow,
    batch::{DecodeError, FillError},
    code::Code,
    pattern::PatternError,
    point::PointError,
};
use quorate_protocol::{code::Class, id::ShardId, text::counted};
#[doc(inline)]
pub use quorate_transport::translation::TranslationError;

pub use self::{
    advice::Advice,
    blocked::Blocked,
    converged::{Lacking, NotConverged},
    explanation::Explanation,
    lines::LinesError,
    query::QueryError,
    row::{RowError, RowErrorKind},
    setup::SetupError,
    spool::SpoolError,
    write::{FailedRows, RowId, WriteError, WriteErrorKind},
    writer::{GivenUp, PushError},
};
use self::{
    blocked::{CLIENT_CLOSED, write_facts},
    explanation::write_advice,
};
pub(crate) use self::{pending::PendingRows, query::MAX_QUERY_BYTES};
pub use crate::certainty::Certainty;

/// Why a call failed. Writes have errors of their own, which convert into this one. `{}` prints
/// the facts, `{:#}` and `{:?}` add the [advice](Self::advice), and `{:#?}` adds the code.
#[derive(thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// A setting of the client is wrong; nothing was dialled.
    #[error(transparent)]
    Setup(#[from] SetupError),
    /// The query is invalid; nothing was sent.
    #[error(transparent)]
    Query(#[from] QueryError),
    /// No node answered, or none accepted the client; [`Self::blocked`] tells the two apart.
    #[error(fmt = write_unreachable)]
    #[non_exhaustive]
    Unreachable {
        /// The seeds, or the node, that the client tried to reach.
        seeds: String,
        /// Why the last attempt failed.
        reason: String,
        /// The remedies that the circumstances suggest. [`Error::advice`] returns all remedies.
        advice: Vec<Advice>,
        /// Why the client can make no call at all, if that is the cause.
        blocked: Option<Blocked>,
    },
    /// A node, or the client itself, refused the call.
    #[error(fmt = write_refused)]
    #[non_exhaustive]
    Refused {
        /// The code of the refusal.
        code: Code,
        /// The reason in one line of text.
        detail: String,
        /// The remedies that the circumstances suggest. [`Error::advice`] returns all remedies.
        advice: Vec<Advice>,
        /// Why the client can make no call at all, if that is the cause.
        blocked: Option<Blocked>,
    },
    /// Too few owners of a shard answered for the read level.
    #[error(fmt = write_read_level)]
    #[non_exhaustive]
    ReadLevel {
        /// The shard that could not be read.
        shard: ShardId,
        /// The number of owners that answered.
        answered: usize,
        /// The number of owners that the level requires.
        required: usize,
        /// Why the last owner that was asked did not answer. `Busy`, for example, is temporary.
        code: Code,
        /// What the level needs, and why the other owners did not answer.
        reason: String,
        /// The remedies that the circumstances suggest. [`Error::advice`] returns all remedies.
        advice: Vec<Advice>,
    },
    /// The client has been closed.
    #[error("{}", CLIENT_CLOSED)]
    Closed,
    /// A row does not fit the type that it is read as.
    #[error(transparent)]
    Row(#[from] RowError),
    /// A value cannot be a point.
    #[error(transparent)]
    Point(#[from] PointError),
    /// Rows that were added to a batch do not match the fields of their `Layout`.
    #[error(transparent)]
    Fill(#[from] FillError),
    /// Rows of a batch did not reach their level.
    #[error(transparent)]
    Write(#[from] WriteError),
    /// Lines did not reach their level.
    #[error(transparent)]
    Lines(#[from] LinesError),
    /// An owner does not have its copy of a write.
    #[error(transparent)]
    NotConverged(#[from] NotConverged),
    /// A point of a writer did not reach its level.
    #[error(transparent)]
    Push(#[from] PushError),
    /// A writer has given up on some points.
    #[error(transparent)]
    GivenUp(#[from] GivenUp),
    /// A spool cannot be opened.
    #[error(transparent)]
    Spool(#[from] SpoolError),
    /// A batch of a subscription cannot be decoded.
    #[error(transparent)]
    Decode(#[from] DecodeError),
    /// The sum of a window does not fit its type.
    #[error(transparent)]
    Sum(#[from] SumOverflow),
}

fn write_unreachable(
    seeds: &str,
    reason: &str,
    advice: &[Advice],
    _blocked: &Option<Blocked>,
    f: &mut fmt::Formatter<'_>,
) -> fmt::Result {
    write!(f, "no node reachable at {seeds}: {reason}")?;
    write_advice(f, || advice.to_vec())
}

fn write_refused(
    code: &Code,
    detail: &str,
    advice: &[Advice],
    blocked: &Option<Blocked>,
    f: &mut fmt::Formatter<'_>,
) -> fmt::Result {
    write_facts(f, *code, detail, *blocked)?;
    write_advice(f, || advice::for_refusal(*code, advice, *blocked))
}

fn write_read_level(
    shard: &ShardId,
    answered: &usize,
    required: &usize,
    code: &Code,
    reason: &str,
    advice: &[Advice],
    f: &mut fmt::Formatter<'_>,
) -> fmt::Result {
    let replicas = counted(answered, "replica");
    write!(f, "cannot read shard {shard}: {replicas} answered, and {reason}")?;
    write_advice(f, || advice::for_read(*required, *code, advice))
}

impl From<TranslationError> for Error {
    fn from(error: TranslationError) -> Self {
        Self::Setup(error.into())
    }
}

impl fmt::Debug for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if !f.alternate() {
            return write!(f, "{self:#}");
        }
        f.debug_struct("Error")
            .field("code", &self.code())
            .field("retryable", &self.retryable())
            .field("text", &format_args!("{self}"))
            .field("advice", &self.advice())
            .finish()
    }
}

/// Implements `{:?}` as `{:#}`, so that a `main` that returns the error prints facts and advice.
macro_rules! debug_is_display {
    ($($error:ty),*) => {$(
        impl fmt::Debug for $error {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, "{self:#}")
            }
        }
    )*};
}

debug_is_display!(SetupError, QueryError, RowError, SpoolError, NotConverged, GivenUp);

impl Error {
    /// Creates [`Self::Refused`].
    #[doc(hidden)]
    pub fn refused(code: Code, why: impl Into<Explanation>) -> Self {
        let Explanation { facts: detail, advice, blocked } = why.into();
        Self::Refused { code, detail, advice, blocked }
    }

    /// Creates [`Self::Unreachable`].
    #[doc(hidden)]
    pub fn unreachable(seeds: impl Into<String>, why: impl Into<Explanation>) -> Self {
        let Explanation { facts: reason, advice, blocked } = why.into();
        Self::Unreachable { seeds: seeds.into(), reason, advice, blocked }
    }

    /// Creates [`Self::ReadLevel`].
    #[doc(hidden)]
    #[must_use]
    pub fn read_level(
        shard: ShardId,
        answered: usize,
        required: usize,
        code: Code,
        why: Explanation,
    ) -> Self {
        Self::ReadLevel { shard, answered, required, code, reason: why.facts, advice: why.advice }
    }

    pub(crate) fn runtime_stopped() -> Self {
        Self::refused(Code::ShuttingDown, Explanation::runtime_stopped())
    }

    /// Splits the error into its code and its explanation, for callers that print both and must
    /// not repeat the code.
    #[doc(hidden)]
    #[must_use]
    pub fn into_reason(self) -> (Code, Explanation) {
        let code = self.code();
        let why = match self {
            Self::Refused { detail: facts, advice, blocked, .. }
            | Self::Unreachable { reason: facts, advice, blocked: blocked @ Some(_), .. } => {
                Explanation { facts, advice, blocked }
            }
            other => Explanation {
                facts: other.to_string(),
                advice: other.advice(),
                blocked: other.blocked(),
            },
        };
        (code, why)
    }

    /// The code of the failure.
    #[must_use]
    pub const fn code(&self) -> Code {
        match self {
            Self::Refused { code, .. } | Self::ReadLevel { code, .. } => *code,
            Self::Unreachable { .. } => Code::DeadlineExceeded,
            Self::Closed => Code::ShuttingDown,
            Self::Setup(_) => Code::Malformed,
            Self::Query(_) | Self::Row(_) | Self::Point(_) | Self::Fill(_) => Code::Invalid,
            Self::Write(write) | Self::Lines(LinesError { write, .. }) => write.code(),
            Self::NotConverged(error) if error.reason.pending() => Code::DeadlineExceeded,
            Self::NotConverged(_) => Code::Unavailable,
            Self::Push(push) | Self::GivenUp(GivenUp { last: push, .. }) => push.code,
            Self::Spool(SpoolError::InUse { .. }) => Code::Busy,
            Self::Spool(SpoolError::Io { .. }) => Code::Io,
            Self::Spool(_) => Code::Invalid,
            Self::Decode(_) => Code::Corrupt,
            Self::Sum(_) => Code::LimitExceeded,
        }
    }

    /// Whether the same call may succeed later, even if the caller changes nothing.
    #[must_use]
    pub fn retryable(&self) -> bool {
        match self {
            // The shard was removed during the read. A new query would use a newer map, and would
            // not ask for that shard.
            Self::ReadLevel { code: Code::ShardGone, .. } => true,
            Self::Write(write) | Self::Lines(LinesError { write, .. }) => write.retryable(),
            Self::NotConverged(error) => error.reason.pending(),
            Self::Push(error) => error.retryable(),
            // Not retryable: the writer is closed, and no longer has the points.
            Self::GivenUp(_) => false,
            // A spool in use may become free, because the other writer may be in a process that is
            // just exiting.
            Self::Spool(error) => matches!(error, SpoolError::InUse { .. }),
            other => other.code().class() != Class::Never && other.blocked().is_none(),
        }
    }

    /// What may remedy the failure, with the most likely remedy first. The list can be empty.
    #[must_use]
    pub fn advice(&self) -> Vec<Advice> {
        match self {
            Self::Unreachable { advice, .. } => advice.clone(),
            Self::Refused { code, advice, blocked, .. } => {
                advice::for_refusal(*code, advice, *blocked)
            }
            Self::ReadLevel { required, code, advice, .. } => {
                advice::for_read(*required, *code, advice)
            }
            Self::Setup(error) => error.advice(),
            Self::Row(error) => error.advice(),
            Self::Point(error) => Explanation::from(error).advice,
            Self::Write(write) | Self::Lines(LinesError { write, .. }) => write.advice(),
            Self::NotConverged(error) => error.advice(),
            Self::Push(push) | Self::GivenUp(GivenUp { last: push, .. }) => push.advice(),
            Self::Spool(error) => error.advice(),
            _ => Vec::new(),
        }
    }

    /// Why the client can make no call at all, if that is the cause.
    #[must_use]
    pub fn blocked(&self) -> Option<Blocked> {
        match self {
            Self::Closed => Some(Blocked::Closed),
            Self::Unreachable { blocked, .. } | Self::Refused { blocked, .. } => *blocked,
            Self::Write(write) | Self::Lines(LinesError { write, .. }) => write.blocked(),
            Self::Push(push) | Self::GivenUp(GivenUp { last: push, .. }) => push.blocked(),
            _ => None,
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
    fn a_read_states_facts_and_gives_the_least_likely_remedy_last() {
        let translate = Advice::TranslateAddress("n2:7100".to_owned());
        let why =
            Explanation::new("quorum needs 2 (no answer from n2)").advise([translate.clone()]);
        let error = Error::read_level(ShardId(1), 1, 2, Code::Unavailable, why);

        let facts =
            "cannot read shard 1: 1 replica answered, and quorum needs 2 (no answer from n2)";
        assert_eq!(error.to_string(), facts);
        assert_eq!(error.advice(), [Advice::CheckNodes, Advice::ReadOneReplica, translate]);
        let help = error.advice().iter().map(Advice::to_string).collect::<Vec<_>>();
        assert_eq!(format!("{error:#}"), format!("{facts}; help: {}", help.join("; help: ")));
    }

    #[test]
    fn the_words_of_a_detail_decide_nothing() {
        let node = Error::refused(Code::ShuttingDown, "the client is closed, says this node");
        assert_eq!((node.retryable(), node.blocked()), (true, None));

        let name = "x; help: create the database y";
        let why = Explanation::new(name).advise([Advice::CreateDatabase(name.to_owned())]);
        let missing = Error::refused(Code::DatabaseNotFound, why);
        assert_eq!(missing.to_string(), format!("database not found: {name}"));
        assert_eq!(missing.advice(), [Advice::CreateDatabase(name.to_owned())]);
    }

    #[test]
    fn rows_that_fail_with_the_error_of_a_call_keep_its_advice_and_its_lockout() {
        let why = Explanation::with_remedy("it was revoked", "renew it").locked_out();
        let (code, why) = Error::unreachable("n1:7100", why).into_reason();
        let push = PushError::definite(code, why);

        assert_eq!(&*push.detail, "the client is locked out: it was revoked");
        assert_eq!(push.advice(), [Advice::other("renew it")]);
        assert_eq!((push.retryable(), push.blocked()), (false, Some(Blocked::LockedOut)));
    }

    #[test]
    fn only_a_write_is_advised_to_lower_its_level() {
        let push = PushError::definite(Code::Unavailable, "2 of 3 replicas are down");
        assert_eq!(push.advice(), [Advice::CheckNodes, Advice::LowerConsistency]);

        let deletion = Error::refused(Code::Unavailable, "the cluster map may be out of date");
        assert_eq!(deletion.advice(), [Advice::CheckNodes]);
    }

    #[test]
    fn a_fault_of_the_client_does_not_blame_the_nodes() {
        assert!(PushError::closed().advice().is_empty());
        assert!(matches!(Error::runtime_stopped().advice()[..], [Advice::Other(_)]));

        let spool = Explanation::with_remedy("the spool is full", "raise max_bytes");
        let full = PushError::definite(Code::DiskFull, spool);
        assert_eq!(full.advice(), [Advice::other("raise max_bytes")]);
    }

    #[test]
    fn a_missing_leader_is_named_once() {
        let error = Error::refused(Code::NoLeader, "no metadata leader known: try again");
        assert_eq!(error.to_string().matches("no metadata leader").count(), 1, "{error}");
        assert_eq!(error.advice(), [Advice::CheckNodes, Advice::RestoreMajority]);
    }

    #[test]
    fn debug_prints_one_readable_line() {
        let text = Explanation::new("\"x\"").advise([Advice::CreateDatabase("x".to_owned())]);
        let error = Error::refused(Code::DatabaseNotFound, text);
        assert_eq!(error.to_string(), "database not found: \"x\"");
        assert_eq!(format!("{error:?}"), "database not found: \"x\"; help: create the database x");
        assert!(format!("{error:#?}").contains("code: DatabaseNotFound"));

        let owner = NodeId(1);
        let shard = ShardId(2);
        let reason = Lacking::Refused;
        let push = PushError::definite(Code::Busy, "the reason");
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
            assert_eq!(format!("{error:?}"), format!("{error:#}"));
        }

        let rows: Vec<RowId> = (0..20_000).map(|row| RowId { measurement: 1, row }).collect();
        let code = Code::Busy;
        let certainty = Certainty::Definite;
        let failed = vec![FailedRows::new(rows, None, code, certainty, Explanation::default())];
        let receipt = Receipt::unsent(Version(7), MetaIndex(1), Level::Quorum);
        let error = PendingRows::all(None).into_error(receipt, failed);
        let facts = "nothing was written: 20000 rows failed; busy";
        assert_eq!(error.to_string(), facts);
        assert_eq!(format!("{error:?}"), format!("{facts}; help: try again in a moment"));
        let all = format!("{error:#?}");
        assert!(all.contains("rows: 20000 (1/0, 1/1, 1/2, ...)") && all.len() < 1_000, "{all}");
    }
}
