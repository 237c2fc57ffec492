//! Merges the fresh (in-memory) and the stored rows of a shard, and feeds them to a consumer in the
//! order of series keys. Scans, selections and aggregations are all such consumers.
//!
//! The scanner works in short steps. If the fresh rows do not fit into memory at once, it also
//! works in *rounds*. Each round is a separate read of the next range of series keys.
//!
//! Invariants: the scanner collects the fresh rows first, and reads the stored state afterwards,
//! again for every step. A concurrent fold turns fresh rows into stored rows, so the scanner misses
//! none, and it merges rows that it finds twice. It reports a damaged block before any rows that
//! the block may have affected. It keeps in memory only the wanted fresh rows and a cache of
//! decoded blocks. No value that a deletion covers reaches the consumer.

use std::{ops::Range, sync::Arc};

use bytes::Bytes;
use quorate_protocol::{
    deletion::Cover,
    id::{Sequence, ShardId},
    rows::{Rows, RowsRef, sparse},
    select::{Recording, Reducer},
};

use super::{
    access::{Access, PendingDeletions, ShardSnapshot},
    block_cache::UnreadableBlock,
    field_summary::FieldSummary,
    fresh_rows::{FreshRowCollector, FreshRows, FreshSeries},
    paged::{PagedRead, StepOutput, SteppedRead},
    stored::{DECODED_SIZE_RATIO, DecodedBlocks, StoredRowReader, StoredWindow, WindowChunk},
    walk::{SeriesWalk, VisitOutcome, WalkPosition},
};
use crate::{
    StoreState,
    config::Config,
    error::{ScanError, ShardError},
    fault::Step,
    format::series::SeriesId,
    memtable::index::SeriesKeyRange,
    request::scope::ScanScope,
};

/// Consecutive rows of one series, or their summary. Pieces come in the time order that the read
/// asks for, and no two of them share a timestamp.
pub(super) enum ScanPiece {
    /// Merged rows, of which there is at least one.
    Rows(Rows),
    /// A summary of each field, for some rows that lie within one of the read's aggregation
    /// windows.
    Summary(Vec<FieldSummary>),
}

/// Receives the rows that a scan reads, series by series, and turns them into the results of the
/// read.
pub(super) trait ScanConsumer {
    type Item;

    /// Begins a series, and returns whether summaries may replace its rows.
    fn begin(&mut self, key: Bytes) -> bool;

    /// Tells the consumer that the current series is stored and has lost no value to a deletion.
    /// Returns true if the consumer needs to know nothing more, so that the rows of the series are
    /// not read.
    fn take_undeleted(&mut self) -> bool {
        false
    }

    /// Takes the next piece of the series, and returns whether it wants more of them.
    fn take(&mut self, piece: ScanPiece, output: &mut StepOutput<Self::Item>) -> bool;

    /// Whether the consumer accepts sparse rows as *bundles*, each of which has some of the fields
    /// and only the rows that have those fields. Otherwise the scanner joins the bundles into whole
    /// rows.
    fn takes_bundles(&self) -> bool {
        false
    }

    /// Like [`Self::take`], for sparse rows that are split by field. Each bundle has some of the
    /// fields, and only the rows that have those fields.
    fn take_bundles(&mut self, _bundles: Vec<Rows>, _: &mut StepOutput<Self::Item>) -> bool {
        true
    }

    /// Like [`Self::take`], for rows that are still in the columns of their block. Returns `None`
    /// if they must be copied out.
    fn take_in_place(&mut self, _rows: RowsRef<'_>, _range: Range<usize>) -> Option<bool> {
        None
    }

    /// The reducer that aggregates the rows. A consumer must have one if the read asks for
    /// aggregates.
    fn reducer(&mut self) -> Option<&mut Reducer> {
        None
    }

    /// Like [`Self::take`], for aggregates that an earlier read has computed and cached.
    fn take_recorded(&mut self, _recording: Arc<Recording>) -> bool {
        false
    }

    /// Ends the series.
    fn end(&mut self, output: &mut StepOutput<Self::Item>);

    /// Called once, after the last series has ended.
    fn finish(&mut self, _output: &mut StepOutput<Self::Item>) {}

    /// Whether the consumer wants no further series.
    fn has_ended(&self) -> bool {
        false
    }

    /// Whether the consumer has postponed some of its work, because the current step of the read
    /// had used up its time.
    fn is_behind(&self) -> bool {
        false
    }

    /// Continues the work that the consumer has postponed, until it is done or the current step has
    /// used up its time.
    fn catch_up(&mut self, _output: &mut StepOutput<Self::Item>) {}
}

/// A read of a shard that has begun, but has not looked at stored rows yet.
pub(crate) struct ReadStart {
    access: Access,
    pub(super) scope: ScanScope,
    /// The last journal record that the read must see. It ignores later ones, so that writes cannot
    /// prolong it.
    pub(super) last: Sequence,
    fresh: Option<FreshRows>,
}

impl ReadStart {
    /// Begins a read of everything that the shard has accepted so far. This call does not block.
    pub(super) fn new(
        store: &Arc<StoreState>,
        shard: ShardId,
        scope: ScanScope,
    ) -> Result<Self, ShardError> {
        Ok(Self::with(Access::new(store, shard)?, scope))
    }

    /// Like [`Self::new`], for a read that was admitted earlier.
    pub(super) fn with(access: Access, scope: ScanScope) -> Self {
        let last = access.slot.as_ref().map(|slot| slot.fresh().last()).unwrap_or_default();
        Self { access, scope, last, fresh: None }
    }

    /// Collects the fresh rows now, and not in the first step. This call blocks.
    pub(super) fn collect(self) -> Result<Self, ShardError> {
        let mut collector =
            FreshRowCollector::new(&self.access, SeriesKeyRange::first(&self.scope), self.last);
        loop {
            if let Some(fresh) = collect(&mut collector, &self.access, &self.scope)? {
                return Ok(Self { fresh: Some(fresh), ..self });
            }
        }
    }

    pub(super) fn config(&self) -> &Config {
        &self.access.store.config
    }

    /// Turns this read into a scanner that passes the rows to `consumer`.
    pub(super) fn feed<C: ScanConsumer>(self, consumer: C) -> PagedRead<ShardScanner<C>> {
        let Self { access, scope, last, fresh } = self;
        let page_bytes = scope.page_bytes;
        let scanner = ShardScanner::new(&access, scope, last, fresh, consumer);
        PagedRead::new(access, scanner, page_bytes)
    }
}

/// Continues to collect the unfolded rows for the next range of series keys, and hides their
/// deleted values. Returns `None` if the current step of the read runs out of time first. The
/// caller then calls this again.
fn collect(
    collector: &mut FreshRowCollector,
    access: &Access,
    scope: &ScanScope,
) -> Result<Option<FreshRows>, ShardError> {
    let Some(mut fresh) = collector.advance(access, scope)? else { return Ok(None) };
    fresh.apply_deletions(access.deletions.as_ref(), scope);
    access.store.probe.at(Step::ScanBegins)?;
    Ok(Some(fresh))
}

/// Reads the wanted fresh and stored rows of one shard, step by step, and passes them to a
/// consumer.
pub(super) struct ShardScanner<C> {
    /// The series and times to read. After each range of series keys, `scope.after` advances past
    /// that range.
    scope: ScanScope,
    last: Sequence,
    /// Collects the fresh rows for the current range of series keys. It is `None` once `merger` has
    /// them.
    collector: Option<Box<FreshRowCollector>>,
    /// Yields the stored series in the order of their keys.
    walk: SeriesWalk,
    blocks: DecodedBlocks,
    /// Identifies the opening of the shard's file from which `blocks` was filled. Series ids and
    /// run ids may differ after the file is opened again, so `blocks` is cleared then.
    opening: Option<u64>,
    merger: FreshStoredMerger<C>,
}

impl<C: ScanConsumer> SteppedRead for ShardScanner<C> {
    type Item = C::Item;

    fn step(
        &mut self,
        access: &mut Access,
        output: &mut StepOutput<C::Item>,
    ) -> Result<bool, ShardError> {
        self.merger.consumer.catch_up(output);
        if self.merger.consumer.is_behind() || self.merger.consumer.has_ended() {
            return Ok(self.merger.consumer.has_ended());
        }

        if let Some(collector) = &mut self.collector {
            let Some(fresh) = collect(collector, access, &self.scope)? else { return Ok(false) };
            self.merger.fresh = fresh;
            self.collector = None;
        }

        if self.walk.at != WalkPosition::End
            && access.read(|snapshot| self.read_stored(snapshot, output))?.is_none()
        {
            // The shard was never folded, so it has no stored rows to read. The collected fresh
            // rows are all that it had when their collection began.
            self.walk.at = WalkPosition::End;
        }
        self.merger.damaged.drain(..).try_for_each(|block| access.report(&block))?;

        if self.walk.at != WalkPosition::End
            || !self.merger.feed_fresh(None, &self.scope, output)
            || self.merger.consumer.is_behind()
        {
            return Ok(false);
        }

        // This range of keys is done. Continue with the next one, if the fresh rows did not all
        // fit.
        let Some(round) = std::mem::take(&mut self.merger.fresh).next else {
            self.merger.consumer.finish(output);
            return Ok(true);
        };

        self.scope.after.clone_from(&round.after);
        self.collector = Some(Box::new(FreshRowCollector::new(access, round, self.last)));
        self.walk = SeriesWalk::new(&self.scope, access.store.config.scan_series);
        Ok(false)
    }
}

impl<C: ScanConsumer> ShardScanner<C> {
    /// Creates a scanner that sees the writes up to the journal record `last`. `fresh` has the
    /// unfolded rows, if they were collected already.
    pub(super) fn new(
        access: &Access,
        scope: ScanScope,
        last: Sequence,
        fresh: Option<FreshRows>,
        consumer: C,
    ) -> Self {
        let config = &access.store.config;
        let collector =
            || Box::new(FreshRowCollector::new(access, SeriesKeyRange::first(&scope), last));
        let collector = fresh.is_none().then(collector);
        let fresh = fresh.unwrap_or_default();

        Self {
            walk: SeriesWalk::new(&scope, config.scan_series),
            blocks: DecodedBlocks::new(access.store.reads(), config.scan_cache_bytes, &scope),
            opening: None,
            merger: FreshStoredMerger {
                store: Arc::clone(&access.store),
                shard: access.id,
                consumer,
                fresh,
                newest_first: scope.newest_first,
                needs_versions: scope.needs_versions,
                open: None,
                damaged: Vec::new(),
            },
            scope,
            last,
            collector,
        }
    }

    pub(super) const fn consumer(&mut self) -> &mut C {
        &mut self.merger.consumer
    }

    /// Feeds the next stored series to the consumer, within one read transaction.
    fn read_stored(
        &mut self,
        at: ShardSnapshot<'_>,
        output: &mut StepOutput<C::Item>,
    ) -> heed::Result<()> {
        let opening = at.shard.opening();
        if self.opening.replace(opening) != Some(opening) {
            self.blocks.clear();
        }
        let Self { scope, walk, blocks, merger, .. } = self;
        let mut runs = at.runs.to_vec();
        runs.retain(|run| run.min_time < scope.times.end && run.max_time >= scope.times.start);
        if runs.is_empty() || scope.times.is_empty() {
            walk.at = WalkPosition::End;
            return Ok(());
        }
        if !walk.select(at, scope)? {
            return Ok(());
        }
        blocks.restrict_to(walk.ids());
        let pending = at.pending.filter(|pending| pending.may_hide_wanted_values(scope));
        let mut reader = StoredRowReader::new(
            at.shard,
            at.txn,
            at.tables,
            runs,
            scope,
            blocks,
            &at.memory.windows,
        );
        walk.page(at, scope, |key, id| merger.visit(key, id, &mut reader, scope, pending, output))?;
        reader.finish();
        at.time_slice.overdraw(blocks.overdraft());
        Ok(())
    }
}

/// A stored series that is being read.
struct OpenSeries {
    key: Bytes,
    /// The times that are still to be read.
    unread_times: Range<i64>,
    fresh: Option<FreshSeries>,
    /// Whether the consumer accepts the statistics of a block in place of its rows.
    takes_summaries: bool,
}

/// Joins the stored series with the fresh ones.
struct FreshStoredMerger<C> {
    store: Arc<StoreState>,
    shard: ShardId,
    consumer: C,
    fresh: FreshRows,
    newest_first: bool,
    needs_versions: bool,
    /// The series within which the last step ended.
    open: Option<OpenSeries>,
    /// The damaged blocks that this step has met.
    damaged: Vec<Arc<UnreadableBlock>>,
}

impl<C: ScanConsumer> FreshStoredMerger<C> {
    /// Feeds a stored series to the consumer, after the fresh series that sort before it.
    fn visit(
        &mut self,
        key: &[u8],
        id: SeriesId,
        reader: &mut StoredRowReader<'_, '_>,
        scope: &ScanScope,
        pending: Option<PendingDeletions<'_>>,
        output: &mut StepOutput<C::Item>,
    ) -> heed::Result<VisitOutcome> {
        if self.fresh.ceiling().is_some_and(|ceiling| key > &ceiling[..]) {
            return Ok(VisitOutcome::End);
        }
        let mut series = match self.open.take_if(|series| series.key == key) {
            Some(series) => series,
            None if self.feed_fresh(Some(key), scope, output) => self.begin(key, scope),
            None => return Ok(VisitOutcome::Unfinished),
        };

        // `cover` has the deletions that apply to this series and are not purged from the file yet.
        let cover = pending.and_then(|pending| pending.cover(key));
        if cover.is_none() && self.consumer.take_undeleted() {
            return Ok(self.end(output));
        }
        reader.enter(id, cover.is_some());

        loop {
            let fresh = series.fresh.as_ref().map(|fresh| fresh.times);
            let grid = scope.grid.as_ref().filter(|_| series.takes_summaries);
            let window = reader.window(id, &series.unread_times, fresh, grid)?;
            output.spend(std::mem::take(&mut reader.bytes));

            // One empty window spans the whole time range, so the series has no wanted rows. The
            // walk counts such idle series, to decide when a search for the others pays off.
            if window.times == scope.times && window.chunks.is_empty() && window.damaged.is_empty()
            {
                self.consumer.end(output);
                return Ok(VisitOutcome::Idle { is_full: output.is_full() });
            }

            if scope.newest_first {
                series.unread_times.end = window.times.start;
            } else {
                series.unread_times.start = window.times.end;
            }
            if !self.feed_window(&series, window, cover.as_ref(), output)
                || series.unread_times.is_empty()
            {
                return Ok(self.end(output));
            }

            if output.is_full() {
                reader.keep();
                self.open = Some(series);
                return Ok(VisitOutcome::Unfinished);
            }
        }
    }

    fn end(&mut self, output: &mut StepOutput<C::Item>) -> VisitOutcome {
        self.consumer.end(output);
        if output.is_full() { VisitOutcome::Full } else { VisitOutcome::Done }
    }

    fn begin(&mut self, key: &[u8], scope: &ScanScope) -> OpenSeries {
        let fresh = self.fresh.pop_if(|first| first == key);
        let key =
            fresh.as_ref().map_or_else(|| Bytes::copy_from_slice(key), |fresh| fresh.key.clone());
        let takes_summaries = self.consumer.begin(key.clone());
        OpenSeries { key, unread_times: scope.times.clone(), fresh, takes_summaries }
    }

    /// Feeds the series that have only fresh rows to the consumer, up to the key `before`. Returns
    /// false if the current step reaches its limit first.
    fn feed_fresh(
        &mut self,
        before: Option<&[u8]>,
        scope: &ScanScope,
        output: &mut StepOutput<C::Item>,
    ) -> bool {
        // If a series is still open here, the last step ended within it, and a purge has removed it
        // from the file since. Only its fresh rows are left to feed.
        if let Some(OpenSeries { unread_times: left, fresh, .. }) = self.open.take() {
            let rows = fresh.map(|fresh| self.fresh.rows(&fresh, &left)).unwrap_or_default();
            self.feed_rows(rows, None, output);
            self.consumer.end(output);
        }

        while let Some(series) = self.fresh.pop_if(|first| before.is_none_or(|key| first < key)) {
            self.consumer.begin(series.key.clone());
            // A read of the latest value usually needs only the newest of perhaps thousands of
            // rows. So that row is fed first, and the others only if the consumer wants more.
            let Range { start, end } = scope.times;
            let cut =
                if scope.wants_one_row && scope.newest_first { series.times.1 } else { start };
            if self.feed_rows(self.fresh.rows(&series, &(cut..end)), None, output) && cut > start {
                self.feed_rows(self.fresh.rows(&series, &(start..cut)), None, output);
            }
            self.consumer.end(output);
            if output.is_full() {
                return false;
            }
        }

        true
    }

    /// Feeds the stored rows of one time range of a series to the consumer, merged with the fresh
    /// rows of that range. Returns whether the consumer wants more of the series.
    fn feed_window(
        &mut self,
        series: &OpenSeries,
        window: StoredWindow,
        cover: Option<&Cover<'_>>,
        output: &mut StepOutput<C::Item>,
    ) -> bool {
        for block in window.damaged {
            let from = block.key.start;
            let to = block.end.unwrap_or(i64::MAX);
            let shard = self.shard;
            let key = series.key.clone();
            output.push(size_of::<ScanError>(), Err(ScanError::Damaged { shard, key, from, to }));
            self.damaged.push(block);
        }
        let mut chunks = window.chunks.into_iter();
        chunks.all(|chunk| self.feed_chunk(chunk, series, &window.times, cover, output))
    }

    /// Feeds one chunk of a window to the consumer. Returns whether it wants more of the series.
    fn feed_chunk(
        &mut self,
        chunk: WindowChunk,
        series: &OpenSeries,
        times: &Range<i64>,
        cover: Option<&Cover<'_>>,
        output: &mut StepOutput<C::Item>,
    ) -> bool {
        match chunk {
            WindowChunk::Summary(fields) => self.consumer.take(ScanPiece::Summary(fields), output),
            WindowChunk::Recorded(recording) => self.consumer.take_recorded(recording),
            WindowChunk::ToRecord(inner) => {
                let (chunk, vacancy) = *inner;
                if let Some(reducer) = self.consumer.reducer() {
                    reducer.begin_recording();
                }
                let wants_more = self.feed_chunk(chunk, series, times, cover, output);
                let recording = self.consumer.reducer().and_then(Reducer::end_recording);

                // Cache the recorded aggregates only if they are complete. They lack any rows that
                // have failed, or that the consumer has postponed.
                let is_whole = wants_more && !self.consumer.is_behind();
                if is_whole && let Some(recording) = recording {
                    self.store.reads().windows.insert(vacancy, recording);
                }
                wants_more
            }
            WindowChunk::InPlace(group, range) => {
                let rows = group.borrowed().trim_columns(&range);
                let taken = match rows.columns {
                    [] => Some(true),
                    _ => self.consumer.take_in_place(rows, range.clone()),
                };
                if let Some(wants_more) = taken {
                    output.spend(range.len() * (2 + rows.columns.len()));
                    return wants_more;
                }

                let rows = if range.len() == group.times.len() {
                    Arc::unwrap_or_clone(group).into_rows()
                } else {
                    group.rows_of(range)
                };
                self.feed_rows(vec![rows], cover, output)
            }
            WindowChunk::Rows(mut rows, has_fresh) => {
                if let Some(fresh) = series.fresh.as_ref().filter(|_| has_fresh) {
                    rows.append(&mut self.fresh.rows(fresh, times));
                }
                self.feed_rows(rows, cover, output)
            }
        }
    }

    /// Merges sets of rows by time and version, removes the values that `cover` deletes, and feeds
    /// the rest to the consumer. Returns whether it wants more of the series.
    fn feed_rows(
        &mut self,
        row_sets: Vec<Rows>,
        cover: Option<&Cover<'_>>,
        output: &mut StepOutput<C::Item>,
    ) -> bool {
        if row_sets.is_empty() {
            return true;
        }
        output.spend(
            row_sets.iter().map(Rows::approximate_bytes).sum::<usize>() / DECODED_SIZE_RATIO,
        );
        if sparse::are_sparse(&row_sets) {
            return self.feed_bundles(sparse::bundles(row_sets), cover, output);
        }
        let mut steps = Rows::merge_in_steps(row_sets);
        let newest_first = self.newest_first;
        let feed = |mut rows: Rows| {
            if let Some(cover) = cover {
                cover.apply(&mut rows);
            }
            rows.is_empty() || self.consumer.take(ScanPiece::Rows(rows), output)
        };
        if newest_first { steps.rev().all(feed) } else { steps.all(feed) }
    }

    /// Like `feed_rows`, for sparse rows. The bundles are joined into whole rows unless the
    /// consumer accepts them as they are.
    fn feed_bundles(
        &mut self,
        mut bundles: Vec<Rows>,
        cover: Option<&Cover<'_>>,
        output: &mut StepOutput<C::Item>,
    ) -> bool {
        if let Some(cover) = cover {
            bundles.retain_mut(|rows| !cover.apply(rows) || !rows.is_empty());
        }
        if self.consumer.takes_bundles() {
            return self.consumer.take_bundles(bundles, output);
        }
        let mut steps = sparse::join(bundles, self.needs_versions);
        let newest_first = self.newest_first;
        let feed = |rows: Option<Rows>| {
            let Some(rows) = rows else {
                output.push(
                    size_of::<ScanError>(),
                    Err(ShardError::PointOfManyWrites(self.shard).into()),
                );
                return false;
            };
            output.spend(rows.approximate_bytes() / DECODED_SIZE_RATIO);
            self.consumer.take(ScanPiece::Rows(rows), output)
        };
        if newest_first { steps.rev().all(feed) } else { steps.all(feed) }
    }
}
