//! Folds fresh parts before a long read.
//!
//! A scan decodes the fresh parts of its times, keeps them in several times their size, and serves one page. A read of
//! many pages would do that for each of them. Invariant: this changes no answer; if a fold fails, or must wait for merges,
//! the parts are read as they are.

use quorate_protocol::id::ShardId;

use super::{ScanFilter, ShardStore, background::note};

/// Fresh parts are read as they are up to this fraction of `fold_bytes`. Folding less would make runs too small.
const UNFOLDED: u64 = 8;

impl ShardStore {
    /// As [`Self::fold_within`], unless this is the first page of a read: most reads have no other.
    pub(super) fn fold_for_page(&self, shard: ShardId, filter: &ScanFilter) {
        if filter.after.is_some() {
            self.fold_within(shard, filter.from, filter.to);
        }
    }

    /// Folds the parts that are fresh now and reach into these times, if they are many. Blocks.
    pub(super) fn fold_within(&self, shard: ShardId, from: i64, to: i64) {
        let Some(slot) = self.inner.slot(shard) else { return };
        let (bytes, last) = {
            let entries = slot.fresh().within(from, to);
            let bytes: usize = entries.iter().map(|entry| entry.batch.bytes().len()).sum();
            (bytes as u64, entries.last().map(|entry| entry.sequence))
        };
        if bytes <= self.inner.config.fold_bytes / UNFOLDED {
            return;
        }
        let _waiting = slot.wait();
        let is_left = || slot.fresh().first().is_some_and(|first| Some(first) <= last);
        while is_left() && self.has_room(shard) && note(shard, self.inner.fold(&slot)) {}
        // For merges.
        self.inner.work_wanted.notify_one();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::shard::{Config, tests::support::*};

    #[test]
    fn f103_a_read_of_several_pages_folds_many_fresh_parts() {
        for (fold_bytes, is_many) in [(8, true), (1 << 20, false)] {
            let dir = scratch();
            let store = open(Config { fold_bytes, ..tiny() }, dir.path());
            let mut journal = Journal::default();
            journal.append(&store, SHARD, batch(SHARD, 1, &[cell(1, 5, 0, 1), cell(2, 5, 0, 1)]));
            let folds = |filter| {
                drop(now(store.scan_begin(SHARD, filter)).unwrap());
                store.stats().fresh_bytes == 0
            };
            let next = || ScanFilter { after: Some("a".into()), ..ScanFilter::default() };
            assert!(!folds(ScanFilter::default()), "a first page");
            assert!(!folds(ScanFilter { from: 6, ..next() }), "other times");
            assert_eq!(folds(next()), is_many);
            assert_content(&scan(&store, SHARD), &journal.content(SHARD));
        }
    }
}
