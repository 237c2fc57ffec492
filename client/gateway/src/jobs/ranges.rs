//! A set of times, as ranges.
//!
//! Invariants: the ranges ascend, and neither overlap nor touch. Their number is bounded: the set grows before that does.

use std::ops::Range;

const MOST: usize = 256;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Ranges(Vec<Range<i64>>);

impl Ranges {
    pub(super) fn add(&mut self, mut new: Range<i64>) {
        if new.is_empty() {
            return;
        }
        let first = self.0.partition_point(|known| known.end < new.start);
        let behind = self.0.partition_point(|known| known.start <= new.end);
        for known in self.0.drain(first..behind) {
            new = new.start.min(known.start)..new.end.max(known.end);
        }
        self.0.insert(first, new);
        if self.0.len() > MOST
            && let Some(at) =
                (1..self.0.len()).min_by_key(|at| self.0[*at].start.abs_diff(self.0[at - 1].end))
        {
            self.0[at - 1].end = self.0.remove(at).end;
        }
    }

    pub(super) fn remove(&mut self, gone: &Range<i64>) {
        if gone.is_empty() {
            return;
        }
        let sides =
            |it: &Range<i64>| [it.start..it.end.min(gone.start), it.start.max(gone.end)..it.end];
        self.0 = self.0.iter().flat_map(sides).filter(|it| !it.is_empty()).collect();
    }

    pub(super) fn as_slice(&self) -> &[Range<i64>] {
        &self.0
    }

    pub(super) const fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

impl From<Range<i64>> for Ranges {
    fn from(range: Range<i64>) -> Self {
        let mut ranges = Self::default();
        ranges.add(range);
        ranges
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::{collection::vec, prelude::*};

    use super::*;

    proptest! {
        #[test]
        fn ranges_are_a_set_of_times(steps in vec((any::<bool>(), 0..40_i64, 0..40_i64), 0..20)) {
            let (mut ranges, mut times) = (Ranges::default(), BTreeSet::new());
            for (adds, start, end) in steps {
                if adds {
                    ranges.add(start..end);
                    times.extend(start..end);
                } else {
                    ranges.remove(&(start..end));
                    times.retain(|time| !(start..end).contains(time));
                }
                prop_assert!(ranges.0.iter().cloned().flatten().eq(times.iter().copied()));
                prop_assert!(ranges.0.windows(2).all(|pair| pair[0].end < pair[1].start));
            }
        }
    }

    #[test]
    fn too_many_ranges_are_joined_and_lose_no_time() {
        let mut ranges = Ranges::default();
        (0..1_000).for_each(|at| ranges.add(at * at..at * at + 1));
        assert_eq!(ranges.0.len(), MOST);
        assert!((0..1_000).all(|at| ranges.0.iter().any(|it| it.contains(&(at * at)))));
    }
}
