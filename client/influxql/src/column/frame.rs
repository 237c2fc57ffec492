//! Rows of one series, held as a vector of times and columns.
//!
//! Invariant: every column has one row for each time. Times may repeat, and need not be in order.

use std::ops::Range;

use quorate_protocol::batch::{Presence, Values};

use super::{Column, capacity_bytes, growth};

/// Some rows of a series.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct RowFrame {
    /// The time of each row, in nanoseconds since the Unix epoch.
    pub(crate) times: Vec<i64>,
    /// The columns, each as long as `times`.
    pub(crate) columns: Vec<Column>,
}

impl RowFrame {
    /// The number of rows.
    #[must_use]
    pub(crate) const fn len(&self) -> usize {
        self.times.len()
    }

    /// Whether there are no rows.
    #[must_use]
    pub(crate) const fn is_empty(&self) -> bool {
        self.times.is_empty()
    }

    /// The rows of a range, as far as it lies within the frame.
    #[must_use]
    pub(crate) fn slice(&self, rows: Range<usize>) -> Self {
        let end = rows.end.min(self.len());
        let rows = rows.start.min(end)..end;
        let columns = self.columns.iter().map(|column| column.slice(rows.clone())).collect();
        Self { times: self.times[rows].to_vec(), columns }
    }

    /// The given rows, which must lie within the frame, in the given order.
    #[must_use]
    pub(crate) fn take(&self, rows: &[usize]) -> Self {
        let columns = self.columns.iter().map(|column| column.take(rows)).collect();
        Self { times: rows.iter().map(|row| self.times[*row]).collect(), columns }
    }

    /// The rows for which `mask` is true. Null counts as false.
    #[must_use]
    pub(crate) fn filter(&self, mask: &Column) -> Self {
        let Values::Boolean(truth) = &mask.values else { return self.slice(0..0) };
        let rows: Vec<usize> = mask.present.runs().flatten().filter(|row| truth[*row]).collect();
        self.take(&rows)
    }

    /// The rows that have a value in at least one of the first `columns` columns.
    #[must_use]
    pub(crate) fn without_empty_rows(self, columns: usize) -> Self {
        let mut any = Presence::none(self.len());
        self.columns.iter().take(columns).for_each(|column| any.union(&column.present));
        if any.is_all() { self } else { self.take(&any.runs().flatten().collect::<Vec<_>>()) }
    }

    /// Reverses the order of the rows.
    pub(crate) fn reverse(&mut self) {
        *self = self.take(&(0..self.len()).rev().collect::<Vec<_>>());
    }

    /// Removes and returns the rows from `start` on.
    pub(crate) fn split_off(&mut self, start: usize) -> Self {
        if start == 0 {
            return std::mem::take(self);
        }
        let rest = self.slice(start..self.len());
        *self = self.slice(0..start);
        rest
    }

    /// Adds the rows of a frame that has the same columns. An empty frame takes on the other's
    /// columns.
    pub(crate) fn append(&mut self, other: Self) {
        if other.is_empty() && !self.columns.is_empty() {
            return;
        }
        if self.is_empty() {
            *self = other;
            return;
        }
        self.times.extend(&other.times);
        for (column, more) in self.columns.iter_mut().zip(&other.columns) {
            column.extend(more, 0..more.len());
        }
    }

    /// Returns the row indices sorted by time, or `None` if the rows are already in order. The sort
    /// is stable, and only merges runs that are already sorted.
    pub(crate) fn order(&self, descending: bool) -> Option<Vec<usize>> {
        let key = |time: &i64| if descending { !*time } else { *time };
        (!self.times.is_sorted_by_key(key)).then(|| {
            let mut rows: Vec<usize> = (0..self.len()).collect();
            rows.sort_by_key(|row| key(&self.times[*row]));
            rows
        })
    }

    /// Orders the rows by time, and frees all but the first `count` of them.
    pub(crate) fn keep_first(&mut self, count: usize, descending: bool) {
        *self = match self.order(descending) {
            Some(rows) => self.take(&rows[..count.min(rows.len())]),
            None => self.slice(0..count),
        };
        self.detach();
    }

    /// Keeps only the rows whose time lies in `times`.
    pub(crate) fn retain(&mut self, times: &Range<i64>) {
        let rows: Vec<_> =
            (0..self.len()).filter(|row| times.contains(&self.times[*row])).collect();
        if rows.len() < self.len() {
            *self = self.take(&rows);
        }
    }

    /// Copies the strings, so that they do not keep a larger buffer alive.
    pub(crate) fn detach(&mut self) {
        self.columns.iter_mut().for_each(Column::detach);
    }

    /// Puts the columns of frames side by side, with nulls where a frame lacks a time. All frames
    /// must be in the given order. Where a time repeats, the first rows of that time pair up, then
    /// the second ones, and so on.
    #[must_use]
    pub(crate) fn join(frames: Vec<Self>, descending: bool) -> Self {
        let mut frames = frames.into_iter();
        let mut joined = frames.next().unwrap_or_default();
        if frames.as_slice().iter().any(|frame| frame.times != joined.times) {
            let unite = |times: Vec<i64>, frame: &Self| union(&times, &frame.times, descending);
            let times = frames.as_slice().iter().fold(joined.times.clone(), unite);
            joined = Self { columns: joined.spread_over(&times), times };
        }
        for frame in frames {
            joined.columns.extend(frame.spread_over(&joined.times));
        }
        joined
    }

    /// Returns the columns with one row for each of `times`, padded with nulls. The frame's own
    /// times must be a subsequence of `times`.
    fn spread_over(self, times: &[i64]) -> Vec<Column> {
        if self.len() == times.len() {
            return self.columns;
        }
        let mut own = self.times.iter().enumerate().peekable();
        let row = |time| own.next_if(|(_, own)| *own == time).map_or(usize::MAX, |(row, _)| row);
        let rows: Vec<usize> = times.iter().map(row).collect();
        self.columns.iter().map(|column| column.take(&rows)).collect()
    }

    /// How much memory the frame holds.
    #[must_use]
    pub(crate) fn bytes(&self) -> usize {
        self.slot_bytes() + self.text_bytes()
    }

    /// Returns the frame's memory without its strings. This does not visit the rows.
    pub(crate) fn slot_bytes(&self) -> usize {
        let slots: usize = self.columns.iter().map(Column::slot_bytes).sum();
        capacity_bytes(&self.times) + capacity_bytes(&self.columns) + slots
    }

    pub(crate) fn text_bytes(&self) -> usize {
        self.columns.iter().map(Column::text_bytes).sum()
    }

    /// Returns the size of the new allocations that adding `rows` rows causes, without their
    /// strings.
    pub(crate) fn growth(&self, rows: usize) -> usize {
        growth(&self.times, rows)
            + self.columns.iter().map(|column| column.growth(rows)).sum::<usize>()
    }
}

/// Merges two ordered lists of times. A time appears as often as in the list that has it more
/// often.
fn union(left: &[i64], right: &[i64], descending: bool) -> Vec<i64> {
    let mut sides = [left, right].map(|side| side.iter().copied().peekable());
    let next = || {
        let heads = sides.iter_mut().filter_map(|side| side.peek().copied());
        let time = if descending { heads.max() } else { heads.min() }?;
        for side in &mut sides {
            side.next_if_eq(&time);
        }
        Some(time)
    };
    std::iter::from_fn(next).collect()
}
