//! The deleted ranges of one key. Each applies to one table, and the ranges of a table are sorted
//! and disjoint.

use super::KeyRecord;
use crate::{Block, Error, OpenSet};

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct DeletedRange {
    table: usize,
    first: i64,
    last: i64,
}

#[derive(Debug, Default)]
pub(super) struct DeletedRanges {
    ranges: Vec<DeletedRange>,
}

impl DeletedRanges {
    /// Reads the key's records in the table of deletions.
    pub(super) fn read(set: &OpenSet, records: &mut [KeyRecord]) -> Result<Self, Error> {
        let mut ranges = Vec::new();
        for record in records {
            while let Some(entry) = record.entries.next(&set.store, &set.tables[record.table])? {
                if entry.first <= entry.last {
                    ranges.push(DeletedRange {
                        table: entry.offset as usize,
                        first: entry.first,
                        last: entry.last,
                    });
                }
            }
        }

        ranges.sort_unstable();
        ranges.dedup_by(|later, earlier| {
            let overlaps = later.table == earlier.table && later.first <= earlier.last;
            if overlaps {
                earlier.last = earlier.last.max(later.last);
            }
            overlaps
        });

        ranges.shrink_to_fit();
        Ok(Self { ranges })
    }

    /// Whether all times from `first` to `last` are deleted in a table.
    pub(super) fn covers(&self, table: usize, first: i64, last: i64) -> bool {
        self.touching(table, first, last)
            .first()
            .is_some_and(|range| range.first <= first && range.last >= last)
    }

    /// Removes the deleted values from a block of a table.
    pub(super) fn remove_from(&self, table: usize, block: &mut Block) {
        let Some(&first) = block.times.first() else { return };
        let Some(&last) = block.times.last() else { return };
        let ranges = self.touching(table, first, last);
        if ranges.is_empty() {
            return;
        }

        let mut is_kept = vec![true; block.times.len()];
        for range in ranges {
            let start = block.times.partition_point(|&time| time < range.first);
            let end = block.times.partition_point(|&time| time <= range.last);
            is_kept[start..end].fill(false);
        }
        block.retain(&is_kept);
    }

    fn touching(&self, table: usize, first: i64, last: i64) -> &[DeletedRange] {
        let start = self.ranges.partition_point(|range| (range.table, range.last) < (table, first));
        let later = &self.ranges[start..];

        &later[..later.partition_point(|range| (range.table, range.first) <= (table, last))]
    }
}
