//! Finds the rows of one run that other runs have replaced (overwritten), so that pruning can
//! rewrite the run without them.
//!
//! Invariant: a row counts as replaced only if an intact block of a run that was live has a row of
//! the same series and time, with a higher version and with all of its fields. Such a row wins no
//! value, so no read can miss it. A block that is damaged or sparse, or was merged away meanwhile,
//! replaces nothing. Each overlapping run has one block in memory, which stays decoded as far as
//! the memory of a merge allows.

use std::{
    cell::OnceCell,
    ops::{Range, RangeInclusive},
};

use quorate_protocol::batch::{Column, Presence};

use crate::{
    error::ShardError,
    format::{
        block::{BlockView, RowGroup, SeriesSpan, VersionTable},
        run::BlockKey,
        series::SeriesId,
        state::SortedRun,
    },
    lmdb::{AccessPattern, EnvError, Prefetcher},
    store::handle::OpenShard,
};

/// The runs whose time ranges overlap that of one run. Callers ask about rows in ascending order of
/// series and time.
pub(super) struct OverlappingRuns<'a> {
    shard: &'a OpenShard,
    /// The run whose rows are examined.
    examined_run: SortedRun,
    /// Whether the caller asks about few rows, or about all.
    pattern: AccessPattern,
    others: Vec<OverlapCursor>,
}

/// A position in one of the overlapping runs.
struct OverlapCursor {
    run: SortedRun,
    versions: Option<VersionTable>,
    pattern: AccessPattern,
    /// The block with the run's rows from the position up to `next_block_start`.
    block: Option<LazyBlock>,
    /// The series and the time at which the next block begins.
    next_block_start: (SeriesId, i64),
}

/// A block that is decoded only if it has rows of a wanted series.
struct LazyBlock {
    key: BlockKey,
    bytes: Vec<u8>,
    spans: Vec<SeriesSpan>,
    last_time: i64,
    rows: OnceCell<Option<RowGroup>>,
}

/// Whether `other` may have replaced rows of `run`.
pub(super) const fn overlaps(run: &SortedRun, other: &SortedRun) -> bool {
    other.id != run.id
        && !other.damaged
        && other.min_time <= run.max_time
        && run.min_time <= other.max_time
}

impl<'a> OverlappingRuns<'a> {
    pub(super) const fn new(shard: &'a OpenShard, of: SortedRun, pattern: AccessPattern) -> Self {
        Self { shard, examined_run: of, pattern, others: Vec::new() }
    }

    /// For each row of a block, whether it is replaced. Only the rows of `spans` are examined.
    pub(super) fn replaced(
        &mut self,
        block: &RowGroup,
        spans: &[SeriesSpan],
    ) -> Result<Vec<bool>, ShardError> {
        self.follow_merges()?;
        let mut replaced = vec![false; block.times.len()];
        let config = &self.shard.config;

        // Only the first `kept` runs keep their block decoded between calls, to bound the memory.
        let kept = config.merge_bytes() / 2 / config.block_bytes.max(1) as u64;
        for (at, other) in (0..).zip(&mut self.others) {
            for span in spans {
                other.mark(self.shard, block, span, &mut replaced)?;
            }
            if let Some(block) = other.block.as_mut().filter(|_| at >= kept) {
                block.rows.take();
            }
        }
        Ok(replaced)
    }

    /// Updates the list to the runs that are live now, because folds and small merges continue
    /// during a long search.
    fn follow_merges(&mut self) -> Result<(), ShardError> {
        let state = self.shard.state()?;
        self.others.retain(|other| state.is_live(other.run.id));
        for run in state.runs.iter().filter(|run| overlaps(&self.examined_run, run)) {
            if self.others.iter().all(|other| other.run.id != run.id) {
                let versions = self.shard.versions(run.id)?;
                self.others.push(OverlapCursor {
                    run: *run,
                    versions,
                    pattern: self.pattern,
                    block: None,
                    next_block_start: (0, i64::MIN),
                });
            }
        }
        Ok(())
    }
}

impl OverlapCursor {
    /// Marks the rows of a span that this run replaces.
    fn mark(
        &mut self,
        shard: &OpenShard,
        old: &RowGroup,
        span: &SeriesSpan,
        replaced: &mut [bool],
    ) -> Result<(), EnvError> {
        let series = span.series;
        let rows = span.range();
        let before = |time| {
            rows.start + old.times[rows.clone()].partition_point(|row_time| *row_time < time)
        };

        // Walk over the old rows within this run's times, one of this run's blocks at a time.
        let mut from = before(self.run.min_time);
        let end = before(self.run.max_time.saturating_add(1));
        while from < end {
            let time = old.times[from];
            if (series, time) >= self.next_block_start {
                self.seek(shard, series, time..=old.times[end - 1])?;
            }
            let to = if self.next_block_start.0 == series {
                before(self.next_block_start.1)
            } else {
                end
            };
            // Damaged keys may be out of order, so this makes sure that the loop advances.
            let to = to.clamp(from + 1, end);
            if let Some((new, new_rows)) = self.rows(shard, series, time) {
                mark_rows(old, from..to, new, new_rows, replaced);
            }
            from = to;
        }
        Ok(())
    }

    /// Moves to the block that would have a row of this series at the first of these times. If the
    /// block's header shows other times, the rest of it is not read. One late row makes a whole run
    /// overlap others, but hardly any of its blocks.
    fn seek(
        &mut self,
        shard: &OpenShard,
        series: SeriesId,
        times: RangeInclusive<i64>,
    ) -> Result<(), EnvError> {
        let at = BlockKey { run: self.run.id, series, start: *times.start() };
        let reaches_times = |bytes: &[u8]| {
            BlockView::claimed_range(bytes)
                .is_some_and(|(first, last)| first <= *times.end() && last >= *times.start())
        };
        let ours = |key: &[u8]| {
            BlockKey::decode(key)
                .filter(|block_key| block_key.run == at.run && block_key.series > 0)
        };
        let (found, next) = shard.env.read_as(self.pattern, |txn, tables| {
            let wrap = |error| shard.env.wrap(error);
            let found = tables.runs.get_lower_than_or_equal_to(txn, &at.encode()).map_err(wrap)?;
            let next = tables.runs.get_greater_than(txn, &at.encode()).map_err(wrap)?;
            let found = found.and_then(|(key, bytes)| {
                let key = ours(key).filter(|_| reaches_times(bytes))?;
                Prefetcher::default().fetch(bytes);
                Some((key, bytes.to_vec()))
            });
            Ok::<_, EnvError>((found, next.and_then(|(key, _)| ours(key))))
        })?;
        self.next_block_start =
            next.map_or((SeriesId::MAX, i64::MAX), |key| (key.series, key.start));

        // A skipped block may still matter for later times or series, so those seek again.
        if found.is_none() {
            let after_times = (series, times.end().saturating_add(1));
            self.next_block_start = self.next_block_start.min(after_times);
        }
        self.block = found.and_then(|(key, bytes)| {
            let view = BlockView::parse(&bytes).ok().filter(|view| !view.is_sparse())?;
            let spans = view.spans().to_vec();
            let last_time = view.time_range().1;
            Some(LazyBlock { key, bytes, spans, last_time, rows: OnceCell::new() })
        });
        Ok(())
    }

    /// The rows of a series in the current block, unless all of them lie before `from`.
    fn rows(
        &self,
        shard: &OpenShard,
        series: SeriesId,
        from: i64,
    ) -> Option<(&RowGroup, Range<usize>)> {
        let block = self.block.as_ref().filter(|block| block.last_time >= from)?;
        let span = block.spans.binary_search_by_key(&series, |span| span.series).ok()?;
        let decode = || shard.decode(block.key, &block.bytes, self.versions.as_ref()).ok()??.pop();
        Some((block.rows.get_or_init(decode).as_ref()?, block.spans[span].range()))
    }
}

/// Marks the old rows that one of the new rows replaces. All rows belong to one series.
fn mark_rows(
    old: &RowGroup,
    old_rows: Range<usize>,
    new: &RowGroup,
    mut new_rows: Range<usize>,
    replaced: &mut [bool],
) {
    let in_new = |column: &Column| {
        let key = |column: &Column| (column.field, column.kind());
        let at = new.columns.binary_search_by_key(&key(column), key).ok()?;
        Some(&new.columns[at].present)
    };
    // Only the fields that some new rows lack have to be compared row by row.
    let fields = old.columns.iter().map(|column| (&column.present, in_new(column)));
    let fields: Vec<_> = fields.filter(|(_, new)| !new.is_some_and(Presence::is_all)).collect();

    // Both ranges ascend by time, so they are walked side by side.
    for row in old_rows {
        while !new_rows.is_empty() && new.times[new_rows.start] < old.times[row] {
            new_rows.start += 1;
        }
        let mut same_time = new_rows.clone().take_while(|at| new.times[*at] == old.times[row]);
        replaced[row] |= same_time.any(|at| {
            new.versions[at] > old.versions[row]
                && fields
                    .iter()
                    .all(|(old, new)| !old.get(row) || new.is_some_and(|present| present.get(at)))
        });
    }
}
