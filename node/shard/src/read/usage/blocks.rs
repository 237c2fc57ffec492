//! Attributes the blocks of a shard's runs to measurements, and counts the values in a sample of
//! them.
//!
//! The length of a block is known without touching it. Its values are counted from its header and
//! its presence bits.
//!
//! Invariants: the pass covers the runs that were live at one moment. If a merge replaces one of
//! them before the pass has finished it, the pass begins again. It reads a sample of bounded size,
//! and the first blocks of each measurement.

use std::{
    cmp::Reverse,
    ops::{Bound, Range},
};

use heed::MdbError;
use quorate_protocol::{batch::Presence, id::Sequence, point::key::measurement_of, usage::scale};

use super::tally::FootprintTally;
use crate::{
    format::{
        block::BlockView,
        run::BlockKey,
        series::{self, SeriesId},
        state::{self, SortedRun},
    },
    read::access::ShardSnapshot,
};

/// The sample has about this many times `block_bytes`. A smaller shard is read completely.
const SAMPLE_BLOCKS: u64 = 4;
/// The blocks of each measurement that are read in any case, so that small measurements are in the
/// sample.
const FIRST_BLOCKS: u64 = 4;
/// The number of blocks and series that one transaction visits. This takes some milliseconds.
const VISITS_PER_TXN: usize = 16_384;
/// Reading this many bytes of a block counts as one visit.
const VISIT_BYTES: usize = 512;

/// A pass over the blocks of a shard.
#[derive(Default)]
pub(super) struct BlockUsagePass {
    /// The runs that are left to count, with the current one last.
    runs: Vec<SortedRun>,
    /// The last counted block of the current run.
    last_counted_block: Option<BlockKey>,
    /// One in this many blocks of each measurement is read.
    stride: u64,
    /// The last journal record that the runs have.
    pub(super) applied: Sequence,
    /// The rows of all runs.
    pub(super) rows: u64,
    /// Whether the values of some blocks were not counted.
    pub(super) is_sampled: bool,
}

impl BlockUsagePass {
    /// Counts some more blocks, and returns whether the pass is over.
    pub(super) fn advance(
        &mut self,
        at: ShardSnapshot<'_>,
        tally: &mut FootprintTally,
    ) -> heed::Result<bool> {
        // Begin on the first call, and again if a run that is left has been replaced.
        if self.runs.is_empty() || !self.runs.iter().all(|run| at.runs.contains(run)) {
            *self = Self::begin(at)?;
            *tally = FootprintTally::default();
        }
        let mut visits = 0;
        while let Some(run) = self.runs.last().map(|run| run.id) {
            let after =
                self.last_counted_block.take().unwrap_or(BlockKey::before_blocks(run)).encode();
            for entry in
                at.tables.runs.range(at.txn, &(Bound::Excluded(&after[..]), Bound::Unbounded))?
            {
                let (key, block) = entry?;
                let Some(key) = BlockKey::decode(key).filter(|key| key.run == run) else { break };
                visits += self.count(at, key.series, block, tally)?;
                if visits >= VISITS_PER_TXN {
                    self.last_counted_block = Some(key);
                    return Ok(false);
                }
            }
            self.runs.pop();
        }
        Ok(true)
    }

    fn begin(at: ShardSnapshot<'_>) -> heed::Result<Self> {
        let state = state::read(at.txn, at.tables)?.ok_or(MdbError::Corrupted)?;
        let mut runs = state.runs;
        let applied = state.applied;
        // Small runs are merged soon, so they are counted first.
        runs.sort_by_key(|run| Reverse(run.bytes));
        let sample_bytes = SAMPLE_BLOCKS * at.shard.config.block_bytes.max(1) as u64;
        let stride = runs.iter().map(|run| run.bytes).sum::<u64>() / sample_bytes + 1;
        let rows = runs.iter().map(|run| run.rows).sum();
        Ok(Self { runs, last_counted_block: None, stride, applied, rows, is_sampled: false })
    }

    /// Counts a block that begins with the series `first`, and returns the cost of that in visits.
    fn count(
        &mut self,
        at: ShardSnapshot<'_>,
        first: SeriesId,
        block: &[u8],
        tally: &mut FootprintTally,
    ) -> heed::Result<usize> {
        let counted = tally.blocks_of(&measurement(at, first)?);
        let bytes = block.len() as u64;
        counted.blocks += 1;

        let is_due = counted.blocks <= FIRST_BLOCKS || counted.blocks.is_multiple_of(self.stride);

        // A damaged block only stays out of the sample. Verification and reads report it.
        let Some((view, columns)) = is_due.then(|| presence(block)).flatten() else {
            counted.unread_bytes += bytes;
            self.is_sampled = true;
            return Ok(1);
        };

        for (name, rows) in measurements(at, &view)? {
            let counted = tally.blocks_of(&name);
            counted.read_bytes += scale(bytes, rows.len() as u64, view.rows() as u64);
            counted.rows += rows.len() as u64;
            // The columns of bundles have rows of their own, but all belong to one series.
            let own = |column: &Presence| {
                if rows.len() == view.rows() {
                    column.count()
                } else {
                    column.slice(rows.clone()).count()
                }
            };
            let values = columns.iter().map(|column| own(column) as u64);
            counted.values += values.sum::<u64>();
        }

        Ok(view.spans().len() + block.len() / VISIT_BYTES)
    }
}

/// The header of a block, and the rows in which each column has a value. Returns `None` if the
/// block is damaged.
fn presence(block: &[u8]) -> Option<(BlockView<'_>, Vec<Presence>)> {
    let view = BlockView::parse(block).ok()?;
    let columns = view.presence().ok()?;
    Some((view, columns))
}

/// The escaped measurement of a series.
fn measurement(at: ShardSnapshot<'_>, series: SeriesId) -> heed::Result<Vec<u8>> {
    Ok(measurement_of(&series::key_of(at.txn, at.tables, series)?.ok_or(MdbError::Corrupted)?)
        .to_vec())
}

/// The ranges of rows in a block that have the same measurement.
fn measurements(
    at: ShardSnapshot<'_>,
    view: &BlockView<'_>,
) -> heed::Result<Vec<(Vec<u8>, Range<usize>)>> {
    let mut found: Vec<(Vec<u8>, Range<usize>)> = Vec::new();
    for span in view.spans() {
        let name = measurement(at, span.series)?;
        match found.last_mut() {
            Some((last, rows)) if *last == name => rows.end = span.range().end,
            _ => found.push((name, span.range())),
        }
    }
    Ok(found)
}
