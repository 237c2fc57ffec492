//! A *fold* is the memtable flush of a log-structured merge tree: it writes the oldest batches that
//! a shard has in memory to its file, as a sorted run.
//!
//! Invariants: a crash may interrupt a fold at any point without losing data. One transaction makes
//! the run *live* (visible to reads) and marks its journal records as applied ([`super::publish`]).
//! Only then do the batches leave memory. Accepted data is thus always in memory or in a live run,
//! so a scan that reads memory first and the runs second misses nothing. Acknowledgements never
//! wait for a fold.

use std::sync::{
    Arc, OnceLock,
    atomic::{AtomicU64, Ordering::Relaxed},
};

use quorate_protocol::{batch::EncodedBatch, id::Sequence};

use super::{
    fragments::BatchFragments,
    identify::SeriesIdResolver,
    memory::CELL_BYTES,
    publish::{begin_run, make_live},
    sort_by_series::{self, RowsWithSeriesIds, UnsortedRows},
};
use crate::{
    StoreState,
    build::{threads, work::WriteJob},
    error::ShardError,
    fault::Step,
    format::{quarantine, state::StateRecord},
    losses::Owner,
    memtable::FreshBatch,
    store::{handle::OpenShard, series_cache::SeriesCache, slot::ShardStateSlot},
};

/// Writes the shard's oldest in-memory batches to its file as a run. Returns whether there was
/// anything to fold.
pub(crate) fn fold(store: &StoreState, slot: &ShardStateSlot) -> Result<bool, ShardError> {
    let _write_lock = slot.lock_writes()?;
    let entries = slot.fresh().prefix(store.config.fold_limit_bytes);
    let Some(last) = entries.last().map(|entry| entry.sequence) else {
        return Ok(false);
    };
    store.probe.at(Step::FoldBegins)?;
    let shard = store.open.pin_or_create(slot.id)?;
    store.open.note_fold(&shard);
    let job = WriteJob::new(store, slot, &shard);
    let state = shard.state()?;

    let folded_through =
        if last > state.applied { write_run(job, &entries, &state)? } else { last };

    // The run is live, so its batches can leave memory. The index that reads have built over them
    // is updated after the lock is released, because acknowledgements need that lock.
    drop(entries);
    let index = slot.fresh().folded(folded_through);
    index.forget(folded_through);
    drop(index);
    slot.forget_fresh_hashes();
    metrics::counter!("quorate_shard_folds_total").increment(1);
    Ok(true)
}

/// Writes the oldest batches as one run, taking as many as fit into the fold's memory. Returns the
/// journal sequence number of the last batch that is now in the shard's file.
fn write_run(
    job: WriteJob<'_>,
    entries: &[Arc<FreshBatch>],
    state: &StateRecord,
) -> Result<Sequence, ShardError> {
    let mut series_cache = begin_run(job)?;
    let entries = &entries[entries.partition_point(|entry| entry.sequence <= state.applied)..];
    let mut memory_grant = job.store.fold_memory.take();
    let stripped = vec![OnceLock::new(); entries.len()];
    let threads = thread_count(job, entries, memory_grant.bytes());
    let resolver = SeriesIdResolver::new(&series_cache, memory_grant.bytes());
    let (unsorted, last) = gather_rows(job, entries, &stripped, &resolver, threads)?;

    // Not even the first batch fits into the fold's memory, so it is written in fragments.
    let Some(last) = last else {
        drop(resolver);
        let Some(entry) = entries.first() else { return Ok(state.applied) };
        return write_fragments(job, entry, &mut series_cache, memory_grant.bytes())
            .map(|()| entry.sequence);
    };

    // Give the memory that the rows do not need back to other folds.
    memory_grant.shrink(resolver.spent());
    let unknown_series = resolver.into_unknown();
    make_live(job, unsorted, unknown_series, &mut series_cache, threads, Some(last))?;
    Ok(last)
}

/// Writes a batch that needs more than `memory_bytes` as several runs. Only the last run marks the
/// batch as applied. After a crash the whole batch is folded again, and the duplicate rows change
/// no query result.
fn write_fragments(
    job: WriteJob<'_>,
    entry: &FreshBatch,
    series_cache: &mut SeriesCache,
    memory_bytes: u64,
) -> Result<(), ShardError> {
    let header = entry.batch.header();
    let stripped = OnceLock::new();
    let deletions =
        job.store.deletions_for_run(job.slot, header.max_time).map(|deletions| deletions.set);
    let measurements =
        sort_by_series::measurements(&entry.batch, deletions.as_deref(), &stripped, 0);

    let mut fragments = match measurements
        .and_then(|(measurements, _)| Ok(BatchFragments::new(measurements, header.part.version)?))
    {
        Ok(fragments) => fragments,
        Err(error) => {
            quarantine_batch(job.store, job.shard, job.slot, entry, &error.to_string())?;
            return make_live(
                job,
                UnsortedRows::default(),
                Vec::new(),
                series_cache,
                1,
                Some(entry.sequence),
            );
        }
    };

    loop {
        job.check_cancelled()?;
        let mut unsorted = UnsortedRows::default();
        let resolver = SeriesIdResolver::new(series_cache, memory_bytes);
        unsorted.add(header.part.version, fragments.take(&resolver));

        let unknown_series = resolver.into_unknown();
        let is_last = fragments.is_empty();
        make_live(
            job,
            unsorted,
            unknown_series,
            series_cache,
            1,
            is_last.then_some(entry.sequence),
        )?;
        if is_last {
            return Ok(());
        }
    }
}

/// The number of threads for a fold: one for each transaction's worth of data, but no more than
/// `memory_bytes` allow.
fn thread_count(job: WriteJob<'_>, entries: &[Arc<FreshBatch>], memory_bytes: u64) -> usize {
    let bytes: usize = entries.iter().map(|entry| entry.batch.bytes().len()).sum();
    (bytes / job.store.config.txn_bytes.max(1)).clamp(1, job.threads_within(memory_bytes))
}

/// Validates and decodes the oldest batches, as many as fit into the fold's memory. Returns their
/// rows, and the sequence number of the last batch taken, or `None` if not even the first batch
/// fits.
///
/// `stripped` has one `OnceLock` for each batch. If a deletion covers values of a batch, a copy of
/// the batch without those values is stored there, and the returned rows are read from that copy.
fn gather_rows<'a>(
    job: WriteJob<'_>,
    entries: &'a [Arc<FreshBatch>],
    stripped: &'a [OnceLock<EncodedBatch>],
    resolver: &SeriesIdResolver<'a>,
    threads: usize,
) -> Result<(UnsortedRows, Option<Sequence>), ShardError> {
    let max_cells = job.store.config.fold_cells.max(1);
    let max_time =
        entries.iter().map(|entry| entry.batch.header().max_time).fold(i64::MIN, i64::max);
    let deletions = job.store.deletions_for_run(job.slot, max_time).map(|deletions| deletions.set);

    let cells = AtomicU64::new(0);
    let has_capacity = || {
        cells.load(Relaxed) < max_cells
            && resolver.spent() < max_cells.saturating_mul(CELL_BYTES)
            && resolver.left() > 0
    };

    let decode = |(entry, stripped): (&'a Arc<FreshBatch>, &'a OnceLock<EncodedBatch>)| {
        job.yield_cpu();
        let rows = match entry.batch.header().part.shard {
            shard if shard != job.slot.id => Err(format!("it is addressed to shard {shard}")),
            _ => sort_by_series::read(&entry.batch, deletions.as_deref(), stripped, resolver)
                .map_err(|error| error.to_string()),
        };
        let count: usize = rows.iter().flatten().map(RowsWithSeriesIds::cells).sum();
        cells.fetch_add(count as u64, Relaxed);
        (entry, rows)
    };

    let mut unsorted = UnsortedRows::default();
    let mut last = None;
    let mut is_full = false;
    let candidates = entries.iter().zip(stripped).take_while(|_| has_capacity());
    threads::in_order(threads, candidates, decode, |(entry, rows)| {
        job.check_cancelled()?;
        match rows {
            // The run must cover consecutive batches. Once a batch does not fit, skip all later
            // ones, even if other threads have already decoded them.
            _ if is_full => {}
            Ok(None) => is_full = true,
            Ok(Some(rows)) => unsorted.add_batch(entry.batch.header().part.version, rows),
            Err(reason) => quarantine_batch(job.store, job.shard, job.slot, entry, &reason)?,
        }
        last = if is_full { last } else { Some(entry.sequence) };
        Ok::<_, ShardError>(())
    })?;

    Ok((unsorted, last))
}

/// Saves a copy of an invalid batch for the operator, and reports its time range as lost so that
/// repair fetches it.
fn quarantine_batch(
    store: &StoreState,
    shard: &OpenShard,
    slot: &ShardStateSlot,
    entry: &FreshBatch,
    reason: &str,
) -> Result<(), ShardError> {
    let name = format!("{:020}.batch", entry.sequence.0);
    let is_new = quarantine::keep(&shard.path, &name, entry.batch.bytes(), reason)?;
    if is_new {
        tracing::warn!(shard = %slot.id, sequence = %entry.sequence, reason,
            "quarantined an invalid batch");
        store.counters.quarantine_batch();
        let header = entry.batch.header();
        store.losses.note(Owner::Here, Some(slot.id), Some((header.min_time, header.max_time)));
    }
    Ok(())
}
