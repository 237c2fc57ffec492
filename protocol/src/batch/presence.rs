//! A validity bitmap, which says which rows of a column have a value. A row with a value is
//! *present*.
//!
//! Invariant: `bits` is `None` if and only if every row is present, and bits beyond `len` are zero,
//! so that two bitmaps with the same rows compare equal. Used by every [`super::Column`].

use std::ops::Range;

/// A bitmap with one bit per row, which is set if the row has a value. It allocates nothing if all
/// rows have one.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Presence {
    len: usize,
    bits: Option<Vec<u64>>,
}

impl Presence {
    /// Every one of `len` rows is present.
    #[must_use]
    pub const fn all(len: usize) -> Self {
        Self { len, bits: None }
    }

    /// None of `len` rows is present.
    #[must_use]
    pub fn none(len: usize) -> Self {
        Self { len, bits: (len > 0).then(|| vec![0; len.div_ceil(64)]) }
    }

    /// Creates a presence from a bitmap, least significant bit first. Returns `None` if the number
    /// of words does not match `len`, or if bits beyond `len` are set.
    #[must_use]
    pub fn from_words(len: usize, words: Vec<u64>) -> Option<Self> {
        let tail = len % 64;
        if words.len() != len.div_ceil(64) {
            return None;
        }
        if tail != 0 && words.last().is_some_and(|word| word >> tail != 0) {
            return None;
        }
        let ones: u64 = words.iter().map(|word| u64::from(word.count_ones())).sum();
        Some(Self { len, bits: (ones != len as u64).then_some(words) })
    }

    /// The number of rows.
    #[must_use]
    pub const fn len(&self) -> usize {
        self.len
    }

    /// Whether there are no rows.
    #[must_use]
    pub const fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// Whether every row is present.
    #[must_use]
    pub const fn is_all(&self) -> bool {
        self.bits.is_none()
    }

    /// Whether a row is present; rows beyond the end are not.
    #[must_use]
    #[inline]
    pub fn get(&self, row: usize) -> bool {
        match &self.bits {
            _ if row >= self.len => false,
            None => true,
            Some(words) => words[row / 64] >> (row % 64) & 1 == 1,
        }
    }

    /// Whether some row is present.
    #[must_use]
    pub fn any(&self) -> bool {
        match &self.bits {
            None => self.len > 0,
            Some(words) => words.iter().any(|word| *word != 0),
        }
    }

    /// Whether some row of a range is present. The range must lie within the rows.
    #[must_use]
    #[inline]
    pub fn any_in(&self, range: &Range<usize>) -> bool {
        let Some(words) = self.bits.as_ref().filter(|_| !range.is_empty()) else {
            return !range.is_empty();
        };
        let first = range.start / 64;
        let last = (range.end - 1) / 64;
        (first..=last).any(|at| {
            let low = if at == first { range.start % 64 } else { 0 };
            let high = if at == last { (range.end - 1) % 64 } else { 63 };
            words.get(at).is_some_and(|word| word << (63 - high) >> (63 - high) >> low != 0)
        })
    }

    /// Whether all rows of a range are present. The range must lie within the rows.
    #[must_use]
    #[inline]
    pub fn all_in(&self, range: &Range<usize>) -> bool {
        self.is_all() || self.runs_in(range.clone()).next().unwrap_or(0..0).len() == range.len()
    }

    /// How many rows are present.
    #[must_use]
    pub fn count(&self) -> usize {
        match &self.bits {
            None => self.len,
            Some(words) => words.iter().map(|word| word.count_ones() as usize).sum(),
        }
    }

    /// The words, least significant bit first; `None` if every row is present.
    #[must_use]
    pub fn words(&self) -> Option<&[u64]> {
        self.bits.as_deref()
    }

    /// Marks every row as present that is present in `other`, which must have the same length.
    pub fn union(&mut self, other: &Self) {
        let Some(words) = &mut self.bits else { return };
        let Some(more) = other.words() else {
            self.bits = None;
            return;
        };
        words.iter_mut().zip(more).for_each(|(word, more)| *word |= more);
        if self.count() == self.len {
            self.bits = None;
        }
    }

    /// Adds a row.
    pub fn push(&mut self, present: bool) {
        let row = self.len;
        self.len += 1;
        if self.bits.is_none() {
            if present {
                return;
            }
            self.bits = Some(full_bitmap(row));
        }
        if let Some(words) = &mut self.bits {
            words.resize(self.len.div_ceil(64), 0);
            words[row / 64] |= u64::from(present) << (row % 64);
        }
    }

    /// The maximal ranges of consecutive present rows, ascending.
    pub fn runs(&self) -> impl Iterator<Item = Range<usize>> {
        self.runs_in(0..self.len)
    }

    /// The runs of consecutive present rows within `range`, ascending. It reads no rows outside the
    /// range, so many short ranges cost no more than one long range.
    #[doc(hidden)]
    #[inline]
    pub fn runs_in(&self, range: Range<usize>) -> impl Iterator<Item = Range<usize>> {
        let mut at = range.start;
        let end = range.end.min(self.len);
        std::iter::from_fn(move || {
            let start = self.find(at..end, true);
            at = self.find(start..end, false);
            (start < at).then_some(start..at)
        })
    }

    /// Finds the first row in a range whose bit equals `present`. Returns the end of the range if
    /// there is no such row.
    fn find(&self, Range { start, end }: Range<usize>, present: bool) -> usize {
        let Some(words) = self.bits.as_ref().filter(|_| start < end) else {
            return if present { start.min(end) } else { end };
        };
        let flip = if present { 0 } else { u64::MAX };
        let mut skip = start % 64;
        for (at, word) in (start / 64..).zip(&words[start / 64..end.div_ceil(64)]) {
            #[cfg(test)]
            tests::SEARCHED_WORDS.set(tests::SEARCHED_WORDS.get() + 1);
            let wanted = (word ^ flip) >> skip << skip;
            if wanted != 0 {
                return (at * 64 + wanted.trailing_zeros() as usize).min(end);
            }
            skip = 0;
        }
        end
    }

    /// Adds rows that are all present, or all absent.
    pub fn extend_with(&mut self, present: bool, rows: usize) {
        let start = self.len;
        let end = self.len + rows;
        if rows == 0 || (present && self.is_all()) {
            self.len = end;
            return;
        }
        if self.is_all() {
            self.bits = Some(full_bitmap(start));
        }
        self.len = end;
        if let Some(words) = &mut self.bits {
            words.resize(end.div_ceil(64), 0);
            if present {
                let first = start / 64;
                let last = (end - 1) / 64;
                for (at, word) in words.iter_mut().enumerate().take(last + 1).skip(first) {
                    let low = if at == first { start % 64 } else { 0 };
                    let high = if at == last { (end - 1) % 64 } else { 63 };
                    *word |= u64::MAX >> (63 - high) >> low << low;
                }
            }
        }
    }

    /// Appends the bits that `other` has for a range of rows.
    #[inline]
    pub fn extend(&mut self, other: &Self, range: Range<usize>) {
        if other.is_all() {
            self.extend_with(true, range.len());
            return;
        }
        let mut at = range.start;
        for run in other.runs_in(range.clone()) {
            self.extend_with(false, run.start - at);
            self.extend_with(true, run.len());
            at = run.end;
        }
        self.extend_with(false, range.end.saturating_sub(at));
    }

    /// The rows of a range.
    #[must_use]
    pub fn slice(&self, range: Range<usize>) -> Self {
        if self.is_all() {
            return Self::all(range.len());
        }
        let mut slice = Self::all(0);
        slice.extend(self, range);
        slice
    }
}

/// A bitmap in which the first `len` bits are set.
fn full_bitmap(len: usize) -> Vec<u64> {
    let mut words = vec![u64::MAX; len.div_ceil(64)];
    if !len.is_multiple_of(64)
        && let Some(last) = words.last_mut()
    {
        *last = u64::MAX >> (64 - len % 64);
    }
    words
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use proptest::prelude::*;

    use super::*;
    use crate::{
        id::{FieldId, Version},
        rows::{Column, Rows, Values},
    };

    thread_local! {
        pub(super) static SEARCHED_WORDS: Cell<usize> = const { Cell::new(0) };
    }

    fn presence(bits: &[bool]) -> Presence {
        let mut presence = Presence::all(0);
        for bit in bits.iter() {
            presence.push(*bit);
        }
        presence
    }

    #[test]
    fn a_renamed_field_costs_work_in_proportion_to_the_rows() {
        const ROWS: usize = 20_000;
        let column = |field: u32, is_old: bool| Column {
            field: FieldId(field),
            name: format!("f{field}").into(),
            present: presence(
                &(0..ROWS).map(|row| (row < ROWS - 10) == is_old).collect::<Vec<_>>(),
            ),
            values: Values::Integer(vec![0; ROWS]),
        };
        let rows = Rows {
            times: (0..ROWS as i64).collect(),
            versions: vec![Version(1); ROWS],
            columns: vec![column(1, true), column(2, false)],
        };
        let searched = |work: &dyn Fn() -> usize, len: usize| {
            SEARCHED_WORDS.set(0);
            assert_eq!(work(), len);
            SEARCHED_WORDS.get()
        };
        assert!(searched(&|| Rows::merge(vec![rows.clone()]).len(), ROWS) < ROWS / 8);
        assert!(searched(&|| rows.select(&[FieldId(1)]).len(), ROWS - 10) < ROWS / 8);
        let flags: Vec<_> = (0..ROWS).map(|row| row % 2 == 1).collect();
        assert!(searched(&|| rows.filter(&flags).len(), ROWS / 2) < 4 * ROWS);
        let one_by_one = || (0..ROWS).map(|row| rows.range(row..row + 1).len()).sum();
        assert!(searched(&one_by_one, ROWS) < 4 * ROWS);
    }

    proptest! {
        #[test]
        fn runs_and_ranges_agree_with_single_rows(
            (head, flips) in (0_usize..140, prop::collection::vec(0_usize..100, 0..8)),
            (from, to) in (0_usize..500, 0_usize..500),
        ) {
            let mut bits = vec![true; head];
            for (at, flip) in flips.iter().enumerate() {
                bits.extend(vec![at % 2 == 1; *flip]);
            }
            let whole = presence(&bits);
            let mut seen = vec![false; bits.len()];
            whole.runs().for_each(|run| seen[run].fill(true));
            prop_assert_eq!(&seen, &bits);
            let range = from.min(to).min(bits.len())..to.max(from).min(bits.len());
            prop_assert_eq!(whole.any_in(&range), bits[range.clone()].contains(&true));
            let present = range.clone().filter(|row| bits[*row]);
            prop_assert!(whole.runs_in(range.clone()).flatten().eq(present));
            for start in [0, 1, 63, 64, 100] {
                for first in [true, false] {
                    let mut built = presence(&vec![first; start]);
                    built.extend(&whole, range.clone());
                    let expected = [&vec![first; start][..], &bits[range.clone()]].concat();
                    prop_assert_eq!(built, presence(&expected));
                }
            }
        }
    }
}
