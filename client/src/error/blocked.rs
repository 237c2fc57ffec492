//! Distinguishes a client that can make no call at all from the failure of a single call.
//!
//! The error types have only public fields, so adding a field would break programs, and so would
//! changing the error codes. The client therefore recognises these failures by the first words of
//! their detail text. Invariant: only this file knows those words.

use std::fmt;

use quorate_protocol::code::{Class, Code};

use super::detail::facts;

pub(crate) const CLIENT_CLOSED: &str = "the client is closed";
pub(crate) const WRITER_CLOSED: &str = "the writer is closed";
pub(crate) const RUNTIME_STOPPED: &str = "the runtime was stopped that ran this client or writer; \
    help: create a new one in a Tokio runtime that lives as long as it does";
const LOCKED_OUT: &str = "the client is locked out: ";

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

impl Blocked {
    /// Returns why the client is blocked, if `code` and the first words of `detail` show that it is
    /// closed or locked out.
    pub(crate) fn of(code: Code, detail: &str) -> Option<Self> {
        let closed = [CLIENT_CLOSED, WRITER_CLOSED, RUNTIME_STOPPED];
        match code {
            Code::ShuttingDown if closed.iter().any(|words| detail.starts_with(facts(words))) => {
                Some(Self::Closed)
            }
            Code::Unavailable | Code::DeadlineExceeded if detail.starts_with(LOCKED_OUT) => {
                Some(Self::LockedOut)
            }
            _ => None,
        }
    }
}

/// The detail of a failure that [`Blocked::of`] recognises as a lockout.
pub(crate) fn locked_out(reason: &str) -> String {
    format!("{LOCKED_OUT}{reason}")
}

/// Whether rows that have failed in this way may be stored if they are sent again.
pub(super) fn may_be_stored(code: Code, detail: &str) -> bool {
    // These codes are permanent for the shard, but another attempt routes the rows with a newer
    // map.
    let has_moved = matches!(code, Code::ShardGone | Code::OutOfGroup);
    (has_moved || code.class() != Class::Never) && Blocked::of(code, detail).is_none()
}

/// Prints a code and the facts of its detail. If the client is closed or locked out, the code is
/// left out, because the code's text would wrongly blame the nodes.
pub(super) struct CodeWithDetail<'a>(pub(super) Code, pub(super) &'a str);

impl fmt::Display for CodeWithDetail<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self(code, detail) = *self;
        match facts(detail) {
            "" => write!(f, "{code}"),
            facts if Blocked::of(code, detail).is_some() => f.write_str(facts),
            // The detail from a node usually repeats the text of this code.
            facts if code == Code::NoLeader => write!(f, "the metadata is unavailable: {facts}"),
            facts => write!(f, "{code}: {facts}"),
        }
    }
}
