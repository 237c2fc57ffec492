//! Finds the series that may have stored rows in the time range of a read, from the headers and
//! timestamps of blocks.
//!
//! This search pays off if most series are *idle*, with no rows in that time range, which a read
//! does not know in advance. So the read follows the break-even rule of the ski-rental problem: it
//! walks over the keys, and takes each step of the search only after idle series have cost it more
//! than that step will. A read of a small measurement, or of series that all have rows, therefore
//! never pays for the other series of its runs.
//!
//! The cost of a read thus follows the size of the runs in its range. It rises after a large merge,
//! until the range has left that run.
//!
//! Invariant: the result has every series with a row in those times in the runs that the shard had
//! when the search was made. If a block is damaged or missing, or its run is replaced, there is no
//! result. The walk then goes on, and reports the damage that it meets.

use std::ops::Range;

use super::access::ShardSnapshot;
use crate::format::{
    block::{BlockView, InvalidBlock, SharedRunParts},
    index::set::IdSet,
    run::{BlockKey, RunEntries},
    state::SortedRun,
};
use crate::lmdb::Prefetcher;

/// The costs of interrupting the walk, of opening a block, and of finding the key for an id. The
/// unit is the visit of an idle series.
const START_COST: u64 = 64;
const BLOCK_COST: u64 = 16;
const KEY_COST: u64 = 4;
/// Checking this many bytes of a block costs one such unit.
const BYTES_PER_VISIT: u64 = 256;
/// The most bytes of blocks that one read transaction checks. This takes some milliseconds.
const STEP_BYTES: usize = 2 << 20;

/// A search in progress.
pub(super) struct ActiveSeriesSearch {
    times: Range<i64>,
    /// The runs that are left to read, with the next one last.
    runs: Vec<RunCursor>,
    found: IdSet,
    /// The number of idle series that the walk has visited.
    idle_series_visited: u64,
    /// The value of `idle_series_visited` at which the next step is due.
    next_step_at: u64,
    prefetcher: Prefetcher,
}

/// The position of the search in one run.
struct RunCursor {
    run: SortedRun,
    /// The last block that was read, and the number of blocks so far.
    after: BlockKey,
    blocks: u64,
}

/// The state of a search after a step.
pub(super) enum ActiveSearchStep {
    /// The walk should go on for now.
    NotDue,
    /// The search continues in the next transaction.
    Paused,
    /// The walk needs to visit only these series.
    Found(IdSet),
    /// There will be no result.
    Abandoned,
}

impl ActiveSeriesSearch {
    /// Returns `None` if a search cannot pay off: the times cover all runs, or a dense pass has
    /// compressed the keys.
    pub(super) fn new(runs: &[SortedRun], times: &Range<i64>) -> Option<Self> {
        let is_covered =
            |run: &SortedRun| times.contains(&run.min_time) && times.contains(&run.max_time);
        if runs.iter().all(is_covered) || runs.iter().any(|run| run.dense) {
            return None;
        }
        let runs =
            runs.iter().filter(|run| run.min_time < times.end && run.max_time >= times.start);
        let cost = |run: &SortedRun| BLOCK_COST * run.blocks + run.bytes / BYTES_PER_VISIT;
        let due = START_COST + runs.clone().map(cost).sum::<u64>();
        let cursor = |run: &SortedRun| RunCursor {
            run: *run,
            after: BlockKey::before_blocks(run.id),
            blocks: 0,
        };
        let runs = runs.map(cursor).collect();
        Some(Self {
            times: times.clone(),
            runs,
            found: IdSet::default(),
            idle_series_visited: 0,
            next_step_at: due,
            prefetcher: Prefetcher::default(),
        })
    }

    /// Counts the visit of an idle series, and returns whether the next step is due.
    pub(super) const fn count_idle(&mut self) -> bool {
        self.idle_series_visited += 1;
        self.idle_series_visited >= self.next_step_at
    }

    /// Takes the next step, if it is due.
    pub(super) fn advance(&mut self, at: ShardSnapshot<'_>) -> heed::Result<ActiveSearchStep> {
        if self.idle_series_visited < self.next_step_at {
            return Ok(ActiveSearchStep::NotDue);
        }

        if self.runs.is_empty() {
            return Ok(ActiveSearchStep::Found(std::mem::take(&mut self.found)));
        }
        if !self.runs.iter().all(|cursor| at.runs.contains(&cursor.run)) {
            return Ok(ActiveSearchStep::Abandoned);
        }

        let mut checked_bytes = 0;
        while let Some(cursor) = self.runs.last_mut() {
            let next = at.tables.runs.get_greater_than(at.txn, &cursor.after.encode())?;
            let Some((key, bytes)) = next else { return Ok(ActiveSearchStep::Abandoned) };
            self.prefetcher.fetch(bytes);
            let Some(view) = cursor.accept(key, bytes) else {
                return Ok(ActiveSearchStep::Abandoned);
            };
            let entries = RunEntries { txn: at.txn, runs: &at.tables.runs, run: cursor.run.id };

            if cursor.blocks == cursor.run.blocks {
                self.runs.pop();
            }
            if self.add(&view, SharedRunParts { table: None, entries: &entries }).is_err() {
                return Ok(ActiveSearchStep::Abandoned);
            }
            checked_bytes += bytes.len();
            if !self.runs.is_empty() && (checked_bytes >= STEP_BYTES || at.time_slice.is_over()) {
                return Ok(ActiveSearchStep::Paused);
            }
        }

        // All blocks are read. The last step, which looks up the keys of the found ids, must be
        // paid for too. A step is due only directly after an idle series, so the walk never changes
        // its source within a series.
        self.next_step_at = self.idle_series_visited + 1 + KEY_COST * self.found.len() as u64;
        Ok(ActiveSearchStep::NotDue)
    }

    /// Adds the series of a block that may have a row in the times.
    fn add(
        &mut self,
        view: &BlockView<'_>,
        shared: SharedRunParts<'_>,
    ) -> Result<(), InvalidBlock> {
        let (first, last) = view.time_range();
        if first >= self.times.end || last < self.times.start {
            return Ok(());
        }
        if let [only] = view.spans() {
            self.found.insert(only.series);
            return Ok(());
        }
        // A merge packs idle series together with the others, and the header has only the times of
        // the whole block.
        let (times, _) = view.times(shared)?;
        for span in view.spans() {
            if times[span.range()].iter().any(|time| self.times.contains(time)) {
                self.found.insert(span.series);
            }
        }
        Ok(())
    }
}

impl RunCursor {
    /// Moves to an entry of the table of runs. Returns `None` unless that is an intact, later block
    /// of this run.
    fn accept<'txn>(&mut self, key: &[u8], bytes: &'txn [u8]) -> Option<BlockView<'txn>> {
        let key =
            BlockKey::decode(key).filter(|key| key.run == self.run.id && *key > self.after)?;
        let view = BlockView::parse(bytes).ok()?;
        self.after = key;
        self.blocks += 1;
        (view.spans().first()?.series == key.series).then_some(view)
    }
}
