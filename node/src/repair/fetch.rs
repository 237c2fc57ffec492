//! Fetches the rows of another owner, page by page.
//!
//! Invariants: a page is read to its end before any of it is ingested. So the other owner never
//! waits for this node's disk, which would block the connection for all its users. Rows become
//! visible and durable run by run, and they stay if the connection breaks. Rows that are ahead of
//! this node's clock delay no others. The next page arrives while the current one is ingested, so
//! the memory is two encoded pages and one run.
//!
//! A *page* is the answer to one `Pull` request. A *run* is a batch of decoded rows that is
//! ingested at once. A large series arrives in several *pieces*, each a key with a block of rows.

use std::{collections::VecDeque, sync::Arc, time::Duration};

use bytes::{Buf, Bytes};
use quorate_protocol::{
    hash::{Slice, series_hash},
    id::{ShardId, Version},
    message::{Pull, Pulled, Repaired, Spanned},
    rows::Rows,
};
use quorate_transport::connection::Connection;
use tokio::{
    sync::watch,
    time::{Instant, sleep, timeout},
};

use super::{
    RepairService, compressed, hint_limit::RepairPacing, narrow::ShardRegion,
    reconcile::ReconcileError,
};
use crate::{context::peer_health::PeerCondition, shard::SeriesRows};

/// How long the other owner may be silent while it sends rows.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);
/// How often a repair checks whether the shard accepts more rows, and how long it waits for that.
/// The wait is bounded because other repairs need its permit, and merges may fail permanently.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
const MERGE_TIMEOUT: Duration = Duration::from_secs(120);

/// The other owner from which a repair pulls rows.
pub(super) struct SourceReplica<'a> {
    pub(super) repairs: &'a Arc<RepairService>,
    pub(super) connection: Arc<Connection>,
    pub(super) shard: ShardId,
    /// The time range of the owner's copy when it was first asked.
    pub(super) span: Spanned,
    pub(super) progress: &'a watch::Sender<Repaired>,
    /// Payload bytes of a page.
    pub(super) page_bytes: u32,
    pub(super) pacing: RepairPacing,
}

/// The payloads of frames, none of them empty.
pub(super) type FetchedPage = VecDeque<Bytes>;

/// Rows that are still to be fetched: the series of a region, or those after a key.
struct UnfetchedRows {
    region: ShardRegion,
    after: Option<Bytes>,
}

/// How a page ends.
#[derive(Clone, Copy)]
enum PageEnd {
    /// The page is the last one.
    Complete,
    /// The page ends after a series.
    Series,
    /// The page ends within a series that is too large for one page.
    Within,
}

impl SourceReplica<'_> {
    /// Waits for an answer of the owner, but gives up if its reads hang, because other repairs need
    /// this repair's permit.
    pub(super) async fn answer<T>(
        &self,
        answer: impl Future<Output = T>,
    ) -> Result<T, ReconcileError> {
        let owner = self.connection.node();
        self.repairs
            .cx
            .unless_peer_is(PeerCondition::Hung, owner, answer)
            .await
            .ok_or(ReconcileError::Sick)
    }

    /// Counts bytes that have come from the owner.
    pub(super) fn count(&self, bytes: usize) {
        self.progress.send_modify(|so_far| so_far.bytes += bytes as u64);
        self.repairs.hint_limit.charge(self.shard, self.pacing, bytes);
    }

    /// Ingests all rows that the source has in a region. Returns the number of rows left out
    /// because they are ahead of this node's clock.
    pub(super) async fn fetch(&self, region: ShardRegion) -> Result<u64, ReconcileError> {
        let _claim = self.repairs.shards.claim(self.shard);
        let mut open = vec![UnfetchedRows { region, after: None }];
        let mut run = IngestRun::new(self.repairs.cx.config.shard.repair_run_bytes());
        let mut page = FetchedPage::new();
        let mut early = 0;
        let mut outcome = Ok(());
        while outcome.is_ok()
            && let Some(stretch) = open.pop()
        {
            // Receive the next page while the previous one is ingested.
            let mut next = FetchedPage::new();
            let coming = async { Ok(self.page(&stretch, &mut next).await) };
            let (end, left_out) = tokio::try_join!(coming, self.ingest_rows(page, &mut run))?;
            early += left_out;
            outcome =
                end.and_then(|end| stretch.rest(end, &mut next)).map(|rest| open.extend(rest));
            page = next;
        }

        // Ingest what has arrived, even if the transfer has failed.
        early += self.ingest_rows(page, &mut run).await?;
        early += self.ingest_credible(run.rows).await?;
        outcome.map(|()| early)
    }

    /// Reads one page without decoding it. After a failure, `frames` has the frames that arrived
    /// whole.
    async fn page(
        &self,
        stretch: &UnfetchedRows,
        frames: &mut FetchedPage,
    ) -> Result<PageEnd, ReconcileError> {
        let ShardRegion { from, to, slice } = stretch.region;
        let allowed = self.repairs.hint_limit.admit(self.shard, self.pacing).await?;
        let request = Pull {
            shard: self.shard,
            meta_index: self.repairs.cx.routing.index(),
            from,
            to,
            slice,
            after: stretch.after.clone(),
            limit: self.page_bytes.min(allowed),
        };

        let deadline = Instant::now() + IDLE_TIMEOUT;
        // The appended `true` asks for compressed frames.
        let mut stream = self.connection.open_stream_with(&request, &true, deadline).await?;

        let mut bytes = 0;
        let mut end = PageEnd::Series;
        while let Some((Pulled { complete, .. }, payload)) = self
            .answer(timeout(IDLE_TIMEOUT, stream.next()))
            .await?
            .map_err(|_| ReconcileError::Silent)??
        {
            self.count(payload.len());
            let payload = compressed::expand(payload)
                .ok_or(ReconcileError::Malformed("it does not decompress"))?;
            bytes += payload.len();
            frames.extend(Some(payload).filter(|payload| !payload.is_empty()));
            if complete {
                end = PageEnd::Complete;
            } else if bytes > 2 * self.page_bytes as usize
                // The series must have advanced, or the next page would repeat this one.
                && last_piece(frames)?.is_some_and(|last| last.from > from)
            {
                end = PageEnd::Within;
                break;
            }
        }
        Ok(end)
    }

    /// Adds the rows of a page to a run, and ingests the run whenever it is full. Returns the
    /// number of rows left out.
    async fn ingest_rows(
        &self,
        mut page: FetchedPage,
        run: &mut IngestRun,
    ) -> Result<u64, ReconcileError> {
        let mut early = 0;
        while !page.is_empty() {
            let shards = &self.repairs.shards;
            // Decoding runs on a repair thread, which takes the run and the page and hands them
            // back.
            let mut open = run.take();
            let full;
            (full, *run, page) =
                shards.run_repair(move || (open.fill(&mut page), open, page)).await?;
            early += self.ingest_credible(full?).await?;
        }
        Ok(early)
    }

    /// Ingests the rows whose versions are credible. Returns the number of the others.
    async fn ingest_credible(&self, rows: Vec<SeriesRows>) -> Result<u64, ReconcileError> {
        let highest = rows.iter().flat_map(|series| &series.rows.versions).copied().max();
        self.repairs.cx.learn_floor_for(highest.unwrap_or_default()).await;
        let (rows, early) = drop_future_rows(rows, self.repairs.cx.highest_credible());
        self.progress.send_modify(|so_far| so_far.early += early);
        if rows.is_empty() {
            return Ok(early);
        }
        self.repairs.wait_for_merges(self.shard).await?;
        let taken = self
            .repairs
            .replicas
            .ingest_rows(self.shard, rows)
            .await
            .map_err(ReconcileError::Here)?;
        self.progress.send_modify(|so_far| so_far.rows += taken.rows);
        Ok(early)
    }
}

impl RepairService {
    /// Waits while the merges of a shard are too far behind.
    pub(super) async fn wait_for_merges(&self, shard: ShardId) -> Result<(), ReconcileError> {
        let until = Instant::now() + MERGE_TIMEOUT;
        while !self.shards.has_room(shard) {
            if Instant::now() >= until {
                return Err(ReconcileError::Full);
            }
            sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }
}

impl UnfetchedRows {
    /// The rows that remain to be fetched after a page. If the page ends within a series, its last
    /// piece is dropped, and fetched again.
    fn rest(self, end: PageEnd, page: &mut FetchedPage) -> Result<Vec<Self>, ReconcileError> {
        if matches!(end, PageEnd::Complete) {
            return Ok(Vec::new());
        }
        let LastPiece { key, from, offset } =
            last_piece(page)?.ok_or(ReconcileError::Malformed("it contains an empty page"))?;
        let hash = series_hash(&key);
        let region = self.region;
        let mut rest = vec![Self { region, after: Some(key) }];
        if matches!(end, PageEnd::Within) {
            // The pieces of a series may overlap, but they ascend by their first times. So no
            // earlier row is still to come.
            let region =
                ShardRegion { from, to: region.to, slice: Slice { first: hash, last: hash } };
            rest.push(Self { region, after: None });
            let frame = page.pop_back().filter(|_| offset > 0);
            page.extend(frame.map(|frame| frame.slice(..offset)));
        }
        Ok(rest)
    }
}

/// A run of rows that are ingested together.
pub(super) struct IngestRun {
    pub(super) rows: Vec<SeriesRows>,
    bytes: usize,
    limit: usize,
}

impl IngestRun {
    /// An empty run that is full at `limit` bytes.
    pub(super) const fn new(limit: usize) -> Self {
        Self { rows: Vec::new(), bytes: 0, limit }
    }

    const fn take(&mut self) -> Self {
        std::mem::replace(self, Self::new(self.limit))
    }

    /// Decodes rows of a page until a run is full, and returns that run. Returns no rows if the
    /// page ends first.
    pub(super) fn fill(
        &mut self,
        page: &mut FetchedPage,
    ) -> Result<Vec<SeriesRows>, ReconcileError> {
        while let Some(frame) = page.front_mut() {
            let (key, block) = entry(frame)?;
            if frame.is_empty() {
                page.pop_front();
            }
            if let Some(full) = self.add(SeriesRows { key, rows: Rows::decode(&block)? }) {
                return Ok(full);
            }
        }
        Ok(Vec::new())
    }

    /// Adds rows to the run. If they do not fit, they begin the next run, and the full run is
    /// returned.
    fn add(&mut self, one: SeriesRows) -> Option<Vec<SeriesRows>> {
        let bytes = one.ingest_bytes();
        let is_full = !self.rows.is_empty() && self.bytes + bytes > self.limit;
        let full = is_full.then(|| self.take().rows);
        self.bytes += bytes;
        self.rows.push(one);
        full
    }
}

/// The entry with which a page ends.
struct LastPiece {
    key: Bytes,
    /// The time of its first row.
    from: i64,
    /// Its position in the last frame.
    offset: usize,
}

/// Finds the last entry of a page, by walking through its last frame.
fn last_piece(page: &FetchedPage) -> Result<Option<LastPiece>, ReconcileError> {
    let Some(frame) = page.back() else { return Ok(None) };
    let mut rest = frame.clone();
    loop {
        let offset = frame.len() - rest.len();
        let (key, block) = entry(&mut rest)?;
        if rest.is_empty() {
            let times = Rows::decode(&block)?.time_range();
            return Ok(times.map(|(from, _)| LastPiece { key, from, offset }));
        }
    }
}

/// The next entry of a frame: a series key and a block of rows.
fn entry(payload: &mut Bytes) -> Result<(Bytes, Bytes), ReconcileError> {
    Ok((piece(payload)?, piece(payload)?))
}

/// Splits one byte string off the payload. Its length precedes it.
fn piece(payload: &mut Bytes) -> Result<Bytes, ReconcileError> {
    let length =
        payload.try_get_u32_le().map_err(|_| ReconcileError::Malformed("it is cut off"))?;
    if payload.len() < length as usize {
        return Err(ReconcileError::Malformed("it is cut off"));
    }
    Ok(payload.split_to(length as usize))
}

/// Removes the rows with a version above `highest`, and counts them.
fn drop_future_rows(mut rows: Vec<SeriesRows>, highest: Version) -> (Vec<SeriesRows>, u64) {
    let mut early = 0;
    for one in &mut rows {
        let versions = &one.rows.versions;
        let is_early = |version: &Version| *version > highest;
        let count = versions.iter().filter(|version| is_early(version)).count();
        if count == 0 {
            continue;
        }
        early += count as u64;

        // Keep the stretches of rows between the early ones.
        let mut kept = Vec::new();
        let mut from = 0;
        for same in versions.chunk_by(|a, b| is_early(a) == is_early(b)) {
            let to = from + same.len();
            if !same.first().is_some_and(is_early) {
                kept.push(one.rows.range(from..to));
            }
            from = to;
        }
        one.rows = Rows::merge(kept);
    }
    rows.retain(|one| !one.rows.is_empty());
    (rows, early)
}

#[cfg(test)]
mod tests;
