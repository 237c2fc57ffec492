//! Writes the rows that a fold or an ingest has gathered as a run, and makes the run *live*, which
//! means visible to reads.
//!
//! Invariant: a crash may interrupt this at any point. Blocks and series are written in several
//! transactions. The last one adds the last blocks and the *state record*, which lists the live
//! runs. So the run is either live with all of its rows, or it is garbage that later work deletes.
//! The caller holds the shard's write lock.

use std::{io, sync::MutexGuard};

use quorate_protocol::id::{Sequence, Version};

use super::{assign_ids, identify::UnknownSeries, sort_by_series::UnsortedRows};
use crate::{
    build::{
        assemble::{RowGroupAssembler, RowGroupLimits},
        threads,
        work::WriteJob,
        writer::{self, FinishedRun, SortedRunWriter},
    },
    error::ShardError,
    fault::Step,
    format::{directory, markers, series::SeriesId, state},
    store::series_cache::SeriesCache,
};

/// Begins a run: deletes the garbage of earlier work, and locks the cache of series ids.
pub(crate) fn begin_run<'a>(job: WriteJob<'a>) -> Result<MutexGuard<'a, SeriesCache>, ShardError> {
    if !job.slot.is_merging() {
        job.clean(None)?;
    }
    Ok(job.shard.series_cache())
}

/// Writes the gathered rows as one run, and makes it live. `applied` is the last journal record in
/// the run, or `None` for rows that did not come from the journal. `unknown` lists the series whose
/// ids `cache` does not have.
pub(crate) fn make_live(
    job: WriteJob<'_>,
    unsorted: UnsortedRows,
    unknown: Vec<UnknownSeries>,
    cache: &mut SeriesCache,
    threads: usize,
    applied: Option<Sequence>,
) -> Result<(), ShardError> {
    let highest = unsorted.highest().unwrap_or(Version(0));

    // A complete cache has every series of the shard, so the unknown ones need no lookup on disk.
    let complete = cache.is_complete();
    let named = unknown.iter().map(|series| (series.hash, &series.key));

    let (ids, mut assignment) = assign_ids::resolve(job, named, complete)?;
    // If the run fails, some new series may be committed without being in the cache.
    cache.set_complete(complete && unknown.is_empty());
    let finished = write_blocks(job, unsorted, &ids, threads)?;

    // Commit new series in advance, until the rest fits into the last transaction with the blocks.
    let bytes: usize = finished.blocks.iter().map(|(_, block)| block.len()).sum();

    assignment.shrink(bytes, job.shard.config.txn_bytes, |body| {
        job.commit(Step::Commit, body)?;
        job.at(Step::Committed)
    })?;

    // Read the state again, because a merge may have changed it before the caller took the write
    // lock.
    let mut state = job.shard.state()?;
    state.applied = applied.unwrap_or(state.applied);
    state.highest_version = state.highest_version.max(highest);

    // Before the first run is live, record that the shard has rows, so that a lost file is noticed.
    if state.runs.is_empty() {
        markers::note_stored(&job.store.open.marker(job.slot.id))?;
        directory::note_filled(&job.shard.path);
    }
    state.add(finished.run);

    let record = state.encode();
    job.commit(Step::Flip, |txn, tables| {
        assignment.finish(txn, tables)?;
        writer::store(txn, tables, &finished.blocks)?;
        tables.state.put(txn, state::KEY, &record)
    })?;
    job.at(Step::Flipped)?;

    // Cache the ids of the series that were looked up, evicting the caches of idle shards if
    // needed.
    let known = || unknown.iter().map(|series| series.fingerprint).zip(ids.iter().copied());
    let mut all = cache.extend(known());
    while !all && job.store.open.evict_series_cache() {
        all = cache.extend(known());
    }
    cache.set_complete(complete && all);
    cache.renew_if_stale();
    Ok(())
}

/// Encodes ranges of series on `threads` threads, while this thread commits their blocks.
fn write_blocks<'a>(
    job: WriteJob<'a>,
    unsorted: UnsortedRows,
    ids: &[SeriesId],
    threads: usize,
) -> Result<FinishedRun<'a>, ShardError> {
    let mut writer = SortedRunWriter::for_rows(job, unsorted.versions().to_vec())?;
    // The columns were checked earlier, so decoding fails only if the memory was corrupted. The
    // journal still has the batches.
    let sorted =
        unsorted.sort(ids, threads, &|| job.yield_cpu()).map_err(|error| ShardError::Io {
            what: "decode the unflushed rows of",
            path: job.shard.path.clone(),
            source: io::Error::new(io::ErrorKind::InvalidData, error),
        })?;
    let encoder = writer.encoder();
    let limits = RowGroupLimits::of(&job.shard.config);
    let encode = |range| sorted.assemble(range, RowGroupAssembler::new(encoder.fork(), limits));
    threads::in_order(threads, sorted.ranges(threads).into_iter(), encode, |done| {
        writer.append(done?)
    })?;
    writer.finish()
}
