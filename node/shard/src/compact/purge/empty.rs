//! Writes the *draft*, or new file, of a shard whose values are all deleted. The draft needs no
//! free space, because it comes from the [`reserve`](crate::compact::reserve).
//!
//! Invariants: a run is left out only if each of its values was compared with the deletions, by
//! series, time and version. The write lock is held from the check for other runs until the draft
//! is live. The draft keeps the shard's position in the journal, its highest version and its next
//! series id. So fresh batches stay fresh, and a replay skips the same records.

use std::sync::MutexGuard;

use super::next_series;
use crate::{
    build::work::WriteJob,
    compact::draft,
    error::ShardError,
    fault::Step,
    format::{
        series,
        state::{self, SortedRun, StateRecord},
    },
    store::{handle::OpenShard, slot::ShardStateSlot},
};

/// Writes an empty draft, and returns the write lock. `covered` are runs that hold only deleted
/// values. Returns `None` if the shard has got another run, from a later write or a repair.
pub(super) fn write<'a>(
    source: WriteJob<'_>,
    slot: &'a ShardStateSlot,
    covered: &[SortedRun],
) -> Result<Option<MutexGuard<'a, ()>>, ShardError> {
    source.at(Step::EmptyBegins)?;
    let writer = slot.lock_writes()?;
    let state = source.shard.state()?;
    if state.runs != covered {
        return Ok(None);
    }
    let state = StateRecord { runs: Vec::new(), ..state };
    let reserved = draft::create_from_reserve(source).and_then(|draft| fill(source, draft, &state));
    match reserved {
        // A copy-on-write file system needs new space even within a preallocated file. Removing the
        // first draft frees some.
        Err(error) if error.is_full() => fill(source, draft::create(source.shard, 1)?, &state)?,
        done => done?,
    }
    Ok(Some(writer))
}

/// Stores the state in a new draft, and makes the draft durable.
fn fill(source: WriteJob<'_>, draft: OpenShard, state: &StateRecord) -> Result<(), ShardError> {
    let last_series = next_series(source.shard)?.saturating_sub(1);
    let record = state.encode();
    let job = WriteJob::new(source.store, source.slot, &draft);
    job.commit(Step::Commit, |txn, tables| {
        series::take_ids(txn, tables, last_series)?;
        tables.state.put(txn, state::KEY, &record)
    })?;
    job.at(Step::Committed)?;
    draft::close_and_trim(draft)?;
    draft::sync(source)
}
