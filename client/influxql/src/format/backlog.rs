//! Buffers the parts of an answer that the encoder has received but not yet written.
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
pub(super) enum Part {
    Chunk(Chunk),
    /// The end of a statement.
    End {
        warning: Option<String>,
        error: Option<String>,
    },
}

impl Part {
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
pub(super) struct Backlog {
    parts: VecDeque<Part>,
    /// The memory that the parts point to.
    bytes: usize,
}

impl Backlog {
    pub(super) const fn parts(&self) -> &VecDeque<Part> {
        &self.parts
    }

    pub(super) fn bytes(&self) -> usize {
        self.bytes + self.parts.capacity() * size_of::<Part>()
    }

    pub(super) fn push(&mut self, mut part: Part) {
        if let Part::Chunk(chunk) = &mut part {
            chunk.columns.iter_mut().for_each(copy_texts);
        }
        self.bytes += part.bytes();
        self.parts.push_back(part);
    }

    pub(super) fn pop(&mut self) -> Option<Part> {
        let part = self.parts.pop_front()?;
        self.bytes -= part.bytes();
        if self.parts.is_empty() {
            self.parts.shrink_to_fit();
        }
        Some(part)
    }

    /// Drops the chunks of the statements that have failed.
    pub(super) fn drop_failed_rows(&mut self) {
        let mut kept = VecDeque::with_capacity(self.parts.len());
        let mut has_failed = false;
        while let Some(part) = self.parts.pop_back() {
            match &part {
                Part::End { error, .. } => has_failed = error.is_some(),
                Part::Chunk(_) if has_failed => {
                    self.bytes -= part.bytes();
                    continue;
                }
                Part::Chunk(_) => {}
            }
            kept.push_front(part);
        }
        self.parts = kept;
    }
}

/// Gives the texts of a column a buffer of their own. Neighbours that share their text still do.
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
