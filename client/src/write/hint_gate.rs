//! Keeps the client from placing a hint for a part after it has told the caller that the part was
//! not stored. Each part has a *gate* for this, which all of its copies share.
//!
//! Invariant: a part that was reported as definitely failed has no hint on any node, and never gets
//! one.
//!
//! A copy must pass the gate before it places a hint. The part's task closes the gate before it
//! reports a definite failure. Closing succeeds only while no hint is durable, in flight or of
//! unknown outcome. The task also closes the gate when another attempt takes the part over. The
//! gate never reopens.

use std::sync::{Arc, Mutex};

use quorate_memory::MutexExt;

#[derive(Debug, Default)]
struct GateState {
    closed: bool,
    /// The number of hints that were sent, or are about to be, and have no answer yet.
    under_way: usize,
    /// Whether a hint or a copy is durable, or may be.
    placed: bool,
}

/// The gate that all copies of one part must pass before they place a hint.
#[derive(Clone, Debug, Default)]
pub(crate) struct HintGate(Arc<Mutex<GateState>>);

/// Counts a hint as in flight until it is dropped.
#[derive(Debug)]
pub(crate) struct HintInFlight(HintGate);

impl HintGate {
    /// Returns permission to place a hint, or `None` if the gate is closed.
    pub(crate) fn enter(&self) -> Option<HintInFlight> {
        let mut state = self.0.locked();
        if state.closed {
            return None;
        }
        state.under_way += 1;
        Some(HintInFlight(self.clone()))
    }

    /// Closes the gate unless a hint exists or is in flight. Returns whether the gate is closed.
    pub(crate) fn close(&self) -> bool {
        let mut state = self.0.locked();
        state.closed |= state.under_way == 0 && !state.placed;
        state.closed
    }

    /// Records that an owner has the part, or may have it. `close` then fails, so the part cannot
    /// be reported as definitely failed. This covers the moment before the part's task receives the
    /// owner's answer, when it may know only that the owner refused an earlier attempt.
    pub(crate) fn keep_open(&self) {
        self.0.locked().placed = true;
    }

    /// Closes the gate regardless of existing hints, because another attempt now handles every
    /// owner's copy.
    pub(crate) fn hand_over(&self) {
        self.0.locked().closed = true;
    }

    /// Whether the gate is closed to new hints.
    pub(crate) fn closed(&self) -> bool {
        self.0.locked().closed
    }
}

impl HintInFlight {
    /// Records that the hint is durable, or may be. Call this before reporting the hint's result.
    /// Otherwise the part could be reported as definitely failed in between.
    pub(crate) fn placed(&self) {
        self.0.keep_open();
    }
}

impl Drop for HintInFlight {
    fn drop(&mut self) {
        let Self(HintGate(state)) = &*self;
        state.locked().under_way -= 1;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn it_closes_only_when_no_hint_can_appear() {
        let gate = HintGate::default();
        let hint = gate.enter();
        assert!(hint.is_some() && !gate.close() && !gate.closed());
        drop(hint);
        assert!(gate.close() && gate.closed());
        assert!(gate.enter().is_none());

        let gate = HintGate::default();
        if let Some(hint) = gate.enter() {
            hint.placed();
        }
        assert!(!gate.close(), "there may be a hint");
        assert!(gate.enter().is_some());
    }
}
