//! Sorting functions that generate little machine code, for lists that are not on the hot path of
//! points and rows.
//!
//! The standard sort is compiled again for each type and each comparison, at several kilobytes
//! each. The functions here share one compiled sort. The price is one allocation per sort, and an
//! indirect call per comparison. All of them are stable.

use std::cmp::Ordering;

/// The stable sorts of slices, for lists that are short or seldom sorted.
pub trait ColdSort<T> {
    /// Sorts like [`slice::sort_by`].
    fn cold_sort_by(&mut self, compare: impl FnMut(&T, &T) -> Ordering);

    /// Sorts like [`slice::sort_by_key`].
    fn cold_sort_by_key<K: Ord>(&mut self, mut key: impl FnMut(&T) -> K) {
        self.cold_sort_by(|one, other| key(one).cmp(&key(other)));
    }

    /// Sorts like [`slice::sort`].
    fn cold_sort(&mut self)
    where
        T: Ord,
    {
        self.cold_sort_by(T::cmp);
    }
}

impl<T> ColdSort<T> for [T] {
    fn cold_sort_by(&mut self, mut compare: impl FnMut(&T, &T) -> Ordering) {
        let swaps = swaps(self.len(), &mut |one, other| compare(&self[one], &self[other]));
        for (place, other) in swaps.into_iter().enumerate() {
            self.swap(place, other);
        }
    }
}

/// Computes the swaps that sort a list. Swapping each position `i`, in ascending order, with
/// position `result[i]` sorts it.
#[inline(never)]
fn swaps(len: usize, compare: &mut dyn FnMut(usize, usize) -> Ordering) -> Vec<usize> {
    if len < 2 {
        return Vec::new();
    }
    let mut from: Vec<usize> = (0..len).collect();
    from.sort_by(|one, other| compare(*one, *other));
    for place in 0..len {
        // The item that belongs here may have started at an earlier position. Earlier swaps have
        // then moved it, perhaps several times, so follow them to its present position.
        while from[place] < place {
            from[place] = from[from[place]];
        }
    }
    from
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::ColdSort;

    proptest! {
        #[test]
        fn cold_sorts_agree_with_the_stable_sorts_of_the_standard_library(
            mut cold in prop::collection::vec((0..8_u8, any::<u16>()), 0..100),
        ) {
            let mut standard = cold.clone();
            cold.cold_sort_by_key(|item| item.0);
            standard.sort_by_key(|item| item.0);
            prop_assert_eq!(&cold, &standard);
            cold.cold_sort();
            standard.sort();
            prop_assert_eq!(&cold, &standard);
        }
    }
}
