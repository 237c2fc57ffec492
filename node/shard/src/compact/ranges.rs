//! Partitions a merge into ranges of series (subcompactions), so that several threads can share one
//! merge.
//!
//! Invariants: the ranges cover all series, and their blocks reach the writer in order. A thread
//! keeps its blocks in memory until then, so a range that a single series has made large goes
//! straight to the writer instead. Each block of the old runs is counted by the range of its first
//! series, so that a missing block is noticed.

use std::{
    collections::BTreeMap,
    ops::{Bound, Range},
};

use super::{
    cursor::{CompactionCursor, CursorError},
    interleave::interleave,
};
use crate::{
    build::{
        assemble::{RowGroupAssembler, RowGroupLimits, RowGroupSink},
        source::RowSourceTable,
        threads,
        work::WriteJob,
        writer::SortedRunWriter,
    },
    format::{run::BlockKey, series::SeriesId, state::SortedRun},
    lmdb::EnvError,
};

/// A range of series has enough blocks to fill this many transactions. A range of twice that size
/// or more counts as large, and is merged without other threads.
const TXNS_PER_RANGE: usize = 4;
const ALL_SERIES: Range<SeriesId> = 1..SeriesId::MAX;

/// Passes all rows of some runs to a writer.
pub(super) fn merge<'a>(
    job: WriteJob<'a>,
    runs: &[SortedRun],
    mut writer: SortedRunWriter<'a>,
) -> Result<SortedRunWriter<'a>, CursorError> {
    let threads = job.threads();
    let size = TXNS_PER_RANGE.saturating_mul(job.shard.config.txn_bytes);
    let ranges = if threads > 1 {
        split_into_ranges(job, runs, size)?
    } else {
        vec![(ALL_SERIES, usize::MAX)]
    };

    // `read` counts the blocks that were read of each run.
    let mut read = vec![0; runs.len()];
    let mut count = |blocks: Vec<u64>| read.iter_mut().zip(blocks).for_each(|(sum, n)| *sum += n);
    let is_small = |(_, bytes): &(_, usize)| *bytes / 2 < size;

    // Adjacent small ranges are merged in parallel, one on each thread. A range that is alone in
    // its group goes straight to the writer.
    for together in ranges
        .chunk_by(|a, b| is_small(a) && is_small(b))
        .flat_map(|adjacent| adjacent.chunks(threads))
    {
        if let [(series, _)] = together {
            let blocks;
            (writer, blocks) = merge_range(job, runs, series, writer)?;
            count(blocks);
            continue;
        }

        let encoder = writer.encoder();
        let merge = |(series, _): &(_, _)| merge_range(job, runs, series, encoder.fork());
        threads::in_order(together.len(), together.iter(), merge, |merged| {
            let (encoded, blocks) = merged?;
            count(blocks);
            writer.append(encoded).map_err(CursorError::from)
        })?;
    }

    if runs.iter().zip(read).any(|(run, blocks)| blocks != run.blocks) {
        return Err(CursorError::lacks_blocks(job.shard));
    }

    Ok(writer)
}

/// Cuts the series into ranges whose blocks have at least `size` bytes, except for the last.
/// Returns each range with its bytes.
fn split_into_ranges(
    job: WriteJob<'_>,
    runs: &[SortedRun],
    size: usize,
) -> Result<Vec<(Range<SeriesId>, usize)>, EnvError> {
    let env = &job.shard.env;

    let mut by_series = BTreeMap::<SeriesId, usize>::new();
    for run in runs {
        let start = BlockKey::before_blocks(run.id).encode();
        env.read(|txn, tables| {
            let after = (Bound::Excluded(&start[..]), Bound::Unbounded);
            for entry in tables.runs.range(txn, &after).map_err(|error| env.wrap(error))? {
                let (key, block) = entry.map_err(|error| env.wrap(error))?;
                let Some(key) = BlockKey::decode(key).filter(|key| key.run == run.id) else {
                    break;
                };
                *by_series.entry(key.series).or_default() += block.len();
            }
            Ok::<_, EnvError>(())
        })?;
    }

    let mut ranges = Vec::new();
    let mut start = ALL_SERIES.start;
    let mut sum = 0;
    for (series, bytes) in by_series {
        if sum >= size {
            ranges.push((start..series, sum));
            start = series;
            sum = 0;
        }
        sum += bytes;
    }

    ranges.push((start..ALL_SERIES.end, sum));
    Ok(ranges)
}

/// Passes the rows of a range of series to a sink. Also returns the number of blocks of each run
/// that begin in the range.
fn merge_range<S: RowGroupSink>(
    job: WriteJob<'_>,
    runs: &[SortedRun],
    range: &Range<SeriesId>,
    sink: S,
) -> Result<(S, Vec<u64>), CursorError> {
    let mut cursors = Vec::with_capacity(runs.len());
    let mut sources = RowSourceTable::default();
    for run in runs {
        let mut cursor = CompactionCursor::new(job.shard, run.id, true)?;
        cursor.restrict(&mut sources, range)?;
        cursors.push(cursor);
    }
    let mut assembler = RowGroupAssembler::new(sink, RowGroupLimits::of(&job.shard.config));
    loop {
        let mut next = None;
        for cursor in &mut cursors {
            next = next.into_iter().chain(cursor.series(&mut sources)?).min();
        }
        let Some(series) = next.filter(|series| *series < range.end) else { break };
        // Check often, because a thread that yields may take long from one transaction to the next.
        job.check_cancelled()?;
        assembler.begin(&mut sources, series)?;
        interleave(series, &mut cursors, &mut sources, &mut assembler)?;
    }
    Ok((assembler.finish(&mut sources)?, cursors.iter().map(|cursor| cursor.blocks_read).collect()))
}
