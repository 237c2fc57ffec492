//! Encodes row groups as blocks, and commits them as a new run.
//!
//! Invariants: blocks come in the order of their keys, after the version table. A transaction stays below the
//! configured size unless it has a single block. The unfinished run is protected from garbage collection until
//! [`FinishedRun`] is dropped. The last blocks are not committed here, but in the transaction that makes the run live.

use std::sync::Arc;

use heed::{PutFlags, RwTxn};
use quorate_protocol::id::Version;

use super::{
    assemble::{EncodedGroup, SOLO_ROWS, Sink},
    source::string_bytes,
    threads,
    work::Work,
};
use crate::shard::{
    error::ShardError,
    fault::Step,
    format::{
        block::{self, Density, MAX_SHARED_VERSIONS, RowGroup, Scratch, VersionTable},
        checksum::{Sum, TableId},
        run::{BlockKey, KEY_LEN},
        state::Run,
    },
    store::handle::{RunGuard, Tables},
};

/// A thread is worth starting for this many cells, which take 2 MiB as numbers.
const THREAD_CELLS: usize = 1 << 18;
/// The most row groups that wait for each thread.
const THREAD_GROUPS: usize = 8;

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
}

/// Encodes row groups for a [`Writer`], on any thread.
pub(crate) struct Encoder<'a> {
    work: Work<'a>,
    density: Density,
    versions: Option<Arc<VersionTable>>,
    scratch: Scratch,
    /// The blocks that wait for [`Writer::append`], each with the time of its first row.
    blocks: Vec<(i64, EncodedGroup)>,
}

impl Encoder<'_> {
    /// Another encoder for the same run.
    pub(crate) fn fork(&self) -> Self {
        let (versions, scratch) = (self.versions.clone(), Scratch::default());
        Self { versions, scratch, blocks: Vec::new(), ..*self }
    }

    /// Returns the block with the time of its first row, unless the group is empty.
    fn encode(&mut self, group: &RowGroup) -> Option<(i64, EncodedGroup)> {
        let (first, start) = (group.spans.first()?, group.times.first()?);
        // A block of one series gets its own version table, so that merges can copy it without decoding.
        let moves = self.density == Density::Cheap
            && group.spans.len() == 1
            && group.times.len() >= SOLO_ROWS;
        let versions = if moves { None } else { self.versions.as_deref() };
        let mut bytes = Vec::new();
        block::encode(group, versions, self.density, &mut bytes, &mut self.scratch);
        let fold = |(least, most): (i64, i64), time: &i64| (least.min(*time), most.max(*time));
        let times = group.times.iter().fold((i64::MAX, i64::MIN), fold);
        Some((*start, EncodedGroup { series: first.series, times, rows: group.times.len(), bytes }))
    }
}

impl Sink for Encoder<'_> {
    fn put(&mut self, group: RowGroup) -> Result<(), ShardError> {
        self.work.check_cancelled()?;
        self.work.yield_cpu();
        let block = self.encode(&group);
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
    /// Starts a run. `versions` has all versions that its rows may have, in any order, or is `None` if they are
    /// unknown.
    pub(crate) fn new(work: Work<'a>, density: Density, versions: Option<Vec<Version>>) -> Self {
        let building = work.shard.begin_run();
        let run = Run {
            id: building.run(),
            damaged: false,
            dense: density == Density::Dense,
            blocks: 0,
            rows: 0,
            bytes: 0,
            min_time: i64::MAX,
            max_time: i64::MIN,
        };
        let versions = versions.filter(|all| !all.is_empty()).map(VersionTable::new);
        let versions = versions.filter(|table| table.versions().len() <= MAX_SHARED_VERSIONS);
        let (versions, scratch) = (versions.map(Arc::new), Scratch::default());
        let encoder = Encoder { work, density, versions, scratch, blocks: Vec::new() };
        let mut writer = Self {
            work,
            building,
            run,
            encoder,
            waiting: Vec::new(),
            waiting_cells: 0,
            pending: Vec::new(),
            pending_bytes: 0,
        };
        if let Some(table) = &writer.encoder.versions {
            let mut value = Vec::new();
            table.encode(density, &mut value);
            writer.pending_bytes += value.len();
            writer.pending.push((BlockKey::versions(run.id).encode(), value));
        }
        writer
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
        let (groups, encoder) = (std::mem::take(&mut self.waiting), self.encoder());
        let useful = std::mem::take(&mut self.waiting_cells).div_ceil(THREAD_CELLS);
        let threads = self.work.threads().min(useful.max(groups.len() / THREAD_GROUPS));
        let encode = |group: RowGroup| encoder.fork().encode(&group);
        threads::in_order(threads, groups.into_iter(), encode, |block| {
            block.map_or(Ok(()), |(start, block)| self.push(start, block))
        })
    }

    /// Adds a block whose first row has the time `start`.
    pub(crate) fn push(&mut self, start: i64, block: EncodedGroup) -> Result<(), ShardError> {
        let EncodedGroup { series, times, rows, bytes: block } = block;
        self.work.check_cancelled()?;
        self.work.yield_cpu();
        self.run.blocks += 1;
        self.run.rows += rows as u64;
        self.run.bytes += block.len() as u64;
        self.run.min_time = self.run.min_time.min(times.0);
        self.run.max_time = self.run.max_time.max(times.1);
        if self.pending_bytes + block.len() > self.work.shard.config.txn_bytes {
            self.commit()?;
        }
        self.pending_bytes += block.len();
        self.pending.push((BlockKey { run: self.run.id, series, start }.encode(), block));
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
            let block = self.encoder.encode(&group);
            return block.map_or(Ok(()), |(start, block)| self.push(start, block));
        }
        let strings: usize = group.columns.iter().map(string_bytes).sum();
        self.waiting_cells += group.times.len() * group.columns.len() + strings / 8;
        self.waiting.push(group);
        if self.waiting_cells >= threads * THREAD_CELLS
            || self.waiting.len() >= threads * THREAD_GROUPS
        {
            self.encode_waiting()?;
        }
        Ok(())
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
    tables @ [runs, ..]: &Tables,
    blocks: &[NewBlock],
) -> heed::Result<()> {
    let Some((first, _)) = blocks.first() else {
        return Ok(());
    };
    // Appending is faster, but a fold may have added a later run during a merge.
    let last = runs.last(txn)?.is_none_or(|(last, _)| last < &first[..]);
    let flags = if last { PutFlags::APPEND } else { PutFlags::empty() };
    let mut change = Sum::default();
    for (key, block) in blocks {
        work.yield_cpu();
        runs.put_with_flags(txn, flags, key, block)?;
        change.add(TableId::Runs, key, block);
    }
    change.record(txn, tables)
}
