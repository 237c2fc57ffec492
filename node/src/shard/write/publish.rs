//! Turns gathered rows into a live run, for folds and ingests.
//!
//! A crash may interrupt it anywhere. Blocks and series are written in transactions of their own. The last
//! transaction adds the last blocks and the state record. So the run is live with all of its rows, or only
//! leftovers remain, which the next work deletes. The callers hold the right to write.

use std::sync::MutexGuard;

use quorate_protocol::id::{Sequence, Version};

use super::{assign_ids, gather::Gathered, series_cache::SeriesCache};
use crate::shard::{
    build::{
        assemble::{Assembler, Limits},
        work::Work,
        writer::{self, Writer},
    },
    error::ShardError,
    fault::Step,
    format::{block::Density, directory, markers, state},
};

/// Begins a run: deletes what earlier work has left, and gives the ids of series by which its rows are gathered.
pub(crate) fn begin<'a>(work: Work<'a>) -> Result<MutexGuard<'a, SeriesCache>, ShardError> {
    if !work.slot.is_merging() {
        work.clean(None)?;
    }
    Ok(work.shard.series_cache())
}

/// Writes all that was gathered as one run, and makes it live. `applied`: up to which record the journal is
/// folded then; none if that stays as it is.
pub(crate) fn make_live(
    work: Work<'_>,
    mut gathered: Gathered,
    cache: &mut SeriesCache,
    applied: Option<Sequence>,
) -> Result<(), ShardError> {
    let highest = gathered.highest().unwrap_or(Version(0));
    let unknown = gathered.take_unknown();
    let complete = cache.is_complete();
    let named = unknown.iter().map(|(hash, key)| (*hash, key));
    let (ids, mut assignment) = assign_ids::resolve(work.shard, named, complete)?;
    // If this fails, some of them may have been committed.
    cache.set_complete(complete && unknown.is_empty());
    let writer = Writer::new(work, Density::Cheap, Some(gathered.versions().to_vec()));
    let assembler = Assembler::new(writer, Limits::of(&work.shard.config));
    let finished = gathered.assemble(&ids, assembler)?.finish();

    let bytes: usize = finished.blocks.iter().map(|(_, block)| block.len()).sum();
    assignment.shrink(bytes, work.shard.config.txn_bytes, |body| {
        work.commit(Step::Commit, body)?;
        work.at(Step::Committed)
    })?;
    // A merge may have changed the runs since; nobody can while the caller holds the right to write.
    let mut state = work.shard.state()?;
    state.applied = applied.unwrap_or(state.applied);
    state.highest_version = state.highest_version.max(highest);
    if state.runs.is_empty() {
        markers::note_stored(&work.store.open.marker(work.slot.id))?;
        directory::note_filled(&work.shard.path);
    }
    state.add(finished.run);
    let record = state.encode();
    work.commit(Step::Flip, |txn, tables| {
        let [.., states] = tables;
        assignment.finish(txn, tables)?;
        writer::store(&work, txn, tables, &finished.blocks)?;
        states.put(txn, state::KEY, &record)
    })?;
    work.at(Step::Flipped)?;
    let known = || unknown.iter().map(|(_, key)| &key[..]).zip(ids.iter().copied());
    let mut all = cache.extend(known());
    while !all && work.store.open.evict_series_cache() {
        all = cache.extend(known());
    }
    cache.set_complete(complete && all);
    Ok(())
}
