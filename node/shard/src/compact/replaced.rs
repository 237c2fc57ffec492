//! Finds the values of one run that other runs have replaced (overwritten), so that pruning can
//! rewrite the run without them.
//!
//! Invariant: a value counts as replaced only if an intact block of a run that was live has a value
//! of the same series, time, field and type, with a higher version. Such a value never wins, so no
//! read can miss it. A block that is damaged, or was merged away meanwhile, replaces nothing. Each
//! overlapping run has one block in memory, which stays decoded as far as the memory of a merge
//! allows.

use std::{
    cell::OnceCell,
    ops::{Range, RangeInclusive},
};

use quorate_protocol::batch::Column;

use crate::{
    error::ShardError,
    format::{
        block::{BlockView, RowGroup, SeriesSpan, VersionTable},
        run::BlockKey,
        series::SeriesId,
        state::SortedRun,
    },
    lmdb::{AccessPattern, EnvError, Prefetcher},
    store::{backlog::overlaps, handle::OpenShard},
};

/// The runs whose time ranges overlap that of one run. Asking about blocks in ascending
/// order reads each of their blocks once.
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
    /// The block with all rows that the run has within `covered`.
    block: Option<LazyBlock>,
    /// A range of series and times, which ends no later than the next block begins.
    covered: Range<(SeriesId, i64)>,
}

/// A block that is decoded only if it has rows of a wanted series.
struct LazyBlock {
    key: BlockKey,
    bytes: Vec<u8>,
    spans: Vec<SeriesSpan>,
    last_time: i64,
    /// Its one row group, or the bundles of a sparse series. A damaged block has none.
    groups: OnceCell<Vec<RowGroup>>,
}

/// A row group of the examined run.
pub(super) struct ExaminedGroup {
    pub(super) rows: RowGroup,
    /// For each column and each row, whether it has a value that is not known to be replaced.
    pub(super) survives: Vec<Vec<bool>>,
    /// The number of those values.
    pub(super) survivors: usize,
}

impl ExaminedGroup {
    fn new(rows: RowGroup) -> Self {
        let flags = |column: &Column| -> Vec<bool> {
            (0..rows.times.len()).map(|row| column.present.get(row)).collect()
        };
        let survives = rows.columns.iter().map(flags).collect();
        let survivors = rows.columns.iter().map(|column| column.present.count()).sum();
        Self { rows, survives, survivors }
    }

    /// The rows of a series within some times.
    fn rows_within(&self, series: SeriesId, times: &RangeInclusive<i64>) -> Range<usize> {
        let rows = self.rows.span_of(series).unwrap_or_default();
        let own_times = &self.rows.times[rows.clone()];
        let start = own_times.partition_point(|time| time < times.start());
        let end = own_times.partition_point(|time| time <= times.end());
        rows.start + start..rows.start + end
    }

    /// Marks the values of a series within some times that the groups of another block replace.
    fn mark(&mut self, series: SeriesId, times: &RangeInclusive<i64>, others: &[RowGroup]) {
        let rows = self.rows_within(series, times);
        let old = &self.rows;

        for (column, survives) in old.columns.iter().zip(&mut self.survives) {
            if !survives[rows.clone()].contains(&true) {
                continue;
            }
            let Some((new, new_column)) = find_column(others, column) else { continue };
            let mut new_rows = new.span_of(series).unwrap_or_default();
            new_rows.start +=
                new.times[new_rows.clone()].partition_point(|time| time < times.start());

            // Both ranges ascend by time, so they are walked side by side.
            for row in rows.clone() {
                if !survives[row] {
                    continue;
                }
                while !new_rows.is_empty() && new.times[new_rows.start] < old.times[row] {
                    new_rows.start += 1;
                }
                let mut same_time =
                    new_rows.clone().take_while(|at| new.times[*at] == old.times[row]);
                if same_time
                    .any(|at| new.versions[at] > old.versions[row] && new_column.present.get(at))
                {
                    survives[row] = false;
                    self.survivors -= 1;
                }
            }
        }
    }
}

/// Finds the column with the field and type of `wanted` among the groups of a block. Bundles ascend
/// by field, and no column is in two of them.
fn find_column<'a>(groups: &'a [RowGroup], wanted: &Column) -> Option<(&'a RowGroup, &'a Column)> {
    let key = |column: &Column| (column.field, column.kind());
    let is_earlier = |group: &RowGroup| group.columns.last().map(key) < Some(key(wanted));
    let group = groups.get(groups.partition_point(is_earlier))?;
    let at = group.columns.binary_search_by_key(&key(wanted), key).ok()?;
    Some((group, &group.columns[at]))
}

impl<'a> OverlappingRuns<'a> {
    pub(super) const fn new(shard: &'a OpenShard, of: SortedRun, pattern: AccessPattern) -> Self {
        Self { shard, examined_run: of, pattern, others: Vec::new() }
    }

    /// Finds out which values of a block are replaced. The block is one row group, or the bundles
    /// of a sparse series.
    pub(super) fn examine(
        &mut self,
        block: Vec<RowGroup>,
    ) -> Result<Vec<ExaminedGroup>, ShardError> {
        self.follow_merges()?;
        let spans = block.first().map(|group| group.spans.clone()).unwrap_or_default();
        let mut groups: Vec<_> = block.into_iter().map(ExaminedGroup::new).collect();
        let config = &self.shard.config;

        // Later runs replace the most, and the others need not be read once no value is left. Only
        // the first `kept` runs keep their block decoded between calls, to bound the memory.
        let kept = config.merge_bytes() / 2 / config.block_bytes.max(1) as u64;
        for (at, other) in (0..).zip(self.others.iter_mut().rev()) {
            if groups.iter().any(|group| group.survivors > 0) {
                for span in &spans {
                    other.mark(self.shard, span.series, &mut groups)?;
                }
            }
            if let Some(block) = other.block.as_mut().filter(|_| at >= kept) {
                block.groups.take();
            }
        }
        Ok(groups)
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
                    covered: Range::default(),
                });
            }
        }
        Ok(())
    }
}

impl OverlapCursor {
    /// Marks the values of a series that this run replaces.
    fn mark(
        &mut self,
        shard: &OpenShard,
        series: SeriesId,
        old: &mut [ExaminedGroup],
    ) -> Result<(), EnvError> {
        // Walk over the old rows within this run's times, one of this run's blocks at a time.
        let mut from = Some(self.run.min_time);
        while let Some(times) =
            from.and_then(|from| times_of(old, series, from..=self.run.max_time))
        {
            let first = *times.start();
            let mut last = *times.end();
            if !self.covered.contains(&(series, first)) {
                self.seek(shard, series, times)?;
            }
            if self.covered.end.0 == series {
                // Damaged keys may be out of order, so this makes sure that the loop advances.
                last = self.covered.end.1.saturating_sub(1).clamp(first, last);
            }

            if let Some(new) = self.groups(shard, series, first) {
                for group in &mut *old {
                    group.mark(series, &(first..=last), new);
                }
            }
            from = last.checked_add(1);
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
        let mut end = next.map_or((SeriesId::MAX, i64::MAX), |key| (key.series, key.start));

        // A skipped block may still matter for later times or series, so those seek again.
        if found.is_none() {
            end = end.min((series, times.end().saturating_add(1)));
        }
        let start = found.as_ref().map_or(at, |(key, _)| *key);
        self.covered = (start.series, start.start)..end;

        self.block = found.and_then(|(key, bytes)| {
            let view = BlockView::parse(&bytes).ok()?;
            let spans = view.spans().to_vec();
            let last_time = view.time_range().1;
            Some(LazyBlock { key, bytes, spans, last_time, groups: OnceCell::new() })
        });
        Ok(())
    }

    /// The groups of the current block, if it may have rows of a series at `from` or later.
    fn groups(&self, shard: &OpenShard, series: SeriesId, from: i64) -> Option<&[RowGroup]> {
        let block = self.block.as_ref().filter(|block| block.last_time >= from)?;
        block.spans.binary_search_by_key(&series, |span| span.series).ok()?;
        let decode = || {
            let decoded = shard.decode(block.key, &block.bytes, self.versions.as_ref());
            decoded.ok().flatten().unwrap_or_default()
        };
        Some(block.groups.get_or_init(decode).as_slice())
    }
}

/// The first and the last time that a series has in these groups, among the times `within`.
fn times_of(
    groups: &[ExaminedGroup],
    series: SeriesId,
    within: RangeInclusive<i64>,
) -> Option<RangeInclusive<i64>> {
    let bounds = groups.iter().filter_map(|group| {
        let times = group.rows.times.get(group.rows_within(series, &within))?;
        Some((*times.first()?, *times.last()?))
    });
    let (first, last) = bounds.reduce(|a, b| (a.0.min(b.0), a.1.max(b.1)))?;
    Some(first..=last)
}
