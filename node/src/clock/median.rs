//! The median of the members' clocks, as far as the known clocks determine it.
//!
//! The module is pure.
//!
//! Invariants: while more than half of all clocks are correct, the median lies between two correct
//! clocks. A clock that moves forward never moves the median back. [`MedianBounds::earliest`] and
//! [`MedianBounds::latest`] are valid bounds for any values of the unknown clocks. With an even
//! number of members, the two middle clocks are the two bounds. So nothing is deleted or refused
//! because of a clock that half of the members contradict.

/// The other members' clocks at one moment.
#[derive(Clone, Debug, Default)]
pub(super) struct PeerClockTimes {
    /// The known clocks, ascending, in ns since the Unix epoch.
    clocks: Vec<u64>,
    /// The number of unknown clocks.
    unknown: usize,
}

/// The bounds of the median.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct MedianBounds {
    /// The lower bound, or `None` if too many clocks are unknown.
    pub(super) earliest: Option<u64>,
    /// The upper bound, or `None` if too many clocks are unknown.
    pub(super) latest: Option<u64>,
}

impl PeerClockTimes {
    pub(super) fn new(mut clocks: Vec<u64>, unknown: usize) -> Self {
        clocks.sort_unstable();
        Self { clocks, unknown }
    }

    /// The number of unknown clocks, and the number of members including this node.
    pub(super) const fn unknown(&self) -> (usize, usize) {
        (self.unknown, self.members())
    }

    const fn members(&self) -> usize {
        1 + self.clocks.len() + self.unknown
    }

    /// The median when this node's clock reads `own`, and `elapsed_ns` have passed since the other
    /// clocks were recorded.
    pub(super) fn median(&self, own: u64, elapsed_ns: u64) -> MedianBounds {
        let members = self.members();
        // Unknown clocks sort before all others for the lower bound, and after them for the upper
        // bound.
        let earliest = ((members - 1) / 2).checked_sub(self.unknown);
        MedianBounds {
            earliest: earliest.and_then(|rank| self.at(rank, own, elapsed_ns)),
            latest: self.at(members / 2, own, elapsed_ns),
        }
    }

    /// The latest clock that is known.
    pub(super) fn highest(&self, own: u64, elapsed_ns: u64) -> u64 {
        self.clocks.last().map_or(own, |last| own.max(last.saturating_add(elapsed_ns)))
    }

    /// The clock at index `rank` if the known clocks and this node's own are sorted together. That
    /// is the own clock, clamped between the two other clocks around that index.
    fn at(&self, rank: usize, own: u64, elapsed_ns: u64) -> Option<u64> {
        let clock = |at: usize| self.clocks.get(at).map(|clock| clock.saturating_add(elapsed_ns));
        let before = rank.checked_sub(1).map_or(Some(0), clock)?;
        Some(own.clamp(before, clock(rank).unwrap_or(u64::MAX).max(before)))
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// The middle ones of all clocks, by sorting them.
    fn middle(mut all: Vec<u64>) -> (u64, u64) {
        all.sort_unstable();
        (all[(all.len() - 1) / 2], all[all.len() / 2])
    }

    fn told(own: u64, others: &[u64], unknown: usize) -> MedianBounds {
        PeerClockTimes::new(others.to_vec(), unknown).median(own, 0)
    }

    #[test]
    fn one_of_three_and_two_of_five_move_nothing() {
        let month = 30 * 24 * 3600;
        let now = 100 * month;
        let known = |at| MedianBounds { earliest: Some(at), latest: Some(at) };
        assert_eq!(told(now + month, &[now, now + 1], 0), known(now + 1), "this node is wrong");
        assert_eq!(told(now, &[now + month, now - month], 0), known(now), "both others, apart");
        let two = [now + month, now + 2 * month, now + 1, now + 2];
        assert_eq!(told(now, &two, 0), known(now + 2));
    }

    #[test]
    fn in_doubt_nothing_is_over_and_nothing_too_early() {
        // Two members: nobody can tell who is right.
        assert_eq!(told(100, &[220], 0), MedianBounds { earliest: Some(100), latest: Some(220) });
        // One of three has never been heard: it may agree with either.
        assert_eq!(told(100, &[220], 1), MedianBounds { earliest: Some(100), latest: Some(220) });
        // Two of three: they decide.
        assert_eq!(told(100, &[], 2), MedianBounds { earliest: None, latest: None });
        assert_eq!(
            told(100, &[], 0),
            MedianBounds { earliest: Some(100), latest: Some(100) },
            "alone"
        );
        assert_eq!(PeerClockTimes::new(vec![7, 90], 3).highest(80, 5), 95);
    }

    proptest! {
        #[test]
        fn it_is_what_sorting_all_clocks_says(
            own in 0..1000_u64,
            others in prop::collection::vec(0..1000_u64, 0..7),
        ) {
            let (low, high) = middle([&others[..], &[own]].concat());
            let all = MedianBounds { earliest: Some(low), latest: Some(high) };
            prop_assert_eq!(told(own, &others, 0), all);
        }

        #[test]
        fn it_holds_whatever_unknown_clocks_say(
            own in 0..1000_u64,
            known in prop::collection::vec(0..1000_u64, 0..5),
            unknown in prop::collection::vec(0..1000_u64, 0..5),
        ) {
            let median = told(own, &known, unknown.len());
            let (low, high) = middle([&known[..], &unknown[..], &[own]].concat());
            prop_assert!(median.earliest.is_none_or(|earliest| earliest <= low));
            prop_assert!(median.latest.is_none_or(|latest| latest >= high));
            // It is told as soon as the known ones are enough.
            let enough = unknown.len() <= known.len();
            prop_assert_eq!(median.earliest.is_some(), enough);
            prop_assert_eq!(median.latest.is_some(), enough);
        }

        #[test]
        fn a_minority_of_liars_stays_without_effect(
            right in prop::collection::vec(500..510_u64, 3..6),
            lies in prop::collection::vec(any::<u64>(), 2),
            first in any::<bool>(),
        ) {
            let all = if first { [&lies[..], &right[..]] } else { [&right[..], &lies[..]] }.concat();
            let median = told(all[0], &all[1..], 0);
            prop_assert!((500..510).contains(&median.earliest.unwrap()), "{median:?}");
            prop_assert!((500..510).contains(&median.latest.unwrap()), "{median:?}");
        }

        #[test]
        fn a_clock_that_goes_forward_moves_it_forward(
            mut clocks in prop::collection::vec(0..1000_u64, 1..7),
            unknown in 0..3_usize,
            which in any::<prop::sample::Index>(),
            by in 0..1000_u64,
        ) {
            let before = told(clocks[0], &clocks[1..], unknown);
            let at = which.index(clocks.len());
            clocks[at] += by;
            let after = told(clocks[0], &clocks[1..], unknown);
            prop_assert!(after.earliest >= before.earliest && after.latest >= before.latest);
        }

        #[test]
        fn it_goes_on_with_time(
            own in 0..1000_u64,
            others in prop::collection::vec(0..1000_u64, 0..7),
            elapsed_ns in 0..1000_u64,
        ) {
            let others = PeerClockTimes::new(others, 0);
            let now = others.median(own, 0);
            let then = others.median(own + elapsed_ns, elapsed_ns);
            prop_assert_eq!(then.earliest, now.earliest.map(|at| at + elapsed_ns));
            prop_assert_eq!(then.latest, now.latest.map(|at| at + elapsed_ns));
        }
    }
}
