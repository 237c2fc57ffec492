//! Collects the versions of a new run from the runs that it is made of, by a k-way merge. A run
//! stores the distinct versions of its rows once, and its blocks refer to them by position. They
//! are stored in one *version table*, or in several *version pages* if they are too many for that.
//! This module also finds the positions of versions in those pages.
//!
//! Invariants: the memory grows only by eight bytes for each page of versions. A version that
//! cannot be read is left out, which is safe: a block whose version is missing gets a table of its
//! own.

use std::{
    cmp::Reverse,
    collections::{BinaryHeap, binary_heap::PeekMut},
};

use quorate_protocol::id::Version;

use super::work::WriteJob;
use crate::{
    error::ShardError,
    format::{
        block::{
            BlockView, MAX_SHARED_VERSIONS, VersionIndex, VersionTable,
            version_page::{self, VersionPage},
        },
        run::{self, BlockKey},
        state::SortedRun,
    },
    store::handle::OpenShard,
};

/// The most versions that are taken from a run at once.
const VERSIONS_PER_READ: usize = 1_024;

/// Iterates over the versions of one run in ascending order.
struct RunVersions<'a> {
    job: WriteJob<'a>,
    shard: &'a OpenShard,
    run: u32,
    source: RunVersionSource,
    /// The next versions, with the lowest last.
    ready: Vec<Version>,
}

/// The place from which the next versions of a run are read.
enum RunVersionSource {
    /// The run's version table, and how many of its versions were taken.
    Table(VersionTable, usize),
    /// The number of the run's next version page.
    Pages(usize),
    /// A run of format 1 with too many versions stores them only in its blocks. The value is the
    /// highest version that was taken so far.
    Blocks(Option<Version>),
    Ended,
}

impl RunVersions<'_> {
    fn next(&mut self) -> Result<Option<Version>, ShardError> {
        if self.ready.is_empty() {
            self.job.check_cancelled()?;
            self.ready = self.read()?;
            self.ready.reverse();
        }
        Ok(self.ready.pop())
    }

    /// Reads the next versions in ascending order, and advances `source` past them.
    fn read(&mut self) -> Result<Vec<Version>, ShardError> {
        let versions;
        (versions, self.source) = match std::mem::replace(&mut self.source, RunVersionSource::Ended)
        {
            RunVersionSource::Table(table, taken) => {
                let versions_read: Vec<_> =
                    table.versions()[taken..].iter().take(VERSIONS_PER_READ).copied().collect();
                let taken = taken + versions_read.len();
                (versions_read, RunVersionSource::Table(table, taken))
            }
            RunVersionSource::Pages(page) => {
                let versions_read = self.shard.with_shared(self.run, None, |shared| {
                    let page = VersionPage::of(shared, page).ok();
                    (0..).map_while(|at| page.as_ref()?.get(at)).collect::<Vec<_>>()
                })?;
                (versions_read, RunVersionSource::Pages(page + 1))
            }
            RunVersionSource::Blocks(after) => {
                // Each round reads the whole run, so it takes as many versions as its share of the
                // memory allows.
                let limit =
                    MAX_SHARED_VERSIONS.max((self.job.store.config.merge_bytes() / 64) as usize);
                let versions_read = self.lowest_in_blocks(after, limit)?;
                let last = versions_read.last().copied().filter(|_| versions_read.len() == limit);
                (
                    versions_read,
                    last.map_or(RunVersionSource::Ended, |last| {
                        RunVersionSource::Blocks(Some(last))
                    }),
                )
            }
            RunVersionSource::Ended => (Vec::new(), RunVersionSource::Ended),
        };
        Ok(versions)
    }

    /// Scans all blocks of the run, and returns the lowest `limit` distinct versions above `after`.
    fn lowest_in_blocks(
        &self,
        after: Option<Version>,
        limit: usize,
    ) -> Result<Vec<Version>, ShardError> {
        let keep_lowest = |found: &mut Vec<Version>| {
            found.sort_unstable();
            found.dedup();
            found.truncate(limit);
        };

        let env = &self.shard.env;
        let mut key = BlockKey::before_blocks(self.run);
        let mut found = Vec::new();
        while let Some((next, block)) = env.read(|txn, tables| {
            run::block_after(txn, &tables.runs, key).map_err(|error| env.wrap(error))
        })? {
            self.job.check_cancelled()?;
            self.job.yield_cpu();
            key = next;
            let mut versions =
                BlockView::parse(&block).and_then(|view| view.versions(None)).unwrap_or_default();
            versions.dedup();
            found.extend(versions.into_iter().filter(|version| Some(*version) > after));
            if found.len() >= 2 * limit {
                keep_lowest(&mut found);
            }
        }

        keep_lowest(&mut found);
        Ok(found)
    }
}

/// Iterates over the distinct versions of some runs in ascending order.
pub(crate) struct AllVersions<'a> {
    runs: Vec<RunVersions<'a>>,
    /// The next version of each run, with the run's index in `runs`.
    next: BinaryHeap<Reverse<(Version, usize)>>,
}

impl<'a> AllVersions<'a> {
    /// Begins to merge the versions of `runs`. `is_format_2` gives the format of the new run. If
    /// that is format 1 and one of `runs` has no version table, the result is empty, because the
    /// versions would not fit into a table.
    pub(crate) fn of(
        job: WriteJob<'a>,
        shard: &'a OpenShard,
        runs: &[SortedRun],
        is_format_2: bool,
    ) -> Result<Self, ShardError> {
        let none = || Self { runs: Vec::new(), next: BinaryHeap::new() };
        let mut all = none();
        for run in runs {
            let source = match shard.versions(run.id)? {
                Some(table) => RunVersionSource::Table(table, 0),
                None if !is_format_2 => return Ok(none()),
                None if run.is_format_2 => RunVersionSource::Pages(0),
                None => RunVersionSource::Blocks(None),
            };
            let mut run_versions =
                RunVersions { job, shard, run: run.id, source, ready: Vec::new() };
            all.next.extend(run_versions.next()?.map(|first| Reverse((first, all.runs.len()))));
            all.runs.push(run_versions);
        }
        Ok(all)
    }

    /// Takes the lowest version. Every run that has it advances, so that it is returned only once.
    fn lowest(&mut self) -> Result<Option<Version>, ShardError> {
        let lowest = self.next.peek().map(|Reverse((version, _))| *version);
        while let Some(mut first) = self.next.peek_mut() {
            let Reverse((version, position)) = *first;
            if Some(version) > lowest {
                break;
            }
            match self.runs[position].next()? {
                Some(next) => *first = Reverse((next, position)),
                None => drop(PeekMut::pop(first)),
            }
        }
        Ok(lowest)
    }
}

impl Iterator for AllVersions<'_> {
    type Item = Result<Version, ShardError>;

    fn next(&mut self) -> Option<Self::Item> {
        self.lowest().transpose()
    }
}

/// Looks up versions in the committed version pages of a run that is being written.
pub(super) struct PagedVersionIndex<'a> {
    pub(super) shard: &'a OpenShard,
    pub(super) run: u32,
    /// The first version of each page.
    pub(super) firsts: Vec<Version>,
}

impl VersionIndex for PagedVersionIndex<'_> {
    fn is_paged(&self) -> bool {
        true
    }

    fn look_up(&self, versions: &[Version], positions: &mut Vec<i64>) -> bool {
        positions.clear();
        let found = self.shard.with_shared(self.run, None, |shared| {
            // The page that was parsed last, with its number, is kept for the next version.
            let mut last: Option<(usize, VersionPage<'_>)> = None;
            for equal_versions in versions.chunk_by(|a, b| a == b) {
                // A version can only be in the last page that begins at or before it.
                let number = self
                    .firsts
                    .partition_point(|first| *first <= equal_versions[0])
                    .checked_sub(1)?;
                let at = match &mut last {
                    Some((known, page)) if *known == number => page.find(equal_versions[0]),
                    other => other
                        .insert((number, VersionPage::of(shared, number).ok()?))
                        .1
                        .find(equal_versions[0]),
                };
                let index = number * version_page::VERSIONS + at?;
                positions.resize(positions.len() + equal_versions.len(), index as i64);
            }
            Some(())
        });
        matches!(found, Ok(Some(())))
    }
}
