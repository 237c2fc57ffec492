//! The error of an invalid query.
//!
//! Invariant: nothing has been sent when this error is returned.

use quorate_protocol::{pattern::PatternError, select::SelectionError};

/// The maximum size of a query's names, values and patterns together, in bytes. The header of a
/// request holds 64 KiB.
pub(crate) const MAX_QUERY_BYTES: usize = 60_000;

/// Why a query is invalid.
#[derive(Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum QueryError {
    /// A name is empty.
    #[error("a query's {0} needs a name")]
    EmptyName(&'static str),
    /// A condition on a tag has no value to compare with. The empty string does count as a value.
    #[error("the condition on tag {key:?} names no value")]
    NoValues {
        /// The tag's key.
        key: String,
    },
    /// A condition on a tag has values and a pattern.
    #[error(
        "the condition on tag {key:?} has both values and a pattern, which need two conditions"
    )]
    ValuesAndPattern {
        /// The tag's key.
        key: String,
    },
    /// A condition on a tag has a pattern that cannot be used.
    #[error("the condition on tag {key:?}: {reason}")]
    Pattern {
        /// The tag's key.
        key: String,
        /// Why the pattern cannot be used.
        reason: PatternError,
    },
    /// The range of times is empty.
    #[error(
        "the time range from {from} to {to} is empty, because its start must be before its end"
    )]
    EmptyRange {
        /// The first time, in ns.
        from: i64,
        /// The end of the range, in ns, exclusive.
        to: i64,
    },
    /// The limit is 0 rows.
    #[error("a limit of 0 rows would return nothing, so a limit must be at least 1")]
    ZeroLimit,
    /// Names, values and patterns do not fit into a request.
    #[error(
        "names, values and patterns take {bytes} bytes, and one query holds at most {MAX_QUERY_BYTES}"
    )]
    TooLarge {
        /// Their total size, in bytes.
        bytes: usize,
    },
    /// The condition or the windows cannot be evaluated.
    #[error(transparent)]
    Selection(#[from] SelectionError),
    /// The query of an aggregate or a list has an option that applies to rows only.
    #[error("{0} applies only to rows, and not to an aggregate or a list")]
    OnlyForRows(&'static str),
    /// The condition of a subscription tests a field.
    #[error("the condition of a subscription can only test tags, but it tests the field {field:?}")]
    FieldInSubscription {
        /// The field's name.
        field: String,
    },
    /// The condition of a subscription does not fit into a request.
    #[error(
        "the condition takes {bytes} bytes, and that of a subscription may take {}",
        quorate_protocol::message::FollowMatching::MAX_CONDITION_BYTES
    )]
    SubscriptionTooLarge {
        /// Its encoded size, in bytes.
        bytes: usize,
    },
}
