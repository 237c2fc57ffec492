//! Buffers the chunks and ends of statements that the encoder has received but not yet written.
//!
//! Invariant: the backlog accounts for all memory that it keeps alive, so its strings share no
//! buffer with the nodes' responses.

use std::collections::VecDeque;

use bytes::Bytes;
use quorate_protocol::batch::Values;

use crate::{
    column::{Column, capacity_bytes, is_same_text},
    result::{Chunk, Series},
};

#[derive(Debug)]
pub(super) enum AnswerItem {
    Chunk(Chunk),
    /// The end of a statement.
    End {
        warning: Option<String>,
        error: Option<String>,
    },
}

impl AnswerItem {
    fn bytes(&self) -> usize {
        let text = |text: &String| size_of::<String>() + text.len();
        match self {
            Self::End { warning, error } => warning.iter().chain(error).map(text).sum(),
            Self::Chunk(Chunk { series, times, columns, later, .. }) => {
                let tags = series.tags.iter().flat_map(|(key, value)| [key, value]);
                let names = series.name.iter().chain(tags).chain(series.columns.iter());
                size_of::<Series>()
                    + names.map(text).sum::<usize>()
                    + times.as_ref().map_or(0, capacity_bytes)
                    + capacity_bytes(columns)
                    + columns.iter().map(Column::bytes).sum::<usize>()
                    + later.bytes()
            }
        }
    }
}

#[derive(Debug, Default)]
pub(super) struct EncoderBacklog {
    items: VecDeque<AnswerItem>,
    /// The heap memory of the items.
    bytes: usize,
}

impl EncoderBacklog {
    pub(super) const fn items(&self) -> &VecDeque<AnswerItem> {
        &self.items
    }

    pub(super) fn bytes(&self) -> usize {
        self.bytes + self.items.capacity() * size_of::<AnswerItem>()
    }

    pub(super) fn push(&mut self, mut item: AnswerItem) {
        if let AnswerItem::Chunk(chunk) = &mut item {
            chunk.columns.iter_mut().for_each(copy_texts);
        }
        self.bytes += item.bytes();
        self.items.push_back(item);
    }

    pub(super) fn pop(&mut self) -> Option<AnswerItem> {
        let item = self.items.pop_front()?;
        self.bytes -= item.bytes();
        if self.items.is_empty() {
            self.items.shrink_to_fit();
        }
        Some(item)
    }

    /// Drops the chunks of the statements that have failed.
    pub(super) fn drop_failed_rows(&mut self) {
        let mut kept = VecDeque::with_capacity(self.items.len());
        let mut has_failed = false;
        while let Some(item) = self.items.pop_back() {
            match &item {
                AnswerItem::End { error, .. } => has_failed = error.is_some(),
                AnswerItem::Chunk(_) if has_failed => {
                    self.bytes -= item.bytes();
                    continue;
                }
                AnswerItem::Chunk(_) => {}
            }
            kept.push_front(item);
        }
        self.items = kept;
    }
}

/// Copies the strings of a column into a new buffer. Adjacent rows that share a string still share
/// it.
fn copy_texts(column: &mut Column) {
    let Values::String(slots) = &mut column.values else { return };
    let mut buffer = Vec::with_capacity(slots.chunk_by(is_same_text).map(|run| run[0].len()).sum());
    slots.chunk_by(is_same_text).for_each(|same| buffer.extend_from_slice(&same[0]));
    let mut buffer = Bytes::from(buffer);
    for same in slots.chunk_by_mut(is_same_text) {
        let copy = buffer.split_to(same[0].len());
        same.fill(copy);
    }
}
