//! The errors of a [`Writer`](crate::Writer): of one point, and of all points together.
//!
//! Invariant: the error of a point says whether the point can still be stored.

use std::{fmt, sync::Arc};

use quorate_protocol::{code::Code, id::Version};

use super::{
    advice::{self, Advice},
    blocked::{Blocked, is_retryable, write_facts},
    explanation::{Explanation, write_advice},
};
use crate::certainty::Certainty;

/// Why a point did not reach its level. `{:#}` and `{:?}` add the advice, and `{:#?}` prints
/// everything.
#[derive(Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct PushError {
    /// The code of the failure.
    pub code: Code,
    /// Whether the point may end up stored despite the error.
    pub certainty: Certainty,
    /// The version with which the point was sent, if it was sent.
    pub version: Option<Version>,
    /// The reason in one line of text.
    pub detail: Arc<str>,
    /// The remedies that do not follow from the code alone.
    advice: Arc<[Advice]>,
    blocked: Option<Blocked>,
}

impl fmt::Display for PushError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write_facts(f, self.code, &self.detail, self.blocked)?;
        write_advice(f, || self.advice())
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
            .field("advice", &self.advice())
            .finish()
    }
}

impl PushError {
    pub(crate) fn new(
        code: Code,
        certainty: Certainty,
        version: Option<Version>,
        why: Explanation,
    ) -> Self {
        let Explanation { facts, advice, blocked } = why;
        Self { code, certainty, version, detail: facts.into(), advice: advice.into(), blocked }
    }

    pub(crate) fn definite(code: Code, why: impl Into<Explanation>) -> Self {
        Self::new(code, Certainty::Definite, None, why.into())
    }

    pub(crate) fn closed() -> Self {
        Self::definite(Code::ShuttingDown, Explanation::writer_closed())
    }

    /// The error of a push that comes after the runtime has stopped.
    pub(crate) fn without_runtime() -> Self {
        Self::definite(Code::ShuttingDown, Explanation::runtime_stopped())
    }

    /// The error of a point that had no result when the runtime stopped.
    pub(crate) fn runtime_stopped() -> Self {
        Self { certainty: Certainty::Indefinite, ..Self::without_runtime() }
    }

    /// Whether pushing the point again may succeed.
    #[must_use]
    pub fn retryable(&self) -> bool {
        is_retryable(self.code, self.blocked)
    }

    /// What may remedy the failure.
    #[must_use]
    pub fn advice(&self) -> Vec<Advice> {
        advice::for_write(self.code, &self.advice, self.blocked)
    }

    /// Why the writer can write nothing at all, if that is the cause.
    #[must_use]
    pub const fn blocked(&self) -> Option<Blocked> {
        self.blocked
    }

    /// The detail, with the remedies that do not follow from the code alone.
    #[doc(hidden)]
    #[must_use]
    pub fn explanation(&self) -> Explanation {
        let facts = self.detail.to_string();
        Explanation { facts, advice: self.advice.to_vec(), blocked: self.blocked }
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
        write_advice(f, || self.advice())
    }
}

impl std::error::Error for GivenUp {}
