//! `--repeated-hour order`: uses the order of the rows to place times in the hour that clocks
//! repeat in autumn.
//!
//! Invariants: within that hour the times of a series keep rising or keep falling, and a row that
//! would reverse the direction gets no time. The chosen times are stored with the chunk, so that
//! each row can still be parsed by itself. Memory is bounded.

use std::{collections::BTreeMap, sync::Arc};

use serde::{Deserialize, Serialize};

use crate::parse::chunk::{ChunkFormat, LineChunk};

/// Maximum number of series that are tracked. The state file of a load has room for this many.
pub(super) const MAX_SERIES: usize = 100_000;

/// For the hash of each series: the time of its last row, and whether its times descend within the
/// repeated hour.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct RepeatedHourOrder(BTreeMap<u64, (i64, Option<bool>)>);

impl RepeatedHourOrder {
    /// Chooses the times of a chunk's rows in the repeated hour, and stores them in the chunk.
    pub(super) fn follow(&mut self, chunk: &mut LineChunk) {
        let ChunkFormat::Rows(rows) = &chunk.format else { return };
        let mut chosen = BTreeMap::new();
        for (row, line) in chunk.rows() {
            let Some((series, instants)) = rows.series_and_time(row) else { continue };
            chosen.extend(self.choose(series, instants).map(|time| (line, time)));
        }
        if let ChunkFormat::Rows(rows) = &mut chunk.format {
            rows.repeated_hour_times = Arc::new(chosen);
        }
    }

    /// Chooses the instant for the next row of a series that keeps the order of its rows. Returns
    /// `None` if the time is unambiguous, or if neither instant fits.
    fn choose(&mut self, series: u64, instants: [i64; 2]) -> Option<i64> {
        let [first, second] = instants;
        if self.0.len() >= MAX_SERIES && !self.0.contains_key(&series) {
            return None;
        }
        let (last, direction) = self.0.entry(series).or_insert((i64::MIN, None));
        if first == second {
            *last = first;
            *direction = None;
            return None;
        }
        // The direction is reset after a long gap, because a series may have no row between the
        // repeated hours of two years.
        if last.abs_diff(first) > 2 * first.abs_diff(second) {
            *direction = None;
        }

        // A series that enters the repeated hour from a later time descends. The row gets the
        // nearer instant that continues the direction.
        *last = if *direction.get_or_insert(*last > second) {
            [second, first].into_iter().find(|time| time < last)?
        } else {
            [first, second].into_iter().find(|time| time > last)?
        };
        Some(*last)
    }
}
