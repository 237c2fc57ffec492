//! Cuts data into pieces of a limited size: blocks, bundles, pages, frames, and the pieces of repairs and backups.
//!
//! Invariant: a piece exceeds a limit only if it consists of a single item. Every item counts with its own size, never with an
//! average, so that this also holds for uneven data.

use std::ops::{Add, Range};

use super::{RowsRef, Values};

/// The size of some data, or the limit for it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Size {
    /// The number of rows.
    pub rows: usize,
    /// The number of slots in all columns, with or without a value.
    pub cells: usize,
    /// The bytes in memory, which are not fewer than the encoded ones.
    pub bytes: usize,
}

impl Size {
    /// The limit that everything meets.
    pub const UNLIMITED: Self = Self { rows: usize::MAX, cells: usize::MAX, bytes: usize::MAX };

    /// Whether no part of this size exceeds the limit.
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

    /// Counts the next item. Returns whether the piece must end before it, in which case the item begins the next one.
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

    /// Cuts the rows at these positions, which belong to one series. Rows with the same time stay together.
    #[must_use]
    pub fn cuts(&self, range: Range<usize>, limit: Size) -> Vec<Range<usize>> {
        if self.size(range.clone()).fits(limit) {
            return Vec::from_iter((!range.is_empty()).then_some(range));
        }
        let (strings, mut cutter) = (Vec::from_iter(self.strings()), Cutter::new(limit));
        let (mut pieces, mut start, mut at) = (Vec::new(), range.start, range.start);
        for point in self.times[range].chunk_by(|a, b| a == b) {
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
        let (rows, cells) = (range.len(), range.len() * self.columns.len());
        Size { rows, cells, bytes: 16 * rows + 8 * cells + text }
    }
}
