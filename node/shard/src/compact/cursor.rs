//! Reads a run block by block, for a merge or a dense pass.
//!
//! A merge reads the series in the order of their ids, with `CompactionCursor::series`. A dense
//! pass needs them in the order of their keys, so it uses `CompactionCursor::read_ahead` and
//! `CompactionCursor::seek`. A *packed* block holds several small series, and a *span* is the range
//! of rows of one series in a block. Decoded rows are kept in the caller's `RowSourceTable`, which
//! identifies them by number.
//!
//! Invariants: each block is read in its own read transaction. A cursor has one block in memory,
//! and the rows that it has read ahead. A block of one series stays encoded until its rows are
//! needed. A damaged or misplaced block ends the reading with an error.

use std::ops::Range;

use quorate_protocol::rows::Rows;

use crate::{
    build::{
        assemble::{EncodedGroup, SOLO_ROWS},
        source::{RowSource, RowSourceTable, make_contiguous},
    },
    error::ShardError,
    format::{
        block::{BlockView, RowGroup, SeriesSpan, VersionTable},
        run::{self, BlockKey, StoredBlock},
        series::SeriesId,
    },
    lmdb::EnvError,
    store::handle::OpenShard,
};

/// Why a cursor cannot continue.
#[derive(Debug)]
pub(crate) enum CursorError {
    /// A block is damaged.
    DamagedBlock(Box<StoredBlock>),
    Shard(ShardError),
}

impl CursorError {
    /// The error for a run that has fewer blocks than it should. A damaged key can cause that, and
    /// the compaction must not drop the remaining blocks.
    pub(super) fn lacks_blocks(shard: &OpenShard) -> Self {
        let path = shard.path.clone();
        let why = "some blocks of a sorted run are missing";
        ShardError::BadDirectory { path, why }.into()
    }
}

impl From<ShardError> for CursorError {
    fn from(error: ShardError) -> Self {
        Self::Shard(error)
    }
}

impl From<EnvError> for CursorError {
    fn from(error: EnvError) -> Self {
        Self::Shard(error.into())
    }
}

/// A block that was read.
struct LoadedBlock {
    key: BlockKey,
    spans: Vec<SeriesSpan>,
    content: BlockContent,
}

/// The form in which the rows of a block are held in memory.
enum BlockContent {
    /// A block of one series, none of whose rows were consumed.
    Encoded { bytes: Vec<u8>, times: (i64, i64), kind: SoloBlockKind },
    /// The decoded rows, in the source with this number.
    Decoded(u32),
    /// The remaining rows of a sparse block, of which there is at least one.
    Bundles(Vec<Rows>),
    /// Rows that [`CompactionCursor::read_ahead`] has copied into this source, which has other
    /// series too.
    Ahead(u32),
}

/// How a block of one series can be passed on.
#[derive(Clone, Copy, PartialEq, Eq)]
enum SoloBlockKind {
    /// The block is large and needs nothing from its run, so a merge can copy it.
    Movable,
    /// The block stores its series as bundles, each with some of the fields and only their rows.
    Sparse,
    /// The block must be decoded.
    Other,
}

/// The location of a series' rows in a run.
#[derive(Clone)]
enum RowLocation {
    /// The series has blocks of its own.
    Solo,
    /// The rows were copied from a packed block into this source.
    Copied(u32, Range<u32>),
}

impl LoadedBlock {
    /// Gives up the source that holds the block's decoded rows.
    fn discard(self, sources: &mut RowSourceTable) {
        if let BlockContent::Decoded(source) = self.content {
            sources.retire(source);
        }
    }
}

/// A position in a run.
pub(crate) struct CompactionCursor<'a> {
    shard: &'a OpenShard,
    versions: Option<VersionTable>,
    /// Whether blocks may be copied to the new run without decoding.
    may_copy_blocks: bool,
    block: Option<LoadedBlock>,
    /// The series that [`Self::read_ahead`] has found, ascending. The next field lists the sources
    /// with their copied rows.
    locations: Vec<(SeriesId, RowLocation)>,
    copies: Vec<u32>,
    /// The index of the current span in the current block, and its remaining rows.
    remaining: Option<(usize, Range<u32>)>,
    /// The key of the block that was read last.
    last_block_key: BlockKey,
    /// No rows remain, because the run has ended or does not have the series that was sought.
    ended: bool,
    /// Blocks that begin with this series or a later one are not read.
    end: SeriesId,
    /// The number of blocks that [`Self::series`] has read, and that begin in the range of
    /// [`Self::restrict`].
    pub(super) blocks_read: u64,
}

impl<'a> CompactionCursor<'a> {
    /// Creates a cursor before the first series of a run.
    pub(crate) fn new(
        shard: &'a OpenShard,
        run: u32,
        may_copy_blocks: bool,
    ) -> Result<Self, EnvError> {
        Ok(Self {
            shard,
            versions: shard.versions(run)?,
            may_copy_blocks,
            block: None,
            locations: Vec::new(),
            copies: Vec::new(),
            remaining: None,
            last_block_key: BlockKey::before_blocks(run),
            ended: false,
            end: SeriesId::MAX,
            blocks_read: 0,
        })
    }

    /// Moves a new cursor to the first series in a range. It ends with the last block that begins
    /// in the range.
    pub(super) fn restrict(
        &mut self,
        sources: &mut RowSourceTable,
        range: &Range<SeriesId>,
    ) -> Result<(), CursorError> {
        self.end = range.end;
        if let Some((key, bytes)) = self.block_of(range.start)? {
            let block = self.open(sources, key, bytes)?;
            let span = block.spans.partition_point(|span| span.series < range.start);
            self.enter(sources, block, span);
            self.blocks_read += u64::from(key.series == range.start);
        }
        Ok(())
    }

    /// The series of the next row, or `None` at the end. It reads the next block if necessary.
    pub(crate) fn series(
        &mut self,
        sources: &mut RowSourceTable,
    ) -> Result<Option<SeriesId>, CursorError> {
        if self.remaining.is_none() && !self.ended {
            let after = self.last_block_key;
            let found = self.shard.env.read(|txn, tables| {
                run::block_after(txn, &tables.runs, after)
                    .map_err(|error| self.shard.env.wrap(error))
            })?;
            match found.filter(|(key, _)| key.series < self.end) {
                Some((key, bytes)) => {
                    let block = self.open(sources, key, bytes)?;
                    self.enter(sources, block, 0);
                    self.blocks_read += 1;
                }
                None => self.ended = true,
            }
        }
        let span =
            self.remaining.as_ref().and_then(|(span, _)| self.block.as_ref()?.spans.get(*span));
        Ok(span.map(|span| span.series))
    }

    /// Reads the first block of the run that may have rows of `series`.
    fn block_of(&self, series: SeriesId) -> Result<Option<(BlockKey, Vec<u8>)>, EnvError> {
        self.shard.env.read(|txn, tables| {
            run::block_of(txn, &tables.runs, self.last_block_key.run, series)
                .map_err(|error| self.shard.env.wrap(error))
        })
    }

    /// Prepares for a caller that seeks the `wanted` series in any order. `wanted` must ascend.
    /// Their rows in packed blocks are copied, so that each such block is decoded once and need not
    /// be kept. The size of the copies is subtracted from `free_bytes`. Returns false if they do
    /// not fit.
    pub(super) fn read_ahead(
        &mut self,
        sources: &mut RowSourceTable,
        wanted: &[SeriesId],
        free_bytes: &mut usize,
    ) -> Result<bool, CursorError> {
        // The key and the last series of the block that was read last.
        let mut last: Option<(BlockKey, SeriesId)> = None;

        for (at, &series) in wanted.iter().enumerate() {
            if last.is_some_and(|(_, last)| series <= last) {
                continue;
            }

            // If the run lacks the series, the search may find the block that was read last again.
            let is_new = |(key, _): &(BlockKey, _)| last.is_none_or(|(last, _)| last != *key);
            let Some((key, bytes)) = self.block_of(series)?.filter(is_new) else { continue };
            let block = self.open(sources, key, bytes)?;
            last = block.spans.last().map(|span| (key, span.series));

            let is_wanted = |span: &&SeriesSpan| wanted[at..].binary_search(&span.series).is_ok();
            let mut spans: Vec<SeriesSpan> =
                block.spans.iter().filter(is_wanted).cloned().collect();

            let mut bytes = 0;
            match block.content {
                BlockContent::Decoded(source) if block.spans.len() > 1 && !spans.is_empty() => {
                    let ranges: Vec<_> = spans.iter().map(|span| span.rows.clone()).collect();
                    let copy = sources.get(source).extract(&ranges);
                    bytes = copy.bytes() + spans.len() * size_of::<(SeriesId, RowLocation)>();
                    let copy = sources.add(copy);
                    self.copies.push(copy);
                    make_contiguous(spans.iter_mut().map(|span| &mut span.rows));
                    let location =
                        |span: SeriesSpan| (span.series, RowLocation::Copied(copy, span.rows));
                    self.locations.extend(spans.into_iter().map(location));
                }
                _ => {
                    self.locations.extend(spans.iter().map(|span| (span.series, RowLocation::Solo)))
                }
            }

            block.discard(sources);
            let Some(left) = free_bytes.checked_sub(bytes) else { return Ok(false) };
            *free_bytes = left;
        }

        Ok(true)
    }

    /// Frees the rows that were read ahead.
    pub(super) fn forget_ahead(&mut self, sources: &mut RowSourceTable) {
        self.locations.clear();
        self.copies.drain(..).for_each(|source| sources.retire(source));
    }

    /// Moves to the first row of a series that [`Self::read_ahead`] was given, if the run has it.
    /// The cursor ends with that series.
    pub(super) fn seek(
        &mut self,
        sources: &mut RowSourceTable,
        series: SeriesId,
    ) -> Result<(), CursorError> {
        self.remaining = None;
        self.ended = true;
        self.end = series.saturating_add(1);
        let Ok(at) = self.locations.binary_search_by_key(&series, |(series, _)| *series) else {
            return Ok(());
        };
        if let RowLocation::Copied(source, rows) = self.locations[at].1.clone() {
            let spans = vec![SeriesSpan { series, rows }];
            self.enter(
                sources,
                LoadedBlock {
                    key: self.last_block_key,
                    spans,
                    content: BlockContent::Ahead(source),
                },
                0,
            );
            self.ended = true;
            return Ok(());
        }
        let (key, bytes) =
            self.block_of(series)?.ok_or_else(|| CursorError::lacks_blocks(self.shard))?;
        let block = self.open(sources, key, bytes)?;
        self.enter(sources, block, 0);
        Ok(())
    }

    /// Makes a block the current one, and moves to its span with the index `span`.
    fn enter(&mut self, sources: &mut RowSourceTable, block: LoadedBlock, span: usize) {
        self.last_block_key = block.key;
        self.remaining = block.spans.get(span).map(|of| (span, of.rows.clone()));
        self.ended = false;
        if let Some(old) = self.block.replace(block) {
            old.discard(sources);
        }
    }

    /// Prepares a block that was read. A block of one series stays encoded, and any other is
    /// decoded.
    fn open(
        &self,
        sources: &mut RowSourceTable,
        key: BlockKey,
        bytes: Vec<u8>,
    ) -> Result<LoadedBlock, CursorError> {
        if let Ok(view) = BlockView::parse(&bytes)
            && let [span] = view.spans()
            && (span.series, view.time_range().0) == (key.series, key.start)
        {
            let kind = if view.is_sparse() {
                SoloBlockKind::Sparse
            } else if view.rows() >= SOLO_ROWS && view.is_self_contained() {
                SoloBlockKind::Movable
            } else {
                SoloBlockKind::Other
            };
            let spans = view.spans().to_vec();
            let times = view.time_range();
            return Ok(LoadedBlock {
                key,
                spans,
                content: BlockContent::Encoded { bytes, times, kind },
            });
        }
        let mut group = self.decode(key, bytes)?.swap_remove(0);
        let spans = std::mem::take(&mut group.spans);
        Ok(LoadedBlock {
            key,
            spans,
            content: BlockContent::Decoded(sources.add(RowSource::of_block(group))),
        })
    }

    /// Decodes a block. Returns at least one row group, and several only for a sparse block.
    fn decode(&self, key: BlockKey, bytes: Vec<u8>) -> Result<Vec<RowGroup>, CursorError> {
        let groups = self.shard.decode(key, &bytes, self.versions.as_ref())?;
        groups.ok_or_else(|| CursorError::DamagedBlock(Box::new(StoredBlock { key, bytes })))
    }

    /// Decodes the current block, unless that was done.
    fn decode_current(&mut self, sources: &mut RowSourceTable) -> Result<(), CursorError> {
        let Some(LoadedBlock { key, content: BlockContent::Encoded { bytes, kind, .. }, .. }) =
            &mut self.block
        else {
            return Ok(());
        };
        let key = *key;
        let bytes = std::mem::take(bytes);
        let kind = *kind;
        let mut groups = self.decode(key, bytes)?;
        let content = match kind {
            SoloBlockKind::Sparse => {
                BlockContent::Bundles(groups.into_iter().map(RowGroup::into_rows).collect())
            }
            _ => BlockContent::Decoded(sources.add(RowSource::of_block(groups.swap_remove(0)))),
        };
        self.block = self.block.take().map(|block| LoadedBlock { content, ..block });
        Ok(())
    }

    /// Whether the current block is sparse, so that only [`Self::take_row_sets`] can return its
    /// rows.
    pub(crate) const fn is_sparse(&self) -> bool {
        use BlockContent::{Bundles, Encoded};
        matches!(
            self.block,
            Some(LoadedBlock {
                content: Bundles(_) | Encoded { kind: SoloBlockKind::Sparse, .. },
                ..
            })
        )
    }

    /// Takes the current series' rows in the current block, up to and including the time `last`.
    pub(crate) fn take_row_sets(
        &mut self,
        sources: &mut RowSourceTable,
        last: i64,
    ) -> Result<Vec<Rows>, CursorError> {
        let (source, rows) = self.rows(sources)?;
        let end = last.saturating_add(1);
        let Some(LoadedBlock { content: BlockContent::Bundles(bundles), .. }) = &mut self.block
        else {
            let count = sources.get(source).before(rows.clone(), end);
            let row_set = sources.get(source).rows(rows.start..rows.start + count);
            self.consume(sources, count);
            return Ok(vec![row_set]);
        };

        // The block is sparse, so cut each of its bundles at `end`.
        let mut row_sets = Vec::new();
        for bundle in bundles.iter_mut().filter(|bundle| bundle.times[0] < end) {
            let rest = bundle.slice(end, i64::MAX);
            let whole = std::mem::replace(bundle, rest);
            row_sets.push(if bundle.is_empty() { whole } else { whole.slice(i64::MIN, end) });
        }
        bundles.retain(|bundle| !bundle.is_empty());
        if bundles.is_empty() {
            self.remaining = None;
            self.block = None;
        }
        Ok(row_sets)
    }

    /// The first and the last time of the series' remaining rows in the current block.
    pub(crate) fn times(
        &mut self,
        sources: &mut RowSourceTable,
        series: SeriesId,
    ) -> Result<Option<(i64, i64)>, CursorError> {
        if self.series(sources)? != Some(series) {
            return Ok(None);
        }
        let Some((_, rows)) = &self.remaining else { return Ok(None) };
        let Some(block) = &self.block else { return Ok(None) };
        Ok(Some(match &block.content {
            BlockContent::Encoded { times, .. } => *times,
            BlockContent::Bundles(bundles) => {
                let ranges = bundles.iter().filter_map(Rows::time_range);
                ranges.fold((i64::MAX, i64::MIN), |all, own| (all.0.min(own.0), all.1.max(own.1)))
            }
            BlockContent::Decoded(source) | BlockContent::Ahead(source) => {
                sources.get(*source).time_range(rows)
            }
        }))
    }

    /// The remaining rows of the current series in the current block, as a source and a range.
    pub(crate) fn rows(
        &mut self,
        sources: &mut RowSourceTable,
    ) -> Result<(u32, Range<u32>), CursorError> {
        self.decode_current(sources)?;
        match (&self.remaining, &self.block) {
            (
                Some((_, rows)),
                Some(LoadedBlock {
                    content: BlockContent::Decoded(source) | BlockContent::Ahead(source),
                    ..
                }),
            ) => Ok((*source, rows.clone())),
            _ => Ok((0, 0..0)),
        }
    }

    /// Advances past the first `count` of [`Self::rows`].
    pub(crate) fn consume(&mut self, sources: &mut RowSourceTable, count: u32) {
        let Some((span, rows)) = &mut self.remaining else { return };
        let Some(block) = &self.block else { return };
        rows.start += count;
        if rows.start < rows.end {
            return;
        }
        let next = *span + 1;
        self.remaining = block.spans.get(next).map(|span| (next, span.rows.clone()));

        // A block of one series is used up, so free its rows at once.
        if block.spans.len() == 1
            && let Some(block) = self.block.take()
        {
            block.discard(sources);
        }
    }

    /// Takes the current block and advances past it, if it can be copied without decoding.
    pub(crate) fn take_encoded(&mut self) -> Option<EncodedGroup> {
        if !self.may_copy_blocks
            || !matches!(
                self.block.as_ref()?.content,
                BlockContent::Encoded { kind: SoloBlockKind::Movable, .. }
            )
        {
            return None;
        }
        let (_, rows) = self.remaining.take()?;
        let block = self.block.take()?;
        match block.content {
            BlockContent::Encoded { bytes, times, .. } => {
                Some(EncodedGroup { series: block.key.series, times, rows: rows.len(), bytes })
            }
            _ => None,
        }
    }
}
