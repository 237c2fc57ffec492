//! Counts the distinct members of many sets within one bound on memory, by adaptive sampling.
//!
//! Invariant: counts are exact until the sets have `budget` members together. Then the largest sets
//! keep only the hashes that begin with some zero bits, which are a uniform sample of them.

use std::collections::HashSet;

use quorate_protocol::usage::Distinct;
use xxhash_rust::xxh3::xxh3_64;

/// The default budget, in hashes. They take about 20 MiB.
const MAX_HASHES: usize = 1 << 20;
/// The memory of a hash in a set.
const HASH_BYTES: usize = 20;
/// Each set may have this many hashes besides the budget, and is not sampled while it has no more.
const SMALL_SET_HASHES: usize = 16;

#[derive(Default)]
struct SampledSet {
    hashes: HashSet<u64>,
    /// The set keeps only hashes with at least this many leading zero bits.
    min_leading_zeros: u32,
}

/// The number of a set.
#[derive(Clone, Copy)]
pub(super) struct SetId(usize);

pub(super) struct DistinctCounters {
    sets: Vec<SampledSet>,
    /// The number of hashes in all sets together.
    hashes: usize,
    budget: usize,
}

impl Default for DistinctCounters {
    fn default() -> Self {
        Self { sets: Vec::new(), hashes: 0, budget: MAX_HASHES }
    }
}

impl DistinctCounters {
    /// The memory of all sets.
    pub(super) const fn bytes(&self) -> usize {
        self.hashes * HASH_BYTES
    }

    /// Limits the memory of all sets.
    pub(super) fn allow(&mut self, bytes: usize) {
        self.budget = MAX_HASHES.min(bytes / HASH_BYTES);
    }

    /// Adds an empty set.
    pub(super) fn begin(&mut self) -> SetId {
        self.sets.push(SampledSet::default());
        SetId(self.sets.len() - 1)
    }

    pub(super) fn insert(&mut self, SetId(at): SetId, member: &[u8]) {
        let set = &mut self.sets[at];
        let hash = xxh3_64(member);
        self.hashes +=
            usize::from(hash.leading_zeros() >= set.min_leading_zeros && set.hashes.insert(hash));
        let limit = self.budget + SMALL_SET_HASHES * self.sets.len();
        if self.hashes > limit {
            // Freeing a quarter at once keeps the cost of an insertion constant on average.
            while self.hashes > limit - self.budget / 4 {
                self.halve_largest();
            }
        }
    }

    /// Halves the sampling rate of every set that is more than half as large as the largest, except
    /// for small sets.
    fn halve_largest(&mut self) {
        let largest = self.sets.iter().map(|set| set.hashes.len()).max().unwrap_or(0);
        let is_large = |set: &&mut SampledSet| set.hashes.len() > SMALL_SET_HASHES.max(largest / 2);
        for SampledSet { hashes, min_leading_zeros: zeros } in self.sets.iter_mut().filter(is_large)
        {
            *zeros += 1;
            hashes.retain(|hash| hash.leading_zeros() >= *zeros);
            hashes.shrink_to_fit();
        }
        self.hashes = self.sets.iter().map(|set| set.hashes.len()).sum();
    }

    /// Removes the members of a set, and returns their count and sample.
    pub(super) fn take(&mut self, SetId(at): SetId) -> Distinct {
        let SampledSet { hashes, min_leading_zeros: zeros } = std::mem::take(&mut self.sets[at]);
        self.hashes -= hashes.len();
        Distinct::of(hashes.into_iter().collect(), zeros)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn beyond_the_budget_only_large_sets_are_estimated() {
        let mut sets = DistinctCounters { budget: 4000, ..DistinctCounters::default() };
        let small = sets.begin();
        let large = sets.begin();
        for member in (0..30_000_u32).chain(0..1000) {
            sets.insert(small, &(member % 300).to_le_bytes());
            sets.insert(large, &member.to_le_bytes());
            assert!(sets.hashes <= 4000 + 2 * SMALL_SET_HASHES);
        }
        let small = sets.take(small);
        let large = sets.take(large);
        assert_eq!((small.count(), small.is_estimate(), large.is_estimate()), (300, false, true));
        assert!(large.count().abs_diff(30_000) < 2400, "{}", large.count());
    }
}
