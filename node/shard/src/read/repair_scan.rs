//! Runs the reads of a repair on a thread of low priority, so that they do not delay live writes.
//!
//! A repair *heals* if it restores a lost copy of a shard. *Fresh* rows are those still in memory,
//! and a *fold* flushes them to the shard's file.
//!
//! Invariant: digests, pulls and ingests run at full speed while a CPU is free, and get about the
//! same share as folds while none is, unless they heal ([`crate::healing`]). If the shard has many
//! fresh rows, they are folded before they are read ([`super::fold_first`]).

use quorate_protocol::{boxed, id::ShardId};

use super::scan::{Scan, ScanItem};
use crate::{ShardStore, error::ShardError, request::filter::ScanFilter};

/// A scan on a thread of low priority.
pub struct RepairScan {
    scan: Scan,
    store: ShardStore,
}

impl ShardStore {
    /// Like [`Self::scan_begin`], for a repair.
    #[boxed]
    pub async fn repair_scan(
        &self,
        shard: ShardId,
        filter: ScanFilter,
    ) -> Result<RepairScan, ShardError> {
        let scan = Scan::new(self.begin_folded(shard, filter.into()).await?);
        Ok(RepairScan { scan, store: self.clone() })
    }
}

impl RepairScan {
    /// Reads about one page of items, and converts each on the thread of the scan. The page is
    /// empty at the end.
    pub async fn page<T: Send + 'static>(
        self,
        convert: fn(ScanItem) -> T,
    ) -> Result<(Self, Vec<T>), ShardError> {
        let Self { mut scan, store } = self;
        let _awaited = scan.awaited();
        let read = move || {
            let page = scan.next_page().into_iter().map(convert).collect();
            (scan, page)
        };
        let (scan, page) = store.read_for_repair(read).await?;
        Ok((Self { scan, store }, page))
    }
}
