//! Divides `limits.query_bytes` among the reads of a node.
//!
//! | share | use |
//! |---|---|
//! | 45 % | [seats](super::admission): the minimum memory of each read |
//! | 30 % | the [index of fresh batches](crate::memtable::index) |
//! | 25 % | spare memory, which reads lease for caches while there is some |
//!
//! The [cache of windows](super::window_cache) borrows the memory that these shares leave unused,
//! up to half of the total. Before each step of a read, it gives back as much as they have taken
//! since, so no read gets less because of it.
//!
//! Invariants: a read waits for memory only while it holds none, so reads cannot deadlock. A read
//! that gets no spare memory gives the same answer, more slowly. All reads together stay within the
//! limit, apart from the window of one read at a time.

use quorate_memory::{Counter, Purpose, Share, can_allocate, is_tight};
use quorate_protocol::select::{ANSWER_BYTES, Condition};
use tokio::sync::Semaphore;

use super::{
    admission::ReadAdmission, concurrent, list::name_cache::NameCache, selections::SelectionCache,
    window_cache::WindowCache,
};
use crate::{ShardStore, StoreState, config::Config};

/// The memory of a store that is used without a node.
const DEFAULT_BYTES: usize = 1 << 30;
/// Less than this would not hold one read.
const MIN_BYTES: usize = 4 << 20;
/// The memory that every read may take for the blocks of one window, without a lease.
pub(super) const WINDOW_BYTES: usize = 768 << 10;
/// The memory that every read may take for its block cache, and again for its fresh rows, without a
/// lease.
pub(super) const CACHE_BYTES: usize = 256 << 10;

/// The memory of all reads.
pub(crate) struct ReadMemory {
    pub(super) total: usize,
    /// The most bytes of results that one step of a read makes.
    pub(super) step_bytes: usize,
    /// The memory for the indexes of fresh batches.
    pub(crate) indexed: Counter,
    pub(super) seats: ReadAdmission,
    /// The further threads of reads that wait for the disk; see [`concurrent`].
    pub(super) cold_threads: Semaphore,
    pub(super) selections: SelectionCache,
    pub(crate) names: NameCache,
    pub(crate) windows: WindowCache,
    /// The memory from which leases are taken.
    spare: Counter,
}

impl ReadMemory {
    fn new(total: usize, config: &Config) -> Self {
        let total = total.max(MIN_BYTES);
        let share = |percent| total / 100 * percent;
        Self {
            total,
            step_bytes: (total / 128).clamp(64 << 10, 1 << 20),
            indexed: Counter::new((config.fresh_bytes / 2).min(share(30) as u64) as usize),
            // Each of the three classes of seats gets this much.
            seats: ReadAdmission::new(share(15)),
            cold_threads: Semaphore::new(concurrent::MAX_THREADS),
            selections: SelectionCache::new(share(8)),
            names: NameCache::new(share(10)),
            windows: WindowCache::default(),
            spare: Counter::new(share(25)),
        }
    }

    /// Fits the cache of windows into the memory that is unused now.
    pub(crate) fn lend_to_windows(&self) {
        let used = self.seats.taken_bytes() + self.indexed.used() + self.spare.used();
        let unused = if is_tight() { 0 } else { self.total.saturating_sub(used) };
        self.windows.limit(unused.min(self.total / 2));
    }

    /// A lease that is still empty.
    pub(super) fn lease(&self) -> Lease {
        Lease { share: self.spare.share(), is_overdrawn: false }
    }

    /// The memory that a read with pages of this size cannot do without, apart from its condition
    /// and its answers.
    pub(super) fn read_bytes(&self, page_bytes: usize) -> usize {
        WINDOW_BYTES + 2 * CACHE_BYTES + 2 * page_bytes.saturating_mul(8).min(self.step_bytes)
    }
}

impl StoreState {
    pub(crate) fn reads(&self) -> &ReadMemory {
        self.read_memory.get_or_init(|| ReadMemory::new(DEFAULT_BYTES, &self.config))
    }
}

impl ShardStore {
    /// Sets the memory of all reads together. It has no effect after the first read.
    pub fn limit_reads(&self, bytes: usize) {
        self.inner.read_memory.get_or_init(|| ReadMemory::new(bytes, &self.inner.config));
    }

    /// A lease of spare memory that is still empty.
    pub fn lease(&self) -> Lease {
        self.inner.reads().lease()
    }

    /// The size at which the answer for a series is truncated, if the client has `asked` for this
    /// many bytes.
    pub fn cut(&self, asked: Option<u32>) -> usize {
        let most = ANSWER_BYTES.min(self.inner.reads().total / 64);
        asked.map_or(most, |asked| most.min(asked as usize))
    }
}

/// The estimated memory of a condition, compiled and in use.
pub fn condition_bytes(condition: &Condition) -> usize {
    const TERM_BYTES: usize = 256;
    TERM_BYTES
        + match condition {
            Condition::All(operands) | Condition::Any(operands) => {
                operands.iter().map(condition_bytes).sum()
            }
            Condition::Not(inner) => condition_bytes(inner),
            Condition::TagIn { values, .. } => {
                values.iter().map(|value| TERM_BYTES / 2 + 2 * value.len()).sum()
            }
            Condition::TagMatches { pattern, .. } | Condition::FieldMatches { pattern, .. } => {
                // The automata of a pattern and their caches take at most 1 MiB. Even a short
                // pattern reaches that if it has repetitions or classes of Unicode.
                let is_large = ["{", r"\p", r"\P", r"\w", r"\W", "(?i"]
                    .iter()
                    .any(|syntax| pattern.contains(syntax));
                if is_large { 1 << 20 } else { ((128 << 10) + 256 * pattern.len()).min(1 << 20) }
            }
            _ => 0,
        }
}

/// Some spare memory, which is given back when the lease is dropped.
#[derive(Debug)]
pub struct Lease {
    share: Share,
    /// Whether the lease has grown although there was no spare memory.
    is_overdrawn: bool,
}

impl Lease {
    /// Changes the size of the lease, unless there is no spare memory for it to grow. Returns
    /// whether it has this size now.
    pub fn cover(&mut self, bytes: usize) -> bool {
        let spare = self.share.counter();
        let held = self.share.bytes();
        if bytes > held {
            return can_allocate(Purpose::Query, (bytes - held) as u64)
                && self.share.grow(bytes - held);
        }
        if bytes < held {
            self.is_overdrawn &= spare.used() > spare.limit() && bytes > 0;
            self.share.resize(bytes);
        }
        true
    }

    /// Changes the size of the lease even if there is no spare memory, for memory that a read
    /// cannot do without. Other leases then do not grow until it is given back.
    pub(crate) fn hold(&mut self, bytes: usize) {
        if !self.cover(bytes) {
            self.share.resize(bytes);
            self.is_overdrawn = true;
        }
    }

    /// Grows towards `bytes` by at most half of the free memory, and returns the size.
    pub(super) fn grow_towards(&mut self, bytes: usize) -> usize {
        let spare = self.share.counter();
        let held = self.share.bytes();
        let free = spare.limit().saturating_sub(spare.used());
        self.cover(bytes.min(held + free / 2).max(held));
        self.share.bytes()
    }

    /// The size of the lease if it was taken although there was no spare memory, or else 0.
    pub(super) const fn overdraft(&self) -> usize {
        if self.is_overdrawn { self.share.bytes() } else { 0 }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn leases_share_the_spare_memory_and_give_it_back() {
        let memory = ReadMemory::new(8 << 20, &Config::default());
        let mut one = memory.lease();
        let mut other = memory.lease();
        let limit = memory.spare.limit();
        assert!(one.cover(limit - 1000) && !other.cover(1001));
        assert_eq!(other.grow_towards(usize::MAX), 500);
        other.hold(5000);
        assert_eq!((other.overdraft(), one.overdraft()), (5000, 0));
        assert!(!one.cover(limit - 999), "nothing grows during an overdraft");
        drop(other);
        assert!(one.cover(limit));
        drop(one);
        assert_eq!(memory.spare.used(), 0);
    }
}
