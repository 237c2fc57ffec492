//! Finds the cell of a group and a window, which is a position in the flat columns of a table.
//!
//! Invariant: a group has at most one cell for each window, and only for windows in which it has rows.

use std::{
    collections::{BTreeMap, HashMap},
    ops::Range,
};

use super::Grid;

/// The memory of a group, apart from its key and its cells.
const GROUP_BYTES: usize = 96;
/// What a cell takes in addition if it is in the tree.
const LATE_BYTES: usize = 16;

/// Consecutive rows, and the cell that they belong to.
pub(super) type Run = (usize, Range<usize>);

#[derive(Clone, Copy, Debug)]
pub(super) struct Cell {
    pub(super) start: i64,
    end: i64,
    pub(super) at: usize,
}

#[derive(Debug, Default)]
pub(super) struct Cells {
    numbers: HashMap<Box<[u8]>, usize>,
    /// For each group, the windows that began in ascending order, as nearly all do.
    ascending: Vec<Vec<Cell>>,
    /// The other windows, by group and start. Inserting them above would take quadratic time.
    late: BTreeMap<(usize, i64), Cell>,
    len: usize,
    bytes: usize,
}

impl Cells {
    pub(super) const fn len(&self) -> usize {
        self.len
    }

    /// The memory of the groups and their cells, if each cell has `width` bytes in the columns.
    pub(super) const fn bytes(&self, width: usize) -> usize {
        self.bytes + self.len * (size_of::<Cell>() + width)
    }

    pub(super) fn has(&self, group: &[u8]) -> bool {
        self.numbers.contains_key(group)
    }

    /// The number of the group with this key, which is added if it is new.
    pub(super) fn group(&mut self, key: &[u8]) -> usize {
        if let Some(number) = self.numbers.get(key) {
            return *number;
        }
        self.bytes += GROUP_BYTES + key.len();
        self.numbers.insert(key.into(), self.ascending.len());
        self.ascending.push(Vec::new());
        self.ascending.len() - 1
    }

    /// Divides some ascending times of a group by window. Returns false as soon as the cells take more than `most` bytes.
    pub(super) fn locate(
        &mut self,
        (group, grid): (usize, &Grid),
        (times, mut rows): (&[i64], Range<usize>),
        (width, most): (usize, usize),
        runs: &mut Vec<Run>,
    ) -> bool {
        runs.clear();
        let mut next = 0;
        while let Some([time, later @ ..]) = times.get(rows.clone()) {
            // The series of a group mostly have the same windows, so the next one is tried first.
            let cell = match self.ascending[group].get(next) {
                Some(cell) if cell.start <= *time && *time < cell.end => {
                    next += 1;
                    *cell
                }
                _ => {
                    let cell = self.find(group, grid, *time, &mut next);
                    if self.bytes(width) > most {
                        return false;
                    }
                    cell
                }
            };
            let end = rows.start + 1 + later.iter().take_while(|time| **time < cell.end).count();
            runs.push((cell.at, rows.start..end));
            rows.start = end;
        }
        true
    }

    /// Finds or adds the cell for a time. `next` becomes the position of the group's following window.
    fn find(&mut self, group: usize, grid: &Grid, time: i64, next: &mut usize) -> Cell {
        let known = &mut self.ascending[group];
        let is_last = known.last().is_none_or(|last| last.end <= time);
        if !is_last {
            *next = known.partition_point(|cell| cell.start <= time);
            if let Some(cell) = known[..*next].last().filter(|cell| time < cell.end) {
                return *cell;
            }
        }
        let (start, end) = grid.bounds(time);
        let new = Cell { start, end, at: self.len };
        if is_last {
            // Many groups have one window only.
            if known.is_empty() {
                known.reserve_exact(1);
            }
            known.push(new);
            (*next, self.len) = (known.len(), self.len + 1);
            return new;
        }
        *self.late.entry((group, start)).or_insert_with(|| {
            (self.len, self.bytes) = (self.len + 1, self.bytes + LATE_BYTES);
            new
        })
    }

    /// The groups in ascending order, each with its cells in order of time.
    pub(super) fn into_sorted(mut self) -> Vec<(Box<[u8]>, Vec<Cell>)> {
        self.late.into_iter().for_each(|((group, _), cell)| self.ascending[group].push(cell));
        let groups = self.numbers.into_iter().map(|(key, number)| {
            let mut cells = std::mem::take(&mut self.ascending[number]);
            cells.sort_unstable_by_key(|cell| cell.start);
            (key, cells)
        });
        let mut groups = Vec::from_iter(groups);
        groups.sort_unstable_by(|one, other| one.0.cmp(&other.0));
        groups
    }
}
