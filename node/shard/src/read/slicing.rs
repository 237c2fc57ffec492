//! Selects the series of a *slice*, which is a range of series hashes.
//!
//! Invariant: the selection has every series of the slice that has an id. It may also have ids that
//! an unfinished fold reserved and that no series ever gets. The table of hashes is sorted by hash,
//! so only the slice is read, some thousand entries in each read transaction.

use heed::RoTxn;
use quorate_protocol::hash::Slice;

use crate::format::{index::set::IdSet, series, tables::ShardTables};

/// The number of entries that one read transaction visits. This takes some milliseconds.
const ENTRIES_PER_TXN: usize = 8192;

/// A selection in progress.
pub(super) struct HashRangeSearch {
    slice: Slice,
    /// The last entry that was visited.
    last_visited_entry: Option<[u8; 12]>,
    found: IdSet,
}

impl HashRangeSearch {
    /// Returns `None` if the slice has all series.
    pub(super) fn new(slice: Slice) -> Option<Self> {
        (slice != Slice::ALL).then(|| Self {
            slice,
            last_visited_entry: None,
            found: IdSet::default(),
        })
    }

    /// Visits some more entries. Returns the selected ids when it is done.
    pub(super) fn advance(
        &mut self,
        txn: &RoTxn<'_>,
        tables: &ShardTables,
    ) -> heed::Result<Option<IdSet>> {
        if self.slice.is_empty() {
            return Ok(Some(IdSet::default()));
        }
        let mut visits = 0;
        for entry in series::of_slice(txn, tables, self.slice, self.last_visited_entry)? {
            let (key, id) = entry?;
            self.found.insert(id);
            self.last_visited_entry = Some(key);
            visits += 1;
            if visits == ENTRIES_PER_TXN {
                return Ok(None);
            }
        }
        Ok(Some(std::mem::take(&mut self.found)))
    }
}
