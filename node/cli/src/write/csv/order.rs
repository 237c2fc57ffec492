//! `--repeated-hour order`: tells the two passes of the hour that clocks repeat apart by the order of the rows.
//!
//! Invariants: within that hour the times of a series keep their direction, and a row that would turn it gets no
//! time. The choice is noted with the chunk, so that each row can still be read by itself. Memory is bounded.

use std::{collections::BTreeMap, sync::Arc};

use serde::{Deserialize, Serialize};

use crate::write::chunk::{Chunk, Form};

/// The most series that are followed. The state file of a load has room for so many.
pub(super) const MOST_SERIES: usize = 100_000;

/// For the hash of each series: its last time, and within the repeated hour whether the newest row comes first.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Order(BTreeMap<u64, (i64, Option<bool>)>);

impl Order {
    /// Follows the rows of a chunk, and notes the times of those in the repeated hour.
    pub(super) fn follow(&mut self, chunk: &mut Chunk) {
        let Form::Rows(rows) = &chunk.form else { return };
        let mut chosen = BTreeMap::new();
        for (row, line) in chunk.rows() {
            let Some((series, meanings)) = rows.series_and_time(row) else { continue };
            chosen.extend(self.choose(series, meanings).map(|time| (line, time)));
        }
        if let Form::Rows(rows) = &mut chunk.form {
            rows.chosen = Arc::new(chosen);
        }
    }

    /// The time of the next row of a series, if it has two meanings and one of them keeps the order.
    fn choose(&mut self, series: u64, [first, second]: [i64; 2]) -> Option<i64> {
        if self.0.len() >= MOST_SERIES && !self.0.contains_key(&series) {
            return None;
        }
        let (last, direction) = self.0.entry(series).or_insert((i64::MIN, None));
        if first == second {
            (*last, *direction) = (first, None);
            return None;
        }
        // A series may have no row between the repeated hours of two years.
        if last.abs_diff(first) > 2 * first.abs_diff(second) {
            *direction = None;
        }
        *last = if *direction.get_or_insert(*last > second) {
            [second, first].into_iter().find(|time| time < last)?
        } else {
            [first, second].into_iter().find(|time| time > last)?
        };
        Some(*last)
    }
}
