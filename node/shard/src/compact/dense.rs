//! The dense pass, a full compaction: it rewrites an idle shard whose time range is over as one run
//! in a new file.
//!
//! The pass writes the new file as a [`draft`], with series numbered in the order of their keys,
//! the smallest encodings, and stored digests (the hashes by which replicas are compared). If there
//! was no fold meanwhile, the draft replaces the old file.
//!
//! Invariants: the pass changes the ids of series, so a caller may use an id only while it keeps
//! the shard *pinned* (open). Its memory grows neither with the rows nor with the series of the
//! shard.

mod series;
mod sort;

use std::{ops::Bound, sync::Arc};

use quorate_memory::MutexExt;
use quorate_protocol::{boxed, id::ShardId};

use self::series::DraftSeries;
use super::{
    convert,
    cursor::{CompactionCursor, CursorError},
    draft,
    interleave::interleave,
    oversized,
    refusals::{self, CompactionKind},
};
use crate::{
    ShardStore, StoreState,
    build::{
        assemble::{RowGroupAssembler, RowGroupLimits},
        source::RowSourceTable,
        threads,
        work::{JobMode, WriteJob},
        writer::{self, SortedRunWriter},
    },
    error::ShardError,
    fault::Step,
    format::{
        block::EncodingDensity,
        directory,
        series::{InOrder, SeriesId, take_ids},
        state::{self, StateRecord},
    },
    read::digest::stored::{self, DigestingSink},
    store::{
        handle::OpenShard,
        slot::{MergeGuard, ShardStateSlot},
    },
};

/// The maximum number of series whose rows are read ahead together. With fewer, packed blocks would
/// be decoded more often.
const MAX_READ_AHEAD_SERIES: usize = 16_384;
/// The blocks of a shard with fewer rows are not cut at the ends of weeks. Such a shard is
/// decompressed within milliseconds, and more blocks would only take more disk space.
const MIN_ROWS_TO_CUT_BY_WEEKS: u64 = 200_000;

impl ShardStore {
    /// Records that the time range of a shard is over, so that only late rows can arrive. The shard
    /// gets a dense pass once it is idle; see
    /// [`Config::dense_idle_ms`](crate::Config::dense_idle_ms).
    pub fn set_over(&self, shard: ShardId) {
        if let Some(slot) = self.inner.slot(shard) {
            slot.backlog.set_over();
        }
    }

    /// Folds the shard and runs a dense pass, unless all of its data is dense already. It first
    /// waits for a running compaction. If rows arrive meanwhile, the shard keeps its old file.
    ///
    /// # Errors
    /// The pass failed. The shard is unchanged.
    #[boxed]
    pub async fn densify(&self, shard: ShardId) -> Result<(), ShardError> {
        self.densify_now(shard, true).await
    }

    /// As [`Self::densify`], but stores no digests. Benchmarks compare the two.
    ///
    /// # Errors
    /// As [`Self::densify`].
    #[doc(hidden)]
    #[boxed]
    pub async fn densify_without_digests(&self, shard: ShardId) -> Result<(), ShardError> {
        self.densify_now(shard, false).await
    }

    async fn densify_now(&self, shard: ShardId, digests: bool) -> Result<(), ShardError> {
        self.flush(shard).await?;
        let inner = Arc::clone(&self.inner);
        let Some(slot) = inner.slot(shard) else { return Ok(()) };
        let pass = PassOptions { min_new_percent: 0, digests, nice: 0 };
        let job = move || inner.densify_by(&slot, pass, slot.begin_merge()?).map(drop);
        self.inner.executor.run(job).await?
    }

    /// The shards whose dense pass has ended since the last call, ascending.
    pub fn take_finished(&self) -> Vec<ShardId> {
        let mut finished = self.inner.finished_shards.locked();
        std::mem::take(&mut *finished).into_iter().collect()
    }
}

/// The options of one pass.
#[derive(Clone, Copy)]
struct PassOptions {
    /// The minimum amount of new data for a pass; see [`is_worthwhile`].
    min_new_percent: u64,
    /// Whether the pass stores digests in the new file.
    digests: bool,
    /// How much lower the priority is at which the pass writes its draft.
    nice: u8,
}

impl StoreState {
    /// Runs a dense pass, unless another compaction of the shard is running. Most of its work has a
    /// priority that is lower by `nice`.
    pub(crate) fn densify(
        &self,
        slot: &ShardStateSlot,
        min_new_percent: u64,
        nice: u8,
    ) -> Result<bool, ShardError> {
        let merge_guard = slot.try_begin_merge()?;
        let pass = PassOptions { min_new_percent, digests: true, nice };
        merge_guard.map_or(Ok(false), |merge_guard| self.densify_by(slot, pass, merge_guard))
    }

    fn densify_by(
        &self,
        slot: &ShardStateSlot,
        pass: PassOptions,
        merge_guard: MergeGuard<'_>,
    ) -> Result<bool, ShardError> {
        let dense = densify(self, slot, pass, merge_guard);
        refusals::note(slot, CompactionKind::Dense, &dense);
        let dense = dense?;
        if dense {
            self.finished_shards.locked().insert(slot.id);
            self.note_changed(slot)?;
            self.close_unwritten(slot);
        }
        Ok(dense)
    }
}

/// Whether a pass would gain enough to justify rewriting the shard. `min_new_percent` is the
/// setting `dense_ratio_percent`.
pub(crate) fn is_worthwhile(state: &StateRecord, min_new_percent: u64) -> bool {
    let bytes = |dense: bool| {
        let runs = state.runs.iter().filter(|run| run.dense == dense);
        runs.map(|run| run.bytes).sum::<u64>()
    };
    let old = bytes(true);
    let new = bytes(false);
    let dense = state.runs.iter().filter(|run| run.dense).count();
    // A damaged run cannot be rewritten, and its series must keep their ids.
    state.runs.iter().all(|run| !run.damaged)
        && (dense > 1
            || (new > 0 && new.saturating_mul(100) >= old.saturating_mul(min_new_percent)))
}

/// Rewrites the shard if that is worthwhile, and returns whether it did.
fn densify(
    store: &StoreState,
    slot: &ShardStateSlot,
    pass: PassOptions,
    _merge_guard: MergeGuard<'_>,
) -> Result<bool, ShardError> {
    let Some(shard) = store.open.pin(slot.id)? else {
        return Ok(false);
    };
    oversized::fix_blocks(WriteJob::new(store, slot, &shard))?;
    let state = shard.state()?;

    if !is_worthwhile(&state, pass.min_new_percent) {
        return Ok(false);
    }

    store.probe.at(Step::DenseBegins)?;
    shard.check_again()?;
    let job = WriteJob::new(store, slot, &shard);

    // The steps before and after this one take locks that folds need, so they keep their priority.
    let write_draft = || write(store, slot, &shard, &state, pass);
    match threads::at_lower_priority("dense", pass.nice, write_draft) {
        Ok(true) => draft::sync(job)?,
        Ok(false) => return directory::remove_draft(&shard.path).map(|()| false),
        Err(error) => return draft::abandon(job, error).map(|()| false),
    }

    let writer = slot.lock_writes()?;
    if shard.state()? != state {
        // A fold has happened meanwhile. The pass is repeated when the shard is idle again.
        return directory::remove_draft(&shard.path).map(|()| false);
    }

    // The draft has the same values as the old file, so it keeps the purge mark, which names the
    // last deletion that was applied to the file.
    let replaced = draft::install(store, slot, shard, writer, store.open.marks.get(slot.id))?;
    if replaced {
        metrics::counter!("quorate_shard_dense_passes_total").increment(1);
    } else {
        slot.backlog.restart_idle_count();
    }

    Ok(replaced)
}

/// Writes all rows of a shard into a draft. Returns false if a fold has made the draft outdated.
fn write(
    store: &StoreState,
    slot: &ShardStateSlot,
    shard: &OpenShard,
    state: &StateRecord,
    pass: PassOptions,
) -> Result<bool, CursorError> {
    let draft = draft::create(shard, store.new_format())?;
    // Folds wait for the merges of other shards, so a thread of low priority must not take them on.
    let mode = if pass.nice == 0 { JobMode::DensePass } else { JobMode::Plain };
    let job = WriteJob { mode, ..WriteJob::new(store, slot, &draft) };
    let folded = slot.fresh().applied();

    let mut cursors = Vec::with_capacity(state.runs.len());
    for run in &state.runs {
        cursors.push(CompactionCursor::new(shard, run.id, false)?);
    }

    let limits = RowGroupLimits::dense(&store.config);
    let writer = SortedRunWriter::for_runs(job, EncodingDensity::Dense, shard, &state.runs)?;
    let mut assembler =
        RowGroupAssembler::new(DigestingSink::new(writer, pass.digests.then_some(state)), limits)
            .by_weeks(
                state.runs.iter().map(|run| run.rows).sum::<u64>() >= MIN_ROWS_TO_CUT_BY_WEEKS,
            );

    let memory = usize::try_from(store.config.dense_bytes()).unwrap_or(usize::MAX);
    let is_format_2 = job.raise_format()?;
    let mut sources = RowSourceTable::default();
    let mut draft_series = DraftSeries::new(job, is_format_2, memory / 4);

    // Copy the series in the order of their keys, one page of `count` series at a time. The page
    // shrinks if its rows do not fit into memory, and grows while they take less than a third.
    let mut after = None::<Vec<u8>>;
    let mut count = MAX_READ_AHEAD_SERIES / 16;

    loop {
        job.check_cancelled()?;
        let page = page(shard, after.as_deref(), count, memory / 16)?;
        // A single series has less than a block in each run, so it may exceed the memory limit.
        let free_bytes = if page.len() > 1 { memory / 4 } else { usize::MAX };
        let Some(left) = read_ahead(job, &mut cursors, &mut sources, &page, free_bytes)? else {
            count = page.len().div_ceil(4);
            continue;
        };
        if left > free_bytes / 3 * 2 {
            count = (2 * count).min(MAX_READ_AHEAD_SERIES);
        }

        for (key, old) in &page {
            // A fold has added rows that the draft lacks, so the rest of the pass would be wasted.
            if slot.fresh().applied() != folded {
                return Ok(false);
            }
            job.check_cancelled()?;
            let mut has_rows = false;
            for cursor in &mut cursors {
                cursor.seek(&mut sources, *old)?;
                has_rows |= cursor.times(&mut sources, *old)?.is_some();
            }
            if has_rows {
                assembler.sink.begin(draft_series.next(), key);
                assembler.begin(&mut sources, draft_series.next())?;
                interleave(*old, &mut cursors, &mut sources, &mut assembler)?;
                draft_series.add(key)?;
            }
        }

        match page.into_iter().next_back() {
            Some((last, _)) => after = Some(last),
            None => break,
        }
    }

    let DigestingSink { sink: writer, buckets, .. } = assembler.finish(&mut sources)?;
    let finished = writer.finish()?;
    let digests = buckets.as_ref().zip(finished.run).map(|(buckets, run)| buckets.encode(&run));
    drop((cursors, sources));
    let (series, last_id) = draft_series.finish()?;

    // The last transaction makes the run live in the draft.
    let mut dense = StateRecord { runs: Vec::new(), ..state.clone() };
    dense.add(finished.run);
    let record = dense.encode();

    job.commit(Step::Commit, |txn, tables| {
        series.store_rest(txn, tables)?;
        take_ids(txn, tables, last_id)?;
        writer::store(txn, tables, &finished.blocks)?;
        if let Some(digests) = &digests {
            tables.state.put(txn, stored::KEY, digests)?;
        }
        tables.state.put(txn, state::KEY, &record)
    })?;
    job.at(Step::Committed)?;

    // A conversion from format 1 is read back before it may replace the old file.
    if is_format_2 && pass.digests && state.runs.iter().any(|run| !run.is_format_2) {
        convert::compare(job, shard, state, buckets)?;
    }

    Ok(true)
}

/// Series keys in ascending order, with their ids.
type SeriesKeyPage = Vec<(Vec<u8>, SeriesId)>;

/// Reads the next keys, until there are `count` of them or they take `bytes`. The result is empty
/// at the end.
fn page(
    shard: &OpenShard,
    after: Option<&[u8]>,
    count: usize,
    bytes: usize,
) -> Result<SeriesKeyPage, ShardError> {
    let from = after.map_or(Bound::Unbounded, Bound::Excluded);
    shard.env.read(|txn, tables| {
        let wrap = |error| ShardError::from(shard.env.wrap(error));
        let mut in_order = InOrder::new(txn, tables, from).map_err(wrap)?;
        let mut page = SeriesKeyPage::new();
        let mut taken = 0;
        while page.len() < count
            && taken <= bytes
            && let Some((key, id)) = in_order.next().map_err(wrap)?
        {
            taken += key.len() + size_of::<(Vec<u8>, SeriesId)>();
            page.push((key.into_owned(), id));
        }
        Ok(page)
    })
}

/// Prepares all cursors for the series of a page. Returns the unused rest of `free_bytes`, or
/// `None` if the rows of these series do not fit.
fn read_ahead(
    job: WriteJob<'_>,
    cursors: &mut [CompactionCursor<'_>],
    sources: &mut RowSourceTable,
    page: &SeriesKeyPage,
    mut free_bytes: usize,
) -> Result<Option<usize>, CursorError> {
    let mut ids: Vec<SeriesId> = page.iter().map(|(_, id)| *id).collect();
    ids.sort_unstable();
    for cursor in &mut *cursors {
        cursor.forget_ahead(sources);
    }
    for cursor in cursors {
        job.check_cancelled()?;
        job.yield_cpu();
        if !cursor.read_ahead(sources, &ids, &mut free_bytes)? {
            return Ok(None);
        }
    }
    Ok(Some(free_bytes))
}
