//! Returns the finished frames of one group in small pieces, so that later steps are short and use
//! little memory.
//!
//! Invariant: a piece does not keep the string buffers of other pieces alive.

use std::ops::Range;

use quorate_protocol::batch::Values;

use super::piece::QueryExecution;
use crate::column::{Column, RowFrame};

/// The order in which the rows of the frames are returned.
pub(super) enum OutputRowOrder {
    Forward,
    Backward,
    /// Exactly the rows with these indices, in this order.
    Listed(Vec<usize>),
}

/// The finished frames of one group, and a cursor over their rows.
pub(super) struct GroupOutput {
    frames: Vec<RowFrame>,
    order: OutputRowOrder,
    /// The positions in that order that have not been returned yet.
    remaining_positions: Range<usize>,
    /// The memory of the frames.
    bytes: usize,
    /// The share of that memory that strings take.
    text_bytes: usize,
}

impl GroupOutput {
    /// Creates an output that returns at most the first `keep` rows of each frame.
    pub(super) fn new(frames: Vec<RowFrame>, order: OutputRowOrder, keep: Option<usize>) -> Self {
        let rows =
            frames.iter().map(RowFrame::len).max().unwrap_or(0).min(keep.unwrap_or(usize::MAX));
        let text_bytes = frames.iter().map(RowFrame::text_bytes).sum();
        let listed =
            if let OutputRowOrder::Listed(rows) = &order { size_of_val(&rows[..]) } else { 0 };
        let bytes = frames.iter().map(RowFrame::slot_bytes).sum::<usize>() + text_bytes + listed;
        Self { frames, order, remaining_positions: 0..rows, bytes, text_bytes }
    }

    pub(super) const fn bytes(&self) -> usize {
        self.bytes
    }

    pub(super) fn has_ended(&self) -> bool {
        self.remaining_positions.is_empty()
    }

    /// The next rows of each frame.
    pub(super) fn next(&mut self, execution: &QueryExecution) -> Vec<RowFrame> {
        let columns = self.frames.iter().map(|frame| frame.columns.len()).sum();
        let mut end = self
            .remaining_positions
            .end
            .min(self.remaining_positions.start + execution.rows_at_once(columns));
        let has_much_text = self.text_bytes > execution.text_at_once();

        // End the piece early, with the row at which its strings reach the limit of one step.
        if has_much_text {
            let mut text = 0;
            let is_full = |position: &usize| {
                text += self.text_at(*position);
                text >= execution.text_at_once()
            };
            end = (self.remaining_positions.start..end).find(is_full).map_or(end, |last| last + 1);
        }

        let positions = std::mem::replace(&mut self.remaining_positions.start, end)..end;
        let is_all = positions.start == 0 && self.frames.iter().all(|frame| frame.len() <= end);

        // If everything fits into one piece and needs no reordering, return it without a copy.
        if is_all && (matches!(self.order, OutputRowOrder::Forward) || end <= 1) {
            return std::mem::take(&mut self.frames);
        }

        let piece = |frame: &RowFrame| {
            let mut piece = match self.order {
                OutputRowOrder::Forward => frame.slice(positions.clone()),
                _ => {
                    let rows: Vec<_> =
                        positions.clone().map_while(|at| self.row(frame, at)).collect();
                    frame.take(&rows)
                }
            };
            piece.columns.iter_mut().filter(|_| has_much_text).for_each(Column::detach);
            piece
        };
        self.frames.iter().map(piece).collect()
    }

    /// Returns the index of the row that comes at `position` in the order of the output.
    fn row(&self, frame: &RowFrame, position: usize) -> Option<usize> {
        match &self.order {
            OutputRowOrder::Forward => Some(position),
            OutputRowOrder::Backward => frame.len().checked_sub(position + 1),
            OutputRowOrder::Listed(rows) => rows.get(position).copied(),
        }
    }

    /// Returns the total length of the strings in the row at `position`.
    fn text_at(&self, position: usize) -> usize {
        let cells = self.frames.iter().flat_map(|frame| {
            let row = self.row(frame, position);
            frame.columns.iter().filter_map(move |column| match &column.values {
                Values::String(slots) => Some(slots.get(row?)?.len()),
                _ => None,
            })
        });
        cells.sum()
    }
}
