//! Before this node deletes its copy of a shard, it pushes the rows that an owner lacks to that
//! owner.
//!
//! This is the only repair in which the node that has the rows acts, because owners neither ask nor
//! dial a node that is not an owner or not a member.
//!
//! Invariants: after a success, the owner has every value of this copy, or one that has replaced
//! it. The owner applies its own deletions to the rows, so an old copy revives nothing.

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

/// Offers all live shards of this removed node to their owners, until one owner of each has
/// accepted the rows.
pub(crate) async fn before_leaving(repairs: &Arc<RepairService>) {
    let mut left = repairs.shards.shards();
    for attempt in 0..MAX_ATTEMPTS {
        if attempt > 0 && !left.is_empty() {
            sleep(RETRY_PAUSE).await;
        }
        for shard in std::mem::take(&mut left) {
            let snapshot = repairs.cx.routing.current();
            let Some(place) = snapshot.shard(shard) else { continue };
            let mut is_taken = false;
            for owner in
                place.owners.iter().filter(|owner| !snapshot.map.is_lacking(shard, **owner))
            {
                is_taken |= push_missing(repairs, shard, *owner).await.is_ok();
            }
            if !is_taken {
                left.push(shard);
            }
        }
    }

    if let Some(shard) = left.first() {
        tracing::warn!(
            shards = left.len(),
            first = %shard,
            "cannot hand some shards over to another replica; points that only this node has \
             remain in its data directory"
        );
    }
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
