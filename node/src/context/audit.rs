//! The audit log: writes one log line for each change, which says who asked for it.
//!
//! Invariants: the node that first receives the request writes the line, because only it knows the
//! client. A request that may have changed something gets one line, also if its client hangs up
//! before the answer. A request that has certainly changed nothing gets none. The action is escaped
//! and bounded, so no name can forge a line. No line has a secret. [`describe`] builds the text of
//! the action.

pub(crate) mod describe;

use std::borrow::Cow;

use quorate_protocol::{
    change::Outcome,
    code::Code,
    message::{Failure, Proposed},
    text::abridged,
};

use crate::peer::Peer;

/// A request that is under way. Dropping it writes its line.
pub(crate) struct AuditEntry<'a> {
    /// `None` if the request needs no line.
    action: Option<String>,
    peer: &'a Peer,
    outcome: Cow<'static, str>,
}

impl<'a> AuditEntry<'a> {
    pub(crate) fn begin(peer: &'a Peer, action: Option<String>) -> Self {
        Self { action, peer, outcome: "unknown: the request was abandoned".into() }
    }

    /// Ends a request whose reply means that the change was made.
    pub(crate) fn end<T>(self, result: Result<T, Failure>) -> Result<T, Failure> {
        self.end_if(result, |_| true)
    }

    /// Ends a request whose reply tells whether the change was made.
    pub(crate) fn end_if<T>(
        mut self,
        result: Result<T, Failure>,
        has_changed: impl FnOnce(&T) -> bool,
    ) -> Result<T, Failure> {
        match &result {
            Ok(reply) if has_changed(reply) => self.outcome = DONE.into(),
            Err(Failure { code, detail, .. }) if !is_refusal(*code) => {
                self.outcome = format!("unknown: {code}: {detail}").into();
            }
            _ => self.action = None,
        }
        result
    }
}

impl Drop for AuditEntry<'_> {
    fn drop(&mut self) {
        if let Some(action) = &self.action {
            write(action, self.peer.identity.name(), &self.peer.addr.to_string(), &self.outcome);
        }
    }
}

/// The outcome of a change that was made.
pub(crate) const DONE: &str = "done";

pub(crate) fn write(action: &str, certificate: &str, address: &str, outcome: &str) {
    let action = &*abridged(action);
    tracing::info!(target: "quorate::audit", action, certificate, address, outcome, "change");
}

/// Whether the cluster has accepted a proposal.
pub(crate) const fn is_accepted(proposed: &Proposed) -> bool {
    !matches!(proposed.outcome, Outcome::Refused { .. })
}

/// Whether a failure with this code shows that nothing has changed.
const fn is_refusal(code: Code) -> bool {
    matches!(
        code,
        Code::Invalid
            | Code::Malformed
            | Code::Unauthorised
            | Code::Unsupported
            | Code::NotReady
            | Code::AlreadyExists
            | Code::LimitExceeded
            | Code::DatabaseNotFound
            | Code::PolicyNotFound
    )
}
