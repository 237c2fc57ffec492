//! The hybrid logical clock that orders writes.
//!
//! Clients use this clock to give each batch its version. Nodes refuse a client's write if its
//! version is too far ahead of their own time.
//!
//! Invariant: a clock never issues a version twice, and never a smaller one than before, whatever
//! the wall clock does.

use crate::id::Version;

/// Default of `max_clock_skew`: how far a live write's version may be ahead of a node, in ns.
pub const MAX_CLOCK_SKEW_NS: u64 = 60_000_000_000;

/// A hybrid logical clock that issues versions. Every call takes the wall clock as a parameter, in
/// ns since the Unix epoch.
#[derive(Clone, Debug)]
pub struct HybridClock {
    last: u64,
    max_ahead: u64,
}

impl HybridClock {
    /// Creates a clock that adopts the versions of other writers if they are at most
    /// `max_clock_skew_ns` ahead of the wall clock. Nodes accept versions only up to the same
    /// limit. So a client with a correct wall clock can always issue a higher version than any
    /// accepted one.
    #[must_use]
    pub const fn new(max_clock_skew_ns: u64) -> Self {
        Self { last: 0, max_ahead: max_clock_skew_ns }
    }

    /// Issues the next version: the wall clock, or the last version plus 1 if that is higher.
    pub fn next(&mut self, wall_ns: u64) -> Version {
        self.last = wall_ns.max(self.last.saturating_add(1));
        Version(self.last)
    }

    /// Records a version that was seen elsewhere. A version too far ahead of the wall clock is
    /// ignored, so that one broken clock cannot drag all others into the future. Returns whether
    /// the next version will be higher than the seen one.
    pub fn observe(&mut self, seen: Version, wall_ns: u64) -> bool {
        if seen.0 <= wall_ns.saturating_add(self.max_ahead) {
            self.last = self.last.max(seen.0);
        }
        seen.0 <= self.last
    }

    /// The highest version that this clock has issued or adopted.
    #[must_use]
    pub const fn last(&self) -> Version {
        Version(self.last)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn versions_only_grow(steps in prop::collection::vec((any::<u64>(), any::<bool>()), 1..100)) {
            let mut clock = HybridClock::new(MAX_CLOCK_SKEW_NS);
            let mut last = Version(0);
            for (value, observe) in steps {
                let value = value / 2;
                if observe {
                    clock.observe(Version(value), value / 2);
                } else {
                    let next = clock.next(value);
                    prop_assert!(next > last);
                    last = next;
                }
            }
        }
    }

    #[test]
    fn adopts_what_a_node_may_have_accepted_and_no_more() {
        let mut clock = HybridClock::new(60);
        assert!(!clock.observe(Version(161), 100));
        assert_eq!(clock.last(), Version(0));
        assert!(clock.observe(Version(160), 100));
        assert_eq!(clock.last(), Version(160));
        assert_eq!(clock.next(100), Version(161));
    }
}
