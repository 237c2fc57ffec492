//! The series hash, which assigns a series to a shard, and slices, which are ranges of these
//! hashes.
//!
//! The hash is 64-bit FNV-1a over the bytes of the series key. The database from which Quorate
//! descends uses the same hash, so a series gets the same shard index in both. Callers should
//! compute the hash only once per series.
//!
//! Invariant: a slice can be divided into smaller ranges of nearly equal size, and each of its
//! hashes lies in exactly one of them. So owners that compare a shard range by range leave no
//! series out.

use serde::{Deserialize, Serialize};

const FNV_OFFSET: u64 = 0xcbf2_9ce4_8422_2325;
const FNV_PRIME: u64 = 0x0000_0100_0000_01b3;

/// The 64-bit FNV-1a hash of a series key.
#[must_use]
pub fn series_hash(key: &[u8]) -> u64 {
    key.iter().fold(FNV_OFFSET, |hash, byte| (hash ^ u64::from(*byte)).wrapping_mul(FNV_PRIME))
}

/// An inclusive range of series hashes, which selects the series that have those hashes. It is
/// empty if `first` is above `last`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Slice {
    /// The lowest hash.
    pub first: u64,
    /// The highest hash.
    pub last: u64,
}

impl Slice {
    /// All series.
    pub const ALL: Self = Self { first: 0, last: u64::MAX };

    /// Whether no series can be in it.
    #[must_use]
    pub const fn is_empty(&self) -> bool {
        self.first > self.last
    }

    /// Whether a series of this hash is in it.
    #[must_use]
    pub const fn contains(&self, hash: u64) -> bool {
        self.first <= hash && hash <= self.last
    }

    /// How many hashes lie in it.
    const fn width(&self) -> u128 {
        if self.is_empty() { 0 } else { (self.last - self.first) as u128 + 1 }
    }

    /// Divides the slice into `parts` equal ranges, and returns the index of the range that
    /// contains `hash`. Returns `None` if the hash is outside of the slice.
    #[must_use]
    pub fn part_of(&self, hash: u64, parts: u32) -> Option<u32> {
        if !self.contains(hash) {
            return None;
        }
        let part = u128::from(hash - self.first) * u128::from(parts) / self.width();
        u32::try_from(part).ok().filter(|part| *part < parts)
    }

    /// Divides the slice into `parts` equal ranges, as [`Self::part_of`] does, and returns the
    /// range with the index `part`. Returns `None` if that range is empty.
    #[must_use]
    pub fn part(&self, part: u32, parts: u32) -> Option<Self> {
        if part >= parts || self.is_empty() {
            return None;
        }
        let begin = |part: u128| (part * self.width()).div_ceil(u128::from(parts));
        let from = begin(u128::from(part));
        let to = begin(u128::from(part) + 1);
        let hash = |offset: u128| u64::try_from(u128::from(self.first) + offset).ok();
        // A part can be empty if the slice has fewer hashes than parts.
        if from < to { Some(Self { first: hash(from)?, last: hash(to - 1)? }) } else { None }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn each_hash_of_a_slice_lies_in_one_part(
            ends: (u64, u64), within: u64, narrow in 0_u64..20, parts in 1_u32..40, all: bool,
        ) {
            let slice = if all {
                Slice { first: ends.0.min(ends.1), last: ends.0.max(ends.1) }
            } else {
                Slice { first: ends.0, last: ends.0.saturating_add(narrow) }
            };
            let cut: Vec<_> = (0..parts).filter_map(|at| Some((at, slice.part(at, parts)?))).collect();
            prop_assert_eq!(cut.first().map(|(_, part)| part.first), Some(slice.first));
            prop_assert_eq!(cut.last().map(|(_, part)| part.last), Some(slice.last));
            prop_assert!(cut.windows(2).all(|two| two[0].1.last + 1 == two[1].1.first));
            let widths = cut.iter().map(|(_, part)| part.width());
            prop_assert!(widths.clone().max().unwrap() - widths.min().unwrap() <= 1);
            for (at, part) in &cut {
                prop_assert_eq!(slice.part_of(part.first, parts), Some(*at));
                prop_assert_eq!(slice.part_of(part.last, parts), Some(*at));
            }
            let found = slice.part_of(within, parts).and_then(|at| slice.part(at, parts));
            prop_assert_eq!(found.is_some_and(|part| part.contains(within)), slice.contains(within));
        }
    }

    #[test]
    fn nothing_lies_in_an_empty_slice_or_in_no_part() {
        let empty = Slice { first: 5, last: 4 };
        assert!(empty.is_empty() && !empty.contains(5) && !empty.contains(4));
        assert_eq!((empty.part_of(5, 3), empty.part(0, 3)), (None, None));
        assert_eq!((Slice::ALL.part_of(5, 0), Slice::ALL.part(0, 0)), (None, None));
        assert_eq!(Slice::ALL.part(0, 1), Some(Slice::ALL));
    }
}
