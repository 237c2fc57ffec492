//! Pruning rewrites one run without the rows that have since been overwritten, however large the
//! run is.
//!
//! Merges drop such rows only when their runs have a similar size, and never from the largest runs.
//! Pruning instead reads the newer runs and leaves them in place. It writes only the rows that
//! remain, so it needs less spare disk than a merge, and a run that is replaced completely costs no
//! writing.
//!
//! Invariant: a run is pruned only if a sample of its rows shows that about a quarter are replaced.
//! Shared times alone are not enough, because a backfill or a repair fills the same times with
//! other series.
//!
//! Each sampled row is looked up in every overlapping run, so a sample of each run would cost the
//! square of their number. One small sample of the whole shard therefore *screens* the runs first.
//! It can miss a run only if that run's replaced rows are a small share of the shard.

use std::{ops::Bound, sync::atomic::Ordering, time::Duration};

use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::{
    cursor::CursorError,
    replaced::{OverlappingRuns, overlaps},
};
use crate::{
    StoreState,
    build::{
        assemble::{RowGroupAssembler, RowGroupLimits},
        source::{RowSource, RowSourceTable},
        work::WriteJob,
        writer::{FinishedRun, SortedRunWriter},
    },
    config::Config,
    error::ShardError,
    format::{
        block::{RowGroup, SeriesSpan},
        run::{self, BlockKey, StoredBlock},
        series::SeriesId,
        state::SortedRun,
    },
    lmdb::{AccessPattern, Prefetcher, prefetch_after},
    store::{handle::OpenShard, slot::ShardStateSlot},
};

/// The number of rows in the sample of a run.
const SAMPLE_ROWS: u64 = 32;
/// The number of rows that screen a shard. Each run gets its share of them, rounded up.
const SCREENING_ROWS: u64 = 64;
/// The number of rows with which a fold screens a run.
const FOLD_SCREENING_ROWS: u64 = 4;
/// A run is pruned when one in this many of its rows is replaced.
const REPLACED_DIVISOR: u64 = 4;
/// A shard is sampled again when it has grown by its size divided by this. New runs can replace at
/// most their own size.
const RESAMPLE_GROWTH_DIVISOR: u64 = 8;
/// Pruning is overdue, and folds slow down, when a shard has grown since it was last sampled by
/// more than its size divided by this. A smaller size counts as [`Config::merge_limit_bytes`].
const OVERDUE_GROWTH_DIVISOR: u64 = 5;
/// While pruning is overdue, each fold is followed by a pause of this many times its duration. The
/// next constant limits the pause, so that no write times out.
const FOLD_PAUSE_FACTOR: u32 = 10;
const MAX_FOLD_PAUSE: Duration = Duration::from_secs(2);
/// Runs up to [`Config::merge_limit_bytes`] divided by this are left to merges.
const TINY_RUN_DIVISOR: u64 = 256;

/// Picks the run that is most worth pruning, if any is.
pub(super) fn pick(job: WriteJob<'_>, runs: &[SortedRun]) -> Result<Option<SortedRun>, ShardError> {
    let bytes = total_bytes(runs);

    // Sample only if the shard has grown enough since the last sample that found nothing. If the
    // shard has shrunk meanwhile, its growth counts from the smaller size.
    let examined = job.slot.examined_bytes.fetch_min(bytes, Ordering::Relaxed);
    if bytes <= examined + examined / RESAMPLE_GROWTH_DIVISOR {
        return Ok(None);
    }

    // Among the runs with enough replaced rows, pick the one that frees the most bytes.
    let mut best: Option<(u64, SortedRun)> = None;
    for run in candidates(&job.store.config, runs) {
        let screening_rows = run.bytes.saturating_mul(SCREENING_ROWS).div_ceil(bytes);
        let replaced = screened_sample(job, run, screening_rows, bytes)?;
        let gain = run.bytes.saturating_mul(replaced);
        if replaced * REPLACED_DIVISOR >= SAMPLE_ROWS && best.is_none_or(|(most, _)| gain > most) {
            best = Some((gain, *run));
        }
    }
    match best {
        Some(_) => job.slot.is_overwritten.store(true, Ordering::Relaxed),
        None => postpone(job.slot, runs),
    }
    Ok(best.map(|(_, run)| run))
}

/// Postpones the next sample of the shard until it has grown.
pub(super) fn postpone(slot: &ShardStateSlot, runs: &[SortedRun]) {
    slot.examined_bytes.store(total_bytes(runs), Ordering::Relaxed);
}

fn total_bytes(runs: &[SortedRun]) -> u64 {
    runs.iter().map(|run| run.bytes).sum()
}

/// Whether pruning has fallen behind: the shard's rows are known to be overwritten, and it has
/// grown much since [`pick`] last found nothing to prune.
pub(super) fn is_overdue(config: &Config, slot: &ShardStateSlot, runs: &[SortedRun]) -> bool {
    slot.is_overwritten.load(Ordering::Relaxed)
        && has_outgrown(config, slot, runs)
        && candidates(config, runs).next().is_some()
}

/// Whether the shard has grown by more than `OVERDUE_GROWTH_DIVISOR` allows without a new sample.
fn has_outgrown(config: &Config, slot: &ShardStateSlot, runs: &[SortedRun]) -> bool {
    let examined = slot.examined_bytes.load(Ordering::Relaxed);
    total_bytes(runs) > examined + examined.max(config.merge_limit_bytes) / OVERDUE_GROWTH_DIVISOR
}

/// Checks whether a shard's rows are being overwritten, if [`pick`] has not run although the shard
/// has grown. Folds call this, because merges have the lowest priority and may get no CPU time at
/// all. Each call samples one run at random, which delays folds only briefly.
pub(crate) fn look_for_overwrites(
    store: &StoreState,
    slot: &ShardStateSlot,
) -> Result<(), ShardError> {
    if slot.is_overwritten.load(Ordering::Relaxed) {
        return Ok(());
    }
    let Some(shard) = store.open.pin(slot.id)? else { return Ok(()) };
    let runs = shard.state()?.runs;
    if !has_outgrown(&store.config, slot, &runs) {
        return Ok(());
    }
    let draw = |run: &&SortedRun| xxh3_64_with_seed(&run.id.to_le_bytes(), total_bytes(&runs));
    if let Some(run) = candidates(&store.config, &runs).min_by_key(draw) {
        let job = WriteJob::new(store, slot, &shard).urgently();
        let replaced = screened_sample(job, run, FOLD_SCREENING_ROWS, total_bytes(&runs))?;
        slot.is_overwritten.fetch_or(replaced * REPLACED_DIVISOR >= SAMPLE_ROWS, Ordering::Relaxed);
    }
    Ok(())
}

/// How long to pause after a fold that took this long. Without a pause, a load that leaves no CPU
/// time to compaction could fill the disk with replaced rows. Folds must not stop, because pruning
/// may wait minutes for another compaction.
pub(crate) fn rest_after_fold(slot: &ShardStateSlot, took: Duration) -> Duration {
    let is_overdue = slot.is_overdue.load(Ordering::Relaxed);
    if is_overdue {
        took.saturating_mul(FOLD_PAUSE_FACTOR).min(MAX_FOLD_PAUSE)
    } else {
        Duration::ZERO
    }
}

/// The runs that are worth a sample.
fn candidates<'a>(config: &Config, runs: &'a [SortedRun]) -> impl Iterator<Item = &'a SortedRun> {
    let tiny = config.merge_limit_bytes / TINY_RUN_DIVISOR;
    runs.iter().filter(move |run| !run.damaged && run.bytes > tiny && is_covered(run, runs))
}

/// Whether other runs have enough rows within the times of a run to justify a sample, assuming that
/// their rows are spread evenly. The runs of an appending load only touch at their ends, so they
/// are never sampled.
fn is_covered(run: &SortedRun, runs: &[SortedRun]) -> bool {
    let length = |first: i64, last: i64| u128::from(last.abs_diff(first)) + 1;
    let within = |other: &SortedRun| {
        let shared = length(other.min_time.max(run.min_time), other.max_time.min(run.max_time));
        u128::from(other.rows) * shared / length(other.min_time, other.max_time)
    };
    let rows: u128 = runs.iter().filter(|other| overlaps(run, other)).map(within).sum();
    rows > u128::from(run.rows / (2 * REPLACED_DIVISOR))
}

/// Counts the replaced rows among [`SAMPLE_ROWS`] rows of a run. Returns 0 at once if a smaller
/// sample of `screening_rows` has none. Another `seed` draws other rows for that one.
fn screened_sample(
    job: WriteJob<'_>,
    run: &SortedRun,
    screening_rows: u64,
    seed: u64,
) -> Result<u64, ShardError> {
    if screening_rows < SAMPLE_ROWS && sample(job, run, screening_rows, seed)? == 0 {
        return Ok(0);
    }
    sample(job, run, SAMPLE_ROWS, 0)
}

/// Counts the replaced rows among `rows` random rows of a run. A damaged or sparse block counts as
/// not replaced.
fn sample(job: WriteJob<'_>, run: &SortedRun, rows: u64, seed: u64) -> Result<u64, ShardError> {
    let shard = job.shard;
    let versions = shard.versions(run.id)?;
    let mut overlapping = OverlappingRuns::new(shard, *run, AccessPattern::Lookup);
    let mut replaced = 0;
    for (block, offset) in sampled_blocks(shard, run, rows, seed)? {
        job.check_cancelled()?;
        job.yield_cpu();
        let bytes = shard.env.read_as(AccessPattern::Lookup, |txn, tables| {
            let bytes =
                tables.runs.get(txn, &block.encode()).map_err(|error| shard.env.wrap(error))?;
            let bytes = bytes.unwrap_or_default();
            Prefetcher::default().fetch(bytes);
            Ok::<_, ShardError>(bytes.to_vec())
        })?;
        let groups = shard.decode(block, &bytes, versions.as_ref())?.unwrap_or_default();
        let [rows] = &groups[..] else { continue };
        // A block has far fewer rows than fit into u32.
        let row = (offset * rows.times.len() as u64 / bytes.len() as u64) as u32;
        if let Some(span) = rows.spans.iter().find(|span| span.rows.contains(&row)) {
            let one = SeriesSpan { series: span.series, rows: row..row + 1 };
            replaced += u64::from(overlapping.replaced(rows, &[one])?[row as usize]);
        }
    }
    Ok(replaced)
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

/// Writes the rows of a run that are not replaced as a new run, which is not live yet.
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
        match <[RowGroup; 1]>::try_from(groups) {
            Ok([rows]) => {
                let replaced = overlapping.replaced(&rows, &rows.spans)?;
                rest.add(rows, &replaced)?;
            }

            // A sparse block decodes to several groups. All of its rows are kept.
            Err(bundles) => {
                rest.enter(key.series)?;
                let row_sets = bundles.into_iter().map(RowGroup::into_rows).collect();
                rest.assembler.add_merged(&mut rest.sources, row_sets)?;
            }
        }

        // The writer does this after each transaction, but replaced rows cause none.
        job.check_cancelled()?;
        job.yield_cpu();
        job.store.merge_small_runs_first(&job, std::slice::from_ref(old));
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

    /// Adds the rows of a block that are not replaced. They are copied together first, because the
    /// assembler may end a block between two ranges, and rows of the same time must stay in one
    /// block.
    fn add(&mut self, mut block: RowGroup, replaced: &[bool]) -> Result<(), ShardError> {
        let mut kept = Vec::new();
        let mut end = 0;
        for alike in replaced.chunk_by(|a, b| a == b) {
            let rows = end..end + alike.len() as u32;
            end = rows.end;
            if !alike[0] {
                kept.push(rows);
            }
        }
        if kept.is_empty() {
            return Ok(());
        }
        let spans = std::mem::take(&mut block.spans);
        let source = self.sources.add(RowSource::of_block(block).select(&kept));
        let mut start = 0;
        for span in spans {
            let count = replaced[span.range()].iter().filter(|replaced| !**replaced).count() as u32;
            self.enter(span.series)?;
            self.assembler.add(&mut self.sources, source, start..start + count)?;
            start += count;
        }
        self.sources.retire(source);
        Ok(())
    }
}
