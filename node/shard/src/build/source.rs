//! *Sources* hold the decoded rows from which the row groups of a new run are copied.
//! `RowSourceTable` gives each one a number, and counts the *pieces* (ranges of its rows) that wait
//! to be copied.
//!
//! Invariant: a source is freed only when none of its pieces waits for a row group, and it is
//! *retired*, which means that no further pieces will be taken from it.

use std::{collections::VecDeque, ops::Range, sync::Arc};

use bytes::Bytes;
use quorate_protocol::{
    batch::{Column, Values},
    id::Version,
    rows::{Rows, RowsRef, cut::Size, sparse::FEW_FIELDS},
};

use super::splice::{SourceColumnHead, SplicePlan, add_heads, is_layout};
use crate::format::block::RowGroup;

/// Rows of one or more series, column by column: joined measurements of batches, a decoded block,
/// or merged rows.
#[derive(Debug)]
pub(crate) struct RowSource {
    pub(crate) times: Vec<i64>,
    pub(crate) versions: Vec<Version>,
    /// The columns, ascending by (field, type).
    pub(crate) columns: Vec<Column>,
    /// Running totals of the memory of the strings, in bytes: one entry before each row, and one
    /// after the last. It is empty if there is no column of strings.
    text_before: Vec<usize>,
    /// Sources with the same nonzero layout have the same columns, so they can share one lookup of
    /// each column.
    pub(crate) layout: u32,
}

/// The memory that some rows of a column take beyond 8 bytes for each. Only strings take more.
pub(super) fn string_bytes(column: &Column, rows: Range<usize>) -> usize {
    match &column.values {
        Values::String(slots) => slots[rows].iter().map(|slot| slot.len() + 24).sum(),
        _ => 0,
    }
}

/// The size of a row group whose strings take `text` bytes, as [`RowsRef::size`] counts it.
pub(super) const fn group_size(rows: usize, columns: usize, text: usize) -> Size {
    Size { rows, cells: rows * columns, bytes: rows * (16 + 8 * columns) + text }
}

impl RowSource {
    fn new(times: Vec<i64>, versions: Vec<Version>, mut columns: Vec<Column>) -> Self {
        let order = |column: &Column| (column.field, column.kind());
        if !columns.is_sorted_by_key(order) {
            columns.sort_by_key(order);
        }

        // Add up the strings of all columns in advance, so that `size` takes constant time.
        let mut text_before = Vec::new();
        for column in &columns {
            if let Values::String(slots) = &column.values {
                text_before.resize(times.len() + 1, 0);
                let mut sum = 0;
                for (before, slot) in text_before[1..].iter_mut().zip(slots) {
                    sum += slot.len() + 24;
                    *before += sum;
                }
            }
        }
        Self { times, versions, columns, text_before, layout: 0 }
    }

    pub(crate) fn of_block(group: RowGroup) -> Self {
        Self::new(group.times, group.versions, group.columns)
    }

    pub(crate) fn of_rows(rows: Rows) -> Self {
        Self::new(rows.times, rows.versions, rows.columns)
    }

    /// Copies some ranges of rows into a new source, in the given order.
    pub(crate) fn select(&self, ranges: &[Range<u32>]) -> Self {
        let selected = ranges.iter().map(|rows| (0, rows.start as usize..rows.end as usize));
        let splice = SplicePlan::new(selected.collect(), 1);
        let column = |column: &Column| Column {
            field: column.field,
            name: column.name.clone(),
            present: splice.presence(&[Some(column)]),
            values: splice.values(column.kind(), &[Some(column)]),
        };
        Self::new(
            splice.slots(&[Some(self.times.as_slice())]),
            splice.slots(&[Some(self.versions.as_slice())]),
            self.columns.iter().map(column).collect(),
        )
    }

    /// As [`Self::select`], but copies the strings too. They would otherwise keep all strings of
    /// their block in memory.
    pub(crate) fn extract(&self, ranges: &[Range<u32>]) -> Self {
        let Self { times, versions, mut columns, .. } = self.select(ranges);
        for column in &mut columns {
            if let Values::String(slots) = &mut column.values {
                let mut all = Bytes::from(slots.concat());
                for slot in slots {
                    *slot = all.split_to(slot.len());
                }
            }
        }
        Self::new(times, versions, columns)
    }

    /// The approximate memory of the source, in bytes.
    pub(crate) fn bytes(&self) -> usize {
        size_of::<Self>()
            + self.columns.len() * size_of::<Column>()
            + size_of_val(&self.text_before[..])
            + self.size(&(0..self.times.len() as u32)).bytes
    }

    /// The memory of the strings in a range of rows, in bytes.
    pub(super) fn text(&self, rows: &Range<u32>) -> usize {
        let before = |row: u32| self.text_before.get(row as usize).copied().unwrap_or(0);
        before(rows.end) - before(rows.start)
    }

    /// The size of a range of rows with all columns. It takes constant time.
    pub(super) fn size(&self, rows: &Range<u32>) -> Size {
        group_size(rows.len(), self.columns.len(), self.text(rows))
    }

    /// The longest prefix of a range of one series that `fits`, and does not separate rows with the
    /// same time. It may be empty.
    pub(super) fn prefix(
        &self,
        rows: &Range<u32>,
        fits: impl Fn(&Range<u32>) -> bool,
    ) -> Range<u32> {
        if fits(rows) {
            return rows.clone();
        }

        // Binary search for the longest prefix that fits.
        let mut end = rows.start;
        let mut too_far = rows.end;
        while end + 1 < too_far {
            let middle = end.midpoint(too_far);
            if fits(&(rows.start..middle)) {
                end = middle;
            } else {
                too_far = middle;
            }
        }

        // Move the cut back to the first row that has the same time as the first row left out.
        rows.start..rows.start + self.before(rows.clone(), self.times[end as usize])
    }

    /// The rows of a range of one series that have its first time.
    pub(super) fn first_point(&self, rows: &Range<u32>) -> Range<u32> {
        let next = self.times[rows.start as usize].saturating_add(1);
        rows.start..rows.start + self.before(rows.clone(), next)
    }

    pub(crate) fn borrowed(&self) -> RowsRef<'_> {
        RowsRef { times: &self.times, versions: &self.versions, columns: &self.columns }
    }

    /// The number of values in a range of rows.
    pub(super) fn values(&self, range: &Range<u32>) -> usize {
        let range = range.start as usize..range.end as usize;
        self.used(&range).map(|column| column.present.slice(range.clone()).count()).sum()
    }

    /// Copies a range of rows of one series.
    pub(crate) fn rows(&self, range: Range<u32>) -> Rows {
        let range = range.start as usize..range.end as usize;
        Rows {
            times: self.times.get(range.clone()).unwrap_or_default().to_vec(),
            versions: self.versions.get(range.clone()).unwrap_or_default().to_vec(),
            columns: self.used(&range).map(|column| column.slice(range.clone())).collect(),
        }
    }

    /// The columns that have values in a range of rows.
    fn used(&self, range: &Range<usize>) -> impl Iterator<Item = &Column> {
        self.columns.iter().filter(|column| column.present.any_in(range))
    }

    /// Whether the source has many columns, and a range of its rows uses at most an eighth of them.
    pub(crate) fn is_sparse(&self, range: &Range<u32>) -> bool {
        let range = range.start as usize..range.end as usize;
        self.columns.len() > FEW_FIELDS && self.used(&range).nth(self.columns.len() / 8).is_none()
    }

    /// The number of rows before `time` in a range of one series.
    pub(crate) fn before(&self, range: Range<u32>, time: i64) -> u32 {
        let times = self.times.get(range.start as usize..range.end as usize).unwrap_or_default();
        // Rows are counted in u32 throughout, so the position fits.
        times.partition_point(|row| *row < time) as u32
    }

    /// The first and the last time of some rows of one series.
    pub(crate) fn time_range(&self, range: &Range<u32>) -> (i64, i64) {
        let time = |row: u32| self.times.get(row as usize).copied().unwrap_or_default();
        (time(range.start), time(range.end.saturating_sub(1)))
    }
}

/// Changes ranges to the positions that their rows have in the result of [`RowSource::select`].
pub(crate) fn make_contiguous<'a>(ranges: impl Iterator<Item = &'a mut Range<u32>>) {
    let mut start = 0;
    for range in ranges {
        let end = start + (range.end - range.start);
        *range = start..end;
        start = end;
    }
}

/// The number of recent layouts with which a new source is compared. Batches usually alternate
/// between a few measurements.
const RECENT_LAYOUTS: usize = 8;

/// A source, with the state of its use by one assembler.
#[derive(Clone, Debug)]
struct SourceEntry {
    source: Arc<RowSource>,
    /// The number of the last packed group to which its columns were added.
    counted_for: u64,
    /// The number of its pieces that wait for a row group.
    waiting_pieces: u32,
    /// Whether no further pieces will be taken from it.
    retired: bool,
}

/// Sources by number. A clone shares their rows, for an assembler on another thread.
#[derive(Clone, Debug, Default)]
pub(crate) struct RowSourceTable {
    slots: Vec<Option<SourceEntry>>,
    /// The empty positions in `slots`, whose numbers are reused.
    free_slots: Vec<u32>,
    /// The columns of the most recent layouts, with the newest last.
    recent_layouts: VecDeque<(u32, Vec<SourceColumnHead>)>,
    /// The last layout number that was assigned.
    last_layout: u32,
}

impl RowSourceTable {
    /// Stores a source, and returns its number.
    pub(crate) fn add(&mut self, mut source: RowSource) -> u32 {
        source.layout = self.layout(&source);
        let source = SourceEntry {
            source: Arc::new(source),
            counted_for: 0,
            waiting_pieces: 0,
            retired: false,
        };
        if let Some(number) = self.free_slots.pop() {
            self.slots[number as usize] = Some(source);
            return number;
        }
        self.slots.push(Some(source));
        u32::try_from(self.slots.len() - 1).unwrap_or(u32::MAX)
    }

    /// The source with a number from [`Self::add`]. It must still be in use.
    #[expect(clippy::expect_used, reason = "the invariant of the file")]
    pub(crate) fn get(&self, number: u32) -> &RowSource {
        &self.slots[number as usize]
            .as_ref()
            .expect("a row source is not freed while a queued piece refers to it")
            .source
    }

    #[expect(clippy::expect_used, reason = "the invariant of the file")]
    fn get_mut(&mut self, number: u32) -> &mut SourceEntry {
        self.slots[number as usize]
            .as_mut()
            .expect("a row source is not freed while a queued piece refers to it")
    }

    /// The number of the last packed group to which the columns of the source were added.
    pub(crate) fn counted_for(&mut self, number: u32) -> &mut u64 {
        &mut self.get_mut(number).counted_for
    }

    /// Records that a piece of the source waits for a row group.
    pub(crate) fn hold(&mut self, number: u32) {
        self.get_mut(number).waiting_pieces += 1;
    }

    /// Records that a piece of the source was copied.
    pub(crate) fn release(&mut self, number: u32) {
        let source = self.get_mut(number);
        source.waiting_pieces -= 1;
        if source.retired && source.waiting_pieces == 0 {
            self.remove(number);
        }
    }

    /// Records that no more pieces will be taken from the source.
    pub(crate) fn retire(&mut self, number: u32) {
        let source = self.get_mut(number);
        source.retired = true;
        if source.waiting_pieces == 0 {
            self.remove(number);
        }
    }

    /// The layout number for the source's columns. It is a new number unless a recent source had
    /// the same columns.
    fn layout(&mut self, source: &RowSource) -> u32 {
        let known = self.recent_layouts.iter().rev().find(|(_, heads)| is_layout(heads, source));
        if let Some((layout, _)) = known {
            return *layout;
        }
        self.last_layout += 1;
        if self.recent_layouts.len() == RECENT_LAYOUTS {
            self.recent_layouts.pop_front();
        }
        let mut heads = Vec::with_capacity(source.columns.len());
        add_heads(&mut heads, source);
        self.recent_layouts.push_back((self.last_layout, heads));
        self.last_layout
    }

    fn remove(&mut self, number: u32) {
        self.slots[number as usize] = None;
        self.free_slots.push(number);
    }
}
