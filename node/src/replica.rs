//! This node's copies of shards: the checks that data must pass to enter them, and their digests.
//!
//! Invariant: live writes, delivered hints and repaired rows all enter through [`LocalReplicas`].
//! So each of them is checked against the map and its deletions, counted for truncations, and
//! reflected in the highest version.
//!
//! [`check`] validates content. [`store`] appends batches, [`repair_rows`] ingests the rows of a
//! repair, and [`image`] installs a whole file. [`latest_times`] and [`fence`] order writes against
//! changes of the map. [`hint_admission`] limits delivered hints, [`pace`] throttles file transfers
//! while clients write, [`digest`] reads for comparisons, and [`versions`] remembers the versions
//! that later writes must exceed.

pub(crate) mod check;
pub(crate) mod digest;
mod failure;
pub(crate) mod fence;
pub(crate) mod forgotten_fields;
mod highest_version;
pub(crate) mod hint_admission;
mod image;
pub(crate) mod latest_times;
pub(crate) mod pace;
pub(crate) mod repair_rows;
mod series_limit;
pub(crate) mod store;
mod unlisted_fields;
pub(crate) mod versions;

use std::{sync::Arc, time::Duration};

use self::{
    check::PartChecker, fence::WriteFences, latest_times::LatestAcceptedTimes,
    versions::VersionWatermarks,
};
use crate::{
    arrivals::ArrivalLedger, context::NodeContext, data::DataDir, executor::Executor,
    feed::ChangeFeeds, journal::Journal, shard::ShardStore,
};

/// How often the ledger and the versions are saved while a start could recover them from the
/// journal.
pub(crate) const SAVE_INTERVAL: Duration = Duration::from_mins(10);

/// The entry point for all data that this node stores in its shards.
pub(crate) struct LocalReplicas {
    pub(crate) cx: Arc<NodeContext>,
    /// The data directory, in which `ledger` is saved.
    pub(crate) data: Arc<DataDir>,
    pub(crate) shards: ShardStore,
    pub(crate) journal: Journal,
    pub(crate) feeds: Arc<ChangeFeeds>,
    pub(crate) ledger: Arc<ArrivalLedger>,
    pub(crate) checker: PartChecker,
    /// The latest accepted timestamps of each shard, before which its group must not end.
    pub(crate) accepted: LatestAcceptedTimes,
    pub(crate) fences: WriteFences,
    /// Counts the hints, repaired rows and shard files in progress, as `fences` counts live writes.
    /// Only the search for unused fields waits for them.
    pub(crate) passed_on: WriteFences,
    pub(crate) executor: Executor,
    pub(crate) versions: VersionWatermarks,
}

impl LocalReplicas {
    /// Saves the ledger if it has changed. A failure loses no data: the node only compares more
    /// after its next start.
    pub(crate) async fn save_ledger(self: &Arc<Self>) {
        let replicas = Arc::clone(self);
        let work = move || replicas.ledger.save(&replicas.data, &replicas.shards);
        if let Ok(Err(error)) = self.executor.run(work).await {
            tracing::debug!(%error, "cannot save the anti-entropy state");
        }
    }
}
