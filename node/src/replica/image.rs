//! Accepts the file of a whole shard, from a restore or from another owner.
//!
//! Invariants: the file's rows pass the same checks against the map as those of
//! [`super::repair_rows`]. Receiving a file leaves free space on the disk for live writes. A caller
//! that gives up leaves nothing half done.
//!
//! Such a file is called an *image*.

use std::{sync::Arc, time::Duration};

use quorate_protocol::{
    code::Code,
    id::{FieldId, ShardId, Version},
    message::Failure,
    restore::is_restoring,
};
use tokio::time::sleep;

use super::{LocalReplicas, forgotten_fields::marked};
use crate::{
    routing::RoutingSnapshot,
    shard::{ImageHome, Incoming, healing},
};

impl LocalReplicas {
    /// Reserves disk space for a file of `bytes`. Returns `None` if the shard already has stored
    /// rows.
    pub(crate) async fn receive_image(
        &self,
        shard: ShardId,
        bytes: u64,
    ) -> Result<Option<Arc<Incoming>>, Failure> {
        if self.shards.has_runs(shard) {
            return Ok(None);
        }
        self.check_free_space(shard, bytes).await?;
        let incoming = self.shards.receive_image(shard, bytes).await;
        incoming.map(Some).map_err(|error| self.shard_failure(&error))
    }

    /// Checks that the disk has free space for `bytes` of a shard, and for live writes after that.
    pub(super) async fn check_free_space(&self, shard: ShardId, bytes: u64) -> Result<(), Failure> {
        // The journal refuses writes if there is no space for its next segment.
        let needed = bytes.saturating_add(self.cx.config.journal.segment_bytes.saturating_mul(2));
        if let Some(free) = self.data.measure_free_bytes().await.filter(|free| *free < needed) {
            let needed = needed.div_ceil(1 << 20);
            let free = free >> 20;
            let detail = format!(
                "shard {shard} needs {needed} MiB, and {free} MiB are free; help: free some space and \
                 try again"
            );
            return Err(self.cx.failure(Code::DiskFull, detail));
        }
        Ok(())
    }

    /// If the shard is being restored, raises the version floor to `version`, or waits for the
    /// clocks to pass it. So every write after the restore wins, even if its client has not heard
    /// of that version.
    pub(super) async fn pass_restored(
        &self,
        shard: ShardId,
        version: Version,
    ) -> Result<(), Failure> {
        let snapshot = self.cx.routing.current();
        if !snapshot.shard(shard).is_some_and(|place| is_restoring(&snapshot.map, place.database)) {
            return Ok(());
        }
        self.allow_restored(version).await?;
        if let Some(ahead) = version.0.checked_sub(self.cx.version_now().0) {
            let waited = self.cx.cancel.run_until_cancelled(sleep(Duration::from_nanos(ahead)));
            waited.await.ok_or_else(|| self.cx.failure(Code::ShuttingDown, ""))?;
        }
        Ok(())
    }

    /// Verifies a received file, and installs it as the file of its shard.
    pub(crate) async fn install_image(
        self: &Arc<Self>,
        incoming: Arc<Incoming>,
        checksum: u128,
    ) -> Result<(), Failure> {
        let replicas = Arc::clone(self);
        let shard = incoming.shard();
        let install = async move {
            let _under_way = replicas.passed_on.enter();
            // The file may have any of the marked fields.
            let snapshot = replicas.cx.routing.current();
            replicas.keep_fields(&snapshot, shard, marked(&snapshot, shard).to_vec()).await?;

            let home = home(&replicas.cx.routing.current(), shard);
            let gone = || replicas.cx.failure(Code::ShardGone, format!("shard {shard}"));
            let image = replicas.shards.verify_image(incoming, checksum, home.ok_or_else(gone)?);
            let image = image.await.map_err(|error| replicas.shard_failure(&error))?;
            let (first, last) = image.times;
            let highest = image.highest;
            replicas.enter(shard, first, last, highest, replicas.shards.install_image(image)).await
        };
        let done = self.cx.tasks.spawn(healing::scope(healing::is_healing(), install)).await;
        done.unwrap_or_else(|_| Err(self.cx.failure(Code::Internal, "the task has failed")))
    }
}

/// The constraints that the map puts on the rows of a live shard.
fn home(snapshot: &RoutingSnapshot, shard: ShardId) -> Option<ImageHome> {
    let place = snapshot.shard(shard)?;
    let database = snapshot.map.database(place.database)?;

    // The file may still have fields that a deletion has retired, so ids below `unlisted_below`
    // need not be listed.
    let deletions = snapshot.map.deletions_of(database.id).into_iter().flat_map(|set| set.iter());
    let deletions = deletions
        .filter(|deletion| deletion.predicate().overlaps(place.policy, i64::MIN, i64::MAX));
    let retired = deletions.filter_map(|deletion| deletion.retired.last()).max();
    let mut unlisted_below = FieldId(retired.map_or(0, |last| last.0.saturating_add(1)));
    // A backup may have copied the file before a deletion emptied a field, but copied the list of
    // fields after that field was removed.
    let mut all = snapshot.map.deletions_in(database.id);
    if is_restoring(&snapshot.map, database.id)
        && all.any(|deletion| deletion.predicate().overlaps(place.policy, place.start, place.end))
    {
        unlisted_below = FieldId(snapshot.map.next.field);
    }

    let live = snapshot.map.schema(database, place.policy).fields();
    let fields = live.map(|(_, field)| (field.id, field.clone())).collect();
    Some(ImageHome { shards: place.shards, index: place.index, fields, unlisted_below })
}
