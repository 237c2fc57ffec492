//! Decides how many lines a batch has.
//!
//! Invariant: a number that the user gave is used unchanged. Otherwise batches grow while their
//! lines are spread over so many shards that each shard's part is small. A part has a fixed cost,
//! so old data in mixed order loads many times faster in larger batches. Batches stop growing
//! before they have more parts than the nodes can handle in time.

use std::sync::{
    Arc,
    atomic::{AtomicUsize, Ordering},
};

/// The initial number of lines in a batch, and the maximum.
const INITIAL_LINES: usize = 5_000;
const MAX_LINES: usize = 50_000;
/// With this many rows, the fixed cost of a part is small compared with the cost of its rows.
const ENOUGH_ROWS: usize = 32;
/// A batch grows only if its number of parts lies between these two.
const FEW_PARTS: usize = 32;
const MANY_PARTS: usize = 4_000;

/// The number of lines in a batch. The sender adjusts it, and the parser thread reads it.
#[derive(Clone, Debug)]
pub(crate) struct BatchSize {
    current: Arc<AtomicUsize>,
    max: usize,
}

impl BatchSize {
    /// A fixed size if the user asked for one, otherwise an adaptive size.
    pub(crate) fn new(asked: Option<u32>) -> Self {
        let asked = asked.map(|lines| lines as usize);
        let current = Arc::new(AtomicUsize::new(asked.unwrap_or(INITIAL_LINES)));
        Self { current, max: asked.unwrap_or(MAX_LINES) }
    }

    /// Caps the size at `max` lines, now and later.
    pub(crate) fn limited(self, max: usize) -> Self {
        self.current.fetch_min(max, Ordering::Relaxed);
        Self { max: self.max.min(max), ..self }
    }

    /// The number of lines for the next batch.
    pub(crate) fn get(&self) -> usize {
        self.current.load(Ordering::Relaxed)
    }

    /// Adapts the size after a batch of `rows` rows was sent as `parts` parts.
    pub(crate) fn adapt(&self, rows: usize, parts: usize) {
        if (FEW_PARTS..=MANY_PARTS).contains(&parts) && rows < parts * ENOUGH_ROWS {
            self.current.fetch_max((rows * 2).min(self.max), Ordering::Relaxed);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn batches_grow_where_lines_are_scattered_and_never_beyond_what_was_asked_for() {
        let lines = BatchSize::new(None);
        lines.adapt(5_000, 3);
        assert_eq!(lines.get(), INITIAL_LINES, "few parts");
        lines.adapt(5_000, 4_900);
        assert_eq!(lines.get(), INITIAL_LINES, "more parts than rows would ever share");
        for _ in 0..9 {
            lines.adapt(lines.get(), 1_800);
        }
        assert_eq!(lines.get(), MAX_LINES);
        lines.adapt(5_000, 1_800);
        assert_eq!(lines.get(), MAX_LINES, "an answer that comes late");
        let asked = BatchSize::new(Some(100));
        asked.adapt(100, 90);
        assert_eq!(asked.get(), 100);
        assert_eq!(BatchSize::new(None).limited(50).get(), 50);
    }
}
