//! Finds the values that deletions cover in the blocks of a shard.
//!
//! Invariants: a block is decoded only if a deletion applies to one of its series within its times. A damaged or missing
//! block is an error, because it may hold the only values that keep a series alive.

use std::ops::Bound;

use quorate_protocol::{batch::Column, deletion::Reach, id::Version, rows::Rows};

use crate::{
    build::work::Work,
    compact::cursor::CursorError,
    deletions::{ShardDeletions, Unpurged},
    error::ShardError,
    format::{
        block::{RowGroup, VersionTable, View},
        index::set::IdSet,
        run::{BlockKey, StoredBlock},
        series::{self, SeriesId},
        state::Run,
    },
    lmdb::EnvError,
    store::handle::OpenShard,
};

/// The number of series keys that one read transaction tests. This takes some milliseconds.
const KEYS: usize = 8192;

/// Applies deletions to the blocks of one shard.
pub(super) struct Sieve<'a> {
    work: Work<'a>,
    deletions: &'a ShardDeletions,
    /// The series that a deletion applies to.
    series: IdSet,
}

/// What the deletions cover in some runs.
#[derive(Default)]
pub(super) struct Covered {
    pub(super) unpurged: Unpurged,
    /// Whether every block was read, and none keeps a value.
    pub(super) is_everything: bool,
}

/// The rows of one series in a block, of which some values are covered.
pub(super) struct Cut {
    pub(super) series: SeriesId,
    pub(super) key: Vec<u8>,
    /// What remains of the series in each group of the block.
    pub(super) rest: Vec<Rows>,
    /// The number of covered values.
    covered: usize,
}

/// A decoded block, as one group or as bundles, and its cuts in the order of their series. There is at least one.
pub(super) struct Caught {
    pub(super) groups: Vec<RowGroup>,
    pub(super) cuts: Vec<Cut>,
}

impl Caught {
    /// Whether no series of the block keeps a value.
    fn is_all_of(&self, view: &View<'_>) -> bool {
        self.cuts.len() == view.spans().len()
            && self.cuts.iter().flat_map(|cut| &cut.rest).all(Rows::is_empty)
    }

    /// The share of the block's size that its covered values take. It is at least 1.
    fn share_of(&self, bytes: usize) -> u64 {
        let covered: usize = self.cuts.iter().map(|cut| cut.covered).sum();
        let all: usize = self.groups.iter().map(|group| values(&group.columns)).sum();
        (bytes as u64 * covered as u64).div_ceil(all.max(1) as u64)
    }
}

fn values(columns: &[Column]) -> usize {
    columns.iter().map(|column| column.present.count()).sum()
}

/// Adds the series of a block that keep some rows in it.
pub(super) fn note_alive(alive: &mut IdSet, view: &View<'_>, caught: Option<&Caught>) {
    let mut cuts = caught.iter().flat_map(|caught| &caught.cuts).peekable();
    for span in view.spans() {
        if cuts
            .next_if(|cut| cut.series == span.series)
            .is_none_or(|cut| cut.rest.iter().any(|rows| !rows.is_empty()))
        {
            alive.insert(span.series);
        }
    }
}

impl<'a> Sieve<'a> {
    /// Finds the series with an id below `next` that a deletion applies to.
    pub(super) fn new(
        work: Work<'a>,
        deletions: &'a ShardDeletions,
        next: SeriesId,
    ) -> Result<Self, ShardError> {
        let env = &work.shard.env;
        let mut series = IdSet::default();
        for first in (1..next).step_by(KEYS) {
            work.check_cancelled()?;
            work.yield_cpu();
            env.read(|txn, tables| {
                for entry in
                    series::after(txn, tables, first - 1).map_err(|error| env.wrap(error))?
                {
                    let (id, key) = entry.map_err(|error| env.wrap(error))?;
                    if id >= next.min(first + KEYS as u64) {
                        break;
                    }
                    if deletions.reaches(&key, Reach::ALL) {
                        series.insert(id);
                    }
                }
                Ok::<_, EnvError>(())
            })?;
        }
        Ok(Self { work, deletions, series })
    }

    /// Counts what a purge would free in these runs. A series that has no rows at all counts too, because it takes up
    /// the index.
    pub(super) fn examine(&self, runs: &[Run]) -> Result<Covered, CursorError> {
        let shard = self.work.shard;
        let mut alive = IdSet::default();
        let mut bytes = 0;
        if self.series.is_empty() {
            return Ok(Covered::default());
        }
        let mut kept_blocks: u64 = runs.iter().map(|run| run.blocks).sum();
        for run in runs {
            let versions = shard.versions(run.id)?;
            for key in self.suspects(&block_keys(shard, run)?) {
                self.work.check_cancelled()?;
                self.work.yield_cpu();
                self.work.store.merge_small_runs_first(&self.work, runs);
                let block = read_block(shard, key)?;
                let view = parse(&block, versions.as_ref())?;
                let caught = self.sift(&block, &view, versions.as_ref())?;
                note_alive(&mut alive, &view, caught.as_ref());
                if caught.as_ref().is_some_and(|caught| caught.is_all_of(&view)) {
                    kept_blocks -= 1;
                }
                bytes += caught.map_or(0, |caught| caught.share_of(block.bytes.len()));
            }
        }
        let unpurged = Unpurged { series: self.emptied(&alive).len() as u64, bytes };
        Ok(Covered { unpurged, is_everything: kept_blocks == 0 })
    }

    /// The series that a deletion applies to and that are not `alive`.
    pub(super) fn emptied(&self, alive: &IdSet) -> IdSet {
        let mut emptied = self.series.clone();
        emptied.subtract(alive);
        emptied
    }

    /// The blocks of a run that may have one of the series. A block ends before the first series of the next one, unless
    /// both belong to the same series.
    fn suspects(&self, keys: &[BlockKey]) -> Vec<BlockKey> {
        let mut series = self.series.iter().peekable();
        let ends = keys.iter().skip(1).map(|next| next.series).chain([SeriesId::MAX]);
        let suspect = |(key, end): (&BlockKey, SeriesId)| {
            while series.next_if(|id| *id < key.series).is_some() {}
            series.peek().is_some_and(|id| *id == key.series || *id < end).then_some(*key)
        };
        keys.iter().zip(ends).filter_map(suspect).collect()
    }

    /// Applies the deletions to a block. Returns `None` if it has no covered value.
    pub(super) fn sift(
        &self,
        block: &StoredBlock,
        view: &View<'_>,
        versions: Option<&VersionTable>,
    ) -> Result<Option<Caught>, CursorError> {
        let (first, last) = view.time_range();
        let mut reached = self.keys(view)?;
        let reach = Reach::of(&(first..=last), Version(0));
        reached.retain(|(_, key)| self.deletions.reaches(key, reach));
        if reached.is_empty() {
            return Ok(None);
        }
        let groups = self.work.shard.decode(block.key, &block.bytes, versions)?;
        let groups = groups.ok_or_else(|| damaged(block))?;
        let cuts = reached.into_iter().filter_map(|(series, key)| {
            let own = groups.iter().filter_map(|group| Some(group.rows_of(group.span_of(series)?)));
            let mut rest: Vec<_> = own.collect();
            let mut covered = 0;
            for rows in &mut rest {
                let before = values(&rows.columns);
                self.deletions.apply(&key, rows);
                covered += before - values(&rows.columns);
            }
            (covered > 0).then_some(Cut { series, key, rest, covered })
        });
        let cuts: Vec<Cut> = cuts.collect();
        Ok((!cuts.is_empty()).then_some(Caught { groups, cuts }))
    }

    /// The keys of a block's series that a deletion applies to.
    fn keys(&self, view: &View<'_>) -> Result<Vec<(SeriesId, Vec<u8>)>, EnvError> {
        let ids = view.spans().iter().map(|span| span.series);
        let env = &self.work.shard.env;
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
pub(super) fn block_keys(shard: &OpenShard, run: &Run) -> Result<Vec<BlockKey>, CursorError> {
    let start = BlockKey::before_blocks(run.id).encode();
    let keys = shard.env.read(|txn, [runs, ..]| {
        let wrap = |error| shard.env.wrap(error);
        let mut keys = Vec::new();
        for entry in
            runs.range(txn, &(Bound::Excluded(&start[..]), Bound::Unbounded)).map_err(wrap)?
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
    let bytes = shard.env.read(|txn, [runs, ..]| {
        let bytes = runs.get(txn, &key.encode()).map_err(|error| shard.env.wrap(error))?;
        Ok::<_, EnvError>(bytes.map(<[u8]>::to_vec))
    })?;
    Ok(StoredBlock { key, bytes: bytes.ok_or_else(|| CursorError::lacks_blocks(shard))? })
}

/// Checks a block without decoding its rows. `versions` is the version table of its run.
pub(super) fn parse<'a>(
    block: &'a StoredBlock,
    versions: Option<&VersionTable>,
) -> Result<View<'a>, CursorError> {
    let is_usable = |view: &View<'_>| {
        view.spans().first().is_some_and(|span| span.series == block.key.series)
            && (!view.needs_table() || versions.is_some())
    };
    View::parse(&block.bytes).ok().filter(is_usable).ok_or_else(|| damaged(block))
}

pub(super) fn damaged(block: &StoredBlock) -> CursorError {
    CursorError::DamagedBlock(Box::new(block.clone()))
}
