//! Keeps copies in memory of the metadata records that requests and notices must read without
//! waiting for the disk.
//!
//! A read of LMDB waits for the disk if its page is not in memory, or while the file is opened
//! again after a failed sync. Invariant: the copies here are refreshed before a commit is reported,
//! so they include everything that the node has acknowledged.

use std::sync::{Arc, Mutex};

use arc_swap::ArcSwap;
use quorate_memory::MutexExt;

use super::{
    command::LogId,
    forced_recovery::{GAPS_KEY, Gap},
    inherited_drains::{INHERITED_DRAINS_KEY, InheritedDrain},
    log::RaftLogStore,
    store::MetaStore,
};

/// The copies of the records.
#[derive(Default)]
pub(super) struct CachedRecords {
    /// The id ranges that forced recoveries have skipped.
    pub(super) gaps: Vec<Gap>,
    /// The drains that have passed to the new ids of nodes.
    pub(super) inherited: Vec<InheritedDrain>,
    /// The id of the log's last entry, if it has had one. The outer value is `None` while the log
    /// cannot be read.
    pub(super) last: Option<Option<LogId>>,
    /// The part of `map_size` that the file has taken.
    pub(super) file_bytes: u64,
}

/// The current copies, which readers get without a lock.
#[derive(Default)]
pub(super) struct RecordCache {
    records: ArcSwap<CachedRecords>,
    /// Serialises the calls of `renew`, so that older records never replace newer ones.
    renewal: Mutex<()>,
}

impl RecordCache {
    pub(super) fn get(&self) -> Arc<CachedRecords> {
        self.records.load_full()
    }

    /// Reads the records again. This call blocks. Read errors are not reported here, because Raft's
    /// own reads report them.
    pub(super) fn renew(&self, store: &MetaStore) {
        let _turn = self.renewal.locked();
        let old = self.get();
        self.records.store(Arc::new(CachedRecords {
            gaps: store.get(GAPS_KEY).map_or_else(|_| old.gaps.clone(), Option::unwrap_or_default),
            inherited: store
                .get(INHERITED_DRAINS_KEY)
                .map_or_else(|_| old.inherited.clone(), Option::unwrap_or_default),
            last: RaftLogStore::new(store.clone(), 0).last().ok().map(|state| state.last_log_id),
            file_bytes: store.used_bytes().unwrap_or(old.file_bytes),
        }));
    }
}
