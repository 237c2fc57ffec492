//! Encodes row groups as blocks, and commits them as a new run.
//!
//! Invariants: blocks come in the order of their keys, after the versions of the run. A transaction stays below the
//! configured size unless it has a single block. The unfinished run is protected from garbage collection until
//! [`FinishedRun`] is dropped. The last blocks are not committed here, but in the transaction that makes the run live.
//! Every block passes the checks of a reader before it is stored, so a run with one that fails never becomes live.

use std::sync::{Arc, atomic::Ordering};

use heed::RwTxn;
use quorate_protocol::id::Version;

use super::{
    append::append,
    assemble::{EncodedGroup, SOLO_ROWS, Sink},
    source::string_bytes,
    threads,
    versions::{AllVersions, PagedPlaces},
    work::Work,
};
use crate::{
    error::ShardError,
    fault::Step,
    format::{
        block::{
            self, BlockError, Density, Lists, MAX_SHARED_VERSIONS, Options, Places, RowGroup,
            Scratch, VersionTable, View, version_page,
        },
        checksum::TableId,
        run::{self, BlockKey, KEY_LEN},
        series::SeriesId,
        state::Run,
    },
    store::handle::{OpenShard, RunGuard, Tables},
};

/// A thread is worth starting for this many cells, which take 2 MiB as numbers.
const THREAD_CELLS: usize = 1 << 18;
/// The most row groups that wait for each thread.
const THREAD_GROUPS: usize = 8;
/// A version table of its own is cheap for a block that has this many cells for each change of the version.
const CELLS_PER_VERSION: usize = 32;

/// The key and the bytes of a block that is not committed yet.
pub(crate) type NewBlock = ([u8; KEY_LEN], Vec<u8>);

/// Writes one run.
pub(crate) struct Writer<'a> {
    work: Work<'a>,
    building: RunGuard<'a>,
    run: Run,
    encoder: Encoder<'a>,
    /// The row groups that wait until there are enough for all threads, and their size in cells of 8 bytes.
    waiting: Vec<RowGroup>,
    waiting_cells: usize,
    pending: Vec<NewBlock>,
    pending_bytes: usize,
    pages: usize,
    /// All rows of the next block come after this series and time.
    after: (SeriesId, i64),
}

/// Encodes row groups for a [`Writer`], on any thread.
pub(crate) struct Encoder<'a> {
    work: Work<'a>,
    density: Density,
    is_format_2: bool,
    versions: Option<Arc<dyn Places + Send + Sync + 'a>>,
    lists: Option<Arc<Lists>>,
    scratch: Scratch,
    /// The blocks that wait for [`Writer::append`], each with the time of its first row.
    blocks: Vec<(i64, EncodedGroup)>,
}

impl Encoder<'_> {
    /// Another encoder for the same run.
    pub(crate) fn fork(&self) -> Self {
        let versions = self.versions.clone();
        let lists = self.lists.clone();
        Self { versions, lists, scratch: Scratch::default(), blocks: Vec::new(), ..*self }
    }

    /// Returns the block with the time of its first row, unless the groups are empty.
    fn encode(&mut self, groups: &[RowGroup]) -> Option<(i64, EncodedGroup)> {
        let (series, start) = run::start_of(groups)?;
        let shares = !matches!(groups, [group] if self.stands_alone(group));
        let options = Options {
            density: self.density,
            is_format_2: self.is_format_2,
            versions: self
                .versions
                .as_deref()
                .filter(|_| shares)
                .map(|versions| versions as &dyn Places),
            lists: self.lists.as_deref().filter(|_| shares),
        };
        let mut bytes = Vec::new();
        block::encode(groups, options, &mut bytes, &mut self.scratch);
        let rows = groups.iter().map(|group| group.times.len()).sum();
        Some((start, EncodedGroup { series, times: block::range(groups), rows, bytes }))
    }

    /// Whether a block shares nothing with its run, so that merges can copy it without decoding.
    fn stands_alone(&self, group: &RowGroup) -> bool {
        let cells = group.times.len() * group.columns.len();
        let changes = || group.versions.chunk_by(|a, b| a == b).count();
        group.spans.len() == 1
            && group.times.len() >= SOLO_ROWS
            && match self.density {
                Density::Cheap => true,
                Density::Balanced => changes() * CELLS_PER_VERSION <= cells,
                Density::Dense => false,
            }
    }
}

impl Sink for Encoder<'_> {
    fn put(&mut self, group: RowGroup) -> Result<(), ShardError> {
        self.put_bundles(vec![group])
    }

    fn takes_bundles(&self) -> bool {
        self.is_format_2
    }

    fn put_bundles(&mut self, bundles: Vec<RowGroup>) -> Result<(), ShardError> {
        self.work.check_cancelled()?;
        self.work.yield_cpu();
        let block = self.encode(&bundles);
        self.blocks.extend(block);
        Ok(())
    }

    fn put_encoded(&mut self, block: EncodedGroup) -> Result<(), ShardError> {
        self.blocks.push((block.times.0, block));
        Ok(())
    }
}

/// The part of a run that is not committed yet.
pub(crate) struct FinishedRun<'a> {
    pub(crate) blocks: Vec<NewBlock>,
    /// The run's entry in the state record, or `None` if it has no blocks.
    pub(crate) run: Option<Run>,
    _building: RunGuard<'a>,
}

impl<'a> Writer<'a> {
    /// Starts a run for new rows with these versions, in any order.
    pub(crate) fn for_rows(work: Work<'a>, mut versions: Vec<Version>) -> Result<Self, ShardError> {
        versions.sort_unstable();
        versions.dedup();
        Self::new(work, work.density(), work.raise_format()?, versions.into_iter().map(Ok))
    }

    /// Starts a run for the rows of some runs of a shard.
    pub(crate) fn for_runs(
        work: Work<'a>,
        density: Density,
        shard: &OpenShard,
        runs: &[Run],
    ) -> Result<Self, ShardError> {
        let is_format_2 = work.raise_format()?;
        Self::new(work, density, is_format_2, AllVersions::of(work, shard, runs, is_format_2)?)
    }

    /// Starts a run for what remains of a run, in its format and with the same places of its versions.
    pub(crate) fn for_rest(
        work: Work<'a>,
        shard: &OpenShard,
        run: &Run,
    ) -> Result<Self, ShardError> {
        let density = if run.dense { Density::Dense } else { work.density() };
        let versions = AllVersions::of(work, shard, &[*run], run.is_format_2)?;
        Self::new(work, density, run.is_format_2, versions)
    }

    fn new(
        work: Work<'a>,
        density: Density,
        is_format_2: bool,
        versions: impl Iterator<Item = Result<Version, ShardError>>,
    ) -> Result<Self, ShardError> {
        let building = work.shard.begin_run();
        let run = Run {
            id: building.run(),
            damaged: false,
            dense: density == Density::Dense,
            is_format_2,
            blocks: 0,
            rows: 0,
            bytes: 0,
            min_time: i64::MAX,
            max_time: i64::MIN,
        };
        let lists = is_format_2.then(Arc::default);
        let scratch = Scratch::default();
        let blocks = Vec::new();
        let encoder =
            Encoder { work, density, is_format_2, versions: None, lists, scratch, blocks };
        let mut writer = Self {
            work,
            building,
            run,
            encoder,
            waiting: Vec::new(),
            waiting_cells: 0,
            pending: Vec::new(),
            pending_bytes: 0,
            pages: 0,
            after: (0, i64::MAX),
        };
        writer.write_versions(versions)?;
        Ok(writer)
    }

    /// Writes ascending versions as one table, or as pages if they are too many for that. Format 1 then has neither.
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
        // Encoders read the pages from the file.
        self.commit()?;
        let places = PagedPlaces { shard: self.work.shard, run: self.run.id, firsts };
        self.encoder.versions = Some(Arc::new(places));
        Ok(())
    }

    /// The number of pages that the versions of the run take.
    pub(crate) const fn pages(&self) -> usize {
        self.pages
    }

    /// Makes no lists, for a caller that copies those of another run with [`Self::add_shared`].
    pub(crate) fn without_lists(mut self) -> Self {
        self.encoder.lists = None;
        self
    }

    /// Adds an entry that blocks share.
    pub(crate) fn add_shared(&mut self, slot: i64, value: Vec<u8>) -> Result<(), ShardError> {
        self.add(BlockKey::shared(self.run.id, slot), value)
    }

    fn add(&mut self, key: BlockKey, value: Vec<u8>) -> Result<(), ShardError> {
        if self.pending_bytes + value.len() > self.work.shard.config.txn_bytes {
            self.commit()?;
        }
        self.pending_bytes += value.len();
        self.pending.push((key.encode(), value));
        Ok(())
    }

    /// An encoder whose blocks [`Self::append`] takes.
    pub(crate) fn encoder(&self) -> Encoder<'a> {
        self.encoder.fork()
    }

    /// The size of the blocks so far.
    pub(crate) const fn bytes(&self) -> u64 {
        self.run.bytes
    }

    /// Adds the blocks of an encoder.
    pub(crate) fn append(&mut self, encoder: Encoder<'_>) -> Result<(), ShardError> {
        self.encode_waiting()?;
        encoder.blocks.into_iter().try_for_each(|(start, block)| self.push(start, block))
    }

    /// Encodes and adds the row groups that wait.
    fn encode_waiting(&mut self) -> Result<(), ShardError> {
        if self.waiting.is_empty() {
            return Ok(());
        }
        let groups = std::mem::take(&mut self.waiting);
        let encoder = self.encoder();
        let useful = std::mem::take(&mut self.waiting_cells).div_ceil(THREAD_CELLS);
        let threads = self.work.threads().min(useful.max(groups.len() / THREAD_GROUPS));
        let encode = |group: RowGroup| encoder.fork().encode(&[group]);
        threads::in_order(threads, groups.into_iter(), encode, |block| {
            block.map_or(Ok(()), |(start, block)| self.push(start, block))
        })
    }

    /// Adds a block whose first row has the time `start`.
    pub(crate) fn push(&mut self, start: i64, block: EncodedGroup) -> Result<(), ShardError> {
        self.check(start, &block).map_err(|why| ShardError::UnreadableBlock(why.to_string()))?;
        let EncodedGroup { series, times, rows, bytes: block } = block;
        self.work.check_cancelled()?;
        self.work.yield_cpu();
        self.run.blocks += 1;
        self.run.rows += rows as u64;
        self.run.bytes += block.len() as u64;
        self.run.min_time = self.run.min_time.min(times.0);
        self.run.max_time = self.run.max_time.max(times.1);
        // The lists of a block were made before the block was finished, so none is left behind.
        for (slot, list) in self.encoder.lists.as_deref().map(Lists::take_new).unwrap_or_default() {
            self.add_shared(slot, list)?;
        }
        self.add(BlockKey { run: self.run.id, series, start }, block)
    }

    /// Checks a block as a reader does before it decodes any values, and compares it with its key and with the block before.
    fn check(&mut self, start: i64, block: &EncodedGroup) -> Result<(), BlockError> {
        let max_block_cells = self.work.store.max_block_cells.load(Ordering::Relaxed);
        let view = View::parse(&block.bytes)?.within(max_block_cells)?;
        let spans = view.spans();
        let times = view.time_range();
        let first = spans.first().map(|span| span.series);
        if (first, times, view.rows()) != (Some(block.series), block.times, block.rows) {
            return Err(BlockError::Invalid("its head does not describe its rows"));
        }
        // A series that shares a block has no other one.
        let (from, to) = match spans {
            [_, .., last] => ((block.series, i64::MIN), (last.series, i64::MAX)),
            _ => ((block.series, start), (block.series, times.1)),
        };
        if from <= std::mem::replace(&mut self.after, to) {
            return Err(BlockError::Invalid("it overlaps the block before"));
        }
        Ok(())
    }

    fn commit(&mut self) -> Result<(), ShardError> {
        if self.pending.is_empty() {
            return Ok(());
        }
        let blocks = std::mem::take(&mut self.pending);
        self.pending_bytes = 0;
        let work = &self.work;
        work.commit(Step::Commit, |txn, tables| store(work, txn, tables, &blocks))?;
        self.work.at(Step::Committed)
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

impl Sink for Writer<'_> {
    fn put(&mut self, group: RowGroup) -> Result<(), ShardError> {
        let threads = self.work.threads();
        if threads == 1 {
            return self.put_bundles(vec![group]);
        }
        let strings: usize =
            group.columns.iter().map(|column| string_bytes(column, 0..group.times.len())).sum();
        self.waiting_cells += group.times.len() * group.columns.len() + strings / 8;
        self.waiting.push(group);
        if self.waiting_cells >= threads * THREAD_CELLS
            || self.waiting.len() >= threads * THREAD_GROUPS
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

/// Stores blocks.
pub(crate) fn store(
    work: &Work<'_>,
    txn: &mut RwTxn<'_>,
    tables: &Tables,
    blocks: &[NewBlock],
) -> heed::Result<()> {
    let blocks = blocks.iter().map(|(key, block)| (&key[..], &block[..]));
    append(txn, tables, TableId::Runs, blocks.inspect(|_| work.yield_cpu()))
}
