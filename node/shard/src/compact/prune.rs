//! Pruning rewrites one run without the values that have since been overwritten, however large the
//! run is.
//!
//! Merges drop such values only when their runs have a similar size, and never from the largest
//! runs. Pruning instead reads the newer runs and leaves them in place. It writes only the values
//! that remain, so it needs less spare disk than a merge, and a run that is replaced completely
//! costs no writing.
//!
//! Invariant: a run is pruned only if a sample of its values shows that about a quarter are
//! replaced. Shared times alone are not enough, because a backfill or a repair fills the same times
//! with other series.
//!
//! Each sampled value is looked up in every overlapping run, so a sample of each run would cost the
//! square of their number. One small sample of the whole shard therefore *screens* the runs first.
//! It can miss a run only if that run's replaced values are a small share of the shard.

use std::{ops::Bound, sync::atomic::Ordering, time::Duration};

use quorate_protocol::batch::Column;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::{
    cursor::CursorError,
    replaced::{ExaminedGroup, OverlappingRuns},
};
use crate::{
    StoreState,
    build::{
        assemble::{RowGroupAssembler, RowGroupLimits},
        source::{RowSource, RowSourceTable},
        work::WriteJob,
        writer::{FinishedRun, SortedRunWriter},
    },
    error::ShardError,
    format::{
        block::{RowGroup, SeriesSpan},
        run::{self, BlockKey, StoredBlock},
        series::SeriesId,
        state::SortedRun,
    },
    lmdb::{AccessPattern, Prefetcher, prefetch_after},
    store::{
        backlog::{REPLACED_DIVISOR, has_outgrown, prune_candidates, total_bytes},
        handle::OpenShard,
        slot::ShardStateSlot,
    },
};

/// The number of values in the sample of a run.
const SAMPLE_VALUES: u64 = 32;
/// The number of values that screen a shard. Each run gets its share of them, rounded up.
const SCREENING_VALUES: u64 = 64;
/// The number of values with which a fold screens a run.
const FOLD_SCREENING_VALUES: u64 = 4;
/// A shard is sampled again when it has grown by its size divided by this. New runs can replace at
/// most their own size.
const RESAMPLE_GROWTH_DIVISOR: u64 = 8;
/// While pruning is overdue, each fold is followed by a pause of this many times its duration. The
/// next constant limits the pause, so that no write times out.
const FOLD_PAUSE_FACTOR: u32 = 10;
const MAX_FOLD_PAUSE: Duration = Duration::from_secs(2);

/// Picks the oldest run that is worth pruning, if any is.
pub(super) fn pick(job: WriteJob<'_>, runs: &[SortedRun]) -> Result<Option<SortedRun>, ShardError> {
    let bytes = total_bytes(runs);

    // Sample only if the shard has grown enough since the last sample that found nothing. If the
    // shard has shrunk meanwhile, its growth counts from the smaller size.
    let examined = job.slot.backlog.examined_bytes.fetch_min(bytes, Ordering::Relaxed);
    if bytes <= examined + examined / RESAMPLE_GROWTH_DIVISOR {
        return Ok(None);
    }

    for run in prune_candidates(&job.store.config, runs) {
        let screening_values = run.bytes.saturating_mul(SCREENING_VALUES).div_ceil(bytes);
        if screened_sample(job, run, screening_values, bytes)? * REPLACED_DIVISOR >= SAMPLE_VALUES {
            job.slot.backlog.is_overwritten.store(true, Ordering::Relaxed);
            return Ok(Some(*run));
        }
    }

    // Folds need not stay paused during the merge that may follow.
    postpone(job.slot, runs);
    if job.slot.backlog.is_overdue.swap(false, Ordering::Relaxed) {
        job.store.work_wanted.notify_one();
    }
    Ok(None)
}

/// Postpones the next sample of the shard until it has grown.
pub(super) fn postpone(slot: &ShardStateSlot, runs: &[SortedRun]) {
    slot.backlog.examined_bytes.store(total_bytes(runs), Ordering::Relaxed);
}

/// Checks whether a shard's rows are being overwritten, if [`pick`] has not run although the shard
/// has grown. Folds call this, because that may have to wait for a long compaction. Each
/// call samples one run at random, which delays folds only briefly.
pub(crate) fn look_for_overwrites(
    store: &StoreState,
    slot: &ShardStateSlot,
) -> Result<(), ShardError> {
    if slot.backlog.is_overwritten.load(Ordering::Relaxed) {
        return Ok(());
    }
    let Some(shard) = store.open.pin(slot.id)? else { return Ok(()) };
    let runs = shard.state()?.runs;
    if !has_outgrown(&store.config, slot, &runs) {
        return Ok(());
    }
    let draw = |run: &&SortedRun| xxh3_64_with_seed(&run.id.to_le_bytes(), total_bytes(&runs));
    if let Some(run) = prune_candidates(&store.config, &runs).min_by_key(draw) {
        let job = WriteJob::new(store, slot, &shard).urgently();
        let replaced = screened_sample(job, run, FOLD_SCREENING_VALUES, total_bytes(&runs))?;
        slot.backlog
            .is_overwritten
            .fetch_or(replaced * REPLACED_DIVISOR >= SAMPLE_VALUES, Ordering::Relaxed);
    }
    Ok(())
}

/// How long to pause after a fold that took this long. Without a pause, a load that leaves no CPU
/// time to compaction could fill the disk with replaced rows. Folds must not stop, because pruning
/// may wait minutes for another compaction.
pub(crate) fn rest_after_fold(slot: &ShardStateSlot, took: Duration) -> Duration {
    let is_overdue = slot.backlog.is_overdue.load(Ordering::Relaxed);
    if is_overdue {
        took.saturating_mul(FOLD_PAUSE_FACTOR).min(MAX_FOLD_PAUSE)
    } else {
        Duration::ZERO
    }
}

/// Counts the replaced values among [`SAMPLE_VALUES`] of a run. Returns 0 at once if a smaller
/// sample of `screening_values` has none. Another `seed` draws other values for that one.
fn screened_sample(
    job: WriteJob<'_>,
    run: &SortedRun,
    screening_values: u64,
    seed: u64,
) -> Result<u64, ShardError> {
    if screening_values < SAMPLE_VALUES && sample(job, run, screening_values, seed)? == 0 {
        return Ok(0);
    }
    sample(job, run, SAMPLE_VALUES, 0)
}

/// Counts the replaced values among `count` random values of a run. Those of a damaged block count
/// as not replaced.
fn sample(job: WriteJob<'_>, run: &SortedRun, count: u64, seed: u64) -> Result<u64, ShardError> {
    let shard = job.shard;
    let versions = shard.versions(run.id)?;
    let mut overlapping = OverlappingRuns::new(shard, *run, AccessPattern::Lookup);
    let mut replaced = 0;

    for drawn in sampled_blocks(shard, run, count, seed)?.chunk_by(|a, b| a.0 == b.0) {
        let (block, _) = drawn[0];
        let bytes = shard.env.read_as(AccessPattern::Lookup, |txn, tables| {
            let bytes =
                tables.runs.get(txn, &block.encode()).map_err(|error| shard.env.wrap(error))?;
            let bytes = bytes.unwrap_or_default();
            Prefetcher::default().fetch(bytes);
            Ok::<_, ShardError>(bytes.to_vec())
        })?;
        let Some(groups) = shard.decode(block, &bytes, versions.as_ref())? else { continue };
        let columns = groups.iter().flat_map(|group| &group.columns);
        let values: usize = columns.map(|column| column.present.count()).sum();

        for (_, offset) in drawn {
            job.check_cancelled()?;
            job.yield_cpu();
            let position = offset * values as u64 / bytes.len() as u64;
            if let Some(value) = nth_value(&groups, position as usize) {
                let examined = overlapping.examine(vec![value])?;
                replaced += u64::from(examined.iter().all(|value| value.survivors == 0));
            }
        }
    }
    Ok(replaced)
}

/// Copies one value of a block into a group of its own. `position` counts column by column.
fn nth_value(groups: &[RowGroup], mut position: usize) -> Option<RowGroup> {
    for group in groups {
        for column in &group.columns {
            if let Some(rest) = position.checked_sub(column.present.count()) {
                position = rest;
                continue;
            }

            let row = column.present.runs().flatten().nth(position)?;
            let series = group.spans.iter().find(|span| span.range().contains(&row))?.series;
            return Some(RowGroup {
                spans: vec![SeriesSpan { series, rows: 0..1 }],
                times: vec![group.times[row]],
                versions: vec![group.versions[row]],
                columns: vec![column.slice(row..row + 1)],
            });
        }
    }
    None
}

/// Picks a random byte in each of `count` equal ranges of a run. Returns the block of each
/// byte, and its offset in that block.
fn sampled_blocks(
    shard: &OpenShard,
    run: &SortedRun,
    count: u64,
    seed: u64,
) -> Result<Vec<(BlockKey, u64)>, ShardError> {
    let step = (run.bytes / count).max(1);
    let random = |stratum: u64| xxh3_64_with_seed(&run.id.to_le_bytes(), seed + stratum);
    let mut drawn = (0..count).map(|stratum| stratum * step + random(stratum) % step).peekable();

    let first = BlockKey::before_blocks(run.id).encode();
    shard.env.read_as(AccessPattern::Lookup, |txn, tables| {
        let wrap = |error| ShardError::from(shard.env.wrap(error));
        let mut blocks = Vec::new();
        let mut start = 0;
        let after = (Bound::Excluded(&first[..]), Bound::Unbounded);
        for entry in tables.runs.range(txn, &after).map_err(wrap)? {
            let (key, bytes) = entry.map_err(wrap)?;
            prefetch_after(key);
            let Some(key) = BlockKey::decode(key).filter(|key| key.run == run.id) else { break };
            let end = start + bytes.len() as u64;
            while let Some(byte) = drawn.next_if(|byte| *byte < end) {
                blocks.push((key, byte - start));
            }
            start = end;
        }
        Ok(blocks)
    })
}

/// Writes the values of a run that are not replaced as a new run, which is not live yet.
pub(super) fn write<'a>(
    job: WriteJob<'a>,
    old: &SortedRun,
) -> Result<FinishedRun<'a>, CursorError> {
    let shard = job.shard;
    let versions = shard.versions(old.id)?;
    let mut overlapping = OverlappingRuns::new(shard, *old, AccessPattern::Bulk);
    let writer = SortedRunWriter::for_rest(job, shard, old)?;
    let mut rest = SurvivingRows {
        assembler: RowGroupAssembler::new(writer, RowGroupLimits::of(&shard.config)),
        sources: RowSourceTable::default(),
        series: 0,
    };

    let mut after = BlockKey::before_blocks(old.id);
    let mut blocks = 0;
    while let Some((key, bytes)) = shard.env.read(|txn, tables| {
        run::block_after(txn, &tables.runs, after).map_err(|error| shard.env.wrap(error))
    })? {
        after = key;
        blocks += 1;
        let Some(groups) = shard.decode(key, &bytes, versions.as_ref())? else {
            return Err(CursorError::DamagedBlock(Box::new(StoredBlock { key, bytes })));
        };
        rest.add(overlapping.examine(groups)?.into_iter().filter_map(surviving_rows).collect())?;

        // The writer does this after each transaction, but replaced rows cause none.
        job.check_cancelled()?;
        job.yield_cpu();
        job.store.merge_small_runs_first(&job);
    }

    if blocks != old.blocks {
        return Err(CursorError::lacks_blocks(shard));
    }

    Ok(rest.assembler.finish(&mut rest.sources)?.finish()?)
}

/// Collects the rows that remain of a run.
struct SurvivingRows<'a> {
    assembler: RowGroupAssembler<SortedRunWriter<'a>>,
    sources: RowSourceTable,
    /// The assembler's current series.
    series: SeriesId,
}

impl SurvivingRows<'_> {
    /// Begins `series` in the assembler, unless it is the current series already.
    fn enter(&mut self, series: SeriesId) -> Result<(), ShardError> {
        if std::mem::replace(&mut self.series, series) != series {
            self.assembler.begin(&mut self.sources, series)?;
        }
        Ok(())
    }

    /// Adds what remains of a block: one row group, or the bundles of a sparse series.
    fn add(&mut self, mut groups: Vec<RowGroup>) -> Result<(), ShardError> {
        let Some(first) = groups.first() else { return Ok(()) };
        let spans = first.spans.clone();

        if groups.len() > 1 {
            self.enter(spans[0].series)?;
            let bundles = groups.into_iter().map(RowGroup::into_rows).collect();
            return self.assembler.add_merged(&mut self.sources, bundles);
        }

        let source = self.sources.add(RowSource::of_block(groups.remove(0)));
        for span in spans {
            self.enter(span.series)?;
            self.assembler.add(&mut self.sources, source, span.rows)?;
        }
        self.sources.retire(source);
        Ok(())
    }
}

/// Copies the values of a group that are not replaced, without the rows and columns that are left
/// empty. Returns `None` if no value remains.
fn surviving_rows(group: ExaminedGroup) -> Option<RowGroup> {
    let ExaminedGroup { rows: old, survives, survivors } = group;
    if survivors == 0 {
        return None;
    }

    // `kept` has the positions of the remaining rows in the old group. A block has far fewer rows
    // than fit into u32.
    let mut kept = Vec::new();
    let mut spans = Vec::new();
    for span in &old.spans {
        let start = kept.len() as u32;
        kept.extend(span.range().filter(|row| survives.iter().any(|column| column[*row])));
        let rows = start..kept.len() as u32;
        if !rows.is_empty() {
            spans.push(SeriesSpan { series: span.series, rows });
        }
    }

    let mut columns = Vec::new();
    for (from, survives) in old.columns.iter().zip(&survives) {
        let mut column = Column::new(from.field, from.name.clone(), from.kind());
        for adjacent in kept.chunk_by(|a, b| a + 1 == *b && survives[*a] && survives[*b]) {
            let first = adjacent[0];
            if survives[first] {
                column.extend(from, first..first + adjacent.len());
            } else {
                column.push_absent();
            }
        }
        if column.present.any() {
            columns.push(column);
        }
    }

    let times = kept.iter().map(|row| old.times[*row]).collect();
    let versions = kept.iter().map(|row| old.versions[*row]).collect();
    Some(RowGroup { spans, times, versions, columns })
}
