//! Builds the answer to a query for one series from the rows that passed its filter. Depending on
//! the [`Output`], it keeps the rows, keeps only those with a minimum, maximum, first or last
//! value, or aggregates them by window. It cuts the answer off when that reaches its size limit.
//!
//! Invariant: where a collector stops depends only on the rows, and not on how they were divided
//! among calls. It always takes at least one timestamp or window before it cuts the answer off. So
//! a reader that asks for the remainder always makes progress.

use std::{cmp::Ordering, collections::BTreeMap, ops::Range, sync::Arc};

use bytes::Bytes;

use super::{ANSWER_BYTES, Content, Grid, Output, Pick, Selector};
use crate::{
    aggregate::{FieldWindows, Partial, value_cmp},
    id::{FieldId, Version},
    point::Value,
    rows::{Column, Rows, RowsRef, Values},
    schema::FieldType,
};

/// The bytes that a row, a value and a partial aggregate count towards the size of an answer, apart
/// from strings.
const ROW_BYTES: usize = 16;
const VALUE_BYTES: usize = 8;
const PARTIAL_BYTES: usize = 64;

/// A range of rows within borrowed columns. The rows belong to one series.
pub(super) type BorrowedRowRange<'a> = (RowsRef<'a>, Range<usize>);

/// Says at which time the collector stopped taking the rows of a series, and why.
#[derive(Clone, Copy, Debug)]
pub(super) struct CollectorStop {
    /// The boundary of the consumed rows: all earlier times were consumed. If the series is read
    /// newest first, this time and all later ones were consumed instead.
    pub(super) edge: i64,
    /// Whether the answer was cut off, so that the reader must request the remaining times.
    /// Otherwise it is complete.
    pub(super) is_cut: bool,
}

/// The windows of a field, without the key of their series.
#[derive(Debug)]
struct CollectedWindows {
    id: (FieldId, FieldType),
    name: Bytes,
    windows: Vec<(i64, Partial)>,
}

/// The row with the smallest, largest, first or last value (as the selector asks) of one field in
/// the current window so far.
#[derive(Debug)]
struct SelectorCandidate {
    field: FieldId,
    /// The field's position among the sorted names of [`Pick::fields`], or `None` if that list is
    /// empty.
    name_index: Option<usize>,
    value: Value,
    /// A copy of the whole row. Fields that pick the same row share one copy.
    row: Arc<Rows>,
}

/// Accumulates the result of one series. Each kind of output uses only some of the struct's fields.
#[derive(Debug, Default)]
pub(super) struct SeriesCollector {
    most_bytes: usize,
    /// The size of the result, without the open window.
    size: ResultSize,
    /// The number of distinct timestamps in the result so far.
    times: u64,
    pieces: Vec<Rows>,
    /// The start of the window that may still get rows.
    open_window: Option<i64>,
    /// The size of the open window's partial aggregates, in bytes.
    open_bytes: usize,
    /// The start of a window that was read but is left for the next answer, because the rows chosen
    /// from it had too many fields to fit into this one.
    pub(super) deferred_window: Option<i64>,
    /// For each field, the row that the selector has chosen so far in the current window. This list
    /// and `fields` are sorted by field. They are vectors instead of maps, because most reads have
    /// few fields and very many series.
    picks: Vec<SelectorCandidate>,
    fields: Vec<CollectedWindows>,
}

impl SeriesCollector {
    pub(super) fn new(most_bytes: usize) -> Self {
        Self { most_bytes: most_bytes.max(1), ..Self::default() }
    }

    /// Adds the next rows of the series. Returns `Some` if the answer is complete or full, so that
    /// no more rows are needed.
    pub(super) fn add(
        &mut self,
        output: &Output,
        rows: BorrowedRowRange<'_>,
    ) -> Option<CollectorStop> {
        match *output {
            Output::Rows { newest_first, limit } => self.add_rows(rows, newest_first, limit, false),
            Output::Versions { newest_first, limit } => {
                self.add_rows(rows, newest_first, limit, true)
            }
            Output::Picked(ref pick) => {
                let all = rows.0;
                self.add_picked(windows(&pick.grid, rows), pick, |row, _| all.copy(row..row + 1))
            }
            Output::Windows(ref grid) => self.add_windows(windows(grid, rows)),
        }
    }

    fn add_rows(
        &mut self,
        piece: BorrowedRowRange<'_>,
        newest_first: bool,
        limit: u64,
        limit_cuts: bool,
    ) -> Option<CollectorStop> {
        let (rows, all) = piece;
        let mut left = all.clone();
        let mut stop = None;

        // Usually all these rows fit into the answer. If not, keep halving the number of rows to
        // take at once, so that the loop below has to measure only a few rows one by one.
        let below_limit = if limit == 0 { u64::MAX } else { limit.saturating_sub(self.times + 1) };
        let mut count = left.len().min(usize::try_from(below_limit).unwrap_or(usize::MAX));
        while (1..=left.len()).contains(&count) {
            let (taken, rest) = split(rows.times, left.clone(), count, newest_first);
            let mut size = self.size.clone();
            size.add(rows, taken.clone());
            let times = self.times + rows.times[taken].chunk_by(PartialEq::eq).count() as u64;
            if (limit == 0 || times < limit) && size.is_below(self.most_bytes) {
                self.size = size;
                self.times = times;
                left = rest;
            }
            count = (count / 2).min(left.len());
        }

        while stop.is_none() && !left.is_empty() {
            let times = &rows.times[left.clone()];
            let time = if newest_first { times[times.len() - 1] } else { times[0] };
            let (taken, rest) = split(rows.times, left.clone(), 1, newest_first);
            if !self.size.is_below(self.most_bytes)
                || (limit > 0 && self.times == limit)
                || !self.size.add_unless_too_wide(rows, taken, self.most_bytes)
            {
                stop = Some(CollectorStop { edge: time + i64::from(newest_first), is_cut: true });
                break;
            }
            left = rest;
            self.times += 1;
            if self.times == limit && !limit_cuts {
                stop = Some(CollectorStop { edge: time + i64::from(!newest_first), is_cut: false });
            }
        }

        self.pieces.push(rows.copy(if newest_first {
            left.end..all.end
        } else {
            all.start..left.start
        }));
        stop
    }

    /// Adds the next rows of a sparse series, which are split by field into several `Rows`
    /// (bundles). Returns `Some` if the answer is complete or full, as [`Self::add`] does. Does
    /// nothing unless the output is `SelectorCandidate` or `Windows`.
    pub(super) fn add_bundles(
        &mut self,
        output: &Output,
        bundles: &[Rows],
    ) -> Option<CollectorStop> {
        let (Output::Picked(Pick { grid, .. }) | Output::Windows(grid)) = output else {
            return None;
        };
        let mut parts = Vec::new();
        for rows in bundles {
            parts.extend(windows(grid, (rows.borrowed(), 0..rows.len())));
        }
        // Sorting by the first time puts the windows in order, and starts each window with its
        // earliest row.
        parts.sort_by_key(|(_, (rows, range))| rows.times[range.start]);
        let Output::Picked(pick) = output else { return self.add_windows(parts) };
        let joiner = BundleJoiner::new(bundles);
        self.add_picked(parts, pick, |_, time| joiner.row(time))
    }

    /// Keeps the rows with the smallest, largest, first or last value of each window, as `pick`
    /// asks. `parts` yields ranges of rows in ascending order, each with the start of its window.
    /// `copy` returns the whole row for an index and its time.
    fn add_picked<'a>(
        &mut self,
        parts: impl IntoIterator<Item = (i64, BorrowedRowRange<'a>)>,
        pick: &Pick,
        copy: impl Fn(usize, i64) -> Rows,
    ) -> Option<CollectorStop> {
        let mut names: Vec<_> = pick.fields.iter().collect();
        names.sort_unstable();
        names.dedup();

        let mut copies = BTreeMap::new();
        for (start, (rows, range)) in parts {
            if self.open_window != Some(start) {
                copies.clear();
            }
            if !self.enter_window(start) {
                return Some(CollectorStop { edge: rows.times[range.start], is_cut: true });
            }

            let mut shared = |row: usize| {
                let time = rows.times[row];
                Arc::clone(copies.entry(time).or_insert_with(|| Arc::new(copy(row, time))))
            };
            for column in rows.columns {
                let name_index = names.binary_search(&&column.name).ok();
                if names.is_empty() || name_index.is_some() {
                    self.pick(rows, &mut shared, column, name_index, range.clone(), pick.selector);
                }
            }
        }

        let is_an_end = matches!(pick.selector, Selector::First | Selector::Last);
        if !is_an_end || pick.grid.every() != 0 || names.is_empty() {
            return None;
        }
        let mut is_picked = vec![false; names.len()];
        self.picks
            .iter()
            .filter_map(|picked| picked.name_index)
            .for_each(|at| is_picked[at] = true);
        if is_picked.contains(&false) {
            return None;
        }

        let times = self.picks.iter().map(|picked| picked.row.times[0]);
        let edge = if pick.selector == Selector::First { times.max()? + 1 } else { times.min()? };
        Some(CollectorStop { edge, is_cut: false })
    }

    /// Applies `selector` to some rows of one field in the current window, and keeps the resulting
    /// row if it beats the row chosen so far. `shared` returns a copy of the row at an index, and
    /// gives the same copy to all fields that choose that row.
    fn pick(
        &mut self,
        rows: RowsRef<'_>,
        shared: &mut impl FnMut(usize) -> Arc<Rows>,
        column: &Column,
        name_index: Option<usize>,
        range: Range<usize>,
        selector: Selector,
    ) {
        let Some(row) = best_row(column, range, selector) else { return };
        let Some(value) = column.get(row) else { return };
        let beats = |best: &SelectorCandidate| match selector {
            Selector::Min => value_cmp(value, best.value.as_ref()).is_lt(),
            Selector::Max => value_cmp(value, best.value.as_ref()).is_gt(),
            Selector::First => rows.times[row] < best.row.times[0],
            Selector::Last => rows.times[row] > best.row.times[0],
        };
        let field = column.field;
        let mut picked =
            || SelectorCandidate { field, name_index, value: value.to_value(), row: shared(row) };
        match self.picks.binary_search_by_key(&field, |picked| picked.field) {
            Ok(at) if beats(&self.picks[at]) => self.picks[at] = picked(),
            Ok(_) => {}
            Err(at) => self.picks.insert(at, picked()),
        }
    }

    fn add_windows<'a>(
        &mut self,
        parts: impl IntoIterator<Item = (i64, BorrowedRowRange<'a>)>,
    ) -> Option<CollectorStop> {
        for (start, (rows, range)) in parts {
            if !self.enter_window(start) {
                return Some(CollectorStop { edge: rows.times[range.start], is_cut: true });
            }
            for column in rows.columns {
                if let Some(partial) = Partial::of(rows.times, column, range.clone()) {
                    self.add_summary(start, column.field, &column.name, partial);
                }
            }
        }
        None
    }

    /// Adds a partial aggregate to the window that begins at `start`.
    pub(super) fn add_summary(
        &mut self,
        start: i64,
        field: FieldId,
        name: &Bytes,
        partial: Partial,
    ) -> Option<CollectorStop> {
        if !self.enter_window(start) {
            return Some(CollectorStop { edge: start, is_cut: true });
        }

        let id = (field, partial.kind());
        let at = self.fields.binary_search_by_key(&id, |field| field.id).unwrap_or_else(|at| {
            self.fields.insert(
                at,
                CollectedWindows { id, name: name.clone(), windows: Vec::with_capacity(2) },
            );
            at
        });

        let windows = &mut self.fields[at].windows;
        match windows.last_mut() {
            Some((last, known)) if *last == start => {
                self.open_bytes -= bytes_of(known);
                known.merge(&partial);
                self.open_bytes += bytes_of(known);
            }
            _ => {
                self.open_bytes += bytes_of(&partial);
                windows.push((start, partial));
            }
        }
        None
    }

    /// Makes the window that begins at `start` the one that receives rows. Returns false if it is a
    /// new window and the answer is already full.
    fn enter_window(&mut self, start: i64) -> bool {
        if self.open_window != Some(start) {
            self.close_window();
            let has_room = self.size.is_below(self.most_bytes) && self.deferred_window.is_none();
            self.open_window = has_room.then_some(start);
        }
        self.open_window.is_some()
    }

    /// Finishes the window that has been receiving rows, and adds it to the result.
    pub(super) fn close_window(&mut self) {
        let Some(open_window) = self.open_window.take() else { return };
        self.size.bytes += std::mem::take(&mut self.open_bytes);
        if !self.picks.is_empty() {
            // `Arc::into_inner` succeeds only for the last reference, so a row that several fields
            // picked is taken once.
            let rows = self.picks.drain(..).filter_map(|picked| Arc::into_inner(picked.row));
            let rows = Rows::merge(rows.collect());
            if self.size.add_unless_too_wide(rows.borrowed(), 0..rows.len(), self.most_bytes) {
                self.pieces.push(rows);
            } else {
                self.deferred_window = Some(open_window);
            }
        }
    }

    /// Takes the result. The rows that a selector has chosen in the current window stay behind,
    /// because later rows of that window may replace them.
    pub(super) fn drain(&mut self, output: &Output, key: &Bytes) -> Content {
        if !matches!(output, Output::Windows(_)) {
            return Content::Rows(Rows::merge(std::mem::take(&mut self.pieces)));
        }
        self.open_bytes = 0;
        let fields = std::mem::take(&mut self.fields).into_iter();
        let fields = fields.map(|CollectedWindows { id: (field, kind), name, windows }| {
            FieldWindows { key: key.clone(), field, name, kind, windows }
        });
        Content::Windows(fields.collect())
    }
}

fn bytes_of(partial: &Partial) -> usize {
    let length = |value: &Value| if let Value::String(text) = value { text.len() } else { 0 };
    PARTIAL_BYTES + length(&partial.first.1) + length(&partial.last.1)
}

/// Splits `count` rows off the start of `rows`, or off the end if `newest_first`. Rows with the
/// same time stay together. Returns the rows that were split off, and the rest.
fn split(
    times: &[i64],
    rows: Range<usize>,
    count: usize,
    newest_first: bool,
) -> (Range<usize>, Range<usize>) {
    let Range { start, end } = rows;
    if newest_first {
        let at = start + times[rows].partition_point(|time| *time < times[end - count]);
        (at..end, start..at)
    } else {
        let at = start + times[rows].partition_point(|time| *time <= times[start + count - 1]);
        (start..at, at..end)
    }
}

/// Divides a range of rows by time window. Returns the start of each window with its rows.
fn windows<'a>(
    grid: &'a Grid,
    piece: BorrowedRowRange<'a>,
) -> impl Iterator<Item = (i64, BorrowedRowRange<'a>)> {
    let (rows, all) = piece;
    let first = all.start;
    let parts = grid.split(&rows.times[all]);
    parts.map(move |(start, range)| (start, (rows, first + range.start..first + range.end)))
}

/// Reassembles whole rows from bundles, each of which has only some of the fields.
struct BundleJoiner<'a> {
    bundles: &'a [Rows],
    /// The time, the bundle and the position of every row, ascending.
    places: Vec<(i64, u32, u32)>,
}

impl<'a> BundleJoiner<'a> {
    fn new(bundles: &'a [Rows]) -> Self {
        let mut places = Vec::with_capacity(bundles.iter().map(Rows::len).sum());
        for (bundle, rows) in (0..).zip(bundles) {
            places.extend((0..).zip(&rows.times).map(|(row, time)| (*time, bundle, row)));
        }
        places.sort_unstable();
        Self { bundles, places }
    }

    fn row(&self, time: i64) -> Rows {
        let later = &self.places[self.places.partition_point(|place| place.0 < time)..];
        let columns =
            later.iter().take_while(|place| place.0 == time).flat_map(|(_, bundle, row)| {
                self.bundles[*bundle as usize].range(*row as usize..*row as usize + 1).columns
            });
        Rows { times: vec![time], versions: vec![Version(0)], columns: columns.collect() }
    }
}

/// The row that a selector picks among some rows of a column.
fn best_row(column: &Column, range: Range<usize>, selector: Selector) -> Option<usize> {
    let mut rows = range.filter(|row| column.present.get(*row));
    let better = match selector {
        Selector::First => return rows.next(),
        Selector::Last => return rows.next_back(),
        Selector::Min => Ordering::Less,
        Selector::Max => Ordering::Greater,
    };
    match &column.values {
        Values::Float(slots) => best_rank(rows, better, |row| {
            // These integers have the order of `f64::total_cmp`.
            let bits = slots[row].to_bits().cast_signed();
            bits ^ (bits >> 63) & i64::MAX
        }),
        Values::Integer(slots) => best_rank(rows, better, |row| slots[row]),
        values => rows.reduce(|best, row| {
            let both = values.get(row).zip(values.get(best));
            if both.is_some_and(|(a, b)| value_cmp(a, b) == better) { row } else { best }
        }),
    }
}

/// The first row whose rank is the minimum or the maximum, as `better` says. It makes two passes,
/// which avoids an unpredictable branch on the best value so far.
fn best_rank(
    mut rows: impl Iterator<Item = usize> + Clone,
    better: Ordering,
    rank: impl Fn(usize) -> i64,
) -> Option<usize> {
    let ranks = rows.clone().map(&rank);
    let best = if better.is_lt() { ranks.min() } else { ranks.max() }?;
    rows.find(|row| rank(*row) == best)
}

/// The size of a result so far, which decides when the answer is cut off.
#[derive(Clone, Debug, Default)]
struct ResultSize {
    bytes: usize,
    rows: usize,
    /// The fields that have a value in one of the rows, in ascending order.
    fields: Vec<FieldId>,
}

impl ResultSize {
    fn add(&mut self, rows: RowsRef<'_>, range: Range<usize>) {
        self.rows += range.len();
        self.bytes += ROW_BYTES * range.len();
        for column in rows.columns {
            let present = column.present.runs_in(range.clone()).flatten();
            let bytes = match &column.values {
                Values::String(slots) => present.map(|row| VALUE_BYTES + slots[row].len()).sum(),
                _ if column.present.is_all() => VALUE_BYTES * range.len(),
                _ => VALUE_BYTES * present.count(),
            };
            self.bytes += bytes;
            if let (1.., Err(at)) = (bytes, self.fields.binary_search(&column.field)) {
                self.fields.insert(at, column.field);
            }
        }
    }

    /// Adds the size of some rows, as [`Self::add`] does. Returns false if the rows must be left
    /// for the next answer, because rows times fields could exceed the limit of an encoded block.
    /// That can happen suddenly, since one row with many new fields gives every earlier row a slot
    /// for each of them. After a result of false, `self` is no longer valid.
    fn add_unless_too_wide(&mut self, rows: RowsRef<'_>, range: Range<usize>, most: usize) -> bool {
        let is_first = self.rows == 0;
        self.add(rows, range);
        let most_cells = most.max(ANSWER_BYTES).saturating_mul(2);
        is_first || self.rows.saturating_mul(self.fields.len()) <= most_cells
    }

    /// Whether both the bytes and the cells (rows times fields) are below `most`. Cells matter for
    /// sparse series, because every row has a slot for every field.
    fn is_below(&self, most: usize) -> bool {
        self.bytes < most && self.rows.saturating_mul(self.fields.len()) < most
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_row_that_many_fields_pick_is_copied_once() {
        let column = |number: u32| {
            let mut column =
                Column::new(FieldId(number), format!("f{number}").into(), FieldType::Integer);
            column.present.push(true);
            assert!(column.values.push(Value::Integer(number.into())));
            column
        };
        let rows = Rows {
            times: vec![1],
            versions: vec![Version(1)],
            columns: (1..=50).map(column).collect(),
        };
        let output = Output::Picked(Pick {
            selector: Selector::Last,
            fields: Vec::new(),
            grid: Grid::WHOLE,
        });
        let mut collector = SeriesCollector::new(1 << 20);
        collector.add(&output, (rows.borrowed(), 0..1));
        assert_eq!(Arc::strong_count(&collector.picks[0].row), 50);
        collector.close_window();
        assert_eq!(collector.pieces, [rows]);
    }
}
