//! Writes a new run to a shard's file, as in a fold or a merge. It encodes *row groups* (sorted
//! rows of consecutive series) as blocks, and commits the blocks in several transactions. The run
//! becomes *live* (visible to reads) only with the last transaction.
//!
//! Invariants:
//!
//! - The table of the run's versions is written first. The blocks follow in the order of their
//!   keys.
//! - A transaction stays below the configured size, unless it has a single block.
//! - The unfinished run is protected from garbage collection until [`FinishedRun`] is dropped.
//! - The last blocks are not committed here, but in the transaction that makes the run live.
//! - Before a block is stored, it must pass the checks that a reader applies. So a run with an
//!   invalid block never becomes live.

use std::sync::{Arc, atomic::Ordering};

use heed::RwTxn;
use quorate_protocol::id::Version;

use super::{
    append::append,
    assemble::{EncodedGroup, RowGroupSink, SOLO_ROWS},
    source::string_bytes,
    threads,
    versions::{AllVersions, PagedVersionIndex},
    work::WriteJob,
};
use crate::{
    error::ShardError,
    fault::Step,
    format::{
        block::{
            self, BlockScratch, BlockView, EncodeOptions, EncodingDensity, InvalidBlock,
            MAX_SHARED_VERSIONS, RowGroup, SharedLists, VersionIndex, VersionTable, version_page,
        },
        checksum::TableId,
        run::{self, BlockKey, KEY_LEN},
        series::SeriesId,
        state::SortedRun,
        tables::ShardTables,
    },
    store::handle::{OpenShard, RunGuard},
};

/// The number of cells (field values) to encode that justifies starting another thread. As 8-byte
/// numbers, they take 2 MiB.
const CELLS_PER_THREAD: usize = 1 << 18;
/// The maximum number of row groups that wait to be encoded, for each encoding thread.
const GROUPS_PER_THREAD: usize = 8;
/// A block can store its own table of versions instead of using its run's. That costs little space
/// if the block has at least this many cells for each change of version between consecutive rows.
const CELLS_PER_VERSION: usize = 32;

/// The key and the bytes of a block that is not committed yet.
pub(crate) type NewBlock = ([u8; KEY_LEN], Vec<u8>);

/// Writes one run.
pub(crate) struct SortedRunWriter<'a> {
    job: WriteJob<'a>,
    building: RunGuard<'a>,
    run: SortedRun,
    encoder: RowGroupEncoder<'a>,
    /// The row groups that wait to be encoded until there are enough to keep all threads busy. The
    /// next field is their size, in units of 8 bytes.
    unencoded_groups: Vec<RowGroup>,
    waiting_cells: usize,
    /// The entries for the next transaction.
    pending: Vec<NewBlock>,
    pending_bytes: usize,
    /// The number of pages into which the run's table of versions was split, or 0.
    pages: usize,
    /// The series and time at which the previous block ends. All rows of the next block must come
    /// after it.
    previous_block_end: (SeriesId, i64),
}

/// Encodes row groups for a [`SortedRunWriter`], on any thread.
pub(crate) struct RowGroupEncoder<'a> {
    job: WriteJob<'a>,
    density: EncodingDensity,
    is_format_2: bool,
    /// Finds the position of a version among those that the run stores for all its blocks.
    versions: Option<Arc<dyn VersionIndex + Send + Sync + 'a>>,
    /// The lists of times or versions that several blocks share. Format 1 has none.
    lists: Option<Arc<SharedLists>>,
    scratch: BlockScratch,
    /// The blocks that wait for [`SortedRunWriter::append`], each with the time of its first row.
    blocks: Vec<(i64, EncodedGroup)>,
}

impl RowGroupEncoder<'_> {
    /// Creates another encoder for the same run, to be used on another thread.
    pub(crate) fn fork(&self) -> Self {
        let versions = self.versions.clone();
        let lists = self.lists.clone();
        Self { versions, lists, scratch: BlockScratch::default(), blocks: Vec::new(), ..*self }
    }

    /// Encodes `groups` as one block, and returns it with the time of its first row. Returns `None`
    /// if there are no rows.
    fn encode(&mut self, groups: &[RowGroup]) -> Option<(i64, EncodedGroup)> {
        let (series, start) = run::start_of(groups)?;
        let shares = !matches!(groups, [group] if self.stands_alone(group));
        let options = EncodeOptions {
            density: self.density,
            is_format_2: self.is_format_2,
            versions: self
                .versions
                .as_deref()
                .filter(|_| shares)
                .map(|versions| versions as &dyn VersionIndex),
            lists: self.lists.as_deref().filter(|_| shares),
        };
        let mut bytes = Vec::new();
        block::encode(groups, options, &mut bytes, &mut self.scratch);
        let rows = groups.iter().map(|group| group.times.len()).sum();
        Some((start, EncodedGroup { series, times: block::range(groups), rows, bytes }))
    }

    /// Whether the block for `group` should be self-contained, without references to the versions
    /// and times that its run stores for several blocks. Merges can copy a self-contained block
    /// without decoding it.
    fn stands_alone(&self, group: &RowGroup) -> bool {
        let cells = group.times.len() * group.columns.len();
        let changes = || group.versions.chunk_by(|a, b| a == b).count();
        group.spans.len() == 1
            && group.times.len() >= SOLO_ROWS
            && match self.density {
                EncodingDensity::Cheap => true,
                EncodingDensity::Balanced => changes() * CELLS_PER_VERSION <= cells,
                EncodingDensity::Dense => false,
            }
    }
}

impl RowGroupSink for RowGroupEncoder<'_> {
    fn put(&mut self, group: RowGroup) -> Result<(), ShardError> {
        self.put_bundles(vec![group])
    }

    fn takes_bundles(&self) -> bool {
        self.is_format_2
    }

    fn put_bundles(&mut self, bundles: Vec<RowGroup>) -> Result<(), ShardError> {
        self.job.check_cancelled()?;
        self.job.yield_cpu();
        let block = self.encode(&bundles);
        self.blocks.extend(block);
        Ok(())
    }

    fn put_encoded(&mut self, block: EncodedGroup) -> Result<(), ShardError> {
        self.blocks.push((block.times.0, block));
        Ok(())
    }
}

/// The blocks of a run that are not committed yet, and the run's description.
pub(crate) struct FinishedRun<'a> {
    pub(crate) blocks: Vec<NewBlock>,
    /// The description of the run for the shard's list of runs, or `None` if the run has no blocks.
    pub(crate) run: Option<SortedRun>,
    _building: RunGuard<'a>,
}

impl<'a> SortedRunWriter<'a> {
    /// Starts a run for new rows with these versions, in any order.
    pub(crate) fn for_rows(
        job: WriteJob<'a>,
        mut versions: Vec<Version>,
    ) -> Result<Self, ShardError> {
        versions.sort_unstable();
        versions.dedup();
        Self::new(job, job.density(), job.raise_format()?, versions.into_iter().map(Ok))
    }

    /// Starts a new run that will hold the rows of the existing `runs` of a shard.
    pub(crate) fn for_runs(
        job: WriteJob<'a>,
        density: EncodingDensity,
        shard: &OpenShard,
        runs: &[SortedRun],
    ) -> Result<Self, ShardError> {
        let is_format_2 = job.raise_format()?;
        Self::new(job, density, is_format_2, AllVersions::of(job, shard, runs, is_format_2)?)
    }

    /// Starts a new run that will replace `run`, and hold some or all of its rows. It has the same
    /// format and the same table of versions, so each version keeps its index in that table.
    pub(crate) fn for_rest(
        job: WriteJob<'a>,
        shard: &OpenShard,
        run: &SortedRun,
    ) -> Result<Self, ShardError> {
        let density = if run.dense { EncodingDensity::Dense } else { job.density() };
        let versions = AllVersions::of(job, shard, &[*run], run.is_format_2)?;
        Self::new(job, density, run.is_format_2, versions)
    }

    fn new(
        job: WriteJob<'a>,
        density: EncodingDensity,
        is_format_2: bool,
        versions: impl Iterator<Item = Result<Version, ShardError>>,
    ) -> Result<Self, ShardError> {
        let building = job.shard.begin_run();
        let run = SortedRun {
            id: building.run(),
            damaged: false,
            dense: density == EncodingDensity::Dense,
            is_format_2,
            blocks: 0,
            rows: 0,
            bytes: 0,
            min_time: i64::MAX,
            max_time: i64::MIN,
        };
        let lists = is_format_2.then(Arc::default);
        let encoder = RowGroupEncoder {
            job,
            density,
            is_format_2,
            versions: None,
            lists,
            scratch: BlockScratch::default(),
            blocks: Vec::new(),
        };

        let mut writer = Self {
            job,
            building,
            run,
            encoder,
            unencoded_groups: Vec::new(),
            waiting_cells: 0,
            pending: Vec::new(),
            pending_bytes: 0,
            pages: 0,
            previous_block_end: (0, i64::MAX),
        };

        writer.write_versions(versions)?;
        Ok(writer)
    }

    /// Writes the run's versions, which must ascend, as one table. If they are too many for that,
    /// they are split into several entries, called pages. Format 1 has no pages, so in that case it
    /// stores no versions for the run as a whole.
    fn write_versions(
        &mut self,
        mut versions: impl Iterator<Item = Result<Version, ShardError>>,
    ) -> Result<(), ShardError> {
        let first: Vec<_> =
            versions.by_ref().take(MAX_SHARED_VERSIONS + 1).collect::<Result<_, _>>()?;

        if (1..=MAX_SHARED_VERSIONS).contains(&first.len()) {
            let table = VersionTable::new(first);
            let mut value = Vec::new();
            table.encode(self.encoder.density, &mut value);
            self.encoder.versions = Some(Arc::new(table));
            return self.add(BlockKey::versions(self.run.id), value);
        }

        if first.is_empty() || !self.run.is_format_2 {
            return Ok(());
        }

        let mut versions = first.into_iter().map(Ok).chain(versions);
        let mut firsts = Vec::new();
        loop {
            let page: Vec<_> =
                versions.by_ref().take(version_page::VERSIONS).collect::<Result<_, _>>()?;
            let Some(first) = page.first() else { break };
            self.add_shared(
                version_page::slot(firsts.len()),
                version_page::encode(firsts.len(), &page),
            )?;
            firsts.push(*first);
        }

        self.pages = firsts.len();

        // Commit the pages of versions now, because the encoders read them from the file.
        self.commit()?;
        let index = PagedVersionIndex { shard: self.job.shard, run: self.run.id, firsts };
        self.encoder.versions = Some(Arc::new(index));
        Ok(())
    }

    /// The number of entries (pages) into which the run's table of versions was split. 0 if it was
    /// not split.
    pub(crate) const fn pages(&self) -> usize {
        self.pages
    }

    /// Stops this writer from creating the lists of times or versions that several blocks share. It
    /// is for a caller that copies those lists from another run with [`Self::add_shared`].
    pub(crate) fn without_lists(mut self) -> Self {
        self.encoder.lists = None;
        self
    }

    /// Adds data to the run that several of its blocks refer to, such as a list of times or a part
    /// of the table of versions. `slot` identifies that data within the run.
    pub(crate) fn add_shared(&mut self, slot: i64, value: Vec<u8>) -> Result<(), ShardError> {
        self.add(BlockKey::shared(self.run.id, slot), value)
    }

    /// Queues an entry. The waiting entries are committed first if it would overfill their
    /// transaction.
    fn add(&mut self, key: BlockKey, value: Vec<u8>) -> Result<(), ShardError> {
        if self.pending_bytes + value.len() > self.job.shard.config.txn_bytes {
            self.commit()?;
        }
        self.pending_bytes += value.len();
        self.pending.push((key.encode(), value));
        Ok(())
    }

    /// Creates an encoder for this run. Pass it to [`Self::append`] to add the blocks that it has
    /// encoded.
    pub(crate) fn encoder(&self) -> RowGroupEncoder<'a> {
        self.encoder.fork()
    }

    /// The total size in bytes of the blocks that were added so far.
    pub(crate) const fn bytes(&self) -> u64 {
        self.run.bytes
    }

    /// Adds the blocks of an encoder.
    pub(crate) fn append(&mut self, encoder: RowGroupEncoder<'_>) -> Result<(), ShardError> {
        self.encode_waiting()?;
        encoder.blocks.into_iter().try_for_each(|(start, block)| self.push(start, block))
    }

    /// Encodes and adds the row groups that wait.
    fn encode_waiting(&mut self) -> Result<(), ShardError> {
        if self.unencoded_groups.is_empty() {
            return Ok(());
        }
        let groups = std::mem::take(&mut self.unencoded_groups);
        let encoder = self.encoder();
        let useful = std::mem::take(&mut self.waiting_cells).div_ceil(CELLS_PER_THREAD);
        let threads = self.job.threads().min(useful.max(groups.len() / GROUPS_PER_THREAD));
        let encode = |group: RowGroup| encoder.fork().encode(&[group]);
        threads::in_order(threads, groups.into_iter(), encode, |block| {
            block.map_or(Ok(()), |(start, block)| self.push(start, block))
        })
    }

    /// Adds a block whose first row has the time `start`.
    pub(crate) fn push(&mut self, start: i64, block: EncodedGroup) -> Result<(), ShardError> {
        self.check(start, &block).map_err(|why| ShardError::UnreadableBlock(why.to_string()))?;
        let EncodedGroup { series, times, rows, bytes: block } = block;
        self.job.check_cancelled()?;
        self.job.yield_cpu();
        self.run.blocks += 1;
        self.run.rows += rows as u64;
        self.run.bytes += block.len() as u64;
        self.run.min_time = self.run.min_time.min(times.0);
        self.run.max_time = self.run.max_time.max(times.1);
        // Store the new lists of times or versions that blocks share. A block's lists are created
        // while it is encoded, so this includes every list that the block refers to.
        for (slot, list) in
            self.encoder.lists.as_deref().map(SharedLists::take_new).unwrap_or_default()
        {
            self.add_shared(slot, list)?;
        }
        self.add(BlockKey { run: self.run.id, series, start }, block)
    }

    /// Checks a block as a reader does before it decodes any values, and compares it with its key
    /// and with the block before.
    fn check(&mut self, start: i64, block: &EncodedGroup) -> Result<(), InvalidBlock> {
        let max_block_cells = self.job.store.max_block_cells.load(Ordering::Relaxed);
        let view = BlockView::parse(&block.bytes)?.within(max_block_cells)?;
        let spans = view.spans();
        let times = view.time_range();
        let first = spans.first().map(|span| span.series);
        if (first, times, view.rows()) != (Some(block.series), block.times, block.rows) {
            return Err(InvalidBlock::Invalid("its header does not match its rows"));
        }
        // If a block has several series, none of them may have another block in the run. So such a
        // block counts as covering all times of its series.
        let (from, to) = match spans {
            [_, .., last] => ((block.series, i64::MIN), (last.series, i64::MAX)),
            _ => ((block.series, start), (block.series, times.1)),
        };
        if from <= std::mem::replace(&mut self.previous_block_end, to) {
            return Err(InvalidBlock::Invalid("it overlaps the block before"));
        }
        Ok(())
    }

    fn commit(&mut self) -> Result<(), ShardError> {
        if self.pending.is_empty() {
            return Ok(());
        }
        let blocks = std::mem::take(&mut self.pending);
        self.pending_bytes = 0;
        self.job.commit(Step::Commit, |txn, tables| store(txn, tables, &blocks))?;
        self.job.at(Step::Committed)
    }

    /// Ends the run, and returns its last blocks, which fit into one transaction.
    pub(crate) fn finish(mut self) -> Result<FinishedRun<'a>, ShardError> {
        self.encode_waiting()?;
        let live = self.run.blocks > 0;
        Ok(FinishedRun {
            blocks: if live { self.pending } else { Vec::new() },
            run: live.then_some(self.run),
            _building: self.building,
        })
    }
}

impl RowGroupSink for SortedRunWriter<'_> {
    fn put(&mut self, group: RowGroup) -> Result<(), ShardError> {
        let threads = self.job.threads();
        if threads == 1 {
            return self.put_bundles(vec![group]);
        }
        let strings: usize =
            group.columns.iter().map(|column| string_bytes(column, 0..group.times.len())).sum();
        self.waiting_cells += group.times.len() * group.columns.len() + strings / 8;
        self.unencoded_groups.push(group);
        if self.waiting_cells >= threads * CELLS_PER_THREAD
            || self.unencoded_groups.len() >= threads * GROUPS_PER_THREAD
        {
            self.encode_waiting()?;
        }
        Ok(())
    }

    fn takes_bundles(&self) -> bool {
        self.run.is_format_2
    }

    fn put_bundles(&mut self, bundles: Vec<RowGroup>) -> Result<(), ShardError> {
        self.encode_waiting()?;
        let block = self.encoder.encode(&bundles);
        block.map_or(Ok(()), |(start, block)| self.push(start, block))
    }

    fn put_encoded(&mut self, block: EncodedGroup) -> Result<(), ShardError> {
        self.encode_waiting()?;
        self.push(block.times.0, block)
    }
}

/// Appends `blocks` to the shard's table of runs, within the transaction `txn`.
pub(crate) fn store(
    txn: &mut RwTxn<'_>,
    tables: &ShardTables,
    blocks: &[NewBlock],
) -> heed::Result<()> {
    let blocks = blocks.iter().map(|(key, block)| (&key[..], &block[..]));
    append(txn, tables, TableId::Runs, blocks)
}
