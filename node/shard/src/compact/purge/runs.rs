//! Copies the runs of a shard for a purge, without the values that deletions cover. The copy goes
//! into a new file, the *draft*, which later replaces the shard's file.
//!
//! Invariants: each run becomes one run with the same version table, or none if nothing remains of
//! it. A dense run stays dense. A block without deleted values is copied as it is, unless it is
//! larger than a new block may be. The stored digests of a dense run are updated for exactly the
//! values that are removed. The copy takes at most three quarters of the space that was free when
//! it began, so that writes still find free space.

use std::{collections::BTreeSet, io};

use super::find_deleted::{
    AffectedBlock, DeletionFilter, block_keys, damaged, note_alive, parse, read_block,
};
use crate::{
    build::{
        assemble::{EncodedGroup, RowGroupAssembler, RowGroupLimits, RowGroupSink},
        source::{RowSource, RowSourceTable},
        work::WriteJob,
        writer::{self, SortedRunWriter},
    },
    compact::cursor::CursorError,
    error::ShardError,
    fault::Step,
    format::{
        block::{RowGroup, SharedRunParts, version_page},
        directory::io_error,
        index::set::IdSet,
        series::SeriesId,
        state::{self, SortedRun, StateRecord},
    },
    read::digest::stored::{self, DigestBuckets},
    store::handle::OpenShard,
};

/// Copies the runs of one shard into a new file, without their deleted values. It can be called
/// again for the runs that folds have added meanwhile.
pub(super) struct RunCopier<'a> {
    source: &'a OpenShard,
    deletion_filter: &'a DeletionFilter<'a>,
    /// The ids of the source's runs that were copied.
    copied: BTreeSet<u32>,
    /// The runs that were written to the new file.
    runs: Vec<SortedRun>,
    /// The series that have rows in the new file.
    alive: IdSet,
    /// The encoded digests of the dense run, without the deleted values. They are stored in the new
    /// file.
    digests: Option<Vec<u8>>,
    /// The disk space that the copied blocks may still take, in bytes.
    free_bytes: u64,
}

impl<'a> RunCopier<'a> {
    pub(super) fn new(source: &'a OpenShard, deletion_filter: &'a DeletionFilter<'a>) -> Self {
        let free = rustix::fs::statvfs(&source.path)
            .map_or(u64::MAX, |disk| disk.f_bavail.saturating_mul(disk.f_frsize));
        Self {
            source,
            deletion_filter,
            copied: BTreeSet::new(),
            runs: Vec::new(),
            alive: IdSet::default(),
            digests: None,
            free_bytes: free / 4 * 3,
        }
    }

    /// Copies the runs in `state` that were not copied yet, and returns whether there were any. The
    /// runs that earlier calls copied must not have been merged since.
    pub(super) fn catch_up(
        &mut self,
        job: WriteJob<'_>,
        state: &StateRecord,
    ) -> Result<bool, CursorError> {
        let before = self.copied.len();
        for run in &state.runs {
            if self.copied.insert(run.id) {
                self.copy(job, run)?;
            }
        }
        Ok(self.copied.len() > before)
    }

    fn copy(&mut self, job: WriteJob<'_>, run: &SortedRun) -> Result<(), CursorError> {
        let versions = self.source.versions(run.id)?;
        let mut writer = SortedRunWriter::for_rest(job, self.source, run)?.without_lists();
        let mut lists = BTreeSet::new();

        // Blocks refer to their versions by position in the run's version pages. The writer stops
        // copying those pages at a damaged one. If pages are missing, the positions are invalid in
        // the new run, so the blocks must be encoded again.
        let has_next = |shared: SharedRunParts<'_>| {
            shared.entries.get(version_page::slot(writer.pages())).is_some()
        };
        let lacks_pages = self.source.with_shared(run.id, None, has_next)?;
        let mut buckets = DigestBuckets::read(self.source, run)?;

        for key in block_keys(self.source, run)? {
            let block = read_block(self.source, key)?;
            let view = parse(&block, versions.as_ref())?;
            let written = writer.bytes();

            let affected_block =
                self.deletion_filter.apply_to_block(&block, &view, versions.as_ref())?;
            note_alive(&mut self.alive, &view, affected_block.as_ref());
            if let Some(affected_block) = affected_block {
                buckets = buckets.and_then(|buckets| subtract_deleted(buckets, &affected_block));
                add_rest(job, &mut writer, affected_block)?;
            } else if view.is_oversized() {
                let groups = self.source.decode(key, &block.bytes, versions.as_ref())?;
                split_blocks_again(
                    job,
                    &mut writer,
                    key.series,
                    groups.ok_or_else(|| damaged(&block))?,
                )?;
            } else if lacks_pages {
                let groups = self.source.decode(key, &block.bytes, None)?;
                writer.put_bundles(groups.ok_or_else(|| damaged(&block))?)?;
            } else {
                // Blocks of a run can share lists of times or versions. Only the lists that a
                // copied block uses are copied, because the others may hold the times of deleted
                // rows.
                for slot in view.lists().filter(|slot| lists.insert(*slot)) {
                    let copy =
                        |shared: SharedRunParts<'_>| shared.entries.get(slot).map(<[u8]>::to_vec);
                    let list = self.source.with_shared(run.id, None, copy)?;
                    writer.add_shared(slot, list.ok_or_else(|| damaged(&block))?)?;
                }

                let series = key.series;
                let times = view.time_range();
                let rows = view.rows();
                writer.push(key.start, EncodedGroup { series, times, rows, bytes: block.bytes })?;
            }

            self.charge_disk_space(writer.bytes() - written)?;
        }

        let finished = writer.finish()?;
        job.commit(Step::Commit, |txn, tables| writer::store(txn, tables, &finished.blocks))?;
        job.at(Step::Committed)?;

        if let (Some(buckets), Some(new)) = (buckets, &finished.run) {
            self.digests = Some(buckets.encode(new));
        }
        self.runs.extend(finished.run);
        Ok(())
    }

    fn charge_disk_space(&mut self, bytes: u64) -> Result<(), ShardError> {
        let is_full = || {
            io_error("find disk space for a purged copy of", &self.source.path)(
                io::ErrorKind::StorageFull.into(),
            )
        };
        self.free_bytes = self.free_bytes.checked_sub(bytes).ok_or_else(is_full)?;
        Ok(())
    }

    /// The series that a deletion applies to and that have no rows left.
    pub(super) fn emptied_series(&self) -> IdSet {
        self.deletion_filter.emptied(&self.alive)
    }

    /// Makes the copied runs live in the new file. `state` is the state of the old file, and all
    /// its runs must have been copied.
    pub(super) fn finish(self, job: WriteJob<'_>, state: StateRecord) -> Result<(), ShardError> {
        let record = StateRecord { runs: self.runs, ..state }.encode();
        job.commit(Step::Commit, |txn, tables| {
            if let Some(digests) = &self.digests {
                tables.state.put(txn, stored::KEY, digests)?;
            }
            tables.state.put(txn, state::KEY, &record)
        })?;
        job.at(Step::Committed)
    }
}

/// Writes the rows of a block that remain after its deleted values are removed.
fn add_rest(
    job: WriteJob<'_>,
    writer: &mut SortedRunWriter<'_>,
    AffectedBlock { groups, affected_series }: AffectedBlock,
) -> Result<(), ShardError> {
    let limits = RowGroupLimits::dense(&job.store.config);
    let mut assembler = RowGroupAssembler::new(writer.encoder(), limits);
    let mut sources = RowSourceTable::default();
    // The first row group is enough to list the block's series. A block has several groups only if
    // it holds one sparse series, split by field. That series has deleted values, so its remaining
    // rows come from `affected_series`, and the other groups are not needed.
    let mut block = groups.into_iter().next().unwrap_or_default();

    let spans = std::mem::take(&mut block.spans);
    let whole = sources.add(RowSource::of_block(block));
    let mut affected_series = affected_series.into_iter().peekable();

    for span in spans {
        assembler.begin(&mut sources, span.series)?;
        match affected_series.next_if(|affected| affected.series == span.series) {
            Some(affected) => assembler.add_merged(&mut sources, affected.rest)?,
            None => assembler.add(&mut sources, whole, span.rows)?,
        }
    }
    writer.append(assembler.finish(&mut sources)?)?;

    // The writer checks for cancellation and yields after each transaction. Deleted rows cause no
    // transaction, so the same is done here for each block.
    job.check_cancelled()?;
    job.yield_cpu();
    job.store.merge_small_runs_first(&job);
    Ok(())
}

/// Splits a block that is larger than a new block may be, and writes it as several blocks.
/// `bundles` holds the decoded rows of its one series.
fn split_blocks_again(
    job: WriteJob<'_>,
    writer: &mut SortedRunWriter<'_>,
    series: SeriesId,
    bundles: Vec<RowGroup>,
) -> Result<(), ShardError> {
    let mut assembler =
        RowGroupAssembler::new(writer.encoder(), RowGroupLimits::dense(&job.store.config));
    let mut sources = RowSourceTable::default();
    assembler.begin(&mut sources, series)?;
    assembler.add_merged(&mut sources, bundles.into_iter().map(RowGroup::into_rows).collect())?;
    writer.append(assembler.finish(&mut sources)?)
}

/// Updates the stored digests of a run for the values that are deleted from one block.
fn subtract_deleted(
    mut buckets: DigestBuckets,
    AffectedBlock { groups, affected_series }: &AffectedBlock,
) -> Option<DigestBuckets> {
    for affected in affected_series {
        for (group, rest) in groups.iter().zip(&affected.rest) {
            buckets.replace(
                &affected.key,
                &group.rows_of(group.span_of(affected.series)?),
                rest,
            )?;
        }
    }
    Some(buckets)
}
