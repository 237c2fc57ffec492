//! The tracing span of a writer's batch, from its first point to its last attempt.
//!
//! Invariant: the span has no parent, because a batch serves many callers. It *follows from* the
//! span of each caller, which OpenTelemetry shows as a link, and keeps none of them open.

use tracing::{Id, Span};

use crate::spans::if_traced;

pub(super) struct BatchSpan {
    span: Span,
    last_caller: Option<Id>,
}

impl BatchSpan {
    pub(super) fn new() -> Self {
        let span = if_traced(|| tracing::info_span!(parent: None, "batch"));
        Self { span, last_caller: None }
    }

    /// Links the batch to the current span. Pushes in a row from one span make a single link.
    pub(super) fn link_to_caller(&mut self) {
        if self.span.is_disabled() {
            return;
        }
        let caller = Span::current();
        if caller.id() != self.last_caller {
            self.span.follows_from(&caller);
            self.last_caller = caller.id();
        }
    }

    pub(super) fn span(&self) -> Span {
        self.span.clone()
    }
}
