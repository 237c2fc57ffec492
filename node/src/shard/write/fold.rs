//! Folds: writes a shard's oldest fresh batches as a sorted run.
//!
//! Invariant: a crash may interrupt a fold at any point. The transaction that makes the run live also marks its journal
//! records as applied ([`super::publish`]), and only then do the batches leave memory. So accepted data is always in
//! memory or in a live run, and a scan that looks in this order misses nothing. Acknowledgements never wait for a fold.

use std::sync::{
    Arc, OnceLock,
    atomic::{AtomicU64, Ordering::Relaxed},
};

use quorate_protocol::{batch::EncodedBatch, id::Sequence};

use super::{
    fresh::Entry,
    gather::{self, Gathered},
    identify::Identifier,
    join::Part,
    publish::{begin, make_live},
};
use crate::{
    losses::Owner,
    shard::{
        Inner,
        build::{threads, work::Work},
        damage::quarantine,
        error::ShardError,
        fault::Step,
        format::state::StateRecord,
        store::{handle::OpenShard, slot::Slot},
    },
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
    drop(index);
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
    let stripped = vec![OnceLock::new(); entries.len()];
    let (threads, identifier) = (thread_count(work, entries), Identifier::new(&series));
    let (gathered, last) = take(work, (entries, &stripped), state.applied, &identifier, threads)?;
    let unknown = identifier.into_unknown();
    make_live(work, (gathered, unknown), &mut series, threads, Some(last))?;
    Ok(last)
}

/// The number of threads for a fold. A thread is worth starting for about the data of one transaction.
fn thread_count(work: Work<'_>, entries: &[Arc<Entry>]) -> usize {
    let bytes: usize = entries.iter().map(|entry| entry.batch.bytes().len()).sum();
    (bytes / work.store.config.txn_bytes.max(1)).clamp(1, work.threads())
}

/// Checks the first batches that are not applied yet, up to the memory limit of a fold. Returns their rows, and the
/// sequence of the last batch. `stripped` has a place for the rest of each batch that loses values to a deletion.
fn take<'a>(
    work: Work<'_>,
    (entries, stripped): (&'a [Arc<Entry>], &'a [OnceLock<EncodedBatch>]),
    applied: Sequence,
    identifier: &Identifier<'a>,
    threads: usize,
) -> Result<(Gathered, Sequence), ShardError> {
    let limit = work.store.config.fold_cells;
    let latest = entries.iter().map(|entry| entry.batch.header().max_time).fold(i64::MIN, i64::max);
    let deletions = work.store.deletions_for_run(work.slot, latest).map(|it| it.set);
    let (cells, bytes) = (AtomicU64::new(0), AtomicU64::new(0));
    let has_room = || {
        cells.load(Relaxed) < limit
            && bytes.load(Relaxed) + identifier.bytes() < limit.saturating_mul(16)
    };
    let read = |(entry, stripped): (&'a Arc<Entry>, &'a OnceLock<EncodedBatch>)| {
        work.yield_cpu();
        let parts = match entry.batch.header().part.shard {
            shard if shard != work.slot.id => Err(format!("it is addressed to shard {shard}")),
            _ => gather::parts(&entry.batch, (deletions.as_deref(), stripped), identifier)
                .map_err(|error| error.to_string()),
        };
        cells.fetch_add(parts.iter().flatten().map(Part::cells).sum::<usize>() as u64, Relaxed);
        bytes.fetch_add(parts.iter().flatten().map(Part::bytes).sum::<usize>() as u64, Relaxed);
        (entry, parts)
    };
    let (mut taken, mut last) = (Gathered::default(), applied);
    let wanted = entries.iter().zip(stripped).filter(|(entry, _)| entry.sequence > applied);
    let wanted = wanted.take_while(|_| has_room());
    threads::in_order(threads, wanted, read, |(entry, parts)| {
        work.check_cancelled()?;
        match parts {
            Ok(parts) => taken.add(entry.batch.header().part.version, parts),
            Err(reason) => quarantine(work.store, work.shard, work.slot, entry, &reason)?,
        }
        last = entry.sequence;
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
