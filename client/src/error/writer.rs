//! The errors of a [`Writer`](crate::Writer): of one point, and of all points together.
//!
//! Invariant: the error of a point says whether the point can still be stored.

use std::{fmt, sync::Arc};

use quorate_protocol::{code::Code, id::Version};

use super::{
    advice::Advice,
    blocked::{Blocked, CodeWithDetail, RUNTIME_STOPPED, WRITER_CLOSED, may_be_stored},
    detail,
};
use crate::certainty::Certainty;

/// Why a point did not reach its level. `{:#}` and `{:?}` add the advice, and `{:#?}` prints
/// everything.
#[derive(Clone, PartialEq, Eq)]
pub struct PushError {
    /// The code of the failure.
    pub code: Code,
    /// Whether the point may end up stored despite the error.
    pub certainty: Certainty,
    /// The version with which the point was sent, if it was sent.
    pub version: Option<Version>,
    /// The reason in one line of text. Advice may follow.
    pub detail: Arc<str>,
}

impl fmt::Display for PushError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", CodeWithDetail(self.code, &self.detail))?;
        detail::finish(f, || self.advice())
    }
}

impl std::error::Error for PushError {}

impl fmt::Debug for PushError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if !f.alternate() {
            return write!(f, "{self:#}");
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
        Self::definite(Code::ShuttingDown, WRITER_CLOSED)
    }

    /// The error of a push that comes after the runtime has stopped.
    pub(crate) fn without_runtime() -> Self {
        Self::definite(Code::ShuttingDown, RUNTIME_STOPPED)
    }

    /// The error of a point that had no result when the runtime stopped.
    pub(crate) fn runtime_stopped() -> Self {
        Self { certainty: Certainty::Indefinite, ..Self::without_runtime() }
    }

    /// Whether pushing the point again may succeed.
    #[must_use]
    pub fn retryable(&self) -> bool {
        may_be_stored(self.code, &self.detail)
    }

    /// What may remedy the failure.
    #[must_use]
    pub fn advice(&self) -> Vec<Advice> {
        detail::write_advice(self.code, &self.detail)
    }

    /// Why the writer can write nothing at all, if that is the cause.
    #[must_use]
    pub fn blocked(&self) -> Option<Blocked> {
        Blocked::of(self.code, &self.detail)
    }
}

/// The points that a writer has given up. `{:#}` and `{:?}` add the advice.
#[derive(Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct GivenUp {
    /// How many points have failed since the writer was created.
    pub points: u64,
    /// How many points the writer has accepted in all.
    pub pushed: u64,
    /// Why the last point failed.
    pub last: PushError,
}

impl GivenUp {
    /// What may remedy the failure of the last point.
    #[must_use]
    pub fn advice(&self) -> Vec<Advice> {
        self.last.advice()
    }
}

impl fmt::Display for GivenUp {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { points, pushed, last } = self;
        write!(f, "{points} of {pushed} points were given up, the last one because of: {last}")?;
        detail::finish(f, || self.advice())
    }
}

impl std::error::Error for GivenUp {}
