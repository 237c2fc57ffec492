//! Finds the deleted values in the blocks of a shard, for a purge. A deletion *covers* the values
//! that it deletes. A series is *alive* if it has a value that no deletion covers.
//!
//! Invariants: a block is decoded only if a deletion applies to one of its series within its times.
//! A damaged or missing block is an error, because it may hold the only values that keep a series
//! alive.

use std::ops::Bound;

use quorate_protocol::{batch::Column, deletion::Reach, id::Version, rows::Rows};

use crate::{
    build::work::WriteJob,
    compact::cursor::CursorError,
    deletions::{ShardDeletions, Unpurged},
    error::ShardError,
    format::{
        block::{BlockView, RowGroup, VersionTable},
        index::set::IdSet,
        run::{BlockKey, StoredBlock},
        series::{self, SeriesId},
        state::SortedRun,
    },
    lmdb::EnvError,
    store::handle::OpenShard,
};

/// The number of series keys that one read transaction tests. This takes some milliseconds.
const KEYS_PER_TXN: usize = 8192;

/// Applies deletions to the blocks of one shard.
pub(super) struct DeletionFilter<'a> {
    job: WriteJob<'a>,
    deletions: &'a ShardDeletions,
    /// The series that a deletion applies to.
    series: IdSet,
}

/// How much data the deletions cover in some runs.
#[derive(Default)]
pub(super) struct DeletionCoverage {
    /// The series and bytes that a purge would free.
    pub(super) unpurged: Unpurged,
    /// Whether the deletions cover every value of every block.
    pub(super) is_everything: bool,
}

/// One series of a block, some of whose values are deleted.
pub(super) struct AffectedSeries {
    pub(super) series: SeriesId,
    pub(super) key: Vec<u8>,
    /// The remaining rows of the series in each group of the block.
    pub(super) rest: Vec<Rows>,
    /// The number of covered values.
    covered_values: usize,
}

/// A block that has deleted values: its decoded rows, as one group or as bundles, and the affected
/// series in ascending order. There is at least one such series.
pub(super) struct AffectedBlock {
    pub(super) groups: Vec<RowGroup>,
    pub(super) affected_series: Vec<AffectedSeries>,
}

impl AffectedBlock {
    /// Whether no series of the block keeps a value.
    fn is_all_of(&self, view: &BlockView<'_>) -> bool {
        self.affected_series.len() == view.spans().len()
            && self.affected_series.iter().flat_map(|affected| &affected.rest).all(Rows::is_empty)
    }

    /// Estimates how many of the block's `bytes` its covered values take. The result is at least 1.
    fn covered_bytes(&self, bytes: usize) -> u64 {
        let covered: usize =
            self.affected_series.iter().map(|affected| affected.covered_values).sum();
        let all: usize = self.groups.iter().map(|group| values(&group.columns)).sum();
        (bytes as u64 * covered as u64).div_ceil(all.max(1) as u64)
    }
}

/// The number of values in the columns.
fn values(columns: &[Column]) -> usize {
    columns.iter().map(|column| column.present.count()).sum()
}

/// Adds the series that keep some rows in a block to `alive`.
pub(super) fn note_alive(
    alive: &mut IdSet,
    view: &BlockView<'_>,
    affected_block: Option<&AffectedBlock>,
) {
    // Both lists ascend by series, so they are walked side by side. A series is alive if it is not
    // affected, or has rows left.
    let mut affected_series =
        affected_block.iter().flat_map(|affected_block| &affected_block.affected_series).peekable();
    for span in view.spans() {
        if affected_series
            .next_if(|affected| affected.series == span.series)
            .is_none_or(|affected| affected.rest.iter().any(|rows| !rows.is_empty()))
        {
            alive.insert(span.series);
        }
    }
}

impl<'a> DeletionFilter<'a> {
    /// Finds the series with an id below `next` that a deletion applies to.
    pub(super) fn new(
        job: WriteJob<'a>,
        deletions: &'a ShardDeletions,
        next: SeriesId,
    ) -> Result<Self, ShardError> {
        let env = &job.shard.env;
        let mut series = IdSet::default();
        for first in (1..next).step_by(KEYS_PER_TXN) {
            job.check_cancelled()?;
            job.yield_cpu();
            env.read(|txn, tables| {
                for entry in
                    series::after(txn, tables, first - 1).map_err(|error| env.wrap(error))?
                {
                    let (id, key) = entry.map_err(|error| env.wrap(error))?;
                    if id >= next.min(first + KEYS_PER_TXN as u64) {
                        break;
                    }
                    if deletions.reaches(&key, Reach::ALL) {
                        series.insert(id);
                    }
                }
                Ok::<_, EnvError>(())
            })?;
        }
        Ok(Self { job, deletions, series })
    }

    /// Counts the series and bytes that a purge would free in these runs. A series that has no rows
    /// at all counts too, because it takes space in the index.
    pub(super) fn examine(&self, runs: &[SortedRun]) -> Result<DeletionCoverage, CursorError> {
        let shard = self.job.shard;
        let mut alive = IdSet::default();
        let mut bytes = 0;
        if self.series.is_empty() {
            return Ok(DeletionCoverage::default());
        }

        let mut kept_blocks: u64 = runs.iter().map(|run| run.blocks).sum();
        for run in runs {
            let versions = shard.versions(run.id)?;
            for key in self.candidate_blocks(&block_keys(shard, run)?) {
                self.job.check_cancelled()?;
                self.job.yield_cpu();
                self.job.store.merge_small_runs_first(&self.job);

                let block = read_block(shard, key)?;
                let view = parse(&block, versions.as_ref())?;
                let affected_block = self.apply_to_block(&block, &view, versions.as_ref())?;
                note_alive(&mut alive, &view, affected_block.as_ref());
                if affected_block
                    .as_ref()
                    .is_some_and(|affected_block| affected_block.is_all_of(&view))
                {
                    kept_blocks -= 1;
                }
                bytes += affected_block
                    .map_or(0, |affected_block| affected_block.covered_bytes(block.bytes.len()));
            }
        }

        let unpurged = Unpurged { series: self.emptied(&alive).len() as u64, bytes };
        Ok(DeletionCoverage { unpurged, is_everything: kept_blocks == 0 })
    }

    /// The series that a deletion applies to and that are not `alive`.
    pub(super) fn emptied(&self, alive: &IdSet) -> IdSet {
        let mut emptied = self.series.clone();
        emptied.subtract(alive);
        emptied
    }

    /// The blocks of a run that may have a series that a deletion applies to. A block ends before
    /// the first series of the next one, unless both belong to the same series.
    fn candidate_blocks(&self, keys: &[BlockKey]) -> Vec<BlockKey> {
        let mut series = self.series.iter().peekable();
        let ends = keys.iter().skip(1).map(|next| next.series).chain([SeriesId::MAX]);
        let candidate = |(key, end): (&BlockKey, SeriesId)| {
            while series.next_if(|id| *id < key.series).is_some() {}
            series.peek().is_some_and(|id| *id == key.series || *id < end).then_some(*key)
        };
        keys.iter().zip(ends).filter_map(candidate).collect()
    }

    /// Applies the deletions to a block. Returns `None` if it has no covered value.
    pub(super) fn apply_to_block(
        &self,
        block: &StoredBlock,
        view: &BlockView<'_>,
        versions: Option<&VersionTable>,
    ) -> Result<Option<AffectedBlock>, CursorError> {
        let (first, last) = view.time_range();
        let mut reached = self.keys(view)?;
        let reach = Reach::of(&(first..=last), Version(0));
        reached.retain(|(_, key)| self.deletions.reaches(key, reach));
        if reached.is_empty() {
            return Ok(None);
        }

        // Only the decoded rows show whether a deletion really covers a value.
        let groups = self.job.shard.decode(block.key, &block.bytes, versions)?;
        let groups = groups.ok_or_else(|| damaged(block))?;
        let affected_series = reached.into_iter().filter_map(|(series, key)| {
            let own = groups.iter().filter_map(|group| Some(group.rows_of(group.span_of(series)?)));
            let mut rest: Vec<_> = own.collect();
            let mut covered = 0;
            for rows in &mut rest {
                let before = values(&rows.columns);
                self.deletions.apply(&key, rows);
                covered += before - values(&rows.columns);
            }
            (covered > 0).then_some(AffectedSeries { series, key, rest, covered_values: covered })
        });
        let affected_series: Vec<AffectedSeries> = affected_series.collect();
        Ok((!affected_series.is_empty()).then_some(AffectedBlock { groups, affected_series }))
    }

    /// The keys of a block's series that a deletion applies to.
    fn keys(&self, view: &BlockView<'_>) -> Result<Vec<(SeriesId, Vec<u8>)>, EnvError> {
        let ids = view.spans().iter().map(|span| span.series);
        let env = &self.job.shard.env;
        env.read(|txn, tables| {
            let mut keys = Vec::new();
            for id in ids.filter(|id| self.series.contains(*id)) {
                let key = series::key_of(txn, tables, id).map_err(|error| env.wrap(error))?;
                keys.extend(key.map(|key| (id, key.to_vec())));
            }
            Ok(keys)
        })
    }
}

/// The keys of all blocks of a run, ascending.
pub(super) fn block_keys(shard: &OpenShard, run: &SortedRun) -> Result<Vec<BlockKey>, CursorError> {
    let start = BlockKey::before_blocks(run.id).encode();
    let keys = shard.env.read(|txn, tables| {
        let wrap = |error| shard.env.wrap(error);
        let mut keys = Vec::new();
        for entry in tables
            .runs
            .range(txn, &(Bound::Excluded(&start[..]), Bound::Unbounded))
            .map_err(wrap)?
        {
            let key = BlockKey::decode(entry.map_err(wrap)?.0);
            let Some(key) = key.filter(|key| key.run == run.id) else { break };
            keys.push(key);
        }
        Ok::<_, EnvError>(keys)
    })?;
    if keys.len() as u64 == run.blocks { Ok(keys) } else { Err(CursorError::lacks_blocks(shard)) }
}

pub(super) fn read_block(shard: &OpenShard, key: BlockKey) -> Result<StoredBlock, CursorError> {
    let bytes = shard.env.read(|txn, tables| {
        let bytes = tables.runs.get(txn, &key.encode()).map_err(|error| shard.env.wrap(error))?;
        Ok::<_, EnvError>(bytes.map(<[u8]>::to_vec))
    })?;
    Ok(StoredBlock { key, bytes: bytes.ok_or_else(|| CursorError::lacks_blocks(shard))? })
}

/// Checks a block without decoding its rows. `versions` is the version table of its run.
pub(super) fn parse<'a>(
    block: &'a StoredBlock,
    versions: Option<&VersionTable>,
) -> Result<BlockView<'a>, CursorError> {
    let is_usable = |view: &BlockView<'_>| {
        view.spans().first().is_some_and(|span| span.series == block.key.series)
            && (!view.needs_table() || versions.is_some())
    };
    BlockView::parse(&block.bytes).ok().filter(is_usable).ok_or_else(|| damaged(block))
}

pub(super) fn damaged(block: &StoredBlock) -> CursorError {
    CursorError::DamagedBlock(Box::new(block.clone()))
}
