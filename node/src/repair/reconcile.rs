//! Range-based set reconciliation with one other owner: compares digests of both copies of a shard,
//! narrows the ranges that differ ([`super::narrow`]), and fetches their rows ([`super::fetch`]).
//!
//! Invariants:
//!
//! - Concurrent writes do no harm, because storing a row is idempotent.
//! - Only the times that the other owner has at the beginning are compared, so later writes do not
//!   prolong a repair.
//! - Each fetched region is compared once more.
//! - Two copies do not count as equal while they differ in rows that are ahead of this node's
//!   clock.

use std::{sync::Arc, time::Duration};

use bytes::{Buf, Bytes};
use quorate_protocol::{
    id::{NodeId, ShardId, Version},
    message::{Compare, Compared, Failure, Repaired, Span, Spanned},
    rows::BlockError,
};
use quorate_transport::connection::RequestError;
use tokio::{sync::watch, time::Instant};

use super::{
    IDLE_TIMEOUT, Repairs, Task,
    fetch::Source,
    hint_limit::Pacing,
    narrow::{Grid, Region},
};
use crate::{context::peer_health::Condition, executor::Stopped, shard::BucketDigest};

/// The timeout of one comparison, for which the owner reads a whole region.
const COMPARE_TIMEOUT: Duration = Duration::from_secs(600);
/// The timeout grows by one second for this many rows of the owner's copy.
const ROWS_A_SECOND: u64 = 20_000;
/// The size of a cell in an answer, and the largest answer, in bytes.
const CELL_BYTES: usize = 36;
const MAX_ANSWER: usize = 1 << 20;
/// How often a region is fetched if it still lacks values afterwards.
const TRIES: u32 = 3;

/// Why a comparison of two copies did not reach its end.
#[derive(Debug, thiserror::Error)]
pub(super) enum AgreeError {
    #[error("it is not connected")]
    Down,
    #[error("its disk has failed or hangs; see 'quorate status'")]
    Sick,
    #[error("the repair waits for hints that have a rate limit")]
    Postponed,
    #[error("it runs a version that cannot be compared with; upgrade it")]
    Old,
    #[error("{0}")]
    There(#[from] RequestError),
    #[error("it stopped in the middle of its answer")]
    Silent,
    #[error("its answer cannot be read: {0}")]
    Malformed(&'static str),
    #[error("its answer cannot be read: {0}")]
    Block(#[from] BlockError),
    #[error("this node: {} {}", .0.code, .0.detail)]
    Here(Failure),
    #[error("this node: {0}")]
    Stopped(#[from] Stopped),
    #[error("this node: merges of the shard are so far behind that it takes nothing more in")]
    Full,
    #[error("some of its values have not come, after {TRIES} tries")]
    Lacking,
    #[error(
        "{0} of its rows are ahead of this node's clock, and come by themselves once it is that late"
    )]
    Early(u64),
}

/// Compares a region with the copy of `owner`, narrows the differences down, and fetches them.
pub(super) async fn agree(
    repairs: &Arc<Repairs>,
    owner: NodeId,
    task: Task,
    region: Region,
    progress: &watch::Sender<Repaired>,
) -> Result<(), AgreeError> {
    let _claim = repairs.hint_limit.claim(task.shard, task.pacing).await;
    let source = Source::reach(repairs, owner, task.shard, progress).await?;
    let source = Source { pacing: task.pacing, ..source };
    match region.within(source.span) {
        Some(region) => agree_with(&source, task, region).await,
        None => Ok(()),
    }
}

impl<'a> Source<'a> {
    /// Asks another owner which times it has.
    pub(super) async fn reach(
        repairs: &'a Arc<Repairs>,
        owner: NodeId,
        shard: ShardId,
        progress: &'a watch::Sender<Repaired>,
    ) -> Result<Self, AgreeError> {
        let connection = repairs.cx.connection(owner);
        let connection = connection.ok_or(AgreeError::Down)?;
        let span = match connection.welcome().minor {
            minor if minor < Compare::MINOR => return Err(AgreeError::Old),
            minor if minor < Span::MINOR => Spanned::UNKNOWN,
            _ => {
                let request = Span { shard, meta_index: repairs.cx.routing.index() };
                let span =
                    connection.request(&request, Bytes::new(), Instant::now() + IDLE_TIMEOUT);
                let span = repairs.cx.unless_peer_is(Condition::Hung, owner, span).await;
                span.ok_or(AgreeError::Sick)??.0
            }
        };
        let page_bytes = repairs.cx.config.shard.repair_page_bytes();
        Ok(Self { repairs, connection, shard, span, progress, page_bytes, pacing: Pacing::Exempt })
    }
}

async fn agree_with(source: &Source<'_>, task: Task, region: Region) -> Result<(), AgreeError> {
    let mut open = vec![region];
    let mut is_whole = true;
    let mut early = 0;
    while let Some(region) = open.pop() {
        source.repairs.hint_limit.admit(source.shard, source.pacing).await?;
        let grid = Grid::over(region);
        let request = digests(source, region, grid.bucket, grid.parts, task.up_to);
        let here =
            async { source.repairs.replicas.compare_of(request).await.map_err(AgreeError::Here) };
        let (here, there) = tokio::try_join!(here, ask(source, request))?;
        let found = grid.compare(&here, &there);
        source.progress.send_modify(|so_far| {
            if is_whole {
                so_far.compared += values(&there);
            }
            so_far.lacking += found.lacking;
        });
        is_whole = false;
        open.extend(found.divide);
        if !task.dry_run {
            for (region, values) in found.fetch {
                early += fetch(source, region, values).await?;
            }
        }
    }
    if early > 0 { Err(AgreeError::Early(early)) } else { Ok(()) }
}

/// Fetches a region until this copy has the `had` values that the other owner had, or as many as it has now. Returns the
/// number of rows that are ahead of this node's clock.
async fn fetch(source: &Source<'_>, region: Region, had: u64) -> Result<u64, AgreeError> {
    // Another version of a value may have won meanwhile.
    let request = || digests(source, region, 0, 1, Version(u64::MAX));
    for _ in 0..TRIES {
        let early = source.fetch(region).await?;
        let here = source.repairs.replicas.compare_of(request()).await.map_err(AgreeError::Here)?;
        // A deletion may have taken values from both copies meanwhile. The other owner answers by a map that has it.
        let here = values(&here);
        if early > 0 || here >= had || here >= values(&ask(source, request()).await?) {
            return Ok(early);
        }
    }
    Err(AgreeError::Lacking)
}

pub(super) fn values(cells: &[BucketDigest]) -> u64 {
    cells.iter().map(|cell| cell.cells).sum()
}

/// Builds the request for the digests of a region, in cells of `bucket` ns and `parts` slices.
pub(super) fn digests(
    source: &Source<'_>,
    region: Region,
    bucket: u64,
    parts: u32,
    up_to: Version,
) -> Compare {
    let Region { from, to, slice } = region;
    let shard = source.shard;
    let meta_index = source.repairs.cx.routing.index();
    Compare { shard, meta_index, from, to, bucket, up_to, slice, parts }
}

/// Asks the other owner for the digests of a region.
pub(super) async fn ask(
    source: &Source<'_>,
    request: Compare,
) -> Result<Vec<BucketDigest>, AgreeError> {
    let deadline =
        Instant::now() + COMPARE_TIMEOUT + Duration::from_secs(source.span.rows / ROWS_A_SECOND);
    let answer = source.connection.exchange(&request, Bytes::new(), deadline, MAX_ANSWER);
    let (Compared { cells }, mut payload) = source.answer(answer).await??;
    if payload.len() != cells as usize * CELL_BYTES {
        return Err(AgreeError::Malformed("digests of another length"));
    }
    source.count(payload.len());
    let mut all = Vec::with_capacity(cells as usize);
    while payload.has_remaining() {
        all.push(BucketDigest {
            part: payload.get_u32_le(),
            start: payload.get_i64_le(),
            cells: payload.get_u64_le(),
            digest: payload.get_u128_le(),
        });
    }
    Ok(all)
}

#[cfg(test)]
mod tests;
