//! Ends the repair marks that release 0.1.5 created because it mistook its own oversized blocks for
//! damage, and reports the blocks that it has removed.
//!
//! A mark does not say what has caused it. If a shard has several owners, comparing their copies
//! ends the mark. A sole owner cannot do that.
//!
//! Invariant: a sole owner ends its mark only if the store has verified the shard and found such
//! blocks in it, nothing else of the shard or of the journal is in quarantine, and no loss was
//! added to the mark since the start.

use std::{sync::Arc, time::Duration};

use quorate_protocol::message::Notice;
use tokio::time::{sleep, timeout};

use super::RepairService;
use crate::{
    data::DataDir,
    marks::{MarkReason, SeenMark},
    notice::notice,
    segment::tail::number_of_copy,
};

/// How often the node checks whether the reported files still exist.
const POLL_INTERVAL: Duration = Duration::from_secs(2);

/// Builds the task, which runs for as long as the node does. Call this before anything adds to the
/// marks.
pub(crate) fn task(
    repairs: Arc<RepairService>,
    data: &DataDir,
) -> impl Future<Output = ()> + use<> {
    let mut marks = repairs.marks.seen();
    marks.retain(|stored| {
        stored.mark.owner == repairs.cx.node && stored.mark.reason == MarkReason::Damaged
    });
    if has_lost_records(data) {
        marks.clear();
    }
    async move {
        let shards = &repairs.shards;
        loop {
            let cleared = shards.take_cleared();
            for seen in marks.iter().filter(|seen| cleared.contains(&seen.mark.shard)) {
                end(&repairs, *seen).await;
            }
            if shards.removed_oversized().is_empty() {
                shards.oversized_found().await;
            } else if timeout(POLL_INTERVAL, shards.oversized_found()).await.is_err() {
                shards.refresh_removed_oversized().await;
            }
        }
    }
}

/// Whether the quarantine of the journal holds anything but unfinished writes, which are no loss.
fn has_lost_records(data: &DataDir) -> bool {
    let mut copies = data.join("journal").join("quarantine").read_dir().into_iter().flatten();
    copies.any(|copy| {
        !copy.is_ok_and(|entry| number_of_copy(&entry.file_name().to_string_lossy()).is_some())
    })
}

/// Ends a mark if this node is the shard's only owner, and retries until that is saved.
async fn end(repairs: &RepairService, seen: SeenMark) {
    let cx = &repairs.cx;
    let shard = seen.mark.shard;
    if cx.routing.current().shard(shard).is_none_or(|place| place.owners != [cx.node]) {
        return;
    }
    while let Err(error) = repairs.marks.end(seen).await {
        tracing::warn!(%shard, %error, "cannot clear a repair mark; retrying");
        sleep(super::damage::RETRY_PAUSE).await;
    }
    if repairs.marks.get(seen.mark.key()).is_none() {
        tracing::info!(
            %shard,
            "the oversized blocks of the shard are readable again; cleared its repair mark"
        );
    }
}

impl RepairService {
    /// Reports oversized blocks that are only in quarantine, until an operator takes them away.
    pub(crate) fn oversized_notice(&self) -> Option<Notice> {
        let removed = self.shards.removed_oversized();
        let (shard, path) = removed.first()?;
        let more = removed.len() - 1;
        let others = if more > 0 { format!(" (and {more} more)") } else { String::new() };
        let detail = format!(
            "release 0.1.5 mistook a large block of shard {shard} for a damaged one, and moved it \
             to {}{others}. If no other replica had its points, write them again. Then move the \
             file out of the data directory",
            path.display()
        );
        Some(notice("oversized_quarantined", false, detail))
    }
}
