//! Keeps the reading and writing of repairs out of the way of live writes.
//!
//! Invariants: digests, pulls and ingests run on threads of low priority, so they are as fast as a thread can be while a
//! processor is free, and take about as much as folds do while none is. Many fresh rows are folded before they are read
//! ([`super::fold_first`]). A scan for another owner confirms each series key in a second table, so damage that arose
//! after the shard was opened does not spread.

use quorate_protocol::id::ShardId;

use crate::{
    executor::Worker,
    shard::{Scan, ScanFilter, ScanItem, ShardError, ShardStore},
};

/// A scan on a thread of low priority.
pub(crate) struct RepairScan {
    scan: Scan,
    worker: Worker,
}

impl ShardStore {
    /// A thread for the work of a repair.
    pub(crate) fn repair_worker(&self) -> Worker {
        self.inner.executor.worker("repair", self.inner.config.repair_nice)
    }

    /// As [`Self::scan_begin`], for a repair.
    pub(crate) async fn repair_scan(
        &self,
        shard: ShardId,
        filter: ScanFilter,
    ) -> Result<RepairScan, ShardError> {
        let mut worker = self.repair_worker();
        let scan = self.begin_folded(shard, filter, None, Some(&mut worker)).await?;

        Ok(RepairScan { scan, worker })
    }
}

impl RepairScan {
    /// About a page of items, each converted on the thread of the scan; none at the end.
    pub(crate) async fn page<T: Send + 'static>(
        self,
        convert: fn(ScanItem) -> T,
    ) -> Result<(Self, Vec<T>), ShardError> {
        let Self { mut scan, mut worker } = self;
        let _awaited = scan.awaited();
        let read = move || {
            let page = scan.next_page().into_iter().map(convert).collect();
            (scan, page)
        };
        let (scan, page) = worker.run(read).await?;
        Ok((Self { scan, worker }, page))
    }
}
