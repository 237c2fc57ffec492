//! A *fold* is the memtable flush of a log-structured merge tree: it writes the oldest batches that
//! a shard has in memory to its file, as a sorted run.
//!
//! Invariants: a crash may interrupt a fold at any point. One transaction makes the run live and
//! marks its journal records as applied ([`super::publish`]), and only then do the batches leave
//! memory. Accepted data is therefore always in memory or in a live run, and a scan that looks in
//! this order misses nothing. Acknowledgements never wait for a fold.

use std::sync::{
    Arc, OnceLock,
    atomic::{AtomicU64, Ordering::Relaxed},
};

use quorate_protocol::{batch::EncodedBatch, id::Sequence};

use super::{
    fragments::Fragments,
    fresh::Entry,
    identify::Identifier,
    memory::CELL_BYTES,
    publish::{begin, make_live},
    series_cache::SeriesCache,
    sort_by_series::{self, Gathered, NamedRows},
};
use crate::{
    Inner,
    build::{threads, work::Work},
    damage::quarantine,
    error::ShardError,
    fault::Step,
    format::state::StateRecord,
    losses::Owner,
    store::{handle::OpenShard, slot::Slot},
};

/// Folds the oldest fresh batches of the shard. Returns whether there was anything to fold.
pub(crate) fn fold(store: &Inner, slot: &Slot) -> Result<bool, ShardError> {
    let _writer = slot.lock_writes()?;
    let entries = slot.fresh().prefix(store.config.fold_limit_bytes);
    let Some(last) = entries.last().map(|entry| entry.sequence) else {
        return Ok(false);
    };
    store.probe.at(Step::FoldBegins)?;
    let shard = store.open.pin_or_create(slot.id)?;
    store.open.note_fold(&shard);
    let work = Work::new(store, slot, &shard);
    let state = shard.state()?;
    let folded = if last > state.applied { write(work, &entries, &state)? } else { last };
    drop(entries);
    let index = slot.fresh().folded(folded);
    index.forget(folded);
    drop(index);
    slot.forget_fresh_hashes();
    metrics::counter!("quorate_shard_folds_total").increment(1);
    Ok(true)
}

/// Writes the first entries as a run, and returns the sequence of the last entry in it.
fn write(
    work: Work<'_>,
    entries: &[Arc<Entry>],
    state: &StateRecord,
) -> Result<Sequence, ShardError> {
    let mut series = begin(work)?;
    let entries = &entries[entries.partition_point(|entry| entry.sequence <= state.applied)..];
    let mut grant = work.store.fold_memory.take();
    let stripped = vec![OnceLock::new(); entries.len()];
    let threads = thread_count(work, entries, grant.bytes());
    let identifier = Identifier::new(&series, grant.bytes());
    let (gathered, last) = gather_rows(work, entries, &stripped, &identifier, threads)?;
    let Some(last) = last else {
        drop(identifier);
        let Some(entry) = entries.first() else { return Ok(state.applied) };
        return write_fragments(work, entry, &mut series, grant.bytes()).map(|()| entry.sequence);
    };
    grant.shrink(identifier.spent());
    let unknown = identifier.into_unknown();
    make_live(work, gathered, unknown, &mut series, threads, Some(last))?;
    Ok(last)
}

/// Writes a batch that needs more than `bytes` of memory as several runs. Only the last one marks it as applied. After
/// a crash the batch is folded again from its start, which changes no answer.
fn write_fragments(
    work: Work<'_>,
    entry: &Entry,
    series: &mut SeriesCache,
    bytes: u64,
) -> Result<(), ShardError> {
    let header = entry.batch.header();
    let stripped = OnceLock::new();
    let deletions =
        work.store.deletions_for_run(work.slot, header.max_time).map(|deletions| deletions.set);
    let measurements =
        sort_by_series::measurements(&entry.batch, deletions.as_deref(), &stripped, 0);
    let mut fragments =
        match measurements.and_then(|(all, _)| Ok(Fragments::new(all, header.part.version)?)) {
            Ok(fragments) => fragments,
            Err(error) => {
                quarantine(work.store, work.shard, work.slot, entry, &error.to_string())?;
                return make_live(
                    work,
                    Gathered::default(),
                    Vec::new(),
                    series,
                    1,
                    Some(entry.sequence),
                );
            }
        };
    loop {
        work.check_cancelled()?;
        let mut gathered = Gathered::default();
        let identifier = Identifier::new(series, bytes);
        gathered.add(header.part.version, fragments.take(&identifier));
        let unknown = identifier.into_unknown();
        let is_last = fragments.is_empty();
        make_live(work, gathered, unknown, series, 1, is_last.then_some(entry.sequence))?;
        if is_last {
            return Ok(());
        }
    }
}

/// The number of threads for a fold with `memory` bytes. A thread is worth starting for about the data of one
/// transaction.
fn thread_count(work: Work<'_>, entries: &[Arc<Entry>], memory: u64) -> usize {
    let bytes: usize = entries.iter().map(|entry| entry.batch.bytes().len()).sum();
    (bytes / work.store.config.txn_bytes.max(1)).clamp(1, work.threads_within(memory))
}

/// Checks the first batches, as many as fit into the memory of the fold. Returns their rows, and the sequence of the
/// last batch if there is one. `stripped` has a place for the rest of each batch that loses values to a deletion.
fn gather_rows<'a>(
    work: Work<'_>,
    entries: &'a [Arc<Entry>],
    stripped: &'a [OnceLock<EncodedBatch>],
    identifier: &Identifier<'a>,
    threads: usize,
) -> Result<(Gathered, Option<Sequence>), ShardError> {
    let limit = work.store.config.fold_cells.max(1);
    let latest = entries.iter().map(|entry| entry.batch.header().max_time).fold(i64::MIN, i64::max);
    let deletions = work.store.deletions_for_run(work.slot, latest).map(|deletions| deletions.set);
    let cells = AtomicU64::new(0);
    let has_room = || {
        cells.load(Relaxed) < limit
            && identifier.spent() < limit.saturating_mul(CELL_BYTES)
            && identifier.left() > 0
    };
    let read = |(entry, stripped): (&'a Arc<Entry>, &'a OnceLock<EncodedBatch>)| {
        work.yield_cpu();
        let parts = match entry.batch.header().part.shard {
            shard if shard != work.slot.id => Err(format!("it is addressed to shard {shard}")),
            _ => sort_by_series::read(&entry.batch, deletions.as_deref(), stripped, identifier)
                .map_err(|error| error.to_string()),
        };
        let count: usize = parts.iter().flatten().map(NamedRows::cells).sum();
        cells.fetch_add(count as u64, Relaxed);
        (entry, parts)
    };
    let mut taken = Gathered::default();
    let mut last = None;
    let mut is_full = false;
    let wanted = entries.iter().zip(stripped).take_while(|_| has_room());
    threads::in_order(threads, wanted, read, |(entry, parts)| {
        work.check_cancelled()?;
        match parts {
            // The run must have no gap, so it also leaves out the later batches that other threads have read.
            _ if is_full => {}
            Ok(None) => is_full = true,
            Ok(Some(parts)) => taken.add_batch(entry.batch.header().part.version, parts),
            Err(reason) => quarantine(work.store, work.shard, work.slot, entry, &reason)?,
        }
        last = if is_full { last } else { Some(entry.sequence) };
        Ok::<_, ShardError>(())
    })?;
    Ok((taken, last))
}

fn quarantine(
    store: &Inner,
    shard: &OpenShard,
    slot: &Slot,
    entry: &Entry,
    reason: &str,
) -> Result<(), ShardError> {
    let name = format!("{:020}.batch", entry.sequence.0);
    let new = quarantine::keep(&shard.path, &name, entry.batch.bytes(), reason)?;
    if new {
        tracing::warn!(shard = %slot.id, sequence = %entry.sequence, reason,
            "a batch breaks the rules and is in quarantine");
        store.counters.quarantine_batch();
        let header = entry.batch.header();
        store.losses.note(Owner::Here, Some(slot.id), Some((header.min_time, header.max_time)));
    }
    Ok(())
}
