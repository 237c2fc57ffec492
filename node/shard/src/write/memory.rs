//! Divides the memory for folds among the folds that run at once.
//!
//! Invariants: each fold gets a *grant* of memory, and all grants together stay within the total. A
//! fold asks for its grant only after it has locked and opened its shard, so a fold with a grant
//! needs nothing that a waiting fold holds. Folds get their grants in the order of their arrival.

use std::sync::{Condvar, Mutex};

use quorate_memory::{MutexExt, ignore_poison};

use crate::config::Config;

/// The memory that a fold may count for each of [`Config::fold_cells`].
pub(super) const CELL_BYTES: u64 = 16;
/// The minimum total. With less, a fold would cut ordinary batches into very small runs.
const MIN_BYTES: u64 = 1 << 20;

/// The memory for all folds of a store.
#[derive(Debug)]
pub(crate) struct FoldMemory {
    total: u64,
    /// The fold that gets the next grant holds this lock.
    next: Mutex<()>,
    state: Mutex<FoldMemoryState>,
    freed: Condvar,
}

#[derive(Debug)]
struct FoldMemoryState {
    free: u64,
    /// Whether the last fold began while another large fold was running.
    was_crowded: bool,
}

/// The memory of one fold, until it is dropped.
pub(super) struct FoldMemoryGrant<'a> {
    of: &'a FoldMemory,
    bytes: u64,
}

impl FoldMemory {
    pub(crate) fn new(config: &Config) -> Self {
        let total = config.fold_cells.saturating_mul(CELL_BYTES).max(MIN_BYTES);
        let state = Mutex::new(FoldMemoryState { free: total, was_crowded: false });
        Self { total, next: Mutex::default(), state, freed: Condvar::new() }
    }

    /// Waits until a quarter of the memory is free, and takes all that is free. While large folds
    /// overlap, each takes at most half, so that two busy shards can be folded side by side.
    pub(super) fn take(&self) -> FoldMemoryGrant<'_> {
        let _next = self.next.locked();
        let state = self.state.locked();

        // A large fold is running if more than an eighth of the memory is in use.
        let is_crowded = state.free < self.total / 8 * 7;
        let waited = self.freed.wait_while(state, |state| state.free < self.total / 4);
        let mut state = ignore_poison(waited);
        let was_crowded = std::mem::replace(&mut state.was_crowded, is_crowded);
        let most = if is_crowded || was_crowded { self.total / 2 } else { self.total };
        let bytes = state.free.min(most);
        state.free -= bytes;
        FoldMemoryGrant { of: self, bytes }
    }
}

impl FoldMemoryGrant<'_> {
    pub(super) const fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Gives back all but `bytes`.
    pub(super) fn shrink(&mut self, bytes: u64) {
        let spare = self.bytes.saturating_sub(bytes);
        self.bytes -= spare;
        self.of.state.locked().free += spare;
        self.of.freed.notify_one();
    }
}

impl Drop for FoldMemoryGrant<'_> {
    fn drop(&mut self) {
        self.shrink(0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lone_fold_gets_everything_and_overlapping_folds_share() {
        let total = 16 << 20;
        let memory = FoldMemory::new(&Config { fold_cells: 1 << 20, ..Config::default() });
        let mut first = memory.take();
        assert_eq!(first.bytes(), total);
        first.shrink(total / 4 * 3);
        let second = memory.take();
        assert_eq!(second.bytes(), total / 4);
        std::thread::scope(|scope| {
            let third = scope.spawn(|| memory.take().bytes());
            drop(first);
            assert_eq!(third.join().unwrap(), total / 2);
        });
        drop(second);
        assert_eq!(memory.take().bytes(), total / 2, "the last fold was not alone");
        assert_eq!(memory.take().bytes(), total);
    }
}
