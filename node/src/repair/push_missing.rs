//! Before this node deletes its copy of a shard, it pushes the rows that an owner lacks to that
//! owner.
//!
//! This is the only repair in which the node that has the rows acts, because owners neither ask nor
//! dial a node that is not an owner or not a member.
//!
//! Invariants: after a success, the owner has every value of this copy, or one that has replaced
//! it. The owner applies its own deletions to the rows, so an old copy revives nothing. Rows after
//! the end of the shard's group are not pushed, so callers first wait until those have been moved.

use std::{sync::Arc, time::Duration};

use bytes::{BufMut, Bytes, BytesMut};
use quorate_protocol::{
    frame::MAX_PAYLOAD,
    hash::Slice,
    id::{NodeId, ShardId},
    message::{Ingest, Repaired, Spanned},
    rows::cut::Size,
};
use quorate_transport::image::exchange_patiently;
use tokio::{sync::watch, time::sleep};

use super::{
    RepairService,
    fetch::SourceReplica,
    narrow::{RegionGrid, ShardRegion},
    reconcile::{ReconcileError, ask, digests},
};
use crate::shard::{ScanError, ScanFilter, ScanItem, SeriesRows};

/// How long an owner may take for a frame of rows, including its wait for a permit.
const INGEST_TIMEOUT: Duration = Duration::from_secs(300);
/// How often a removed node offers its shards, and the pause in between. It must stop even if their
/// owners are down.
const MAX_ATTEMPTS: u32 = 3;
const RETRY_PAUSE: Duration = Duration::from_millis(500);
/// How often a removed node checks whether its stray rows have been moved.
const STRAYS_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Offers all live shards of this removed node to their owners, until one owner of each has
/// accepted the rows.
pub(crate) async fn before_leaving(repairs: &Arc<RepairService>) {
    let shards = repairs.shards.shards();
    for shard in &shards {
        wait_until_strays_are_moved(repairs, *shard).await;
    }

    let left = offer_all(shards, |shard| offer(repairs, shard)).await;
    if let Some(shard) = left.first() {
        tracing::warn!(
            shards = left.len(),
            first = %shard,
            "cannot hand some shards over to another replica; points that only this node has \
             remain in its data directory"
        );
    }
}

/// Waits until the node's task for stray rows has moved those of a shard. No other node has them,
/// and a node that has left never starts again, so the wait has no limit.
async fn wait_until_strays_are_moved(repairs: &RepairService, shard: ShardId) {
    let mut is_logged = false;
    loop {
        let Some(end) = repairs.cx.routing.current().shard(shard).map(|place| place.end) else {
            return;
        };
        // The push reports a shard that cannot be read.
        if !matches!(repairs.shards.find_strays(shard, end).await, Ok(true)) {
            return;
        }

        if !is_logged {
            tracing::warn!(
                %shard,
                help = "start the nodes that are down; to give these points up, stop this node",
                "this node leaves once it has moved the points that lie after the end of their \
                 shard group"
            );
            is_logged = true;
        }
        sleep(STRAYS_POLL_INTERVAL).await;
    }
}

/// Offers each shard until an owner takes it, or the attempts are used up. Returns the shards that
/// no owner has taken.
async fn offer_all<F>(mut left: Vec<ShardId>, offer: impl Fn(ShardId) -> F) -> Vec<ShardId>
where
    F: Future<Output = Option<PushResults>>,
{
    for attempt in 0..MAX_ATTEMPTS {
        if attempt > 0 && !left.is_empty() {
            sleep(RETRY_PAUSE).await;
        }
        for shard in std::mem::take(&mut left) {
            if offer(shard).await.is_some_and(|results| !results.iter().any(Result::is_ok)) {
                left.push(shard);
            }
        }
    }
    left
}

/// The result of a push for each owner.
type PushResults = Vec<Result<(), ReconcileError>>;

/// Pushes a shard to each of its intact owners. Returns `None` if the shard is gone.
async fn offer(repairs: &Arc<RepairService>, shard: ShardId) -> Option<PushResults> {
    let snapshot = repairs.cx.routing.current();
    let mut results = Vec::new();
    for &owner in &snapshot.shard(shard)?.owners {
        if !snapshot.map.is_lacking(shard, owner) {
            results.push(push_missing(repairs, shard, owner).await);
        }
    }
    Some(results)
}

/// Sends `owner` all rows of this node's copy that it lacks.
pub(super) async fn push_missing(
    repairs: &Arc<RepairService>,
    shard: ShardId,
    owner: NodeId,
) -> Result<(), ReconcileError> {
    let Some((from, to)) =
        repairs.cx.routing.current().shard(shard).map(|place| (place.start, place.end))
    else {
        return Ok(());
    };
    let span = repairs.shards.span(shard).await.unwrap_or(Spanned::UNKNOWN);
    let Some(region) = (ShardRegion { from, to, slice: Slice::ALL }).within(span) else {
        return Ok(());
    };

    let progress = watch::Sender::new(Repaired::default());
    let target = SourceReplica::reach(repairs, owner, shard, &progress).await?;

    // The owner's later writes are left out, because they cannot be in this copy.
    let up_to = repairs.shards.highest_version();
    let target = &target;
    let both = |region, bucket, parts| async move {
        let request = digests(target, region, bucket, parts, up_to);
        let here =
            async { repairs.replicas.compare_copy(request).await.map_err(ReconcileError::Here) };
        tokio::try_join!(here, ask(target, request))
    };

    // Compare the whole shard first, which is cheap for a finished shard because it has stored that
    // digest.
    let (here, there) = both(ShardRegion { from, to, ..region }, 0, 1).await?;
    let mut open = if here == there { Vec::new() } else { vec![region] };
    while let Some(region) = open.pop() {
        let grid = RegionGrid::over(region);
        let (here, there) = both(region, grid.bucket, grid.parts).await?;
        // The sides are swapped, to find what the owner lacks.
        let found = grid.compare(&there, &here);
        open.extend(found.divide);
        for (region, _) in found.fetch {
            send(target, region).await?;
        }
    }
    Ok(())
}

/// Sends all rows of a region, frame by frame.
async fn send(target: &SourceReplica<'_>, region: ShardRegion) -> Result<(), ReconcileError> {
    let ShardRegion { from, to, slice } = region;
    let SourceReplica { repairs, shard, .. } = *target;
    let failed = |error: ScanError| ReconcileError::Here(repairs.replicas.scan_failure(&error));
    let filter = ScanFilter { from, to, slice, takes_bundles: true, ..ScanFilter::default() };
    let scan = repairs.shards.repair_scan(shard, filter).await;
    let mut scan = scan.map_err(|error| failed(error.into()))?;

    let mut frame = BytesMut::new();
    loop {
        let entries;
        (scan, entries) = scan.page(encode).await.map_err(|error| failed(error.into()))?;
        if entries.is_empty() {
            return ingest(target, frame.freeze()).await;
        }
        for item in entries {
            for entry in item.map_err(failed)? {
                if frame.len() + entry.len() > MAX_PAYLOAD {
                    ingest(target, frame.split().freeze()).await?;
                }
                frame.put_slice(&entry);
            }
        }
    }
}

/// Sends one frame of rows for the owner to store.
async fn ingest(target: &SourceReplica<'_>, rows: Bytes) -> Result<(), ReconcileError> {
    let request = Ingest { shard: target.shard, meta_index: target.repairs.cx.routing.index() };
    let bytes = rows.len() as u64;
    exchange_patiently(&target.connection, &request, rows, INGEST_TIMEOUT).await?;
    metrics::counter!("quorate_moves_offered_bytes_total").increment(bytes);
    Ok(())
}

/// Entries of the payload of [`Ingest`], each of which fits into a frame.
fn encode(item: ScanItem) -> Result<Vec<Vec<u8>>, ScanError> {
    let SeriesRows { key, rows } = item?;
    let mut entries = Vec::new();
    rows.for_each_piece(Size::FRAME, |rows| {
        let mut block = Vec::new();
        let mut entry = Vec::new();
        rows.encode(&mut block);
        for piece in [&key[..], &block] {
            entry.put_u32_le(piece.len() as u32);
            entry.put_slice(piece);
        }
        entries.push(entry);
    });
    Ok(entries)
}

#[cfg(test)]
mod tests {
    use std::{cell::Cell, future::ready};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_shard_is_offered_again_until_one_owner_has_taken_it() {
        for (failures, is_taken) in [(0, true), (2, true), (3, false)] {
            let offers = Cell::new(0);
            let offer = |_| {
                offers.set(offers.get() + 1);
                let second =
                    if offers.get() > failures { Ok(()) } else { Err(ReconcileError::Full) };
                ready(Some(vec![Err(ReconcileError::Down), second]))
            };

            let left = offer_all(vec![ShardId(1)], offer).await;
            assert_eq!(left.is_empty(), is_taken, "{failures} failures");
            assert_eq!(offers.get(), MAX_ATTEMPTS.min(failures + 1));
        }
    }
}
