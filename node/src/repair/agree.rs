//! Holding this node's copy of a shard against that of one other owner, and fetching what differs.
//!
//! Invariants: writes that are on their way do no harm: a few rows too many are fetched, which change nothing. Only the times
//! that the other owner has at the beginning are compared, so writes at later times do not prolong it.
//! What was fetched is held against the comparison again, and nothing else is. Copies that differ in rows that are ahead
//! of this node's clock have not agreed yet. [`super::narrow`] decides what is fetched, and [`super::fetch`] does it.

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
    SILENCE, Task,
    fetch::{Giver, PAGE_BYTES},
    narrow::{Grid, Region},
};
use crate::{core::Core, executor::Stopped, shard::BucketDigest};

/// How long an owner may take for one comparison: it reads all that it has of a region.
const COMPARISON: Duration = Duration::from_secs(600);
/// It gets a second more for so many rows of its copy.
const ROWS_A_SECOND: u64 = 20_000;
/// Bytes of a cell in an answer, and of an answer at most.
const CELL_BYTES: usize = 36;
const MAX_ANSWER: usize = 1 << 20;
/// How often something is fetched that lacks values afterwards.
const TRIES: u32 = 3;

/// Why two copies could not be held against each other, or not to the end.
#[derive(Debug, thiserror::Error)]
pub(super) enum AgreeError {
    #[error("it is not connected")]
    Down,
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

/// Compares a region with what `owner` has, down to where they differ, and fetches that.
pub(super) async fn agree(
    core: &Arc<Core>,
    owner: NodeId,
    task: Task,
    region: Region,
    progress: &watch::Sender<Repaired>,
) -> Result<(), AgreeError> {
    let giver = Giver::reach(core, owner, task.shard, progress).await?;
    match region.within(giver.span) {
        Some(region) => agree_with(&giver, task, region).await,
        None => Ok(()),
    }
}

impl<'a> Giver<'a> {
    /// Asks another owner which times it has.
    pub(super) async fn reach(
        core: &'a Arc<Core>,
        owner: NodeId,
        shard: ShardId,
        progress: &'a watch::Sender<Repaired>,
    ) -> Result<Self, AgreeError> {
        let connection = core.pool.peer(owner).and_then(|peer| peer.connection());
        let connection = connection.ok_or(AgreeError::Down)?;
        let span = match connection.welcome().minor {
            minor if minor < Compare::MINOR => return Err(AgreeError::Old),
            minor if minor < Span::MINOR => Spanned::UNKNOWN,
            _ => {
                let request = Span { shard, meta_index: core.directory.index() };
                connection.request(&request, Bytes::new(), Instant::now() + SILENCE).await?.0
            }
        };
        Ok(Self { core, connection, shard, span, progress, page_bytes: PAGE_BYTES })
    }
}

async fn agree_with(giver: &Giver<'_>, task: Task, region: Region) -> Result<(), AgreeError> {
    let (mut open, mut is_whole, mut early) = (vec![region], true, 0);
    while let Some(region) = open.pop() {
        let grid = Grid::over(region);
        let request = digests(giver, region, (grid.bucket, grid.parts), task.up_to);
        let here = async { giver.core.compare_of(request).await.map_err(AgreeError::Here) };
        let (here, there) = tokio::try_join!(here, ask(giver, request))?;
        let found = grid.compare(&here, &there);
        giver.progress.send_modify(|so_far| {
            if is_whole {
                so_far.compared += values(&there);
            }
            so_far.lacking += found.lacking;
        });
        is_whole = false;
        open.extend(found.divide);
        if !task.dry_run {
            for (region, values) in found.fetch {
                early += fetch(giver, region, values).await?;
            }
        }
    }
    if early > 0 { Err(AgreeError::Early(early)) } else { Ok(()) }
}

/// Fetches a region in which the other owner had so many values, until they are all here; how many rows are ahead of this
/// node's clock.
async fn fetch(giver: &Giver<'_>, region: Region, had: u64) -> Result<u64, AgreeError> {
    // Another version of a value may have won meanwhile.
    let request = digests(giver, region, (0, 1), Version(u64::MAX));
    for _ in 0..TRIES {
        let early = giver.fetch(region).await?;
        let here = giver.core.compare_of(request).await.map_err(AgreeError::Here)?;
        if early > 0 || values(&here) >= had {
            return Ok(early);
        }
    }
    Err(AgreeError::Lacking)
}

pub(super) fn values(cells: &[BucketDigest]) -> u64 {
    cells.iter().map(|cell| cell.cells).sum()
}

/// Asks for the digests of a region in cells of this length and so many slices.
pub(super) fn digests(
    giver: &Giver<'_>,
    Region { from, to, slice }: Region,
    (bucket, parts): (u64, u32),
    up_to: Version,
) -> Compare {
    let (shard, meta_index) = (giver.shard, giver.core.directory.index());
    Compare { shard, meta_index, from, to, bucket, up_to, slice, parts }
}

/// What another owner has of a region, cell by cell.
pub(super) async fn ask(
    giver: &Giver<'_>,
    request: Compare,
) -> Result<Vec<BucketDigest>, AgreeError> {
    let deadline =
        Instant::now() + COMPARISON + Duration::from_secs(giver.span.rows / ROWS_A_SECOND);
    let answer = giver.connection.exchange(&request, Bytes::new(), deadline, MAX_ANSWER).await?;
    let (Compared { cells }, mut payload) = answer;
    if payload.len() != cells as usize * CELL_BYTES {
        return Err(AgreeError::Malformed("digests of another length"));
    }
    giver.progress.send_modify(|so_far| so_far.bytes += payload.len() as u64);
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
