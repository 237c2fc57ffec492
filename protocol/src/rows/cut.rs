//! Splits rows, or any other sequence of items, into pieces that stay within limits on rows, cells
//! and bytes. This bounds the size of stored blocks, of the answers to reads, of network frames,
//! and of the data that repairs and backups handle at once.
//!
//! Invariant: a piece exceeds a limit only if it consists of a single item. Every item counts with
//! its own size, never with an average, so the limits are kept even if the items differ widely in
//! size.

use std::ops::{Add, Range};

use super::{Column, Rows, RowsRef, Values};
use crate::{
    batch::{MAX_CELLS, MAX_ROWS},
    frame::MAX_PAYLOAD,
};

/// An upper bound on a column's overhead in a block, in bytes, besides its name and its values.
const HEAD_BYTES: usize = 16;

/// The size of some data, or the limit for it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Size {
    /// The number of rows.
    pub rows: usize,
    /// The number of slots in all columns, with or without a value.
    pub cells: usize,
    /// The bytes of times, versions and values in memory. Their encoding is at most a fifth larger.
    pub bytes: usize,
}

impl Size {
    /// The limit that everything meets.
    pub(crate) const UNLIMITED: Self =
        Self { rows: usize::MAX, cells: usize::MAX, bytes: usize::MAX };

    /// The limit for rows that are sent as one block in one network frame. The rows may fill half
    /// of the frame. The rest is reserved for their field names, their series key, and small
    /// entries that precede them.
    pub const FRAME: Self = Self { rows: MAX_ROWS, cells: MAX_CELLS, bytes: MAX_PAYLOAD / 2 };

    /// Whether the rows, the cells and the bytes are all within `limit`.
    #[must_use]
    pub fn fits(self, limit: Self) -> bool {
        self.rows <= limit.rows && self.cells <= limit.cells && self.bytes <= limit.bytes
    }
}

impl Add for Size {
    type Output = Self;

    fn add(self, other: Self) -> Self {
        Self {
            rows: self.rows.saturating_add(other.rows),
            cells: self.cells.saturating_add(other.cells),
            bytes: self.bytes.saturating_add(other.bytes),
        }
    }
}

/// Keeps the running totals of the piece that is being filled.
#[derive(Clone, Copy, Debug)]
pub struct Cutter {
    limit: Size,
    piece: Option<Size>,
}

impl Cutter {
    /// Begins with an empty piece.
    #[must_use]
    pub fn new(limit: Size) -> Self {
        Self { limit, piece: None }
    }

    /// Adds the next item. Returns true if it does not fit into the current piece, and so begins a
    /// new piece.
    pub fn cuts_before(&mut self, item: Size) -> bool {
        let grown = self.piece.map(|piece| piece + item);
        let is_cut = grown.is_some_and(|grown| !grown.fits(self.limit));
        self.piece = Some(grown.filter(|_| !is_cut).unwrap_or(item));
        is_cut
    }
}

impl RowsRef<'_> {
    /// The size of the rows at these positions, if they keep all columns.
    #[must_use]
    pub fn size(&self, range: Range<usize>) -> Size {
        self.size_with(self.strings(), range)
    }

    /// Splits a range of rows of one series into ranges that fit `limit`. Rows with the same time
    /// stay together.
    #[must_use]
    pub fn cuts(&self, range: Range<usize>, limit: Size) -> Vec<Range<usize>> {
        self.cuts_between(range, limit, |one, next| one == next)
    }

    /// Splits a range of rows of one series into ranges that fit `limit`. Two adjacent rows stay
    /// together if `are_joined` returns true for their times.
    fn cuts_between(
        &self,
        range: Range<usize>,
        limit: Size,
        are_joined: impl Fn(&i64, &i64) -> bool,
    ) -> Vec<Range<usize>> {
        if self.size(range.clone()).fits(limit) {
            return Vec::from_iter((!range.is_empty()).then_some(range));
        }
        let strings: Vec<_> = self.strings().collect();
        let mut cutter = Cutter::new(limit);
        let mut pieces = Vec::new();
        let mut start = range.start;
        let mut at = range.start;
        for point in self.times[range].chunk_by(are_joined) {
            if cutter.cuts_before(self.size_with(strings.iter().copied(), at..at + point.len())) {
                pieces.push(start..at);
                start = at;
            }
            at += point.len();
        }
        pieces.push(start..at);
        pieces
    }

    fn strings(&self) -> impl Iterator<Item = &[bytes::Bytes]> {
        self.columns.iter().filter_map(|column| match &column.values {
            Values::String(slots) => Some(&slots[..]),
            _ => None,
        })
    }

    fn size_with<'a>(
        &self,
        strings: impl Iterator<Item = &'a [bytes::Bytes]>,
        range: Range<usize>,
    ) -> Size {
        let slots = strings.flat_map(|slots| &slots[range.clone()]);
        let text: usize = slots.map(|slot| 24 + slot.len()).sum();
        let rows = range.len();
        let cells = range.len() * self.columns.len();
        Size { rows, cells, bytes: 16 * rows + 8 * cells + text }
    }
}

#[doc(hidden)]
impl Rows {
    /// Cuts the rows into pieces that ascend by their first times, or returns `None` if they fit as
    /// they are. Unlike [`RowsRef::cuts`], this also divides the rows of a single time if they are
    /// too large, first by version and then by field. So only a piece with a single value can
    /// exceed the limit. Field names do not count towards `limit.bytes`, but in a piece with
    /// several fields they add at most a quarter of that limit.
    #[must_use]
    pub fn split(&self, limit: Size) -> Option<Vec<Self>> {
        if self.fits(limit) {
            return None;
        }
        let rows = self.borrowed();
        let mut pieces = Vec::new();
        let times = rows.cuts(0..self.len(), limit).into_iter();
        for range in times.flat_map(|range| rows.cuts_between(range, limit, |_, _| false)) {
            match self.range(range) {
                piece if piece.fits(limit) => pieces.push(piece),
                piece => pieces.append(&mut piece.split_by_field(limit)),
            }
        }
        Some(pieces)
    }

    /// Visits the pieces of [`Self::split`], or the rows themselves if they fit.
    pub fn for_each_piece(&self, limit: Size, mut visit: impl FnMut(&Self)) {
        match self.split(limit) {
            Some(pieces) => pieces.iter().for_each(visit),
            None => visit(self),
        }
    }

    fn fits(&self, limit: Size) -> bool {
        self.borrowed().size(0..self.len()).fits(limit)
            && self.columns.iter().map(head_bytes).sum::<usize>() <= limit.bytes / 4
    }

    fn split_by_field(&self, limit: Size) -> Vec<Self> {
        let all = 0..self.len();
        let mut groups = vec![Vec::new()];
        let shared = RowsRef { columns: &[], ..self.borrowed() }.size(all.clone()).bytes;
        let mut cutter = Cutter::new(Size { bytes: limit.bytes.saturating_sub(shared), ..limit });
        for column in &self.columns {
            let alone = RowsRef { columns: std::slice::from_ref(column), ..self.borrowed() };
            let Size { cells, bytes, .. } = alone.size(all.clone());
            let bytes = bytes - shared + head_bytes(column);
            match (cutter.cuts_before(Size { rows: 0, cells, bytes }), groups.last_mut()) {
                (false, Some(group)) => group.push(column),
                _ => groups.push(vec![column]),
            }
        }
        let mut pieces: Vec<_> = groups.iter().map(|group| self.with_columns(group)).collect();
        pieces.sort_by_key(|piece| piece.times.first().copied());
        pieces
    }
}

fn head_bytes(column: &Column) -> usize {
    HEAD_BYTES + column.name.len()
}

#[cfg(test)]
mod tests;
