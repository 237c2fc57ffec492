//! Aggregates many series on a node, for a query that groups by tags and time. The result is a
//! sequence of *tables*, each of which covers some consecutive series. A table has one *cell* of
//! aggregates for each group of series and each time window.
//!
//! The client compares the tables of different owners, so they should end at the same series. The
//! ends are therefore chosen as in content-defined chunking. The hash of a series' key decides
//! whether the table ends after that series, with a probability that grows with the series' number
//! of rows. With a fixed number of rows per table, one late row would shift all later ends.
//!
//! A table that has used up its share of memory still accepts series of the groups that it already
//! has, because those series mostly need no further cell. If the condition names a set of
//! measurements, a table also ends with each measurement, because no other has its fields.
//!
//! Invariants: a table covers all series after the previous table's last key, up to its own. Its
//! digests and its end depend only on the values of those series, and not on how the rows were
//! divided among calls. If a table would exceed the memory limit, the reducer gives up
//! (*declines*), and the client must read the remaining series without a grouping.

pub(super) mod recording;

use std::{mem::take, ops::Range};

use bytes::Bytes;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use self::recording::Recording;
use super::{
    Evaluator, Grouping, Selector,
    cells::{CellIndex, CellRowRun, TableMemoryLimit},
    digest::add_to_cells,
    group::Grouper,
    totals::TotalsByCell,
};
use crate::{
    aggregate::Partial,
    batch::codec::{put_bytes, put_varint, zigzag},
    id::FieldId,
    point::key::measurement_of,
    rows::{Rows, RowsRef},
    schema::FieldType,
};

/// The average number of input rows that are aggregated into one table. A read that is interrupted
/// repeats at most the work for one table.
pub(super) const TABLE_ROWS: usize = 1 << 20;
/// The fixed cost of finding a series, expressed as an equivalent number of rows.
const SERIES_ROWS: usize = 64;

/// Evaluates a selection that has a [`Grouping`].
#[derive(Debug)]
pub struct Reducer {
    evaluator: Evaluator,
    grouping: Grouping,
    grouper: Grouper,
    most_bytes: usize,
    /// `First` or `Last` if only that value of each series is needed. See
    /// [`Selection::end`](super::Selection::end).
    end: Option<Selector>,
    table: OpenTable,
    /// The encoded table that ended just before the current series, until `end` outputs it.
    finished_table: Vec<u8>,
    series: Option<SeriesInProgress>,
    runs: Vec<CellRowRun>,
    has_declined: bool,
    /// While `begin_recording` is in effect, the aggregates that are being recorded for a node's
    /// cache. The number is how many rows the current series had when the recording began.
    recording: Option<(Recording, usize)>,
}

#[derive(Debug, Default)]
struct OpenTable {
    cells: CellIndex,
    digests: Vec<u64>,
    /// The aggregate columns of each field, ascending by id and type.
    fields: Vec<TotalsByCell>,
    /// The bytes of each cell in the columns of all fields.
    width: usize,
    /// The number of series that have added a value.
    series: u64,
    /// The key of the last series that had rows.
    last: Bytes,
    /// Whether the table accepts no new group.
    is_full: bool,
    /// Whether the table accepts no further series at all.
    is_closed: bool,
}

#[derive(Debug)]
struct SeriesInProgress {
    key: Bytes,
    /// Whether the condition must be tested on each row, because the series key alone does not
    /// decide it.
    filters: bool,
    /// The number of the series' group. It is looked up at the first row, so that a series without
    /// rows creates no group.
    group: Option<usize>,
    rows: usize,
    has_values: bool,
    /// Whether the series has added its first or last value, and the query needs no other.
    is_done: bool,
    /// The size of the table before this series, in bytes.
    bytes: usize,
}

impl Reducer {
    /// The reducer for an evaluator's selection, or `None` if that has no grouping.
    #[must_use]
    pub fn new(evaluator: &Evaluator) -> Option<Self> {
        let grouping = evaluator.selection().grouping.as_deref()?;
        let only_digests = grouping.only_digests && evaluator.seed.is_some();
        Some(Self {
            evaluator: evaluator.clone(),
            grouping: Grouping { only_digests, ..grouping.clone() },
            grouper: Grouper::new(&grouping.tags),
            most_bytes: evaluator.most_bytes.min(grouping.bytes as usize),
            end: evaluator.selection().end(),
            table: OpenTable::default(),
            finished_table: Vec::new(),
            series: None,
            runs: Vec::new(),
            has_declined: false,
            recording: None,
        })
    }

    /// Begins the series with this canonical key, and returns whether [`Self::push_summary`] may be
    /// used instead of pushing its rows.
    pub fn begin(&mut self, key: Bytes) -> bool {
        let verdict = self.evaluator.verdict(&key);
        let filters = verdict.is_none();
        let series = SeriesInProgress {
            key,
            filters,
            group: None,
            rows: 0,
            has_values: false,
            is_done: false,
            bytes: 0,
        };
        self.series = (verdict != Some(false) && !self.has_declined).then_some(series);
        let is_extreme = |selector: &Selector| matches!(selector, Selector::Min | Selector::Max);
        let needs_times = self.grouping.has_times && self.grouping.selectors.iter().any(is_extreme);
        let needs_rows = needs_times || self.grouping.grid_by_series().is_none();
        !filters && !needs_rows && self.end.is_none() && self.evaluator.seed.is_none()
    }

    /// Whether the reducer still needs more rows of the current series.
    #[must_use]
    pub const fn wants_rows(&self) -> bool {
        matches!(self.series, Some(SeriesInProgress { is_done: false, .. })) && !self.has_declined
    }

    /// Whether the reducer gave up during an earlier series, for example for lack of memory. It
    /// then adds nothing more to the answer.
    #[must_use]
    pub const fn has_ended(&self) -> bool {
        self.has_declined && self.series.is_none()
    }

    /// Adds the next rows of the series, as [`SeriesEvaluator::push`](super::SeriesEvaluator::push)
    /// does.
    pub fn push(&mut self, rows: Rows) {
        let is_open = |series: &&mut SeriesInProgress| !series.is_done && !self.has_declined;
        let Some(series) = self.series.as_mut().filter(is_open) else { return };

        let rows = self.evaluator.selected(rows);
        let mut passes = series.filters.then(|| self.evaluator.matcher().rows(&series.key, &rows));

        let mut range = 0..rows.len();
        if let Some(end) = self.end {
            let answered =
                rows.columns.iter().filter(|column| self.evaluator.answers(&column.name));
            let counts = |row: &usize| {
                passes.as_ref().is_none_or(|passes| passes[*row])
                    && answered.clone().any(|column| column.present.get(*row))
            };
            let mut found = range.clone().filter(counts);
            if let Some(row) = if end == Selector::Last { found.next_back() } else { found.next() }
            {
                range = if end == Selector::Last { row..range.end } else { 0..row + 1 };
                series.is_done = true;
            }
        }
        series.rows += range.len();

        let Some(passes) = &mut passes else {
            return self.add(rows.borrowed(), range, true, true);
        };
        passes[..range.start].fill(false);
        passes[range.end..].fill(false);
        // Many conditions, such as a filter for outliers, usually reject no row. The rows then need
        // no copy.
        if !passes.contains(&false) {
            return self.add(rows.borrowed(), range, true, true);
        }

        let kept = rows.filter(passes);
        // The digest covers rejected rows too, because such a row may pass once it is merged with
        // another owner's row.
        if self.evaluator.seed.is_some() {
            self.add(rows.borrowed(), range, true, false);
        }
        self.add(kept.borrowed(), 0..kept.len(), false, true);
    }

    /// Whether [`Self::push_bundles`] may be used for the next rows. It may if each field can be
    /// aggregated by itself, without knowing which values share a row.
    #[doc(hidden)]
    #[must_use]
    pub fn takes_bundles(&self) -> bool {
        self.end.is_none() && self.series.as_ref().is_none_or(|series| !series.filters)
    }

    /// Adds the next rows of a sparse series, which are split by field into several `Rows`
    /// ([bundles](crate::rows::sparse)). Unlike [`Self::push`], this takes time only in proportion
    /// to the number of values. Call it only if [`Self::takes_bundles`] returns true.
    #[doc(hidden)]
    pub fn push_bundles(&mut self, bundles: Vec<Rows>) {
        let Some(series) = self.series.as_mut().filter(|_| !self.has_declined) else { return };
        let bundles = self.evaluator.selected_bundles(bundles);
        // Where a table ends depends on its number of rows, and on the order in which its cells
        // were created. Another owner may store the same values as whole rows instead of split by
        // field, and its table must end at the same series. So count each time once, and create the
        // cells in order of time.
        let mut times: Vec<_> =
            bundles.iter().flat_map(|bundle| bundle.times.iter().copied()).collect();
        times.sort_unstable();
        times.dedup();
        series.rows += times.len();
        if !times.is_empty() && self.locate(&times, 0..times.len()) {
            self.add_recorded(RowsRef { times: &times, versions: &[], columns: &[] }, true, true);
            for bundle in bundles.iter() {
                self.add(bundle.borrowed(), 0..bundle.len(), true, true);
            }
        }
    }

    /// Adds a range of borrowed rows as the next rows of the series, without copying them, and
    /// returns true. Adds nothing and returns false if the rows must first be merged, filtered or
    /// trimmed. The caller must then use [`Self::push`].
    #[must_use]
    pub fn push_in_place(&mut self, rows: RowsRef<'_>, range: Range<usize>) -> bool {
        let is_ignored = self.series.as_ref().is_none_or(|series| series.is_done);
        (is_ignored || self.evaluator.is_plain(rows, &range)) && self.push_ascending(rows, range)
    }

    /// Adds a range of borrowed rows without copying them, or returns false if they must first be
    /// merged, filtered or trimmed. Unlike [`Self::push_in_place`], this does not check the order
    /// of the times. If the rows have no versions, the caller must have checked that their times
    /// ascend strictly.
    #[doc(hidden)]
    #[must_use]
    pub fn push_ascending(&mut self, rows: RowsRef<'_>, range: Range<usize>) -> bool {
        let Some(series) = self.series.as_mut().filter(|series| !series.is_done) else {
            return true;
        };
        let fits = !series.filters && self.evaluator.is_plain_if_ascending(rows, &range);
        if fits {
            let range = match self.end {
                None => range,
                Some(Selector::Last) => range.end - 1..range.end,
                Some(_) => range.start..range.start + 1,
            };
            series.is_done = self.end.is_some();
            series.rows += range.len();
            self.add(rows, range, true, true);
        }
        fits
    }

    /// Adds a precomputed aggregate of one field in place of its rows. Those rows must lie within
    /// one window and within the selected times.
    pub fn push_summary(&mut self, field: FieldId, name: &Bytes, partial: &Partial) {
        // Create the table's cell for this window before checking the field. Pushing the rows would
        // create the cell even for a field that is not in the answer, and both ways must give the
        // same table.
        if self.locate(&[partial.first.0], 0..1)
            && self.evaluator.answers(name)
            && let Some(at) = self.field(field, partial.kind())
            && let (Some(series), [(cell, _)]) = (&mut self.series, &self.runs[..])
        {
            series.rows += 1;
            series.has_values = true;
            self.table.fields[at].add_summary(*cell, partial);
        }
    }

    /// Ends the current series. If a table ended just before it, this appends that table to `out`
    /// as an entry of the answer.
    pub fn end(&mut self, out: &mut Vec<u8>) {
        let Some(series) = self.series.take() else { return };
        if self.has_declined {
            self.table = OpenTable::default();
            self.finished_table = Vec::new();
            put_bytes(out, &series.key);
            return out.push(0);
        }
        out.append(&mut take(&mut self.finished_table));
        if series.group.is_none() {
            return;
        }
        let bytes = self.bytes();
        let most = self.most_bytes;
        let key_hash = xxh3_64_with_seed(&series.key, 0);
        let wins = |odds: usize, of: usize| key_hash % (of.max(1) as u64) < odds as u64;
        self.table.series += u64::from(series.has_values);
        self.table.last = series.key;
        let growth = bytes - series.bytes;
        let fills =
            (bytes >= most / 2 && wins(growth, most / 16)) || (bytes >= most / 4 * 3 && growth > 0);
        self.table.is_closed |=
            (self.table.is_full && fills) || wins(series.rows + SERIES_ROWS, TABLE_ROWS);
        self.table.is_full |= fills;
    }

    /// Appends the open table as an entry of the answer, unless it is empty. This must follow the
    /// last series.
    pub fn finish(&mut self, out: &mut Vec<u8>) {
        let OpenTable { mut cells, digests, mut fields, series, last, .. } = take(&mut self.table);
        let len = cells.len();
        if len == 0 {
            return;
        }

        put_bytes(out, &last);
        let has_digests = u8::from(self.evaluator.seed.is_some());
        out.extend([0, has_digests + u8::from(self.grouping.only_digests)]);
        put_varint(out, series);

        let groups = cells.sorted();
        put_varint(out, groups.len() as u64);
        for (key, cells) in &groups {
            put_bytes(out, key);
            put_varint(out, cells.len() as u64);
        }

        let cells = groups.iter().flat_map(|(_, cells)| *cells);
        let mut before = 0_i64;
        let mut step = 0_i64;
        for cell in cells.clone() {
            let next = cell.start.wrapping_sub(before);
            put_varint(out, zigzag(next.wrapping_sub(step)));
            before = cell.start;
            step = next;
        }

        let order: Vec<_> = cells.map(|cell| cell.at).collect();
        let digests = order.iter().filter_map(|cell| digests.get(*cell));
        digests.for_each(|digest| out.extend_from_slice(&digest.to_le_bytes()));
        for field in fields.iter_mut().filter(|_| !self.grouping.only_digests) {
            field.resize(len);
            field.encode(order.iter().copied(), out);
        }
    }

    fn width(&self) -> usize {
        self.table.width + self.evaluator.seed.map_or(0, |seed| size_of_val(&seed))
    }

    fn bytes(&self) -> usize {
        self.table.cells.bytes(self.width())
    }

    /// The seed for the digests of the current series. It includes the series key, because
    /// otherwise two series of a group could swap their values unnoticed.
    fn series_seed(&self) -> Option<u64> {
        Some(xxh3_64_with_seed(&self.series.as_ref()?.key, self.evaluator.seed?))
    }

    /// Adds some rows to the digests of their cells, to their aggregates, or to both.
    fn add(&mut self, rows: RowsRef<'_>, range: Range<usize>, digests: bool, reduces: bool) {
        if range.is_empty()
            || !self.locate(rows.times, range.clone())
            || self.add_recorded(rows, digests, reduces)
        {
            return;
        }
        if digests && let Some(seed) = self.series_seed() {
            self.table.digests.resize(self.table.cells.len(), 0);
            add_to_cells(seed, rows, &self.runs, &mut self.table.digests);
        }
        for column in rows.columns.iter().filter(|column| reduces && column.present.any_in(&range))
        {
            if self.evaluator.answers(&column.name) {
                let Some(at) = self.field(column.field, column.kind()) else { return };
                if !self.grouping.only_digests {
                    self.table.fields[at].add(rows.times, column, &self.runs);
                }
                if let Some(series) = &mut self.series {
                    series.has_values = true;
                }
            }
        }
    }

    /// The group of the current series, or `None` if the reducer has given up (declined). The first
    /// call for a series may end the open table, so that the series begins a new one.
    fn group(&mut self) -> Option<usize> {
        let series = self.series.as_ref().filter(|_| !self.has_declined)?;
        if series.group.is_some() {
            return series.group;
        }
        let OpenTable { cells, last, is_full, is_closed, .. } = &self.table;
        let leaves_measurement = self.evaluator.matcher().measurements().is_some()
            && measurement_of(last) != measurement_of(&series.key);
        if *is_closed
            || leaves_measurement
            || (*is_full && !cells.has(self.grouper.of(&series.key)))
        {
            let mut finished_table = Vec::new();
            self.finish(&mut finished_table);
            self.finished_table = finished_table;
        }
        let bytes = self.bytes();
        let series = self.series.as_mut()?;
        series.group = Some(self.table.cells.group(self.grouper.of(&series.key)));
        series.bytes = bytes;
        series.group
    }

    /// Finds or creates the cells of some rows, and stores the result in `self.runs`. Returns false
    /// if the table would be too large, in which case the reducer gives up.
    fn locate(&mut self, times: &[i64], rows: Range<usize>) -> bool {
        let Some(group) = self.group() else { return false };
        let limit = TableMemoryLimit { cell_bytes: self.width(), max_bytes: self.most_bytes };
        let cells = &mut self.table.cells;
        self.has_declined =
            !cells.locate(group, &self.grouping.grid, times, rows, limit, &mut self.runs);
        !self.has_declined
    }

    /// Finds or creates the columns of a field, sized for all cells, and returns their position.
    /// Returns `None` if the table cannot hold these columns, in which case the reducer gives up.
    fn field(&mut self, field: FieldId, kind: FieldType) -> Option<usize> {
        let id = (field, kind);
        let OpenTable { fields, width, .. } = &mut self.table;
        let at = fields.binary_search_by_key(&id, |totals| totals.id).unwrap_or_else(|at| {
            fields.insert(at, TotalsByCell::new(field, kind, &self.grouping));
            *width += fields[at].width();
            at
        });
        // Also give up if the minimum, maximum, first or last value of a string field is wanted.
        // The table's columns have a fixed width, so they cannot hold strings.
        self.has_declined |= self.bytes() > self.most_bytes
            || (kind == FieldType::String && !self.grouping.selectors.is_empty());
        if self.has_declined {
            return None;
        }
        // A table with only digests allocates no columns. It still counts their width, so that all
        // owners end their tables at the same series.
        if !self.grouping.only_digests {
            self.table.fields[at].resize(self.table.cells.len());
        }
        Some(at)
    }
}
