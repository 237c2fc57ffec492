//! An exact set of times, kept as disjoint ranges. It records the windows in which the results of a
//! continuous query need some treatment.
//!
//! Invariant: unlike [`Ranges`](quorate_protocol::ranges::Ranges), the set never holds a time that
//! was not added. The module is pure.

use std::{collections::BTreeMap, ops::Range};

use serde::{Deserialize, Serialize};

use super::{overlap, points::covering_range};

/// The end of each range by its start. The ranges neither overlap nor touch.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct WindowSet(BTreeMap<i64, i64>);

impl WindowSet {
    pub(super) fn add(&mut self, mut new: Range<i64>) {
        if new.is_empty() {
            return;
        }

        // Absorb every range that overlaps or touches the new one, from the last backwards.
        while let Some((&start, &end)) = self.0.range(..=new.end).next_back()
            && end >= new.start
        {
            self.0.remove(&start);
            new = covering_range(new, start..end);
        }
        self.0.insert(new.start, new.end);
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = Range<i64>> {
        self.0.iter().map(|(start, end)| *start..*end)
    }

    pub(super) fn contains(&self, time: i64) -> bool {
        self.0.range(..=time).next_back().is_some_and(|(_, end)| time < *end)
    }

    /// Returns the intersection of the set with `times`.
    pub(super) fn within(&self, times: Range<i64>) -> impl Iterator<Item = Range<i64>> {
        // A range that starts before `times` may reach into it.
        let earlier = self.0.range(..=times.start).next_back();
        let first = earlier.map_or(times.start, |(start, _)| *start);
        let near = self.0.range(first..times.end.max(first));
        near.map(move |(start, end)| overlap(&(*start..*end), &times))
            .filter(|range| !range.is_empty())
    }

    /// Returns the ranges within `times` that are not in the set.
    pub(super) fn gaps(&self, times: Range<i64>) -> Vec<Range<i64>> {
        let mut gaps = Vec::new();
        let mut start = times.start;
        for taken in self.within(times.clone()) {
            gaps.push(start..taken.start);
            start = taken.end;
        }
        gaps.push(start..times.end);
        gaps.retain(|gap| !gap.is_empty());
        gaps
    }
}

impl Extend<Range<i64>> for WindowSet {
    fn extend<I: IntoIterator<Item = Range<i64>>>(&mut self, ranges: I) {
        for range in ranges {
            self.add(range);
        }
    }
}

impl FromIterator<Range<i64>> for WindowSet {
    fn from_iter<I: IntoIterator<Item = Range<i64>>>(ranges: I) -> Self {
        let mut windows = Self::default();
        windows.extend(ranges);
        windows
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::{collection::vec, prelude::*};

    use super::*;

    proptest! {
        #[test]
        fn the_parts_and_the_gaps_divide_a_range_exactly(
            added in vec((0..40_i64, 0..6_i64), 0..12),
            start in 0..40_i64,
            end in 0..40_i64,
        ) {
            let mut windows = WindowSet::default();
            let mut times = BTreeSet::new();
            for (first, length) in added {
                windows.add(first..first + length);
                times.extend(first..first + length);
            }
            let inside = (start..end).filter(|time| times.contains(time));
            let outside = (start..end).filter(|time| !times.contains(time));
            prop_assert!(windows.within(start..end).flatten().eq(inside));
            prop_assert!(windows.gaps(start..end).into_iter().flatten().eq(outside));
        }
    }
}
