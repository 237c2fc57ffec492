//! Lists the *pieces* of one series by time. A piece is a range of the series' rows in one fresh
//! batch, which is a batch that is still in memory.
//!
//! Invariant: the pieces ascend by their first time, so a read finds those of its time range by
//! binary search. Pieces may overlap.

use std::{collections::BTreeSet, ops::Range};

/// How many of the latest pieces are tried one by one before a binary search.
const LINEAR_SEARCH_PIECES: usize = 48;

/// The rows of one series in one batch. There is at least one.
#[derive(Clone, Debug)]
pub(crate) struct FreshPiece {
    first: i64,
    /// The number that the owner of the list has given to the batch.
    pub(crate) source: u32,
    pub(crate) rows: Range<u32>,
}

/// The pieces of one series.
#[derive(Clone, Debug)]
pub(crate) struct FreshPieceList {
    list: Vec<FreshPiece>,
    /// The largest distance between the first and the last time of a piece.
    longest_time_span: u64,
    /// The first and the last time of any piece.
    first: i64,
    last: i64,
}

impl Default for FreshPieceList {
    fn default() -> Self {
        Self { list: Vec::new(), longest_time_span: 0, first: i64::MAX, last: i64::MIN }
    }
}

impl FreshPieceList {
    /// The memory of a piece, including the spare capacity of a list that grows.
    pub(crate) const BYTES: usize = size_of::<FreshPiece>() * 3 / 2;

    /// Adds the piece `rows` of the batch with the number `source`. `times` has the times of all
    /// rows of that batch.
    pub(crate) fn add(&mut self, source: u32, times: &[i64], rows: Range<u32>) {
        let Some((first, last)) = time_range(times, &rows) else { return };
        let at = if first > self.last {
            self.list.len()
        } else {
            self.list.partition_point(|piece| piece.first <= first)
        };
        self.list.insert(at, FreshPiece { first, source, rows });
        self.longest_time_span = self.longest_time_span.max(last.abs_diff(first));
        self.first = self.first.min(first);
        self.last = self.last.max(last);
    }

    pub(crate) const fn is_empty(&self) -> bool {
        self.list.is_empty()
    }

    /// Gives the batches new numbers, and removes the pieces of those that get none.
    pub(crate) fn renumber(&mut self, numbers: &[Option<u32>]) {
        self.list.retain_mut(|piece| {
            numbers[piece.source as usize].map(|new| piece.source = new).is_some()
        });
        self.list.shrink_to(self.list.len() * 3 / 2);
        let Some((first, last)) = self.list.first().zip(self.list.last()) else {
            return *self = Self::default();
        };
        self.first = first.first;
        self.last = self.last.min(last.first.saturating_add_unsigned(self.longest_time_span));
    }

    /// The pieces that may have rows within `times`.
    pub(crate) fn near(&self, times: &Range<i64>) -> &[FreshPiece] {
        if self.last < times.start {
            return &[];
        }

        // A piece that begins up to `longest_time_span` before the range may still reach into it.
        let start = self.count_before(times.start.saturating_sub_unsigned(self.longest_time_span));
        self.list.get(start..self.count_before(times.end)).unwrap_or_default()
    }

    /// The pieces that may have the newest `count` rows within `times`. `times_of` returns the
    /// times of a batch by its number, or `None` if the read ignores that batch.
    pub(crate) fn newest<'a>(
        &self,
        count: usize,
        times: &Range<i64>,
        times_of: impl Fn(u32) -> Option<&'a [i64]>,
    ) -> &[FreshPiece] {
        let rows = self.near(times).iter().rev().filter_map(|piece| {
            let all = times_of(piece.source)?;
            Some(of(all, &within(all, piece.rows.clone(), times)).iter().rev())
        });
        // Any `count` rows give a lower bound, because the newest rows are no older than they are.
        let mut found = BTreeSet::new();
        for time in rows.flatten() {
            found.insert(*time);
            if let Some(oldest) = found.first().filter(|_| found.len() == count) {
                return self.near(&(*oldest..times.end));
            }
        }
        self.near(times)
    }

    /// The number of pieces that begin before a time. The list is seldom in the CPU cache, so a
    /// binary search is the last resort.
    fn count_before(&self, time: i64) -> usize {
        if time <= self.first || time > self.last {
            return if time > self.last { self.list.len() } else { 0 };
        }
        // Most reads want the latest pieces, and will use all pieces that this loop passes.
        match self.list.iter().rev().take(LINEAR_SEARCH_PIECES).position(|piece| piece.first < time)
        {
            Some(later) => self.list.len() - later,
            None => self.list.partition_point(|piece| piece.first < time),
        }
    }

    /// Inclusive bounds, within `times`, for the times of all rows in that range. Returns `None` if
    /// there is certainly no such row.
    pub(crate) fn bounds(&self, times: &Range<i64>) -> Option<(i64, i64)> {
        if times.contains(&self.first) && times.contains(&self.last) {
            return Some((self.first, self.last));
        }
        let near = self.near(times);
        let first = near.first()?.first.max(times.start);
        let last =
            near.last()?.first.saturating_add_unsigned(self.longest_time_span).min(self.last);
        Some((first, last.min(times.end.saturating_sub(1)))).filter(|(first, last)| first <= last)
    }
}

/// The times of some rows.
pub(crate) fn of<'a>(times: &'a [i64], rows: &Range<u32>) -> &'a [i64] {
    times.get(rows.start as usize..rows.end as usize).unwrap_or_default()
}

/// The first and the last time of some rows of one series.
pub(crate) fn time_range(times: &[i64], rows: &Range<u32>) -> Option<(i64, i64)> {
    let times = of(times, rows);
    Some((*times.first()?, *times.last()?))
}

/// Narrows `rows`, which belong to one series, to those whose times lie in `wanted`.
pub(crate) fn within(times: &[i64], rows: Range<u32>, wanted: &Range<i64>) -> Range<u32> {
    // A batch has at most 2^20 rows, so the positions fit into u32.
    let before = |time: i64| of(times, &rows).partition_point(|row| *row < time) as u32;
    let start = before(wanted.start);
    let end = before(wanted.end);
    rows.start + start..rows.start + end.max(start)
}

#[cfg(test)]
mod tests {
    use proptest::{collection::vec, prelude::*};

    use super::*;

    proptest! {
        #[test]
        fn no_piece_with_wanted_rows_is_missed(
            spans in vec((0_i64..200, 0_i64..5), 0..3 * LINEAR_SEARCH_PIECES), from in -9_i64..210, length in 1_i64..230,
            folded in 0..LINEAR_SEARCH_PIECES,
        ) {
            let mut pieces = FreshPieceList::default();
            let times = from..from + length;
            let batches: Vec<_> = spans.iter().map(|(first, more)| [*first, first + more]).collect();
            (0..).zip(&batches).for_each(|(source, batch)| pieces.add(source, batch, 0..2));
            let numbers = (0..batches.len()).map(|number| number.checked_sub(folded).map(|number| number as u32));
            pieces.renumber(&numbers.collect::<Vec<_>>());
            for (source, batch) in (0..).zip(batches.iter().skip(folded)) {
                for time in batch.iter().filter(|time| times.contains(time)) {
                    prop_assert!(pieces.near(&times).iter().any(|piece| piece.source == source));
                    prop_assert!(pieces.bounds(&times).is_some_and(|(first, last)| (first..=last).contains(time)));
                }
            }
            prop_assert!(pieces.bounds(&times).is_none_or(|(first, last)| times.contains(&first) && times.contains(&last)));
        }
    }
}
