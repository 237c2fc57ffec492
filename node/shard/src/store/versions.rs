//! A first-in, first-out cache of version tables, which all open shards share.
//!
//! Invariant: only this cache and the readers own tables. A shard refers to them weakly, so the
//! tables of any number of open shards stay within one budget.

use std::{
    collections::VecDeque,
    sync::{Arc, Mutex},
};

use quorate_memory::MutexExt;

use crate::format::block::VersionTable;

/// The cached tables. Each takes up to 512 KiB.
pub(crate) struct VersionCache {
    limit: u64,
    kept: Mutex<CachedVersionTables>,
}

#[derive(Default)]
struct CachedVersionTables {
    /// The oldest table is first.
    tables: VecDeque<Arc<VersionTable>>,
    bytes: u64,
}

fn bytes(table: &VersionTable) -> u64 {
    size_of_val(table.versions()) as u64 + 64
}

impl VersionCache {
    pub(crate) fn new(limit: u64) -> Arc<Self> {
        Arc::new(Self { limit, kept: Mutex::default() })
    }

    /// Adds a table, and evicts the oldest ones if the cache is full.
    pub(super) fn keep(&self, table: Arc<VersionTable>) {
        let mut kept = self.kept.locked();
        kept.bytes += bytes(&table);
        while kept.bytes > self.limit
            && let Some(oldest) = kept.tables.pop_front()
        {
            kept.bytes -= bytes(&oldest);
        }
        kept.tables.push_back(table);
    }

    pub(super) fn clear(&self) {
        *self.kept.locked() = CachedVersionTables::default();
    }
}

#[cfg(test)]
mod tests {
    use quorate_protocol::id::Version;

    use super::*;

    #[test]
    fn the_oldest_tables_make_room() {
        let cache = VersionCache::new(20_000);
        let keep = |_| {
            let table = Arc::new(VersionTable::new((0..1_000).map(Version).collect()));
            cache.keep(Arc::clone(&table));
            Arc::downgrade(&table)
        };
        let tables: Vec<_> = (0..4).map(keep).collect();
        let alive = || tables.iter().map(|table| table.strong_count()).collect::<Vec<_>>();
        assert_eq!(alive(), [0, 0, 1, 1]);
        cache.clear();
        assert_eq!(alive(), [0; 4]);
    }
}
