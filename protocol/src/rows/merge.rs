//! Merging versioned rows.
//!
//! Invariant: the result is a function of the set of winners (per time and field the highest
//! (version, canonical value)) and of nothing else, which makes merging associative, commutative
//! and idempotent. Rows exist for the (time, version) pairs among the winners.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet, BinaryHeap},
    ops::Range,
};

use super::Rows;
use crate::{
    batch::{Column, Presence, Values},
    id::{FieldId, Version},
    point::ValueRef,
    schema::FieldType,
};

/// The cells of one step of a merge, unless the rows of a single time have more.
pub(super) const STEP_CELLS: usize = 1 << 20;
/// A merge takes several steps only if its result would have this many times the cells of its parts.
const GROWTH: usize = 4;

/// Where rows of the result come from.
enum Source {
    /// Whole rows of one part. Parts mostly overlap in a few rows only, so these are many.
    Rows { part: u32, rows: Range<usize> },
    /// One row, each column from a place of its own: `cells[at..at + columns]`.
    Cells { at: usize },
}

/// A row of a part that takes part in the general merge; orders by (time, version).
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Entry {
    time: i64,
    version: Version,
    part: u32,
    row: u32,
    /// The end of the row's stretch, in which times ascend strictly.
    end: u32,
}

impl Entry {
    /// The times and versions from this row to the end of its stretch.
    fn rest(self, parts: &[Rows]) -> (&[i64], &[Version]) {
        let (part, rows) = (&parts[self.part as usize], self.row as usize..self.end as usize);
        (&part.times[rows.clone()], &part.versions[rows])
    }

    /// The row that is `count` rows further in the stretch.
    fn skip(self, parts: &[Rows], count: usize) -> Option<Self> {
        let (times, versions) = self.rest(parts);
        let (time, version) = (*times.get(count)?, *versions.get(count)?);
        Some(Self { time, version, row: self.row + count as u32, ..self })
    }
}

pub(super) fn merge(mut parts: Vec<Rows>) -> Rows {
    parts.retain(|part| !part.is_empty());
    parts.sort_by_key(Rows::time_range);
    // Replicas that agree are the common case of a merge with overlap.
    parts.dedup();
    let once = |part: &Rows| part.times.is_sorted_by(|a, b| a < b);
    let apart = |two: &[Rows]| match (two[0].times.last(), two[1].times.first()) {
        (Some(last), Some(first)) => last < first,
        _ => true,
    };
    if parts.windows(2).all(apart) && parts.iter().all(once) {
        return concat(parts);
    }
    let columns = Columns::of(&parts);
    columns.gather(&parts, Plan::of(&parts, &columns))
}

/// The times at which the second and the later steps of a merge begin.
pub(super) fn cuts(parts: &[Rows]) -> Vec<i64> {
    let rows: usize = parts.iter().map(Rows::len).sum();
    let cells: usize = parts.iter().map(|part| part.len() * part.columns.len()).sum();
    let fits = |width: usize| rows.saturating_mul(width) <= STEP_CELLS.max(GROWTH * cells);
    let columns = || parts.iter().flat_map(|part| &part.columns);
    if fits(columns().count()) {
        return Vec::new();
    }
    let width = BTreeSet::from_iter(columns().map(|column| column.field)).len();
    if fits(width) {
        return Vec::new();
    }
    let mut times = Vec::from_iter(parts.iter().flat_map(|part| part.times.iter().copied()));
    times.sort_unstable();
    let mut cuts = Vec::from_iter(times.into_iter().step_by((STEP_CELLS / width).max(1)).skip(1));
    cuts.dedup();
    cuts
}

/// Joins parts that follow each other in time, and have every time once.
fn concat(mut parts: Vec<Rows>) -> Rows {
    if parts.len() == 1
        && let Some(only) = parts.pop()
    {
        return tidy(only);
    }
    let columns = Columns::of(&parts);
    let len = parts.iter().map(Rows::len).sum();
    let mut out = columns.empty(len);
    for (index, part) in parts.iter().enumerate() {
        out.times.extend_from_slice(&part.times);
        out.versions.extend_from_slice(&part.versions);
        for (column, from) in out.columns.iter_mut().zip(&columns.index[index]) {
            match from.map(|from| &part.columns[from]) {
                Some(from) => column.extend(from, 0..part.len()),
                None => (0..part.len()).for_each(|_| column.push_absent()),
            }
        }
    }
    tidy(out)
}

/// Drops columns without values and rows without fields.
fn tidy(mut rows: Rows) -> Rows {
    rows.columns.retain(|column| column.present.any());
    let order = |column: &Column| (column.field, column.kind());
    if !rows.columns.is_sorted_by_key(order) {
        rows.columns.sort_by_key(order);
    }
    if rows.columns.iter().any(|column| column.present.is_all()) {
        return rows;
    }
    let fields: Vec<FieldId> = rows.columns.iter().map(|column| column.field).collect();
    rows.select(&fields)
}

/// The columns of the result and where each part has them.
struct Columns {
    heads: Vec<(FieldId, FieldType, bytes::Bytes)>,
    /// Per part, per column of the result: the column of the part.
    index: Vec<Vec<Option<usize>>>,
}

impl Columns {
    fn of(parts: &[Rows]) -> Self {
        let mut heads: BTreeMap<(FieldId, FieldType), &bytes::Bytes> = BTreeMap::new();
        for column in parts.iter().flat_map(|part| &part.columns) {
            let name = heads.entry((column.field, column.kind())).or_insert(&column.name);
            // One field has one name; this only keeps the result independent of the order.
            *name = (*name).min(&column.name);
        }
        let heads: Vec<_> =
            heads.into_iter().map(|((id, kind), name)| (id, kind, name.clone())).collect();
        let index = |part: &Rows| {
            let mut index = vec![None; heads.len()];
            for (at, column) in part.columns.iter().enumerate() {
                let key = (column.field, column.kind());
                index[heads.partition_point(|(id, kind, _)| (*id, *kind) < key)].get_or_insert(at);
            }
            index
        };
        let index = parts.iter().map(index).collect();
        Self { heads, index }
    }

    fn empty(&self, rows: usize) -> Rows {
        let column = |(field, kind, name): &(FieldId, FieldType, bytes::Bytes)| Column {
            field: *field,
            name: name.clone(),
            present: Presence::all(0),
            values: Values::with_capacity(*kind, rows),
        };
        Rows {
            times: Vec::with_capacity(rows),
            versions: Vec::with_capacity(rows),
            columns: self.heads.iter().map(column).collect(),
        }
    }

    /// Builds the result column by column.
    fn gather(&self, parts: &[Rows], Plan { times, versions, sources, cells }: Plan) -> Rows {
        let mut out = self.empty(times.len());
        for (at, column) in out.columns.iter_mut().enumerate() {
            for source in &sources {
                let (part, rows) = match source {
                    Source::Rows { part, rows } => (Some(*part), rows.clone()),
                    Source::Cells { at: start } => match cells[start + at] {
                        Some((part, row)) => (Some(part), row as usize..row as usize + 1),
                        None => (None, 0..1),
                    },
                };
                let from = part.and_then(|part| {
                    Some(&parts[part as usize].columns[self.index[part as usize][at]?])
                });
                match from {
                    Some(from) => column.extend(from, rows),
                    None => rows.for_each(|_| column.push_absent()),
                }
            }
        }
        out.times = times;
        out.versions = versions;
        tidy(out)
    }
}

/// The rows of the result, and where their values come from.
#[derive(Default)]
struct Plan {
    times: Vec<i64>,
    versions: Vec<Version>,
    sources: Vec<Source>,
    cells: Vec<Option<(u32, u32)>>,
}

impl Plan {
    /// Decides every row of the result, with a k-way merge that takes many rows at a time where it can.
    fn of(parts: &[Rows], columns: &Columns) -> Self {
        let is_complete = |part: &Rows| {
            part.columns.len() == columns.heads.len()
                && part.columns.iter().all(|column| column.present.is_all())
        };
        let complete: Vec<bool> = parts.iter().map(is_complete).collect();
        let mut next: BinaryHeap<_> = stretches(parts).map(Reverse).collect();
        let (mut plan, mut group) = (Self::default(), Vec::new());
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
            next.extend(group.drain(..).filter_map(|it| it.skip(parts, count.max(1))).map(Reverse));
        }
        plan
    }

    /// Takes `count` whole rows, beginning with `first`.
    fn take(&mut self, parts: &[Rows], first: Entry, count: usize) {
        let (of, new) =
            (&parts[first.part as usize], first.row as usize..first.row as usize + count);
        self.times.extend_from_slice(&of.times[new.clone()]);
        self.versions.extend_from_slice(&of.versions[new.clone()]);
        match self.sources.last_mut() {
            Some(Source::Rows { part, rows }) if (*part, rows.end) == (first.part, new.start) => {
                rows.end = new.end;
            }
            _ => self.sources.push(Source::Rows { part: first.part, rows: new }),
        }
    }

    /// Decides one time field by field. `group` has all rows of that time, in ascending order of version.
    fn resolve(&mut self, parts: &[Rows], columns: &Columns, group: &[Entry]) {
        if let [only, others @ ..] = group
            && others.iter().all(|other| is_twin(parts, columns, *only, *other))
        {
            return self.take(parts, *only, 1);
        }
        let winners: Vec<Option<Entry>> =
            (0..columns.heads.len()).map(|at| winner(parts, columns, at, group)).collect();
        for row in group.chunk_by(|a, b| a.version == b.version) {
            let version = row[0].version;
            let wins = |entry: &Option<Entry>| entry.filter(|entry| entry.version == version);
            if winners.iter().any(|entry| wins(entry).is_some()) {
                self.times.push(row[0].time);
                self.versions.push(version);
                self.sources.push(Source::Cells { at: self.cells.len() });
                self.cells.extend(winners.iter().map(|w| wins(w).map(|w| (w.part, w.row))));
            }
        }
    }
}

/// Cuts the parts into stretches whose times ascend strictly, and returns the first row of each.
fn stretches(parts: &[Rows]) -> impl Iterator<Item = Entry> {
    (0_u32..).zip(parts).flat_map(|(part, rows)| {
        let mut end = 0;
        rows.times.chunk_by(|a, b| a < b).map(move |times| {
            let row = end;
            end += times.len() as u32;
            Entry { time: times[0], version: rows.versions[row as usize], part, row, end }
        })
    })
}

/// Counts the rows from `newest` on that lie before `until`, for as long as each `older` stretch has the same times
/// with lower versions. Rows that were written again form long sequences of this kind.
fn winning_rows(parts: &[Rows], newest: Entry, older: &[Entry], until: Option<i64>) -> usize {
    let (times, versions) = newest.rest(parts);
    let wins = |at: &usize| {
        let is_replaced = |old: &Entry| {
            let (old_times, old_versions) = old.rest(parts);
            old_times.get(*at) == Some(&times[*at]) && old_versions[*at] < versions[*at]
        };
        until.is_none_or(|until| times[*at] < until) && older.iter().all(is_replaced)
    };
    (0..times.len()).take_while(wins).count()
}

/// What a row has in a column of the result.
#[inline]
fn value<'a>(
    parts: &'a [Rows],
    columns: &Columns,
    at: usize,
    entry: Entry,
) -> Option<ValueRef<'a>> {
    let column = columns.index[entry.part as usize][at]?;
    parts[entry.part as usize].columns[column].get(entry.row as usize)
}

/// Whether two rows of one time are the same, as when a write has also come by a hint or a repair.
fn is_twin(parts: &[Rows], columns: &Columns, one: Entry, other: Entry) -> bool {
    let is_same = |at| match (value(parts, columns, at, one), value(parts, columns, at, other)) {
        (Some(one), Some(other)) => one.canonical_cmp(other).is_eq(),
        (one, other) => one.is_none() && other.is_none(),
    };
    one.version == other.version && (0..columns.heads.len()).all(is_same)
}

/// The entry among rows of one time that wins a column.
fn winner(parts: &[Rows], columns: &Columns, at: usize, group: &[Entry]) -> Option<Entry> {
    let mut best: Option<(Entry, ValueRef<'_>)> = None;
    for entry in group {
        let Some(new) = value(parts, columns, at, *entry) else { continue };
        let better = best.is_none_or(|(old, old_value)| {
            entry.version.cmp(&old.version).then_with(|| new.canonical_cmp(old_value)).is_gt()
        });
        if better {
            best = Some((*entry, new));
        }
    }
    best.map(|(entry, _)| entry)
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
