//! Distinguishes a client that can make no call at all from the failure of a single call.
//!
//! Invariant: a failure is blocked only if its explanation was made here. Its code does not tell,
//! because nodes use the same codes for temporary failures.

use std::fmt;

use quorate_protocol::code::{Class, Code};

use super::explanation::Explanation;

pub(super) const CLIENT_CLOSED: &str = "the client is closed";

/// Why a client or a writer can make no call at all. Such an error is not retryable, but nothing is
/// wrong with the call or its data, so keep the data if you can.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Blocked {
    /// The client or the writer was closed, or its runtime has stopped. It never works again.
    Closed,
    /// The client and the nodes refuse each other: a certificate is revoked, has expired or is of
    /// another CA, or they have no version of the protocol in common. The client keeps dialling,
    /// and works again when the cause is fixed.
    LockedOut,
}

impl Explanation {
    pub(super) fn writer_closed() -> Self {
        Self { blocked: Some(Blocked::Closed), ..Self::new("the writer is closed") }
    }

    pub(crate) fn runtime_stopped() -> Self {
        let stopped = Self::with_remedy(
            "the runtime was stopped that ran this client or writer",
            "create a new one in a Tokio runtime that lives as long as it does",
        );
        Self { blocked: Some(Blocked::Closed), ..stopped }
    }

    /// Turns the reason why nodes refuse the client into the explanation of a lockout.
    pub(crate) fn locked_out(self) -> Self {
        let facts = format!("the client is locked out: {self}");
        Self { facts, blocked: Some(Blocked::LockedOut), ..self }
    }
}

/// Whether rows that have failed in this way may be stored if they are sent again.
pub(super) fn is_retryable(code: Code, blocked: Option<Blocked>) -> bool {
    // These codes are permanent for the shard, but another attempt routes the rows with a newer
    // map.
    let has_moved = matches!(code, Code::ShardGone | Code::OutOfGroup);
    (has_moved || code.class() != Class::Never) && blocked.is_none()
}

/// Prints a code and its detail. If the client is closed or locked out, the code is left out,
/// because the code's text would wrongly blame the nodes.
pub(super) fn write_facts(
    f: &mut fmt::Formatter<'_>,
    code: Code,
    detail: &str,
    blocked: Option<Blocked>,
) -> fmt::Result {
    match code {
        _ if detail.is_empty() => write!(f, "{code}"),
        _ if blocked.is_some() => f.write_str(detail),
        // The detail from a node usually repeats the text of this code.
        Code::NoLeader => write!(f, "the metadata is unavailable: {detail}"),
        _ => write!(f, "{code}: {detail}"),
    }
}
