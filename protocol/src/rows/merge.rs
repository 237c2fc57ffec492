//! Merges several sets of rows of one series into one, and resolves conflicts by last write wins.
//! In this file, a *part* is one of the input sets, and a *cell* is the slot for one field in one
//! row.
//!
//! Invariant: for each time and field, the value with the highest version wins, and
//! `ValueRef::canonical_cmp` breaks ties. The result depends only on these winners. So merging is
//! associative, commutative and idempotent. The result has one row for each (time, version) pair
//! among the winners. Apart from its result, a merge takes memory only in proportion to the cells
//! of its parts.

use std::{
    cmp::Reverse,
    collections::{BTreeSet, BinaryHeap},
    ops::Range,
};

use super::Rows;
use crate::{
    batch::{Column, Presence, Values},
    id::Version,
    point::ValueRef,
};

/// The maximum number of cells (rows times fields) that one step of a large merge produces. The
/// rows of a single time may exceed it.
pub(super) const STEP_CELLS: usize = 1 << 20;
/// A merge takes several steps only if its result would have more than this many times as many
/// cells (rows times fields) as its inputs.
const MAX_GROWTH_FACTOR: usize = 4;

/// Consecutive rows that are copied unchanged from one input of the merge. These ranges are usually
/// long, because the inputs mostly overlap in only a few rows.
struct CopiedRowRange {
    part: u32,
    rows: Range<usize>,
    /// The position of the first row in the result.
    at: usize,
}

/// The winning value of one field, at a time for which there are several rows.
#[derive(Clone, Copy)]
struct WinningValue<'a> {
    column: &'a Column,
    row: u32,
    /// The position of its row in the result.
    at: u32,
}

/// A cursor of the k-way merge, which points to one row of an input. Cursors are ordered by (time,
/// version).
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct RowMergeCursor {
    time: i64,
    version: Version,
    part: u32,
    row: u32,
    /// The index at which the cursor ends. Each cursor covers consecutive rows with strictly
    /// ascending times.
    end: u32,
}

impl RowMergeCursor {
    /// The times and versions from the cursor's current row to its end.
    fn remaining_rows(self, parts: &[Rows]) -> (&[i64], &[Version]) {
        let part = &parts[self.part as usize];
        let rows = self.row as usize..self.end as usize;
        (&part.times[rows.clone()], &part.versions[rows])
    }

    /// Advances the cursor by `count` rows. Returns `None` if that reaches its end.
    fn skip(self, parts: &[Rows], count: usize) -> Option<Self> {
        let (times, versions) = self.remaining_rows(parts);
        let time = *times.get(count)?;
        let version = *versions.get(count)?;
        Some(Self { time, version, row: self.row + count as u32, ..self })
    }
}

pub(super) fn merge(mut parts: Vec<Rows>) -> Rows {
    parts.retain(|part| !part.is_empty());
    parts.sort_by_key(Rows::time_range);
    // Overlapping parts mostly come from replicas that agree, so drop identical parts first.
    parts.dedup();
    let once = |part: &Rows| part.times.is_sorted_by(|a, b| a < b);
    let apart = |two: &[Rows]| match (two[0].times.last(), two[1].times.first()) {
        (Some(last), Some(first)) => last < first,
        _ => true,
    };
    let is_in_order = parts.windows(2).all(apart) && parts.iter().all(once);
    if is_in_order && let [only] = &mut parts[..] {
        return without_empty(std::mem::take(only));
    }
    let columns = MergeColumnMap::of(&parts);
    let plan = if is_in_order {
        RowMergePlan::in_order(&parts)
    } else {
        RowMergePlan::of(&parts, &columns)
    };
    columns.gather(plan)
}

/// The times at which a large merge is split into steps. The list is empty if one step is enough.
pub(super) fn cuts(parts: &[Rows]) -> Vec<i64> {
    let rows: usize = parts.iter().map(Rows::len).sum();
    let cells: usize = parts.iter().map(|part| part.len() * part.columns.len()).sum();
    let fits =
        |width: usize| rows.saturating_mul(width) <= STEP_CELLS.max(MAX_GROWTH_FACTOR * cells);
    let columns = || parts.iter().flat_map(|part| &part.columns);
    if fits(columns().count()) {
        return Vec::new();
    }
    let width = columns().map(|column| column.field).collect::<BTreeSet<_>>().len();
    if fits(width) {
        return Vec::new();
    }
    let mut times: Vec<_> = parts.iter().flat_map(|part| part.times.iter().copied()).collect();
    times.sort_unstable();
    let mut cuts: Vec<_> = times.into_iter().step_by((STEP_CELLS / width).max(1)).skip(1).collect();
    cuts.dedup();
    cuts
}

/// Drops columns without values and rows without fields.
fn without_empty(mut rows: Rows) -> Rows {
    rows.columns.retain(|column| column.present.any());
    let order = |column: &Column| (column.field, column.kind());
    if !rows.columns.is_sorted_by_key(order) {
        rows.columns.sort_by_key(order);
    }
    if rows.columns.iter().any(|column| column.present.is_all()) {
        return rows;
    }
    let mut has_field = Presence::none(rows.len());
    for column in &rows.columns {
        has_field.union(&column.present);
    }
    if has_field.is_all() {
        return rows;
    }
    rows.filter(&(0..rows.len()).map(|row| has_field.get(row)).collect::<Vec<_>>())
}

/// The mapping between the columns of the result and the columns of each part.
struct MergeColumnMap<'a> {
    /// For each column of the result, the parts that have this field, each with its column.
    source_columns: Vec<Vec<(u32, &'a Column)>>,
    /// For each part and each of its columns, the index of the result's column.
    result_indices: Vec<Vec<usize>>,
}

impl<'a> MergeColumnMap<'a> {
    fn of(parts: &'a [Rows]) -> Self {
        let key = |column: &Column| (column.field, column.kind());
        let mut keys = BTreeSet::new();
        keys.extend(parts.iter().flat_map(|part| &part.columns).map(key));
        let keys: Vec<_> = keys.into_iter().collect();
        let mut source_columns = vec![Vec::new(); keys.len()];
        let result_indices = (0_u32..).zip(parts).map(|(part, rows)| {
            let place = |column| {
                let at = keys.partition_point(|other| *other < key(column));
                source_columns[at].push((part, column));
                at
            };
            rows.columns.iter().map(place).collect()
        });
        let result_indices = result_indices.collect();
        Self { source_columns, result_indices }
    }

    /// Builds the result column by column.
    fn gather(
        &self,
        RowMergePlan { times, versions, copied, winners, .. }: RowMergePlan<'_>,
    ) -> Rows {
        let mut of_part = vec![None; self.result_indices.len()];
        let mut columns = Vec::new();
        let mut winners = winners.into_iter();
        for source_columns in &self.source_columns {
            // A field should have the same name in all parts. If the names do differ, taking the
            // smallest keeps the result independent of the order of the parts.
            let Some((_, head)) = source_columns.iter().min_by_key(|(_, column)| &column.name)
            else {
                continue;
            };
            let values = Values::with_capacity(head.kind(), times.len());
            let field = head.field;
            let name = head.name.clone();
            let mut column = Column { field, name, present: Presence::all(0), values };

            let mut put = |at: usize, from: &Column, rows: Range<usize>| {
                if column.present.len() < at {
                    column.pad(at);
                }
                column.extend(from, rows);
            };

            for (part, own) in source_columns {
                of_part[*part as usize] = Some(*own);
            }
            let mut copied = copied.iter().peekable();
            for winner in winners.next().into_iter().flatten().map(Some).chain([None]) {
                let is_before =
                    |copied: &&CopiedRowRange| winner.is_none_or(|won| copied.at < won.at as usize);
                while let Some(CopiedRowRange { part, rows, at }) = copied.next_if(is_before) {
                    if let Some(source) = of_part[*part as usize] {
                        put(*at, source, rows.clone());
                    }
                }
                if let Some(WinningValue { column, row, at }) = winner {
                    put(at as usize, column, row as usize..row as usize + 1);
                }
            }

            for (part, _) in source_columns {
                of_part[*part as usize] = None;
            }
            if column.present.any() {
                column.pad(times.len());
                columns.push(column);
            }
        }
        without_empty(Rows { times, versions, columns })
    }
}

/// The rows of the result, and where their values come from.
#[derive(Default)]
struct RowMergePlan<'a> {
    times: Vec<i64>,
    versions: Vec<Version>,
    copied: Vec<CopiedRowRange>,
    /// For each column of the result, its winning values, ascending by row. This and `best_values`
    /// stay empty until a time has to be resolved field by field.
    winners: Vec<Vec<WinningValue<'a>>>,
    /// For each column of the result, the best value so far for the time that is being resolved.
    best_values: Vec<Option<(RowMergeCursor, &'a Column)>>,
    /// The columns that have a value in `best_values`.
    contested_columns: Vec<usize>,
}

impl<'a> RowMergePlan<'a> {
    /// Plans a plain concatenation, for parts that follow each other in time and have no duplicate
    /// times.
    fn in_order(parts: &[Rows]) -> Self {
        let rows = parts.iter().map(Rows::len).sum();
        let times = Vec::with_capacity(rows);
        let versions = Vec::with_capacity(rows);
        let mut plan = Self { times, versions, ..Self::default() };
        ascending_ranges(parts).for_each(|first| plan.take(parts, first, first.end as usize));
        plan
    }

    /// Decides every row of the result, with a k-way merge that takes many rows at a time where it
    /// can.
    fn of(parts: &'a [Rows], columns: &MergeColumnMap<'_>) -> Self {
        let is_complete = |part: &Rows| {
            part.columns.len() == columns.source_columns.len()
                && part.columns.iter().all(|column| column.present.is_all())
        };
        let complete: Vec<bool> = parts.iter().map(is_complete).collect();
        let mut next: BinaryHeap<_> = ascending_ranges(parts).map(Reverse).collect();
        let mut plan = Self::default();
        let mut group = Vec::new();
        while let Some(Reverse(mut newest)) = next.pop() {
            group.push(newest);
            while next.peek().is_some_and(|Reverse(entry)| entry.time == newest.time) {
                newest = next.pop().map_or(newest, |Reverse(entry)| entry);
                group.push(newest);
            }
            let until = next.peek().map(|Reverse(entry)| entry.time);
            let older = &group[..group.len() - 1];
            let may_win = older.is_empty() || complete[newest.part as usize];
            let count = if may_win { winning_rows(parts, newest, older, until) } else { 0 };
            match count {
                0 => plan.resolve(parts, columns, &group),
                _ => plan.take(parts, newest, count),
            }
            next.extend(
                group.drain(..).filter_map(|cursor| cursor.skip(parts, count.max(1))).map(Reverse),
            );
        }
        plan
    }

    /// Takes `count` whole rows, beginning with `first`.
    fn take(&mut self, parts: &[Rows], first: RowMergeCursor, count: usize) {
        let of = &parts[first.part as usize];
        let at = self.times.len();
        let rows = first.row as usize..first.row as usize + count;
        self.times.extend_from_slice(&of.times[rows.clone()]);
        self.versions.extend_from_slice(&of.versions[rows.clone()]);
        let ends = |last: &CopiedRowRange| (last.part, last.rows.end, last.at + last.rows.len());
        match self.copied.last_mut() {
            Some(last) if ends(last) == (first.part, rows.start, at) => last.rows.end = rows.end,
            _ => self.copied.push(CopiedRowRange { part: first.part, rows, at }),
        }
    }

    /// Resolves the conflicts at one time, field by field. `group` has all rows of that time, in
    /// ascending order of version.
    fn resolve(
        &mut self,
        parts: &'a [Rows],
        columns: &MergeColumnMap<'_>,
        group: &[RowMergeCursor],
    ) {
        if let [only, others @ ..] = group
            && others.iter().all(|other| is_duplicate(parts, columns, *only, *other))
        {
            return self.take(parts, *only, 1);
        }

        self.winners.resize_with(columns.source_columns.len(), Vec::new);
        self.best_values.resize(columns.source_columns.len(), None);
        // Visit the newest version first: an older one can win only the fields that no newer one
        // has.
        for entry in group.iter().rev() {
            let part = entry.part as usize;
            for (column, &place) in parts[part].columns.iter().zip(&columns.result_indices[part]) {
                let Some(new) = column.get(entry.row as usize) else { continue };
                match self.best_values[place] {
                    None => self.contested_columns.push(place),
                    Some((old, of)) if old.version == entry.version => {
                        let is_less = |old| new.canonical_cmp(old).is_le();
                        if of.get(old.row as usize).is_some_and(is_less) {
                            continue;
                        }
                    }
                    Some(_) => continue,
                }
                self.best_values[place] = Some((*entry, column));
            }
        }

        for place in self.contested_columns.drain(..).rev() {
            let Some((entry, column)) = self.best_values[place].take() else { continue };
            if self.times.last().zip(self.versions.last()) != Some((&entry.time, &entry.version)) {
                self.times.push(entry.time);
                self.versions.push(entry.version);
            }
            // The cast is lossless, because a merge numbers its rows with `u32`.
            let at = self.times.len() as u32 - 1;
            self.winners[place].push(WinningValue { column, row: entry.row, at });
        }
    }
}

/// Splits each input into ranges of rows with strictly ascending times, and returns a cursor at the
/// start of each range.
fn ascending_ranges(parts: &[Rows]) -> impl Iterator<Item = RowMergeCursor> {
    (0_u32..).zip(parts).flat_map(|(part, rows)| {
        let mut end = 0;
        rows.times.chunk_by(|a, b| a < b).map(move |times| {
            let row = end;
            end += times.len() as u32;
            RowMergeCursor { time: times[0], version: rows.versions[row as usize], part, row, end }
        })
    })
}

/// Counts the consecutive rows of the cursor `newest` that can be copied without comparing fields.
/// Each of them lies before the time `until`, and overwrites a row with the same time and a lower
/// version in every `older` cursor. Data that was written twice has many of these rows in sequence.
fn winning_rows(
    parts: &[Rows],
    newest: RowMergeCursor,
    older: &[RowMergeCursor],
    until: Option<i64>,
) -> usize {
    let (times, versions) = newest.remaining_rows(parts);
    let wins = |at: &usize| {
        let is_replaced = |old: &RowMergeCursor| {
            let (old_times, old_versions) = old.remaining_rows(parts);
            old_times.get(*at) == Some(&times[*at]) && old_versions[*at] < versions[*at]
        };
        until.is_none_or(|until| times[*at] < until) && older.iter().all(is_replaced)
    };
    (0..times.len()).take_while(wins).count()
}

/// Whether two rows of one time are the same, as when a write has also come by a hint or a repair.
fn is_duplicate(
    parts: &[Rows],
    columns: &MergeColumnMap<'_>,
    one: RowMergeCursor,
    other: RowMergeCursor,
) -> bool {
    let values = |entry: RowMergeCursor| {
        let of = &parts[entry.part as usize];
        of.columns.iter().map(move |column| column.get(entry.row as usize))
    };
    let is_same = |pair: (Option<ValueRef<'_>>, Option<ValueRef<'_>>)| match pair {
        (Some(one), Some(other)) => one.canonical_cmp(other).is_eq(),
        (one, other) => one.is_none() && other.is_none(),
    };
    one.version == other.version
        && columns.result_indices[one.part as usize] == columns.result_indices[other.part as usize]
        && values(one).zip(values(other)).all(is_same)
}

pub(super) fn collapse(rows: Rows) -> Rows {
    let rows = merge(vec![rows]);
    if rows.times.is_sorted_by(|a, b| a < b) {
        return rows;
    }
    let mut out = Rows {
        columns: rows
            .columns
            .iter()
            .map(|column| Column::new(column.field, column.name.clone(), column.kind()))
            .collect(),
        ..Rows::default()
    };
    let mut start = 0;
    for group in rows.times.chunk_by(|a, b| a == b) {
        let range = start..start + group.len();
        out.times.push(group[0]);
        // The last row of a time has its highest version.
        out.versions.push(rows.versions[range.end - 1]);
        for (to, from) in out.columns.iter_mut().zip(&rows.columns) {
            match range.clone().rev().find(|row| from.present.get(*row)) {
                Some(row) => to.extend(from, row..row + 1),
                None => to.push_absent(),
            }
        }
        start = range.end;
    }
    out
}

#[cfg(test)]
mod tests;
