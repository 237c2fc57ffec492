//! Whether hints of a part may still be placed.
//!
//! Invariant: a part whose write was reported as failed definitely has no hint anywhere and gets
//! none: the gate closes only while no hint is durable, under way or of unknown fate, and once closed it
//! stays closed. Copies ask before they place a hint; the collector closes before it says
//! "definite", and where another attempt goes on with the part.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

#[derive(Debug, Default)]
struct GateState {
    closed: bool,
    /// Hints that were sent, or are about to be, and have no answer yet.
    under_way: usize,
    /// Whether a hint is durable, or may be.
    placed: bool,
}

/// One part's gate.
#[derive(Clone, Debug, Default)]
pub(crate) struct Gate(Arc<Mutex<GateState>>);

/// A hint that is under way until this is dropped.
#[derive(Debug)]
pub(crate) struct HintInFlight(Gate);

impl Gate {
    fn state(&self) -> MutexGuard<'_, GateState> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Leave to place a hint; none once the write has failed definitely.
    pub(crate) fn enter(&self) -> Option<HintInFlight> {
        let mut state = self.state();
        if state.closed {
            return None;
        }
        state.under_way += 1;
        Some(HintInFlight(self.clone()))
    }

    /// Closes if no hint exists or can come to exist any more; says whether it is closed.
    pub(crate) fn close(&self) -> bool {
        let mut state = self.state();
        state.closed |= state.under_way == 0 && !state.placed;
        state.closed
    }

    /// Closes whatever there is already: another attempt brings every owner's copy to an end.
    pub(crate) fn hand_over(&self) {
        self.state().closed = true;
    }

    /// Whether nothing more may be placed.
    pub(crate) fn closed(&self) -> bool {
        self.state().closed
    }
}

impl HintInFlight {
    /// The hint is durable, or may be: its answer was lost, or says so. Told before anybody hears of the hint, or
    /// the gate could close between.
    pub(crate) fn placed(&self) {
        self.0.state().placed = true;
    }
}

impl Drop for HintInFlight {
    fn drop(&mut self) {
        self.0.state().under_way -= 1;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn it_closes_only_when_no_hint_can_appear() {
        let gate = Gate::default();
        let hint = gate.enter();
        assert!(hint.is_some() && !gate.close() && !gate.closed());
        drop(hint);
        assert!(gate.close() && gate.closed());
        assert!(gate.enter().is_none());

        let gate = Gate::default();
        if let Some(hint) = gate.enter() {
            hint.placed();
        }
        assert!(!gate.close(), "there may be a hint");
        assert!(gate.enter().is_some());
    }
}
