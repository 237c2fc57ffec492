//! The errors of a [`Writer`](crate::Writer): of one point, and of all points together.
//!
//! Invariant: the error of a point says whether the point can still be stored.

use std::{fmt, sync::Arc};

use quorate_protocol::{
    code::{Class, Code},
    id::Version,
};

use crate::certainty::Certainty;

/// Why a point did not reach its level. `{:?}` prints the same line as `{}`; `{:#?}` prints everything.
#[derive(Clone, PartialEq, Eq, thiserror::Error)]
#[error("{code}{}{detail}", if detail.is_empty() { "" } else { ": " })]
pub struct PushError {
    /// The code of the failure.
    pub code: Code,
    /// Whether the point can still be stored.
    pub certainty: Certainty,
    /// The version with which the point was sent, if it was sent.
    pub version: Option<Version>,
    /// The reason in one line of text.
    pub detail: Arc<str>,
}

impl fmt::Debug for PushError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if !f.alternate() {
            return fmt::Display::fmt(self, f);
        }
        f.debug_struct("PushError")
            .field("code", &self.code)
            .field("certainty", &self.certainty)
            .field("version", &self.version)
            .field("detail", &self.detail)
            .finish()
    }
}

impl PushError {
    pub(crate) fn definite(code: Code, detail: &str) -> Self {
        Self { code, certainty: Certainty::Definite, version: None, detail: detail.into() }
    }

    pub(crate) fn closed() -> Self {
        Self::definite(Code::ShuttingDown, "the writer is closed")
    }

    pub(crate) fn runtime_stopped() -> Self {
        let error = Self::definite(Code::ShuttingDown, "the runtime was stopped");
        Self { certainty: Certainty::Indefinite, ..error }
    }

    /// Whether pushing the point again may succeed.
    #[must_use]
    pub fn retryable(&self) -> bool {
        self.code.class() != Class::Never
    }
}

/// The points that a writer has given up. `{:?}` prints the same line as `{}`.
#[derive(Clone, PartialEq, Eq, thiserror::Error)]
#[error("{points} of {pushed} points were given up; the last one because of: {last}")]
#[non_exhaustive]
pub struct GivenUp {
    /// How many points have failed since the writer was created.
    pub points: u64,
    /// How many points the writer has accepted in all.
    pub pushed: u64,
    /// Why the last point failed.
    pub last: PushError,
}
