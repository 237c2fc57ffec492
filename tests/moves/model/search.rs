//! Every state that a [`State`] can come to, the nearest first.

use std::{
    collections::{HashSet, VecDeque},
    hash::{BuildHasherDefault, Hash, Hasher},
};

use super::{
    machine::{Key, State},
    rules::{Scope, Step, Violation},
};

/// What a search has found.
pub(super) struct Found {
    /// How many states there are, or were until the violation.
    pub(super) states: usize,
    /// The first violation and a shortest way to it.
    pub(super) violation: Option<(Violation, Vec<Step>)>,
}

pub(super) fn search(scope: &Scope) -> Found {
    let mut seen: HashSet<Seen, BuildHasherDefault<Finished>> = HashSet::default();
    // How each state was come to: from which one, by which step.
    let mut ways: Vec<(usize, Step)> = Vec::new();
    let mut waiting = VecDeque::from([State::new(scope)]);
    let mut next = Vec::new();
    let mut from = 0;
    while let Some(state) = waiting.pop_front() {
        state.next(scope, &mut next);
        for (step, mut to) in next.drain(..) {
            let mut violation = to.read(scope);
            if violation.is_none() && step == Step::Whole {
                violation = to.lacks(scope, &state);
            }
            if let Some(violation) = violation {
                let steps = way(&ways, from, step);
                return Found { states: ways.len() + 1, violation: Some((violation, steps)) };
            }
            if seen.insert(Seen(to.key())) {
                ways.push((from, step));
                waiting.push_back(to);
            }
        }
        // The first state has no way.
        from += 1;
    }
    Found { states: ways.len() + 1, violation: None }
}

/// The steps to a state, and one more.
fn way(ways: &[(usize, Step)], mut state: usize, last: Step) -> Vec<Step> {
    let mut steps = vec![last];
    while state > 0 {
        let (from, step) = ways[state - 1];
        steps.push(step);
        state = from;
    }
    steps.reverse();
    steps
}

/// A key with a hash of its own: without optimisation the standard one takes most of the time.
#[derive(PartialEq, Eq)]
struct Seen(Key);

impl Hash for Seen {
    fn hash<H: Hasher>(&self, hasher: &mut H) {
        let (nodes, rest) = self.0;
        let mut hash = rest;
        for node in nodes {
            hash = (hash.rotate_left(5) ^ u64::from(node)).wrapping_mul(0x9e37_79b9_7f4a_7c15);
        }
        hasher.write_u64(hash ^ (hash >> 32));
    }
}

/// Takes a hash that is finished.
#[derive(Default)]
struct Finished(u64);

impl Hasher for Finished {
    fn finish(&self) -> u64 {
        self.0
    }

    fn write(&mut self, bytes: &[u8]) {
        for byte in bytes {
            self.0 = self.0.rotate_left(8) ^ u64::from(*byte);
        }
    }

    fn write_u64(&mut self, hash: u64) {
        self.0 = hash;
    }
}
