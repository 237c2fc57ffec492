//! A circuit breaker that limits the writes to a node according to its recent failures. It has no
//! clock and no tasks.
//!
//! Invariants:
//!
//! - The breaker opens after one suspicious loss of the connection, or after `failures` consecutive
//!   answers that the node cannot store.
//! - It closes gradually, through a half-open state. After a successful ping it allows one write at
//!   a time, then two, four and so on. Each step needs as many successes as it allows writes. Any
//!   failure opens the breaker again.
//! - If it opens twice without a stable period in between, it allows one write at a time until such
//!   a period has passed. Each further failure of the node then costs only one write.
//! - An outcome counts only in the state in which its write was admitted.
//!
//! Each peer has one breaker behind a lock. [`super::worker`] drives it, and [`super::permit`]
//! reports outcomes to it.

/// How many writes the circuit breaker of a node admits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Trust {
    /// The breaker is closed, and admits all writes.
    Full,
    /// The breaker is half open, and admits a few writes at a time.
    Trial,
    /// The breaker is open, and admits no writes until the node answers a ping.
    Nothing,
}

/// The outcome of an admitted write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum BreakerOutcome {
    /// The node handled the write correctly.
    Worked,
    /// The node answered that it cannot store.
    Failed,
    /// The write was slow or cancelled, or its connection was lost. A lost connection is counted
    /// separately.
    Unknown,
}

/// Identifies an admitted write.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct BreakerTicket {
    epoch: u64,
    /// Whether the write occupies one of the slots of a trial.
    holds_trial_slot: bool,
}

#[derive(Debug)]
enum BreakerState {
    Closed { failed: u32 },
    Open,
    HalfOpen { allowed: u32, in_flight: u32, passed: u32 },
}

/// A circuit breaker that recovers gradually.
#[derive(Debug)]
pub(super) struct CircuitBreaker {
    failures: u32,
    trials: u32,
    /// Increases with each change of state, so that outcomes from an earlier state can be ignored.
    epoch: u64,
    /// How often the breaker has opened since the node's last stable period.
    trips: u32,
    state: BreakerState,
}

impl CircuitBreaker {
    /// Opens after `failures` failures in a row; closes when `trials` writes at a time went well.
    pub(super) fn new(failures: u32, trials: u32) -> Self {
        let state = BreakerState::Closed { failed: 0 };
        Self { failures: failures.max(1), trials: trials.max(1), epoch: 0, trips: 0, state }
    }

    pub(super) const fn trust(&self) -> Trust {
        match self.state {
            BreakerState::Closed { .. } => Trust::Full,
            BreakerState::HalfOpen { .. } => Trust::Trial,
            BreakerState::Open => Trust::Nothing,
        }
    }

    fn set_state(&mut self, state: BreakerState) {
        self.epoch += 1;
        self.state = state;
    }

    fn open(&mut self) {
        if self.trust() != Trust::Nothing {
            self.trips = self.trips.saturating_add(1);
        }
        self.set_state(BreakerState::Open);
    }

    /// Admits a write if the current state allows one more.
    pub(super) const fn admit(&mut self) -> Option<BreakerTicket> {
        let counted = match &mut self.state {
            BreakerState::Closed { .. } => false,
            BreakerState::HalfOpen { allowed, in_flight, .. } if *in_flight < *allowed => {
                *in_flight += 1;
                true
            }
            BreakerState::HalfOpen { .. } | BreakerState::Open => return None,
        };
        Some(BreakerTicket { epoch: self.epoch, holds_trial_slot: counted })
    }

    /// Admits a write regardless of the state, because no other node can take it.
    pub(super) fn insist(&mut self) -> BreakerTicket {
        self.admit().unwrap_or(BreakerTicket { epoch: self.epoch, holds_trial_slot: false })
    }

    /// Records the outcome of a write.
    #[expect(clippy::needless_pass_by_value, reason = "a ticket counts once")]
    pub(super) fn ended(&mut self, ticket: BreakerTicket, outcome: BreakerOutcome) {
        if ticket.epoch != self.epoch {
            return;
        }

        match &mut self.state {
            BreakerState::Closed { failed } => match outcome {
                BreakerOutcome::Worked => *failed = 0,
                BreakerOutcome::Failed => {
                    *failed += 1;
                    if *failed >= self.failures {
                        self.open();
                    }
                }
                BreakerOutcome::Unknown => {}
            },
            BreakerState::HalfOpen { allowed, in_flight, passed } => {
                *in_flight -= u32::from(ticket.holds_trial_slot);
                match outcome {
                    // A flapping node also succeeds between its failures, so a success proves
                    // nothing.
                    BreakerOutcome::Worked if self.trips > 1 => {}
                    BreakerOutcome::Worked => {
                        *passed += 1;
                        if *passed >= *allowed {
                            *allowed = allowed.saturating_mul(2);
                            *passed = 0;
                        }
                        if *allowed > self.trials {
                            self.set_state(BreakerState::Closed { failed: 0 });
                        }
                    }
                    BreakerOutcome::Failed => self.open(),
                    BreakerOutcome::Unknown => {}
                }
            }
            BreakerState::Open => {}
        }
    }

    /// Records a lost connection. A clean close trips the breaker only during a trial.
    pub(super) fn lost(&mut self, suspicious: bool) {
        if suspicious || self.trust() == Trust::Trial {
            self.open();
        }
    }

    /// Records an answered ping, which starts a trial if the breaker is open.
    pub(super) fn answered(&mut self) {
        if self.trust() == Trust::Nothing {
            self.set_state(BreakerState::HalfOpen { allowed: 1, in_flight: 0, passed: 0 });
        }
    }

    /// Records a stable period: the connection has lasted for `breaker_hold` without a failure.
    pub(super) fn held(&mut self) {
        self.trips = 0;
        if self.trust() == Trust::Trial {
            self.set_state(BreakerState::Closed { failed: 0 });
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::{collection::vec, prelude::*};

    use super::*;

    fn on_trial(trials: u32) -> CircuitBreaker {
        let mut breaker = CircuitBreaker::new(3, trials);
        breaker.lost(true);
        assert_eq!((breaker.trust(), breaker.admit()), (Trust::Nothing, None));
        breaker.answered();
        assert_eq!(breaker.trust(), Trust::Trial);
        breaker
    }

    fn admit_all(breaker: &mut CircuitBreaker) -> Vec<BreakerTicket> {
        std::iter::from_fn(|| breaker.admit()).take(100).collect()
    }

    #[test]
    fn trust_comes_back_by_degrees() {
        let mut breaker = on_trial(4);
        for allowed in [1, 2, 4] {
            let tickets = admit_all(&mut breaker);
            assert_eq!(tickets.len(), allowed);
            assert_eq!(breaker.trust(), Trust::Trial);
            for ticket in tickets {
                breaker.ended(ticket, BreakerOutcome::Worked);
            }
        }
        assert_eq!(breaker.trust(), Trust::Full);
        assert_eq!(admit_all(&mut breaker).len(), 100);
    }

    #[test]
    fn a_flapping_node_gets_one_write_at_a_time_until_it_is_stable() {
        let mut breaker = on_trial(4);
        breaker.lost(true);
        breaker.answered();
        for _ in 0..20 {
            let tickets = admit_all(&mut breaker);
            assert_eq!((tickets.len(), breaker.trust()), (1, Trust::Trial));
            for ticket in tickets {
                breaker.ended(ticket, BreakerOutcome::Worked);
            }
        }
        breaker.held();
        assert_eq!(breaker.trust(), Trust::Full);
        // After the stable period, the earlier failures no longer count.
        breaker.lost(true);
        breaker.answered();
        for allowed in [1, 2] {
            let tickets = admit_all(&mut breaker);
            assert_eq!(tickets.len(), allowed);
            for ticket in tickets {
                breaker.ended(ticket, BreakerOutcome::Worked);
            }
        }
    }

    #[test]
    fn failures_in_a_row_open_it_and_any_on_trial_does() {
        let mut breaker = CircuitBreaker::new(3, 4);
        let end = |breaker: &mut CircuitBreaker, outcome| {
            let ticket = breaker.insist();
            breaker.ended(ticket, outcome);
        };
        for outcome in [
            BreakerOutcome::Failed,
            BreakerOutcome::Failed,
            BreakerOutcome::Worked,
            BreakerOutcome::Failed,
        ] {
            end(&mut breaker, outcome);
        }
        end(&mut breaker, BreakerOutcome::Failed);
        assert_eq!(breaker.trust(), Trust::Full, "not in a row");
        end(&mut breaker, BreakerOutcome::Failed);
        assert_eq!(breaker.trust(), Trust::Nothing);
        breaker.answered();
        end(&mut breaker, BreakerOutcome::Worked);
        end(&mut breaker, BreakerOutcome::Failed);
        assert_eq!(breaker.trust(), Trust::Nothing);
    }

    #[test]
    fn only_a_doubtful_end_costs_full_trust() {
        let mut breaker = CircuitBreaker::new(3, 4);
        breaker.lost(false);
        assert_eq!(breaker.trust(), Trust::Full);
        let mut breaker = on_trial(4);
        breaker.lost(false);
        assert_eq!(breaker.trust(), Trust::Nothing);
    }

    #[derive(Clone, Debug)]
    enum Step {
        Admit,
        Insist,
        End(usize, u8),
        Lost(bool),
        Answered,
        Held,
    }

    fn steps() -> impl Strategy<Value = Vec<Step>> {
        let step = prop_oneof![
            4 => Just(Step::Admit),
            1 => Just(Step::Insist),
            5 => (any::<usize>(), 0..3_u8).prop_map(|(at, outcome)| Step::End(at, outcome)),
            1 => any::<bool>().prop_map(Step::Lost),
            2 => Just(Step::Answered),
            1 => Just(Step::Held),
        ];
        vec(step, 0..200)
    }

    proptest! {
        /// In any order of events, trial slots are neither leaked nor duplicated, and the writes on
        /// trial never exceed the highest step.
        #[test]
        fn trial_slots_are_exact(steps in steps(), trials in 1..9_u32) {
            let mut breaker = CircuitBreaker::new(3, trials);
            let mut open: Vec<BreakerTicket> = Vec::new();
            for step in steps {
                match step {
                    Step::Admit => open.extend(breaker.admit()),
                    Step::Insist => open.push(breaker.insist()),
                    Step::End(at, outcome) if !open.is_empty() => {
                        let outcome = [BreakerOutcome::Worked, BreakerOutcome::Failed, BreakerOutcome::Unknown]
                            [usize::from(outcome)];
                        breaker.ended(open.swap_remove(at % open.len()), outcome);
                    }
                    Step::End(..) => {}
                    Step::Lost(suspicious) => breaker.lost(suspicious),
                    Step::Answered => breaker.answered(),
                    Step::Held => breaker.held(),
                }
                if let BreakerState::HalfOpen { allowed, in_flight, .. } = breaker.state {
                    let counted = |ticket: &&BreakerTicket| {
                        ticket.holds_trial_slot && ticket.epoch == breaker.epoch
                    };
                    prop_assert_eq!(in_flight as usize, open.iter().filter(counted).count());
                    prop_assert!(in_flight <= allowed && allowed <= trials);
                    prop_assert!(breaker.trips < 2 || allowed == 1);
                }
            }
        }
    }
}
