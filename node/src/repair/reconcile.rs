//! Repairs this node's copy of a shard from one other owner, by range-based set reconciliation. It
//! compares digests of both copies, narrows down where they differ ([`super::narrow`]), and fetches
//! those rows ([`super::fetch`]).
//!
//! A *region* is a time range together with a range of series hashes. A comparison divides a region
//! into a grid of *cells*, with one digest for each cell.
//!
//! Invariants:
//!
//! - Concurrent writes do no harm, because storing a row is idempotent.
//! - The repair covers only the time range that the other owner's copy has when the repair begins,
//!   so later writes do not prolong it.
//! - After a region was fetched, it is compared once more.
//! - Rows whose versions are ahead of this node's clock are not fetched. Two copies that differ in
//!   such rows do not count as equal.

use std::{sync::Arc, time::Duration};

use bytes::{Buf, Bytes};
use quorate_protocol::{
    id::{NodeId, ShardId, Version},
    message::{Compare, Compared, Failure, Repaired, Span},
    rows::BlockError,
};
use quorate_transport::connection::RequestError;
use tokio::{sync::watch, time::Instant};

use super::{
    IDLE_TIMEOUT, RepairService, RepairTask,
    fetch::SourceReplica,
    hint_limit::RepairPacing,
    narrow::{RegionGrid, ShardRegion},
};
use crate::{context::peer_health::PeerCondition, executor::Stopped, shard::BucketDigest};

/// The base timeout of one request for digests. It is long because the other owner reads the whole
/// region.
const COMPARE_TIMEOUT: Duration = Duration::from_mins(10);
/// The number of rows that the other owner is assumed to read per second. The timeout of a request
/// for digests grows by the time needed to read that owner's whole copy at this speed.
const ROWS_PER_SECOND: u64 = 20_000;
/// The encoded size of one `BucketDigest` in the answer to a request for digests.
const CELL_BYTES: usize = 36;
/// The size of the largest answer that this node accepts.
const MAX_ANSWER_BYTES: usize = 1 << 20;
/// How many times a region is fetched before the repair gives up on values that are still missing.
const MAX_ATTEMPTS: u32 = 3;

/// Why reconciling with another owner failed. In the messages, "it" is that owner.
#[derive(Debug, thiserror::Error)]
pub(super) enum ReconcileError {
    #[error("it is not connected")]
    Down,
    #[error("its disk has failed or hangs; help: see 'quorate status'")]
    Sick,
    #[error("the repair waits for hints whose delivery is rate-limited")]
    Postponed,
    #[error("{0}")]
    There(#[from] RequestError),
    #[error("its response ended prematurely")]
    Silent,
    #[error("its answer cannot be read: {0}")]
    Malformed(&'static str),
    #[error("its answer cannot be read: {0}")]
    Block(#[from] BlockError),
    #[error("this node: {} {}", .0.code, .0.detail)]
    Here(Failure),
    #[error("this node: {0}")]
    Stopped(#[from] Stopped),
    #[error("this node accepts no more rows until the shard's compaction has caught up")]
    Full,
    #[error("some of its values are still missing after {MAX_ATTEMPTS} tries")]
    Lacking,
    #[error(
        "{0} of its rows are ahead of this node's clock, and are fetched automatically once the \
         clock has passed them"
    )]
    Early(u64),
}

/// Makes this node's copy of a region include the rows of `owner`: compares both copies, narrows
/// down where they differ, and fetches those rows.
pub(super) async fn reconcile(
    repairs: &Arc<RepairService>,
    owner: NodeId,
    task: RepairTask,
    region: ShardRegion,
    progress: &watch::Sender<Repaired>,
) -> Result<(), ReconcileError> {
    let _claim = repairs.hint_limit.claim(task.shard, task.pacing).await;
    let source = SourceReplica::reach(repairs, owner, task.shard, progress).await?;
    let source = SourceReplica { pacing: task.pacing, ..source };
    match region.within(source.span) {
        Some(region) => reconcile_with(&source, task, region).await,
        None => Ok(()),
    }
}

impl<'a> SourceReplica<'a> {
    /// Prepares another owner as a source of rows: checks its connection, and asks for the time
    /// range that its copy covers.
    pub(super) async fn reach(
        repairs: &'a Arc<RepairService>,
        owner: NodeId,
        shard: ShardId,
        progress: &'a watch::Sender<Repaired>,
    ) -> Result<Self, ReconcileError> {
        let connection = repairs.cx.connection(owner);
        let connection = connection.ok_or(ReconcileError::Down)?;
        let request = Span { shard, meta_index: repairs.cx.routing.index() };
        let span = connection.request(&request, Bytes::new(), Instant::now() + IDLE_TIMEOUT);
        let span = repairs.cx.unless_peer_is(PeerCondition::Hung, owner, span).await;
        let (span, _) = span.ok_or(ReconcileError::Sick)??;
        let page_bytes = repairs.cx.config.shard.repair_page_bytes();
        Ok(Self {
            repairs,
            connection,
            shard,
            span,
            progress,
            page_bytes,
            pacing: RepairPacing::Exempt,
        })
    }
}

/// Divides a region into a grid of cells by time and series, and compares the digests of each cell
/// with the other owner's. A cell that differs is either fetched, or subdivided and compared again.
async fn reconcile_with(
    source: &SourceReplica<'_>,
    task: RepairTask,
    region: ShardRegion,
) -> Result<(), ReconcileError> {
    let mut pending = vec![region];
    let mut is_first_pass = true;
    let mut future_rows = 0;
    while let Some(region) = pending.pop() {
        source.repairs.hint_limit.admit(source.shard, source.pacing).await?;
        let grid = RegionGrid::over(region);
        let request = digests(source, region, grid.bucket, grid.parts, task.up_to);
        let local = async {
            source.repairs.replicas.compare_of(request).await.map_err(ReconcileError::Here)
        };
        let (local, remote) = tokio::try_join!(local, ask(source, request))?;

        let found = grid.compare(&local, &remote);
        source.progress.send_modify(|totals| {
            if is_first_pass {
                totals.compared += count_values(&remote);
            }
            totals.lacking += found.lacking;
        });
        is_first_pass = false;
        pending.extend(found.divide);

        if !task.dry_run {
            for (region, values) in found.fetch {
                future_rows += fetch(source, region, values).await?;
            }
        }
    }
    if future_rows > 0 { Err(ReconcileError::Early(future_rows)) } else { Ok(()) }
}

/// Fetches the rows of a region from the other owner. It tries again until this node has `expected`
/// values in the region, or as many as the other owner has by now. Returns the number of rows that
/// were skipped because their versions are ahead of this node's clock.
async fn fetch(
    source: &SourceReplica<'_>,
    region: ShardRegion,
    expected: u64,
) -> Result<u64, ReconcileError> {
    // Count values of all versions, because a newer write may have replaced a value since the
    // comparison.
    let request = || digests(source, region, 0, 1, Version(u64::MAX));
    for _ in 0..MAX_ATTEMPTS {
        let future_rows = source.fetch(region).await?;
        let local =
            source.repairs.replicas.compare_of(request()).await.map_err(ReconcileError::Here)?;
        // A deletion may have removed values from both copies meanwhile. So if this copy has fewer
        // than expected, ask the other owner again: its answer reflects that deletion too.
        let local = count_values(&local);
        if future_rows > 0
            || local >= expected
            || local >= count_values(&ask(source, request()).await?)
        {
            return Ok(future_rows);
        }
    }
    Err(ReconcileError::Lacking)
}

/// The total number of values that these digests cover.
pub(super) fn count_values(cells: &[BucketDigest]) -> u64 {
    cells.iter().map(|cell| cell.cells).sum()
}

/// Builds the request for the digests of a region, divided into time buckets of `bucket` ns and
/// into `parts` slices of series. Versions above `up_to` are left out.
pub(super) fn digests(
    source: &SourceReplica<'_>,
    region: ShardRegion,
    bucket: u64,
    parts: u32,
    up_to: Version,
) -> Compare {
    let ShardRegion { from, to, slice } = region;
    let shard = source.shard;
    let meta_index = source.repairs.cx.routing.index();
    Compare { shard, meta_index, from, to, bucket, up_to, slice, parts }
}

/// Asks the other owner for the digests of a region.
pub(super) async fn ask(
    source: &SourceReplica<'_>,
    request: Compare,
) -> Result<Vec<BucketDigest>, ReconcileError> {
    let deadline =
        Instant::now() + COMPARE_TIMEOUT + Duration::from_secs(source.span.rows / ROWS_PER_SECOND);
    let answer = source.connection.exchange(&request, Bytes::new(), deadline, MAX_ANSWER_BYTES);
    let (Compared { cells }, mut payload) = source.answer(answer).await??;
    if payload.len() != cells as usize * CELL_BYTES {
        return Err(ReconcileError::Malformed("it has the wrong number of hashes"));
    }
    source.count(payload.len());
    let mut decoded = Vec::with_capacity(cells as usize);
    while payload.has_remaining() {
        decoded.push(BucketDigest {
            part: payload.get_u32_le(),
            start: payload.get_i64_le(),
            cells: payload.get_u64_le(),
            digest: payload.get_u128_le(),
        });
    }
    Ok(decoded)
}

#[cfg(test)]
mod tests;
