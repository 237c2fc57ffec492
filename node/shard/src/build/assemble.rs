//! Cuts the sorted rows of a new run into *row groups*, each of which is then encoded as one block.
//! The rows are copied, column by column, from *sources*, which hold decoded rows.
//!
//! Small series share a *packed* group, and a large series has *solo* groups of its own. A *sparse*
//! series has many fields but few of them in each row. It is stored as *bundles*, each with some of
//! the fields and only the rows that have them.
//!
//! Invariants: the caller passes series in ascending order, and the rows of a series in ascending
//! order of time, so this module compares nothing. Rows with the same time are never split over two
//! row groups. A series either lies within one packed group, or has only solo groups. At most one
//! packed group and two solo groups wait in memory. A solo series whose rows turn out to be sparse
//! continues in bundles, if the sink takes them. Groups are cut by running totals, so only a group
//! with a single time exceeds its [`RowGroupLimits`].

use std::ops::Range;

use quorate_protocol::{
    growth::WEEK,
    placement::group_bounds,
    rows::{
        Rows,
        cut::Size,
        sparse::{FEW_FIELDS, is_sparse, sparse_cells, time_spans},
    },
};

use super::{
    source::{RowSource, RowSourceTable, group_size},
    sparse::{self, SparseSeries},
    splice::{self, SourceColumnHead, add_heads, missing_columns},
};
use crate::{
    config::Config,
    error::ShardError,
    format::{
        block::{MAX_CELLS, MAX_ROWS, RowGroup, SeriesSpan},
        series::SeriesId,
    },
};

/// The maximum number of rows in a packed row group.
const PACKED_ROWS: usize = 4096;
/// A series with at least this many rows gets row groups of its own, which merges copy without
/// decoding. With fewer rows, headers and statistics would take more space than the values.
pub(crate) const SOLO_ROWS: usize = 512;
/// The maximum number of columns in a packed row group, unless a single series has more.
const PACKED_COLUMNS: usize = 256;
/// Each column has a slot in every row of a packed group, and each measurement has its own columns.
/// So a group with this many rows takes no further columns once it has `SLOTS_PER_VALUE` slots for
/// each value. Merges and reads would otherwise mostly pass over empty slots.
const SPARSE_PACKED_ROWS: usize = 256;
const SLOTS_PER_VALUE: usize = 8;
/// With [`RowGroupAssembler::by_weeks`], a solo group that has this many rows ends at the next end
/// of a week.
const WEEKLY_ROWS: usize = 1_000;

/// Receives the row groups of a [`RowGroupAssembler`].
pub(crate) trait RowGroupSink {
    /// Takes the next row group.
    fn put(&mut self, group: RowGroup) -> Result<(), ShardError>;

    /// Whether [`Self::put_bundles`] may be given more than one bundle.
    fn takes_bundles(&self) -> bool;

    /// Takes the bundles of the next block of a sparse series.
    fn put_bundles(&mut self, bundles: Vec<RowGroup>) -> Result<(), ShardError>;

    /// Takes the next row group in encoded form.
    fn put_encoded(&mut self, block: EncodedGroup) -> Result<(), ShardError>;
}

/// An encoded row group. If it is copied from another run, it has a single series and its own
/// version table.
#[derive(Debug)]
pub(crate) struct EncodedGroup {
    /// The first series.
    pub(crate) series: SeriesId,
    /// The first and the last time.
    pub(crate) times: (i64, i64),
    pub(crate) rows: usize,
    pub(crate) bytes: Vec<u8>,
}

/// The maximum size of a row group.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RowGroupLimits {
    /// The number of rows in a group of one series.
    pub(crate) rows: usize,
    /// The approximate size when decoded, in bytes.
    pub(crate) bytes: usize,
}

impl RowGroupLimits {
    pub(crate) fn new(rows: usize, bytes: usize) -> Self {
        Self { rows: rows.clamp(1, MAX_ROWS / 2), bytes: bytes.clamp(1, 4 * MAX_CELLS) }
    }

    pub(crate) fn of(config: &Config) -> Self {
        Self::new(config.block_rows, config.block_bytes)
    }

    /// The limits of a dense run, which are the largest.
    pub(crate) fn dense(config: &Config) -> Self {
        Self::new(config.dense_block_rows, 4 * config.block_bytes)
    }

    pub(super) const fn size(self) -> Size {
        Size { rows: self.rows, cells: MAX_CELLS, bytes: self.bytes }
    }
}

/// A range of rows of one series in a source, which waits to be copied into a row group.
#[derive(Clone, Debug)]
struct QueuedPiece {
    series: SeriesId,
    source: u32,
    rows: Range<u32>,
}

/// Cuts the rows of successive series into row groups.
pub(crate) struct RowGroupAssembler<S> {
    pub(crate) sink: S,
    limits: RowGroupLimits,
    by_weeks: bool,
    /// The complete small series that wait for the next packed group.
    packed: Vec<QueuedPiece>,
    packed_rows: usize,
    packed_bytes: usize,
    packed_values: usize,
    /// The field, type and name of each column of `packed`, ascending.
    heads: Vec<SourceColumnHead>,
    /// The number of the current packed group, counted from 1.
    group_number: u64,
    /// The current series, or 0 before the first.
    series: SeriesId,
    /// The rows of the current series that are in no row group yet.
    current: Vec<QueuedPiece>,
    current_rows: usize,
    current_bytes: usize,
    /// Whether the current series has row groups of its own.
    has_own_groups: bool,
    /// The waiting rows, once the current series has turned out to be sparse. `current` is empty
    /// then.
    sparse: Option<SparseSeries>,
}

impl<S: RowGroupSink> RowGroupAssembler<S> {
    pub(crate) const fn new(sink: S, limits: RowGroupLimits) -> Self {
        Self {
            sink,
            limits,
            by_weeks: false,
            packed: Vec::new(),
            packed_rows: 0,
            packed_bytes: 0,
            packed_values: 0,
            heads: Vec::new(),
            group_number: 1,
            series: 0,
            current: Vec::new(),
            current_rows: 0,
            current_bytes: 0,
            has_own_groups: false,
            sparse: None,
        }
    }

    /// Ends solo groups at the end of a week, because a read of one day decompresses most of each
    /// group that it touches.
    pub(crate) const fn by_weeks(mut self, is_wanted: bool) -> Self {
        self.by_weeks = is_wanted;
        self
    }

    /// Begins the next series.
    pub(crate) fn begin(
        &mut self,
        sources: &mut RowSourceTable,
        series: SeriesId,
    ) -> Result<(), ShardError> {
        self.end(sources)?;
        self.series = series;
        Ok(())
    }

    /// Appends a range of rows from the source with the number `source` to the current series.
    pub(crate) fn add(
        &mut self,
        sources: &mut RowSourceTable,
        source: u32,
        mut rows: Range<u32>,
    ) -> Result<(), ShardError> {
        if rows.is_empty() {
            return Ok(());
        }

        // A block of many measurements has the columns of all of them. If they counted for each of
        // its series, every series with rows in two such blocks would get a group of its own. So
        // the rows are first copied into a source that has only the columns that they use.
        if !self.has_own_groups && sources.get(source).is_sparse(&rows) {
            let narrow = sources.get(source).rows(rows.clone());
            let count = rows.end - rows.start;
            let narrow = sources.add(RowSource::of_rows(narrow));
            let added = self.add(sources, narrow, 0..count);
            sources.retire(narrow);
            return added;
        }

        // A long range is added block by block, so that the work and the memory for one block never
        // depend on the rest.
        while !rows.is_empty() {
            let input = sources.get(source);
            let limit = self.limits.size();
            let piece = input.prefix(&rows, |rows| input.size(rows).fits(limit));
            let piece = if piece.is_empty() { input.first_point(&rows) } else { piece };
            rows.start = piece.end;
            self.add_piece(sources, source, piece)?;
        }
        Ok(())
    }

    /// Appends rows that fit into one group, and passes on the solo groups that are complete.
    fn add_piece(
        &mut self,
        sources: &mut RowSourceTable,
        source: u32,
        rows: Range<u32>,
    ) -> Result<(), ShardError> {
        if let Some(sparse) = &mut self.sparse {
            sparse.add(sources.get(source).borrowed(), rows.start as usize..rows.end as usize);
            return self.put_sparse(false);
        }

        sources.hold(source);
        self.current_rows += rows.len();
        self.current_bytes += sources.get(source).size(&rows).bytes;
        self.current.push(QueuedPiece { series: self.series, source, rows });

        // The series is too large to share a group. The waiting packed group has earlier series, so
        // it must reach the sink first.
        if !self.has_own_groups
            && (self.current_rows >= SOLO_ROWS || self.current_bytes > self.limits.bytes)
        {
            self.flush(sources)?;
            self.has_own_groups = true;
        }

        // Cut a group only when the rows fill two, so that the last group of the series is not
        // tiny.
        while self.has_own_groups
            && (self.current_rows >= 2 * self.limits.rows
                || self.current_bytes >= 2 * self.limits.bytes)
            && !self.turns_sparse(sources)
        {
            self.put_solo(sources, self.limits.size())?;
        }
        Ok(())
    }

    /// Merges sets of rows that overlap in time, and appends the result to the current series.
    pub(crate) fn add_merged(
        &mut self,
        sources: &mut RowSourceTable,
        row_sets: Vec<Rows>,
    ) -> Result<(), ShardError> {
        // A series with few cells is smaller in a packed block, which describes each field only
        // once for all its series.
        let rows: usize = row_sets.iter().map(Rows::len).sum();
        let is_long = self.has_own_groups || self.current_rows + rows >= SOLO_ROWS;
        let is_large = |cells: usize| is_long || cells > self.limits.bytes / 8;

        if self.sparse.is_none()
            && self.sink.takes_bundles()
            && sparse_cells(&row_sets).is_some_and(is_large)
        {
            self.flush(sources)?;
            self.begin_sparse(sources);
        }

        if let Some(sparse) = &mut self.sparse {
            for times in time_spans(&row_sets, sparse::limit(self.limits)) {
                for row_set in &row_sets {
                    let before =
                        |time: i64| row_set.times.partition_point(|row_time| *row_time < time);
                    sparse.add(row_set.borrowed(), before(times.start)..before(times.end));
                }
                sparse.put(self.series, self.limits, false, &mut self.sink)?;
            }
            return Ok(());
        }

        for merged in Rows::merge_in_steps(row_sets) {
            // Merging never adds rows, and the rows that were read are counted in u32.
            let len = merged.len() as u32;
            let source = sources.add(RowSource::of_rows(merged));
            self.add(sources, source, 0..len)?;
            sources.retire(source);
        }
        Ok(())
    }

    /// Switches to bundles if the waiting rows of a solo series are sparse, and returns whether it
    /// did.
    fn turns_sparse(&mut self, sources: &mut RowSourceTable) -> bool {
        let mut heads = Vec::new();
        let mut last = None;
        for source in self.current.iter().map(|piece| sources.get(piece.source)) {
            if last.replace(source.layout) != Some(source.layout) {
                add_heads(&mut heads, source);
            }
        }
        let values =
            || self.current.iter().map(|piece| sources.get(piece.source).values(&piece.rows)).sum();
        let turns = heads.len() > FEW_FIELDS
            && self.sink.takes_bundles()
            && is_sparse(self.current_rows, heads.len(), values());
        if turns {
            self.begin_sparse(sources);
        }
        turns
    }

    /// Switches the current series to bundles, and moves its waiting rows into `sparse`.
    fn begin_sparse(&mut self, sources: &mut RowSourceTable) {
        let sparse = self.sparse.insert(SparseSeries::default());
        for QueuedPiece { source, rows, .. } in self.current.drain(..) {
            sparse.add(sources.get(source).borrowed(), rows.start as usize..rows.end as usize);
            sources.release(source);
        }
        self.has_own_groups = true;
        self.current_rows = 0;
        self.current_bytes = 0;
    }

    /// Passes the waiting rows of a sparse series to the sink, if there are enough of them or no
    /// more will come.
    fn put_sparse(&mut self, are_last: bool) -> Result<(), ShardError> {
        let Some(sparse) = &mut self.sparse else { return Ok(()) };
        sparse.put(self.series, self.limits, are_last, &mut self.sink)
    }

    /// Whether an encoded row group can be added without forcing the waiting rows into a very small
    /// group.
    pub(crate) const fn takes_encoded(&self) -> bool {
        self.current_rows == 0 || self.current_rows >= SOLO_ROWS / 2
    }

    /// Appends an encoded row group to the current series.
    pub(crate) fn add_encoded(
        &mut self,
        sources: &mut RowSourceTable,
        block: EncodedGroup,
    ) -> Result<(), ShardError> {
        if !self.has_own_groups {
            self.flush(sources)?;
            self.has_own_groups = true;
        }
        self.put_rest(sources)?;
        self.sink.put_encoded(block)
    }

    /// Passes all waiting rows to the sink.
    pub(crate) fn finish(mut self, sources: &mut RowSourceTable) -> Result<S, ShardError> {
        self.end(sources)?;
        self.flush(sources)?;
        Ok(self.sink)
    }

    /// Passes all waiting rows of a solo series to the sink.
    fn put_rest(&mut self, sources: &mut RowSourceTable) -> Result<(), ShardError> {
        while self.current_rows > 0 && !self.turns_sparse(sources) {
            // Two groups of half the size are better than a full group and a tiny one.
            let RowGroupLimits { rows, bytes } = self.limits;
            let groups = self.current_rows.div_ceil(rows).max(self.current_bytes.div_ceil(bytes));
            let rows = self.current_rows.div_ceil(groups);
            self.put_solo(sources, Size { rows, ..self.limits.size() })?;
        }
        self.put_sparse(true)?;
        self.sparse = None;
        Ok(())
    }

    /// The number of waiting rows up to the first end of a week that has enough rows on both sides.
    fn rows_to_end_of_week(&self, sources: &RowSourceTable) -> Option<usize> {
        let pieces =
            || self.current.iter().map(|piece| (sources.get(piece.source), piece.rows.clone()));
        let mut times = pieces()
            .flat_map(|(source, rows)| &source.times[rows.start as usize..rows.end as usize]);
        let (_, end) = group_bounds(*times.nth(WEEKLY_ROWS - 1)?, WEEK);
        let rows: usize = pieces().map(|(source, rows)| source.before(rows, end) as usize).sum();
        (rows + SOLO_ROWS / 2 <= self.current_rows).then_some(rows)
    }

    /// Passes the first rows of the current series to the sink as one group. The group has all rows
    /// of as many timestamps as fit, and of at least one.
    fn put_solo(
        &mut self,
        sources: &mut RowSourceTable,
        mut limit: Size,
    ) -> Result<(), ShardError> {
        if self.by_weeks
            && let Some(rows) = self.rows_to_end_of_week(sources)
        {
            limit.rows = limit.rows.min(rows);
        }

        // Count the pieces that fit whole, and find the row at which the next piece must be cut.
        let mut rows = 0;
        let mut text = 0;
        let mut whole_pieces = 0;
        let mut cut = None;
        let mut heads = Vec::new();
        let mut last = None;

        for piece in &self.current {
            let source = sources.get(piece.source);
            let is_new = last.replace(source.layout) != Some(source.layout);
            // A new column also gives all earlier rows a slot.
            let columns = heads.len() + if is_new { missing_columns(&heads, source) } else { 0 };
            let size = |more: &Range<u32>| {
                group_size(rows + more.len(), columns, text + source.text(more))
            };
            let taken = match source.prefix(&piece.rows, |more| size(more).fits(limit)) {
                taken if !taken.is_empty() => taken,
                _ if whole_pieces == 0 => source.first_point(&piece.rows),
                _ => break,
            };
            if is_new {
                add_heads(&mut heads, source);
            }
            if taken != piece.rows {
                cut = Some(taken.end);
                break;
            }
            rows += taken.len();
            text += source.text(&taken);
            whole_pieces += 1;
        }

        let mut pieces: Vec<QueuedPiece> = self.current.drain(..whole_pieces).collect();
        if let (Some(end), Some(rest)) = (cut, self.current.first_mut()) {
            sources.hold(rest.source);
            pieces.push(QueuedPiece { rows: rest.rows.start..end, ..rest.clone() });
            rest.rows.start = end;
        }

        let bytes = |piece: &QueuedPiece| sources.get(piece.source).size(&piece.rows).bytes;
        self.current_bytes -= pieces.iter().map(bytes).sum::<usize>();
        self.current_rows -= pieces.iter().map(|piece| piece.rows.len()).sum::<usize>();
        self.put(sources, &pieces, &heads)
    }

    /// Ends the current series. A solo series goes to the sink, and a small one joins the packed
    /// group.
    fn end(&mut self, sources: &mut RowSourceTable) -> Result<(), ShardError> {
        if self.has_own_groups {
            self.put_rest(sources)?;
            self.has_own_groups = false;
            return Ok(());
        }

        // Finish the waiting packed group first if this series would make it too large. `new`
        // counts the columns that the series would add. Each column takes 8 bytes in every row of
        // the group.
        let mut new = 0;
        for piece in &self.current {
            if *sources.counted_for(piece.source) != self.group_number {
                new += missing_columns(&self.heads, sources.get(piece.source));
            }
        }
        let columns = self.heads.len() + new;
        let rows = self.packed_rows + self.current_rows;
        if rows > PACKED_ROWS
            || columns > PACKED_COLUMNS
            || 8 * columns * rows > self.limits.bytes
            || (new > 0 && self.is_packed_sparse())
            || self.packed_bytes + self.current_bytes > self.limits.bytes
        {
            self.flush(sources)?;
        }

        for piece in &self.current {
            if std::mem::replace(sources.counted_for(piece.source), self.group_number)
                != self.group_number
            {
                add_heads(&mut self.heads, sources.get(piece.source));
            }
        }

        // Pieces with different fields may be too large together even for a group that has no other
        // series.
        if self.packed.is_empty() && 8 * self.heads.len() * self.current_rows > self.limits.bytes {
            self.heads.clear();
            self.group_number += 1;
            self.has_own_groups = true;
            return self.end(sources);
        }

        let values = |piece: &QueuedPiece| sources.get(piece.source).values(&piece.rows);
        self.packed_values += self.current.iter().map(values).sum::<usize>();
        self.packed.append(&mut self.current);
        self.packed_rows += std::mem::take(&mut self.current_rows);
        self.packed_bytes += std::mem::take(&mut self.current_bytes);
        Ok(())
    }

    /// Whether the packed group is large enough to end, and most of its slots are empty.
    const fn is_packed_sparse(&self) -> bool {
        self.packed_rows >= SPARSE_PACKED_ROWS
            && self.heads.len() * self.packed_rows >= SLOTS_PER_VALUE * self.packed_values
    }

    /// Passes the packed group to the sink.
    fn flush(&mut self, sources: &mut RowSourceTable) -> Result<(), ShardError> {
        if self.packed.is_empty() {
            return Ok(());
        }
        let pieces = std::mem::take(&mut self.packed);
        let heads = std::mem::take(&mut self.heads);
        self.packed_rows = 0;
        self.packed_bytes = 0;
        self.packed_values = 0;
        self.group_number += 1;
        self.put(sources, &pieces, &heads)
    }

    fn put(
        &mut self,
        sources: &mut RowSourceTable,
        pieces: &[QueuedPiece],
        heads: &[SourceColumnHead],
    ) -> Result<(), ShardError> {
        let group = build(sources, pieces, heads);
        for piece in pieces {
            sources.release(piece.source);
        }
        self.sink.put(group)
    }
}

/// Copies the pieces into one row group.
fn build(sources: &RowSourceTable, pieces: &[QueuedPiece], heads: &[SourceColumnHead]) -> RowGroup {
    // List each source once, and refer to it by its position in that list.
    let mut order: Vec<u32> = pieces.iter().map(|piece| piece.source).collect();
    order.sort_unstable();
    order.dedup();
    let used: Vec<&RowSource> = order.iter().map(|number| sources.get(*number)).collect();
    let ranges = pieces.iter().map(|piece| {
        // The search always succeeds, because `order` was made from the same pieces.
        let at = order.partition_point(|number| *number < piece.source);
        (at as u32, piece.rows.start as usize..piece.rows.end as usize)
    });
    let Rows { times, versions, columns } = splice::rows(&used, ranges.collect(), heads);
    RowGroup { spans: spans(pieces), times, versions, columns }
}

/// The range of rows that each series has in the row group that is built from `pieces`.
fn spans(pieces: &[QueuedPiece]) -> Vec<SeriesSpan> {
    let mut spans = Vec::new();
    let mut start = 0;
    for of_series in pieces.chunk_by(|a, b| a.series == b.series) {
        // A row group has far fewer rows than fit into u32.
        let rows: u32 = of_series.iter().map(|piece| piece.rows.end - piece.rows.start).sum();
        spans.extend(
            of_series
                .first()
                .map(|piece| SeriesSpan { series: piece.series, rows: start..start + rows }),
        );
        start += rows;
    }
    spans
}

#[cfg(test)]
mod tests;
