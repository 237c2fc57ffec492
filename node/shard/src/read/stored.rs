//! Reads the stored rows of a series, one time window after the other, from the oldest or from the
//! newest.
//!
//! The reader meets two kinds of blocks. A *solo* block has one series, and is decoded only when
//! its rows are needed. A *packed* block has several series, so it is decoded at once and cached
//! for the others. *Fresh* rows are those that are still in memory. The reader gets only their time
//! range, to know where they overlap stored rows.
//!
//! A window ends at the next boundary between two blocks of any run, so it needs only one block of
//! each run.
//!
//! Invariants: a [`StoredRowReader`] lives within one read transaction of some milliseconds. It
//! decodes only the wanted columns, directly from LMDB's pages. Rows with the same time are in the
//! same window, so each window can be merged on its own.
//!
//! An aggregation uses the statistics in a block's header instead of decoding it, if the block has
//! one series, overlaps no other rows, and lies within one window of the aggregation. The first and
//! the last row of such a block come from its header too. If such a block spans several windows of
//! the aggregation, the [`WindowCache`] may have their aggregates. Versions are decoded only once a
//! read needs them.

mod position;
mod window;

use std::{cmp::Reverse, collections::BTreeMap, ops::Range, sync::Arc};

use heed::RoTxn;
use quorate_protocol::{rows::Rows, select::Grid};

use self::position::{RunPosition, SoloBlock, clip};
pub(super) use self::window::{StoredWindow, WindowChunk};
use super::{
    block_cache::{BlockCache, CachedBlock, UnreadableBlock, bytes_of},
    field_summary::FieldSummary,
    memory::{Lease, ReadMemory, WINDOW_BYTES},
    seek::{LocatedBlock, confirm_start, follows, seek},
    window_cache::{BlockIdentity, WindowCache, WindowCacheLookup},
};
use crate::{
    format::{
        block::{BlockView, ColumnHead, LastTimes, RowGroup, SharedRunParts, WantedRows},
        run::{BlockKey, RunEntries},
        series::SeriesId,
        state::SortedRun,
        tables::ShardTables,
    },
    lmdb::Prefetcher,
    request::scope::ScanScope,
    store::handle::OpenShard,
};

/// The assumed ratio of decoded to stored bytes. The work of a read is counted in stored bytes, so
/// the memory of decoded rows is divided by this.
pub(super) const DECODED_SIZE_RATIO: usize = 8;

/// The lookup of a block takes about as long as reading this many bytes.
const SEEK_BYTES: usize = 128;

/// A window takes about as long as evaluating this many decoded rows.
const FEW_ROWS: usize = 32;

/// The decoded blocks that a read keeps from one transaction to the next. They are valid only for
/// one opening of the shard's file, because series ids and run ids may differ in the next.
pub(super) struct DecodedBlocks {
    /// The decoded packed blocks.
    cache: BlockCache,
    /// The blocks of the current series, whose remaining rows a later page needs.
    blocks_for_next_page: BTreeMap<BlockKey, RowGroup>,
    /// The rows that are decoded from each block. It is `None` if blocks are decoded whole, with
    /// their versions.
    rows: Option<WantedRows>,
    /// The times that the first run has decoded last.
    times: LastTimes,
    /// The lease for the memory of the largest window, beyond the allowance of every read.
    windows: Lease,
    /// The memory of the largest window so far, in bytes.
    largest_window_bytes: usize,
    /// The read-ahead for the blocks of each run, by its id.
    prefetchers: BTreeMap<u32, Prefetcher>,
}

impl DecodedBlocks {
    pub(super) fn new(memory: &ReadMemory, cache_bytes: usize, scope: &ScanScope) -> Self {
        let cache = BlockCache::new(cache_bytes, memory.lease());
        let kept = BTreeMap::new();
        let rows = (!scope.needs_versions).then(|| scope.rows());
        let times = LastTimes::default();
        Self {
            cache,
            blocks_for_next_page: kept,
            rows,
            times,
            windows: memory.lease(),
            largest_window_bytes: 0,
            prefetchers: BTreeMap::new(),
        }
    }

    /// The bytes that the read had to take although there was no spare memory.
    pub(super) const fn overdraft(&self) -> usize {
        self.cache.overdraft() + self.windows.overdraft()
    }

    pub(super) fn clear(&mut self) {
        self.cache.clear();
        self.blocks_for_next_page.clear();
    }

    /// From now on, decodes only these series from the blocks.
    pub(super) fn restrict_to(&mut self, series: Option<Arc<[SeriesId]>>) {
        if let Some(rows) = self.rows.as_mut().filter(|rows| rows.series != series) {
            rows.series = series;
            self.clear();
        }
    }

    /// From now on, decodes blocks whole, with their versions.
    fn decode_versions(&mut self) {
        if self.rows.take().is_some() {
            self.clear();
        }
    }
}

/// The rows that one run, or the fresh data, has in a window.
struct WindowSource {
    /// The rows lie between these two times, which are included.
    times: (i64, i64),
    /// The position of their run in the reader, or `None` for the fresh rows.
    run: Option<usize>,
}

/// The state of the reader in one run.
struct RunReadState<'txn> {
    run: SortedRun,
    position: RunPosition<'txn>,
    /// The key of the last block that turned out to have only one series.
    last_solo_block: Option<BlockKey>,
    times: LastTimes,
}

/// Reads series in one transaction.
pub(super) struct StoredRowReader<'txn, 'a> {
    shard: &'a OpenShard,
    txn: &'txn RoTxn<'txn>,
    tables: &'a ShardTables,
    scope: &'a ScanScope,
    blocks: &'a mut DecodedBlocks,
    windows: &'a WindowCache,
    /// The runs, in the order in which the read reaches them.
    runs: Vec<RunReadState<'txn>>,
    /// The work done since the caller last took this count, in stored bytes.
    pub(super) bytes: usize,
    /// The number of solo blocks that were decoded, for the metrics.
    decoded_blocks: u64,
    /// The number of blocks whose aggregates came from the window cache, for the metrics.
    window_cache_hits: u64,
    /// Whether a deletion may cover values of the current series, so that no header can answer for
    /// its rows.
    is_covered: bool,
}

impl<'txn, 'a> StoredRowReader<'txn, 'a> {
    pub(super) fn new(
        shard: &'a OpenShard,
        txn: &'txn RoTxn<'txn>,
        tables: &'a ShardTables,
        mut runs: Vec<SortedRun>,
        scope: &'a ScanScope,
        blocks: &'a mut DecodedBlocks,
        windows: &'a WindowCache,
    ) -> Self {
        if scope.newest_first {
            runs.sort_by_key(|run| Reverse(run.max_time));
        } else {
            runs.sort_by_key(|run| run.min_time);
        }

        // A read may continue where another one has ended, as with neighbouring measurements.
        if blocks.prefetchers.is_empty() {
            shard.env.with_recent_reads(&mut |recent| {
                blocks.prefetchers.clone_from(&recent.prefetchers)
            });
        }

        // The first run takes over the times that were decoded in the previous transaction.
        let runs = runs.into_iter().map(|run| RunReadState {
            run,
            position: RunPosition::Unknown,
            last_solo_block: None,
            times: std::mem::take(&mut blocks.times),
        });
        let runs = runs.collect();

        Self {
            shard,
            txn,
            tables,
            scope,
            blocks,
            windows,
            runs,
            bytes: 0,
            decoded_blocks: 0,
            window_cache_hits: 0,
            is_covered: false,
        }
    }

    /// Ends the reader's use of the transaction. Saves the first run's decoded times and the
    /// read-ahead for the next reader, and updates the metrics.
    pub(super) fn finish(self) {
        self.blocks.times = self.runs.into_iter().next().map(|run| run.times).unwrap_or_default();
        let prefetchers = &self.blocks.prefetchers;
        self.shard.env.with_recent_reads(&mut |recent| recent.prefetchers.clone_from(prefetchers));

        metrics::counter!("quorate_shard_decoded_blocks_total").increment(self.decoded_blocks);
        if self.window_cache_hits > 0 {
            metrics::counter!("quorate_shard_window_cache_hits_total")
                .increment(self.window_cache_hits);
        }
    }

    /// Moves to the next series. If a deletion may cover some of its values, all of its rows come
    /// with their versions.
    pub(super) fn enter(&mut self, series: SeriesId, is_covered: bool) {
        self.is_covered = is_covered;
        if is_covered {
            self.blocks.decode_versions();
        }
        for run in &mut self.runs {
            run.position = RunPosition::Unknown;
        }
        self.blocks.blocks_for_next_page.retain(|key, _| key.series == series);
    }

    /// Saves the decoded blocks for the next page, which continues within this series. With many
    /// runs, a page may be full after every window, and each page would otherwise decode the same
    /// blocks again.
    pub(super) fn keep(&mut self) {
        for of in &mut self.runs {
            if let RunPosition::Solo(solo) = &mut of.position
                && let Some(rows) = solo.rows.take()
            {
                self.blocks.blocks_for_next_page.insert(solo.key, rows);
            }
        }
    }

    /// Reads the next window of the series, out of the times that are `left`, which must not be
    /// empty. `fresh` has the first and the last time of the series' fresh rows. With `grid`,
    /// summaries may replace rows.
    pub(super) fn window(
        &mut self,
        series: SeriesId,
        left: &Range<i64>,
        fresh: Option<(i64, i64)>,
        grid: Option<&Grid>,
    ) -> heed::Result<StoredWindow> {
        let within = self.window_times(series, left, fresh)?;
        let sources = self.sources(&within, fresh);

        // Overlapping rows are merged by their versions, so begin again if those were left out.
        let overlap = |two: &[WindowSource]| two[1].times.0 <= two[0].times.1;
        if self.blocks.rows.is_some() && sources.windows(2).any(overlap) {
            self.blocks.decode_versions();
            self.enter(series, self.is_covered);
            return self.window(series, left, fresh, grid);
        }

        // Sources whose times overlap are read together. If versions are needed, all of them are.
        let mut chunks = Vec::new();
        let mut damaged = self.damaged(series, &within);
        let mut rest = &sources[..];
        while let Some(first) = rest.first() {
            let mut last = first.times.1;
            let joins = |next: &&WindowSource| {
                let joins = self.scope.needs_versions || next.times.0 <= last;
                last = last.max(next.times.1);
                joins
            };
            let (together, later) = rest.split_at(rest.iter().take_while(joins).count());
            chunks.push(self.read_chunk(together, &within, grid, &mut damaged)?);
            rest = later;
        }

        if sources.len() > 2 {
            self.lease_window(&chunks);
        }
        if self.scope.newest_first {
            chunks.reverse();
        }

        Ok(StoredWindow { times: within, chunks, damaged })
    }

    /// Counts the memory of a window that needs the blocks of several runs at once.
    fn lease_window(&mut self, chunks: &[WindowChunk]) {
        let kept = self.runs.iter().filter_map(|run| match &run.position {
            RunPosition::Solo(solo) => solo.rows.as_ref().map(bytes_of),
            _ => None,
        });
        let bytes = chunks.iter().map(WindowChunk::bytes).chain(kept).sum::<usize>();
        self.blocks.largest_window_bytes = self.blocks.largest_window_bytes.max(bytes);
        self.blocks.windows.hold(self.blocks.largest_window_bytes.saturating_sub(WINDOW_BYTES));
    }

    /// Finds the blocks of the next window, and returns its times.
    fn window_times(
        &mut self,
        series: SeriesId,
        left: &Range<i64>,
        fresh: Option<(i64, i64)>,
    ) -> heed::Result<Range<i64>> {
        let times = if self.scope.newest_first {
            self.window_start(series, left, fresh)?..left.end
        } else {
            left.start..self.window_end(series, left)?
        };
        if !self.scope.wants_one_row || *left != self.scope.times {
            return Ok(times);
        }

        // A second window would cost more than looking at a few rows that are decoded already.
        let mut found = self.runs.iter().filter(|run| run.position.range_in(&times).is_some());
        if let Some(RunReadState { position: RunPosition::Packed(_, rows), .. }) = found.next()
            && rows.len() <= FEW_ROWS
            && found.next().is_none()
            && fresh.is_none()
        {
            return Ok(times);
        }

        // The read probably needs only one row, so its first window ends at the nearest stored row.
        // The header of that row's block may then supply it without decoding.
        let ranges = self.runs.iter().filter_map(|run| run.position.range_in(&times));
        Ok(if self.scope.newest_first {
            ranges.map(|(_, last)| last).max().unwrap_or(times.start)..times.end
        } else {
            times.start..ranges.map(|(first, _)| first + 1).min().unwrap_or(times.end)
        })
    }

    /// The blocks and the fresh rows that reach into a window, ascending by time.
    fn sources(&self, within: &Range<i64>, fresh: Option<(i64, i64)>) -> Vec<WindowSource> {
        let stored = self.runs.iter().zip(0..).map(|(run, at)| (run.position.range(), Some(at)));
        let source = |(times, run)| Some(WindowSource { times: clip(times?, within)?, run });
        let mut sources: Vec<_> = stored.chain([(fresh, None)]).filter_map(source).collect();
        sources.sort_unstable_by_key(|source| source.times);
        sources
    }

    /// Reads some sources whose rows must be merged. Blocks that turn out to be damaged are added
    /// to `damaged`.
    fn read_chunk(
        &mut self,
        sources: &[WindowSource],
        within: &Range<i64>,
        grid: Option<&Grid>,
        damaged: &mut Vec<Arc<UnreadableBlock>>,
    ) -> heed::Result<WindowChunk> {
        if let [WindowSource { run: Some(at), .. }] = sources
            && !self.is_covered
        {
            return Ok(self.read_lone_chunk(*at, within, grid)?.unwrap_or_else(|block| {
                damaged.push(block);
                WindowChunk::Rows(Vec::new(), false)
            }));
        }
        let mut rows = Vec::with_capacity(sources.len());
        for at in sources.iter().filter_map(|source| source.run) {
            match self.decode(at, within)? {
                Ok(groups) => rows.append(&mut self.rows(at, groups, within)),
                Err(block) => damaged.push(block),
            }
        }
        Ok(WindowChunk::Rows(rows, sources.iter().any(|source| source.run.is_none())))
    }

    /// Reads the rows of the run at index `at`, which neither other rows nor a deletion overlap. It
    /// tries the cheapest source first: the block's header or the block cache, then the window
    /// cache, and only then decoding.
    fn read_lone_chunk(
        &mut self,
        at: usize,
        within: &Range<i64>,
        grid: Option<&Grid>,
    ) -> heed::Result<Result<WindowChunk, Arc<UnreadableBlock>>> {
        if let Some(known) = self.without_decoding(at, within, grid) {
            return Ok(Ok(known));
        }

        let vacancy = match self.look_up(at, within) {
            Some(WindowCacheLookup::Hit(recording)) => {
                // All bytes of the block were counted as read, but only its checksum was computed.
                // So count less.
                let spared = self.runs[at].position.solo_bytes() / DECODED_SIZE_RATIO
                    * (DECODED_SIZE_RATIO - 1);
                self.bytes =
                    self.bytes.saturating_sub(spared) + recording.bytes() / DECODED_SIZE_RATIO;
                self.window_cache_hits += 1;
                return Ok(Ok(WindowChunk::Recorded(recording)));
            }
            Some(WindowCacheLookup::Vacant(vacancy)) => Some(vacancy),
            None => None,
        };

        Ok(self.decode(at, within)?.map(|mut groups| {
            let fits = groups.len() == 1 && !self.scope.needs_versions;
            let chunk = match groups.pop_if(|group| fits && is_within(group, within)) {
                Some(group) => {
                    let all = 0..group.times.len();
                    WindowChunk::InPlace(Arc::new(group), all)
                }
                None => WindowChunk::Rows(self.rows(at, groups, within), false),
            };
            match vacancy {
                Some(vacancy) => WindowChunk::ToRecord(Box::new((chunk, vacancy))),
                None => chunk,
            }
        }))
    }

    /// Looks up the current block of a run in the cache of windows, if it has one series and all of
    /// its rows are `within`.
    fn look_up(&self, at: usize, within: &Range<i64>) -> Option<WindowCacheLookup> {
        let (reduction, grid) = self.scope.reduction.as_ref().zip(self.scope.grid.as_ref())?;
        let RunPosition::Solo(SoloBlock { key, bytes, view, .. }) = &self.runs[at].position else {
            return None;
        };
        let (first, last) =
            clip(view.time_range(), within).filter(|clipped| *clipped == view.time_range())?;
        let block = BlockIdentity {
            opening: self.shard.opening(),
            key: *key,
            checksum: *bytes.first_chunk()?,
        };
        self.windows.look_up(block, view.rows(), first, last, reduction, grid)
    }

    /// Finds the blocks of the oldest window, and returns its end. If the read may stop early, the
    /// window ends before the next run once it has rows, so that the run need not be decoded.
    fn window_end(&mut self, series: SeriesId, left: &Range<i64>) -> heed::Result<i64> {
        let mut end = left.end;
        let mut first = i64::MAX;
        for at in 0..self.runs.len() {
            let next = self.runs[at].run.min_time;
            if next >= end || (self.scope.may_stop && first < next) {
                return Ok(end.min(next));
            }
            self.locate(at, series, left)?;
            let position = &self.runs[at].position;
            end = position
                .block(series)
                .and_then(|(_, next)| next)
                .map_or(end, |next_block| next_block.min(end));
            first = position.range_in(left).map_or(first, |(run_first, _)| run_first.min(first));
        }
        Ok(end)
    }

    /// The mirror image of [`Self::window_end`]. If the read may stop early, it first tries the
    /// last fresh row.
    fn window_start(
        &mut self,
        series: SeriesId,
        left: &Range<i64>,
        fresh: Option<(i64, i64)>,
    ) -> heed::Result<i64> {
        let fresh =
            fresh.map(|(_, last)| last).filter(|time| self.scope.may_stop && left.contains(time));
        let mut start = fresh.unwrap_or(left.start);
        let mut last = i64::MIN;
        for at in 0..self.runs.len() {
            let next = self.runs[at].run.max_time;
            if next < start || (self.scope.may_stop && last > next) {
                return Ok(start.max(next + 1));
            }
            self.locate(at, series, left)?;
            let position = &self.runs[at].position;
            let block = position.block(series).filter(|(begins, _)| *begins < left.end);
            start = block.map_or(start, |(block_start, _)| block_start.max(start));
            last = position.range_in(left).map_or(last, |(_, run_last)| run_last.max(last));
        }
        Ok(start)
    }

    /// Finds the run's block with the series' next rows among the times that are `left`.
    fn locate(&mut self, at: usize, series: SeriesId, left: &Range<i64>) -> heed::Result<()> {
        let newest_first = self.scope.newest_first;

        // A block is passed if all its rows come before `left`, in the direction of the read.
        let is_passed = |(start, next): (i64, Option<i64>)| {
            if newest_first {
                start >= left.end
            } else {
                next.is_some_and(|next| next <= left.start)
            }
        };

        let of = &mut self.runs[at];
        let is_known = !matches!(of.position, RunPosition::Unknown);
        if is_known && !of.position.block(series).is_some_and(is_passed) {
            return Ok(());
        }

        of.position = RunPosition::Nothing;
        if of.run.max_time < left.start || of.run.min_time >= left.end {
            return Ok(());
        }

        if let Some(packed) = self.blocks.cache.get(of.run.id, series) {
            of.position = RunPosition::of(packed, series);
            return Ok(());
        }

        let time = if newest_first { left.end - 1 } else { left.start };
        let found = seek(self.txn, self.tables, of.run.id, series, time)?;
        self.bytes += SEEK_BYTES;
        let Some(found) = found else { return Ok(()) };

        // A block that starts after the wanted times is skipped, but only if its header confirms
        // the time in its key, which has no checksum.
        let matters = if found.key.series == series {
            found.key.start < left.end
                || BlockView::claimed_start(found.bytes) != Some(found.key.start)
        } else {
            // A block that begins with another series matters only if it may be a packed block.
            of.last_solo_block != Some(found.key) && found.end.is_none()
        };

        // The block is asked for first, so that it arrives together with the header of the next.
        if matters {
            self.blocks.prefetchers.entry(of.run.id).or_default().fetch(found.bytes);
        }
        found.confirm_end()?;
        if matters { self.open(at, series, found) } else { Ok(()) }
    }

    /// Makes a block the position of its run. A packed block is decoded at once, and cached.
    fn open(&mut self, at: usize, series: SeriesId, found: LocatedBlock<'txn>) -> heed::Result<()> {
        let runs = self.runs.len();
        let of = &mut self.runs[at];
        self.bytes += found.bytes.len();
        let versions = self.shard.versions_in(self.txn, self.tables, of.run.id)?;

        let LocatedBlock { key, bytes, end, until, .. } = found;
        let damaged = || Arc::new(UnreadableBlock { key, bytes: bytes.to_vec(), end });

        let view = BlockView::parse(bytes)
            .ok()
            .filter(|view| view.spans().first().is_some_and(|span| span.series == key.series));
        of.position = match view {
            // An intact solo block.
            Some(view) if view.spans().len() == 1 => {
                confirm_start(key, view.time_range().0)?;
                of.last_solo_block = Some(key);
                if key.series == series {
                    RunPosition::Solo(SoloBlock { key, end, bytes, view, rows: None })
                } else {
                    RunPosition::Nothing
                }
            }

            // A damaged block whose neighbour begins with the same series. A series in a packed
            // block has no second block in the run, so the damage affects only this series.
            None if end.is_some() || follows(self.txn, self.tables, key)? => {
                of.last_solo_block = Some(key);
                if key.series == series {
                    RunPosition::Damaged(damaged(), false)
                } else {
                    RunPosition::Nothing
                }
            }

            // A packed block, or a damaged block that may be packed.
            view => {
                let wanted = |head: &ColumnHead| self.scope.has_field(&head.name);
                let entries = RunEntries { txn: self.txn, runs: &self.tables.runs, run: of.run.id };
                let rows = self.blocks.rows.as_ref();
                let shared = SharedRunParts { table: versions.as_ref(), entries: &entries };
                let group = view
                    .and_then(|view| view.decode_for(&mut of.times, rows, shared, &wanted).ok());

                let packed = match group {
                    Some(group) => {
                        of.times.first().map_or(Ok(()), |first| confirm_start(key, first))?;
                        self.bytes += bytes_of(&group) / DECODED_SIZE_RATIO;
                        CachedBlock::Group(Arc::new(group))
                    }
                    None => CachedBlock::Damaged(damaged()),
                };
                self.blocks.cache.insert(key, until, packed.clone(), runs);
                RunPosition::of(packed, series)
            }
        };

        Ok(())
    }

    /// Returns the damaged blocks that begin before the window's end and were not reported yet.
    fn damaged(&mut self, series: SeriesId, within: &Range<i64>) -> Vec<Arc<UnreadableBlock>> {
        let mut blocks = Vec::new();
        for of in &mut self.runs {
            if let RunPosition::Damaged(block, reported) = &mut of.position
                && !*reported
                && (block.key.series != series || block.key.start < within.end)
            {
                *reported = true;
                blocks.push(Arc::clone(block));
            }
        }
        blocks
    }

    /// Returns a run's rows without decoding or copying: from a packed block that is decoded
    /// already, or from a header whose statistics can replace the rows of its block. No other rows
    /// may overlap them.
    fn without_decoding(
        &self,
        at: usize,
        within: &Range<i64>,
        grid: Option<&Grid>,
    ) -> Option<WindowChunk> {
        let solo = match &self.runs[at].position {
            RunPosition::Solo(solo) => solo,
            RunPosition::Packed(group, range) => {
                return Some(WindowChunk::InPlace(
                    Arc::clone(group),
                    narrowed(group, range.clone(), within),
                ));
            }
            _ => return None,
        };

        // Without an aggregation, the header can supply only the block's first or last row.
        let Some(grid) = grid else {
            let (time, last) = clip(solo.view.time_range(), within)?;
            let wanted = |head: &ColumnHead| self.scope.has_field(&head.name);
            let is_enough = time == last && !self.scope.needs_versions;
            let row = is_enough.then(|| solo.view.end_row(time, &wanted))??;
            return Some(WindowChunk::Rows(vec![row], false));
        };

        // The statistics can replace a block that lies entirely within the wanted times and within
        // one window of the aggregation.
        let (first, last) = solo.view.time_range();
        let (_, end) = grid.bounds(first);
        if solo.rows.is_some() || first < within.start || last >= within.end || last >= end {
            return None;
        }
        let heads = solo.view.heads().iter().filter(|head| self.scope.has_field(&head.name));
        Some(WindowChunk::Summary(heads.map(FieldSummary::of).collect::<Option<_>>()?))
    }

    /// Decodes the block of a run if it has one series: as one group, or as the bundles that reach
    /// into the window. If the block turns out to be damaged, the reader remembers that.
    fn decode(
        &mut self,
        at: usize,
        within: &Range<i64>,
    ) -> heed::Result<Result<Vec<RowGroup>, Arc<UnreadableBlock>>> {
        let of = &mut self.runs[at];
        let RunPosition::Solo(solo) = &mut of.position else { return Ok(Ok(Vec::new())) };
        if let Some(group) =
            solo.rows.take().or_else(|| self.blocks.blocks_for_next_page.remove(&solo.key))
        {
            return Ok(Ok(vec![group]));
        }

        self.decoded_blocks += 1;
        let versions = self.shard.versions_in(self.txn, self.tables, of.run.id)?;
        let entries = RunEntries { txn: self.txn, runs: &self.tables.runs, run: of.run.id };
        let shared = SharedRunParts { table: versions.as_ref(), entries: &entries };
        let wanted = |head: &ColumnHead| self.scope.has_field(&head.name);
        let rows = self.blocks.rows.as_ref();

        // A sparse block is decoded as bundles, each with some of the fields and only the rows that
        // have them.
        let groups = if solo.view.is_sparse() {
            solo.view
                .bundles(shared, rows.is_none(), &|head| wanted(head) && may_reach(head, within))
        } else {
            solo.view.decode_for(&mut of.times, rows, shared, &wanted).map(|group| vec![group])
        };
        let groups =
            groups.ok().filter(|_| solo.end.is_none_or(|end| solo.view.time_range().1 < end));

        // The block is damaged if it cannot be decoded, or if it overlaps the series' next block.
        let Some(groups) = groups else {
            let key = solo.key;
            let end = solo.end;
            let bytes = solo.bytes.to_vec();
            let damaged = Arc::new(UnreadableBlock { key, bytes, end });
            of.position = RunPosition::Damaged(Arc::clone(&damaged), true);
            return Ok(Err(damaged));
        };

        self.bytes += groups.iter().map(bytes_of).sum::<usize>() / DECODED_SIZE_RATIO;
        Ok(Ok(groups))
    }

    /// Returns the rows of a run within the window. `groups` come from [`Self::decode`].
    fn rows(&mut self, at: usize, mut groups: Vec<RowGroup>, within: &Range<i64>) -> Vec<Rows> {
        let solo = match &mut self.runs[at].position {
            RunPosition::Packed(group, range) => {
                return vec![group.rows_of(narrowed(group, range.clone(), within))];
            }
            RunPosition::Solo(solo) => solo,
            _ => return Vec::new(),
        };
        let range = |group: &RowGroup| narrowed(group, 0..group.times.len(), within);
        let is_whole = |group: &RowGroup| is_within(group, within);
        // Bundles are not kept for the next window, because it may need other columns.
        if let Some(group) = groups.pop_if(|group| !solo.view.is_sparse() && !is_whole(group)) {
            let group = solo.rows.insert(group);
            return vec![group.rows_of(range(group))];
        }
        let to_rows = |group: RowGroup| {
            if is_whole(&group) { group.into_rows() } else { group.rows_of(range(&group)) }
        };
        groups.into_iter().map(to_rows).collect()
    }
}

/// Whether a column may have a value within `times`, as far as its statistics show.
fn may_reach(head: &ColumnHead, times: &Range<i64>) -> bool {
    head.statistics
        .as_ref()
        .is_none_or(|statistics| statistics.first.0 < times.end && statistics.last.0 >= times.start)
}

/// Whether all rows of a group of one series lie within `times`.
fn is_within(group: &RowGroup, times: &Range<i64>) -> bool {
    [group.times.first(), group.times.last()].into_iter().flatten().all(|time| times.contains(time))
}

/// Narrows `rows`, which belong to one series, to those whose times lie in `within`.
fn narrowed(group: &RowGroup, rows: Range<usize>, within: &Range<i64>) -> Range<usize> {
    let times = group.times.get(rows.clone()).unwrap_or_default();
    let before = |time: i64| rows.start + times.partition_point(|row| *row < time);
    before(within.start)..before(within.end)
}
