//! Assigns positions in the result table of a query that aggregates by tags and time. Each pair of
//! a group of series and a time window gets a *cell*, which is an index into every column of the
//! table.
//!
//! Invariant: a group has at most one cell for each window, and only for windows in which it has
//! rows.

use std::{collections::BTreeMap, ops::Range};

use super::Grid;
use crate::batch::Interner;

/// The memory of a group, apart from its key and its cells.
const GROUP_BYTES: usize = 96;
/// The additional memory of a cell that is stored in the `out_of_order` tree, in bytes.
const LATE_BYTES: usize = 16;

/// The index of a cell (one time window of one group of series), and the consecutive rows that fall
/// into it.
pub(super) type CellRowRun = (usize, Range<usize>);

/// The limit on the memory of a table.
#[derive(Clone, Copy)]
pub(super) struct TableMemoryLimit {
    /// The bytes that each cell takes in the table's columns.
    pub(super) cell_bytes: usize,
    /// The maximum bytes of all groups, cells and columns together.
    pub(super) max_bytes: usize,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct WindowCell {
    pub(super) start: i64,
    end: i64,
    pub(super) at: usize,
}

#[derive(Debug, Default)]
pub(super) struct CellIndex {
    /// The keys of the groups, whose ids are the groups' numbers.
    keys: Interner,
    /// For each group, the cells that were created in ascending order of time, as nearly all are.
    ascending: Vec<Vec<WindowCell>>,
    /// The cells that were created out of order, by group and start. Inserting them into
    /// `ascending` would take quadratic time.
    out_of_order: BTreeMap<(usize, i64), WindowCell>,
    len: usize,
    bytes: usize,
}

impl CellIndex {
    pub(super) const fn len(&self) -> usize {
        self.len
    }

    /// The memory of the groups and their cells, if each cell has `width` bytes in the columns.
    pub(super) const fn bytes(&self, width: usize) -> usize {
        self.bytes + self.len * (size_of::<WindowCell>() + width)
    }

    pub(super) fn has(&self, group: &[u8]) -> bool {
        self.keys.find(group).is_some()
    }

    /// The number of the group with this key, which is added if it is new.
    pub(super) fn group(&mut self, key: &[u8]) -> usize {
        let (number, is_new) = self.keys.intern(key);
        if is_new {
            self.bytes += GROUP_BYTES + key.len();
            self.ascending.push(Vec::new());
        }
        number as usize
    }

    /// Splits the `rows` of a group into one run per window, and creates the missing cells. `times`
    /// must ascend. Returns false as soon as the cells exceed the memory limit.
    pub(super) fn locate(
        &mut self,
        group: usize,
        grid: &Grid,
        times: &[i64],
        rows: Range<usize>,
        limit: TableMemoryLimit,
        runs: &mut Vec<CellRowRun>,
    ) -> bool {
        runs.clear();
        let times = times.get(..rows.end).unwrap_or_default();
        let mut run = rows.start..rows.start;
        let mut next = 0;
        loop {
            // The series of a group mostly have the same windows, so try the group's next known
            // windows first.
            for cell in self.ascending[group].get(next..).unwrap_or_default() {
                if !times.get(run.end).is_some_and(|time| (cell.start..cell.end).contains(time)) {
                    break;
                }
                run = next_run(times, run, cell.end);
                runs.push((cell.at, run.clone()));
            }

            let Some(time) = times.get(run.end) else { return true };
            let cell = self.find(group, grid, *time, &mut next);
            if self.bytes(limit.cell_bytes) > limit.max_bytes {
                return false;
            }
            run = next_run(times, run, cell.end);
            runs.push((cell.at, run.clone()));
        }
    }

    /// Finds or adds the cell for a time. `next` is updated to the index in `self.ascending[group]`
    /// at which to look for the following window.
    fn find(&mut self, group: usize, grid: &Grid, time: i64, next: &mut usize) -> WindowCell {
        let known = &mut self.ascending[group];
        let is_last = known.last().is_none_or(|last| last.end <= time);
        if !is_last {
            *next = known.partition_point(|cell| cell.start <= time);
            if let Some(cell) = known[..*next].last().filter(|cell| time < cell.end) {
                return *cell;
            }
        }

        let (start, end) = match known.last().filter(|_| is_last) {
            Some(last) => grid.bounds_after(last.end, time),
            None => grid.bounds(time),
        };
        let new = WindowCell { start, end, at: self.len };

        if is_last {
            // Many groups have one window only.
            if known.is_empty() {
                known.reserve_exact(1);
            }
            known.push(new);
            *next = known.len();
            self.len += 1;
            return new;
        }

        *self.out_of_order.entry((group, start)).or_insert_with(|| {
            self.len += 1;
            self.bytes += LATE_BYTES;
            new
        })
    }

    /// The groups in ascending order, each with its cells in order of time. No cell may be located
    /// afterwards.
    pub(super) fn sorted(&mut self) -> Vec<(&[u8], &[WindowCell])> {
        for ((group, _), cell) in std::mem::take(&mut self.out_of_order) {
            self.ascending[group].push(cell);
        }
        for cells in &mut self.ascending {
            cells.sort_unstable_by_key(|cell| cell.start);
        }

        // Series arrive in the order of their keys, so the groups are often sorted already.
        let groups = (0..).zip(&self.ascending);
        let mut groups: Vec<_> =
            groups.map(|(number, cells)| (self.keys.get(number), &cells[..])).collect();
        groups.sort_unstable_by_key(|(key, _)| *key);
        groups
    }
}

/// The range of rows that directly follows the range `before`, and whose times are below `end`. The
/// first row after `before` must exist, and is always included.
#[inline]
fn next_run(times: &[i64], before: Range<usize>, end: i64) -> Range<usize> {
    // Guess that this window has as many rows as the previous one, which holds for a steady
    // sampling interval.
    let start = before.end;
    let last = start + (start - before.start).saturating_sub(1);
    if let Some([inside, beyond]) = times.get(last..last + 2)
        && *inside < end
        && *beyond >= end
    {
        return start..last + 1;
    }
    start..start + 1 + times[start + 1..].iter().take_while(|time| **time < end).count()
}

#[cfg(test)]
mod tests {
    use proptest::{collection::vec, prelude::*};

    use super::*;

    proptest! {
        #[test]
        fn the_runs_of_steady_and_uneven_times_are_the_windows_of_the_grid(
            series in vec((-50_i64..50, vec(prop_oneof![8 => Just(2_i64), 1 => 0_i64..30], 1..60)), 1..4),
            (every, offset) in (0_u64..13, -5_i64..5),
            (skipped, left) in (0_usize..3, 0_usize..3),
        ) {
            let grid = Grid::new(every, offset);
            let mut cells = CellIndex::default();
            let mut runs = Vec::new();
            let group = cells.group(b"");
            let mut places = BTreeMap::new();
            for (mut time, steps) in series {
                let times: Vec<_> = steps.iter().map(|step| {
                    time += step;
                    time
                }).collect();
                let end = times.len().saturating_sub(left);
                let first = skipped.min(end);
                let limit = TableMemoryLimit { cell_bytes: 0, max_bytes: usize::MAX };
                prop_assert!(cells.locate(group, &grid, &times, first..end, limit, &mut runs));
                let expected: Vec<_> = grid.split(&times[first..end]).map(|(start, rows)| {
                    let new = places.len();
                    (*places.entry(start).or_insert(new), first + rows.start..first + rows.end)
                }).collect();
                prop_assert_eq!(&runs, &expected);
            }
        }
    }
}
