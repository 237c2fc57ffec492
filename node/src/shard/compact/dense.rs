//! The dense pass, a full compaction: it rewrites an idle shard whose time range is over as one run in a new file.
//!
//! The pass writes a [`draft`] with series numbered in the order of their keys, the smallest encodings, and stored digests.
//! If there was no fold meanwhile, the draft replaces the old file.
//!
//! Invariant: the pass changes the ids of series, so no caller may keep an id from one pin to the next.

use std::{
    ops::Bound,
    sync::{Arc, PoisonError},
};

use quorate_protocol::{hash::series_hash, id::ShardId};

use super::{
    cursor::{Cursor, CursorError},
    draft,
    interleave::interleave,
    merge::all_versions,
};
use crate::shard::{
    Inner, ShardStore,
    build::{
        assemble::{Assembler, Limits},
        source::Sources,
        work::Work,
        writer::{self, Writer},
    },
    error::ShardError,
    fault::Step,
    format::{
        block::Density,
        index::Postings,
        series::{self, InOrder, NewSeries, SeriesId},
        state::{self, StateRecord},
    },
    read::digest::stored::{self, Digester},
    store::{
        handle::OpenShard,
        slot::{MergeGuard, Slot},
    },
    write::assign_ids::KEY_BYTES,
};

/// The series of this many transactions are added to the tag index together. With their tags, they take about twice
/// that size in memory.
const INDEXED_TXNS: usize = 64;
/// The number of keys that one read transaction reads.
const KEYS: usize = 4096;
/// The number of decoded packed blocks that the cursors of all runs together keep, for reading series out of order.
/// Each takes about half a mebibyte.
const KEPT_BLOCKS: usize = 64;

impl ShardStore {
    /// Records that the time range of a shard is over, so that only late rows can arrive. The shard gets a dense pass
    /// once it is idle; see [`Config::dense_idle_ms`](crate::shard::Config::dense_idle_ms).
    pub fn set_over(&self, shard: ShardId) {
        if let Some(slot) = self.inner.slot(shard) {
            slot.set_over();
        }
    }

    /// Folds the shard and runs a dense pass, unless all of its data is dense already. It first waits for a running
    /// compaction. If rows arrive meanwhile, the shard keeps its old file.
    ///
    /// # Errors
    /// The pass failed. The shard is unchanged.
    pub async fn densify(&self, shard: ShardId) -> Result<(), ShardError> {
        self.densify_now(shard, true).await
    }

    /// As [`Self::densify`], but stores no digests. Benchmarks compare the two.
    ///
    /// # Errors
    /// As [`Self::densify`].
    #[doc(hidden)]
    pub async fn densify_without_digests(&self, shard: ShardId) -> Result<(), ShardError> {
        self.densify_now(shard, false).await
    }

    async fn densify_now(&self, shard: ShardId, digests: bool) -> Result<(), ShardError> {
        self.flush(shard).await?;
        let inner = Arc::clone(&self.inner);
        let Some(slot) = inner.slot(shard) else { return Ok(()) };
        let pass = PassOptions { percent: 0, digests };
        let work = move || inner.densify_by(&slot, pass, slot.begin_merge()?).map(drop);
        self.inner.executor.run(work).await?
    }

    /// The shards whose dense pass has ended since the last call, ascending.
    pub(crate) fn take_finished(&self) -> Vec<ShardId> {
        let mut finished = self.inner.finished.lock().unwrap_or_else(PoisonError::into_inner);
        std::mem::take(&mut *finished).into_iter().collect()
    }
}

/// The options of one pass.
#[derive(Clone, Copy)]
struct PassOptions {
    /// The minimum amount of new data for a pass; see [`is_worth`].
    percent: u64,
    digests: bool,
}

impl Inner {
    /// Runs a dense pass, unless another compaction of the shard is running.
    pub(crate) fn densify(&self, slot: &Slot, percent: u64) -> Result<bool, ShardError> {
        let (right, pass) = (slot.try_begin_merge()?, PassOptions { percent, digests: true });
        right.map_or(Ok(false), |right| self.densify_by(slot, pass, right))
    }

    fn densify_by(
        &self,
        slot: &Slot,
        pass: PassOptions,
        right: MergeGuard<'_>,
    ) -> Result<bool, ShardError> {
        let dense = densify(self, slot, pass, right)?;
        if dense {
            self.finished.lock().unwrap_or_else(PoisonError::into_inner).insert(slot.id);
            self.note_changed(slot)?;
        }
        Ok(dense)
    }
}

/// Whether a pass would gain enough to justify rewriting the shard. `percent` is the setting `dense_ratio_percent`.
pub(crate) fn is_worth(state: &StateRecord, percent: u64) -> bool {
    let bytes = |dense: bool| {
        let runs = state.runs.iter().filter(|run| run.dense == dense);
        runs.map(|run| run.bytes).sum::<u64>()
    };
    let (old, new) = (bytes(true), bytes(false));
    let dense = state.runs.iter().filter(|run| run.dense).count();
    // A damaged run cannot be rewritten, and its series must keep their ids.
    state.runs.iter().all(|run| !run.damaged)
        && (dense > 1 || new > 0 && new.saturating_mul(100) >= old.saturating_mul(percent))
}

/// Rewrites the shard if that is worthwhile, and returns whether it did.
fn densify(
    store: &Inner,
    slot: &Slot,
    pass: PassOptions,
    _right: MergeGuard<'_>,
) -> Result<bool, ShardError> {
    let Some(shard) = store.open.pin(slot.id)? else {
        return Ok(false);
    };
    let state = shard.state()?;
    if !is_worth(&state, pass.percent) {
        return Ok(false);
    }
    store.probe.at(Step::DenseBegins)?;
    shard.check_again()?;
    let work = Work::new(store, slot, &shard);
    match write(store, slot, &shard, &state, pass) {
        Ok(true) => draft::sync(work)?,
        Ok(false) => return draft::remove(&shard.path).map(|()| false),
        Err(error) => return draft::abandon(work, error).map(|()| false),
    }
    let writer = slot.lock_writes()?;
    if shard.state()? != state {
        // A fold has happened meanwhile. The pass is repeated when the shard is idle again.
        return draft::remove(&shard.path).map(|()| false);
    }
    // The draft has the same values as the old file, and so the same mark.
    let replaced = draft::install((store, slot), (shard, writer), store.open.marks.get(slot.id))?;
    match replaced {
        true => metrics::counter!("quorate_shard_dense_passes_total").increment(1),
        false => slot.restart_idle_count(),
    }
    Ok(replaced)
}

/// Writes all rows of a shard into a draft. Returns false if a fold has made the draft outdated.
fn write(
    store: &Inner,
    slot: &Slot,
    shard: &OpenShard,
    state: &StateRecord,
    pass: PassOptions,
) -> Result<bool, CursorError> {
    let draft = draft::create(shard)?;
    let work = Work { draft: true, long: Some(&[]), ..Work::new(store, slot, &draft) };
    let folded = slot.fresh().applied();
    let keep = KEPT_BLOCKS.div_ceil(state.runs.len().max(1));
    let mut cursors = Vec::with_capacity(state.runs.len());
    for run in &state.runs {
        cursors.push(Cursor::new(shard, run.id, false, keep)?);
    }
    let limits = Limits::dense(&store.config);
    let writer = Writer::new(work, Density::Dense, all_versions(&cursors));
    let mut assembler =
        Assembler::new(Digester::new(writer, pass.digests.then_some(state)), limits);
    let mut sources = Sources::default();
    let mut draft_series = DraftSeries {
        work,
        new: Vec::new(),
        bytes: 0,
        unindexed: Vec::new(),
        unindexed_bytes: 0,
        hashes: Vec::new(),
    };

    let mut after: Option<Vec<u8>> = None;
    loop {
        let page = page(shard, after.as_deref())?;
        for (key, old) in &page {
            if slot.fresh().applied() != folded {
                return Ok(false);
            }
            work.check_cancelled()?;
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
    let Digester { sink: writer, buckets, .. } = assembler.finish(&mut sources)?;
    let finished = writer.finish()?;
    let digests = buckets.zip(finished.run).map(|(buckets, run)| buckets.encode(&run));
    draft_series.finish()?;
    let mut dense = StateRecord { runs: Vec::new(), ..state.clone() };
    dense.add(finished.run);
    let record = dense.encode();
    work.commit(Step::Commit, |txn, tables @ [.., states]| {
        writer::store(&work, txn, tables, &finished.blocks)?;
        if let Some(digests) = &digests {
            states.put(txn, stored::KEY, digests)?;
        }
        states.put(txn, state::KEY, &record)
    })?;
    work.at(Step::Committed)?;
    Ok(true)
}

/// Reads the next keys in order, with their ids. The result is empty at the end.
fn page(shard: &OpenShard, after: Option<&[u8]>) -> Result<Vec<(Vec<u8>, SeriesId)>, ShardError> {
    let from = after.map_or(Bound::Unbounded, Bound::Excluded);
    shard.env.read(|txn, [_, _, _, keys, ..]| {
        let wrap = |error| ShardError::from(shard.env.wrap(error));
        let mut in_order = InOrder::new(txn, keys, from).map_err(wrap)?;
        let mut page = Vec::new();
        while page.len() < KEYS
            && let Some((key, id)) = in_order.next().map_err(wrap)?
        {
            page.push((key.into_owned(), id));
        }
        Ok(page)
    })
}

/// Numbers the series of the draft and writes their tables.
struct DraftSeries<'a> {
    work: Work<'a>,
    /// The series that are not committed yet.
    new: Vec<NewSeries>,
    bytes: usize,
    /// The series that are not in the tag index yet.
    unindexed: Vec<NewSeries>,
    unindexed_bytes: usize,
    /// The hash and the id of every series.
    hashes: Vec<(u64, SeriesId)>,
}

impl DraftSeries<'_> {
    /// The id of the next series.
    fn next(&self) -> SeriesId {
        self.hashes.len() as u64 + 1
    }

    fn add(&mut self, key: &[u8]) -> Result<(), ShardError> {
        let (hash, id) = (series_hash(key), self.next());
        self.hashes.push((hash, id));
        self.bytes += 2 * key.len() + KEY_BYTES;
        self.new.push(NewSeries { hash, key: bytes::Bytes::copy_from_slice(key), id });
        if self.bytes >= self.work.shard.config.txn_bytes {
            self.commit()?;
        }
        Ok(())
    }

    fn commit(&mut self) -> Result<(), ShardError> {
        let new = std::mem::take(&mut self.new);
        self.unindexed_bytes += std::mem::take(&mut self.bytes);
        self.work.commit(Step::Commit, |txn, tables| series::insert_keys(txn, tables, &new))?;
        self.work.at(Step::Committed)?;
        self.unindexed.extend(new);
        if self.unindexed_bytes >= INDEXED_TXNS * self.work.shard.config.txn_bytes {
            self.index()?;
        }
        Ok(())
    }

    /// Adds many series to the index at once, so that each page of the index is written only a few times.
    fn index(&mut self) -> Result<(), ShardError> {
        let new = std::mem::take(&mut self.unindexed);
        self.unindexed_bytes = 0;
        let tags = Postings::of(new.iter().map(|new| (new.id, &new.key[..])));
        let mut from = 0;
        while from < tags.len() {
            let to = tags.fitting(from, self.work.shard.config.txn_bytes);
            self.work.commit(Step::Commit, |txn, tables| tags.enter(txn, tables, from..to))?;
            self.work.at(Step::Committed)?;
            from = to;
        }
        Ok(())
    }

    fn finish(mut self) -> Result<(), ShardError> {
        self.commit()?;
        self.index()?;
        self.hashes.sort_unstable();
        let some = (self.work.shard.config.txn_bytes / series::HASH_BYTES).max(1);
        for hashes in self.hashes.chunks(some) {
            self.work.commit(Step::Commit, |txn, tables| {
                series::insert_hashes(txn, tables, hashes.iter().copied())
            })?;
            self.work.at(Step::Committed)?;
        }
        Ok(())
    }
}
