//! Reads the rows of one shard as they are stored, with the version of each value.
//!
//! Invariant: the rows are merged from a quorum of the owners of one epoch, so they include every write that was
//! acknowledged at quorum before the read began.

use std::{fmt, ops::Range, sync::Arc};

use bytes::Bytes;
use quorate_protocol::{boxed, code::Code, consistency::Level, id::ShardId, rows::Rows};

use super::{
    owners::budget::Budget,
    plan::Shard,
    query::Query,
    scan::{Scanned, of_query},
    series::Paging,
};
use crate::{core::Core, error::Error};

/// The memory for pages. It is small, so that a reader that limits its rate also spreads the work of the nodes evenly.
const PAGE_BYTES: usize = 8 << 20;

/// The versioned rows of a shard, one series at a time; see [`Client::stored_rows`](crate::Client::stored_rows).
pub struct StoredRows(Scanned);

impl StoredRows {
    pub(crate) fn new(core: &Arc<Core>, id: ShardId, times: Range<i64>) -> Result<Self, Error> {
        let map = core.topology.map();
        let gone = || Error::refused(Code::ShardGone, format!("shard {id}"));
        let place = core.topology.shards.find(&map, id).ok_or_else(gone)?;
        let mut owners = place.shard.owners.clone();
        let budget = Budget::new(PAGE_BYTES, Level::Quorum.required(owners.len()));
        // Different shards begin with different owners, so that all nodes share the work.
        let first = (id.0 as usize).checked_rem(owners.len()).unwrap_or(0);
        owners.rotate_left(first);
        let shard = Shard {
            core: Arc::clone(core),
            budget,
            id,
            index: map.index,
            owners,
            level: Level::Quorum,
            epoch: Some(place.shard.epoch),
            has_ended: false,
            floor: Bytes::new(),
            after: None,
            is_pinned: false,
            has_equal_copies: false,
        };
        let query = Query { from: times.start, to: times.end, ..Query::all(&*place.database.name) };
        Ok(Self(Scanned::versioned(of_query(shard, &query))))
    }

    /// Lets a sparse series come in pieces with different fields, whose times overlap. They cost only what their values cost.
    #[doc(hidden)]
    #[must_use]
    pub fn in_bundles(self) -> Self {
        Self(self.0.in_bundles())
    }

    /// Returns the next series key with all of its rows, or `None` after the last. Keys ascend. Only a series whose
    /// rows have very different fields, and over a million cells, comes in several pieces that follow each other in time.
    ///
    /// # Errors
    /// [`Error::ReadLevel`] if fewer owners than a quorum can be read.
    #[boxed]
    pub async fn next(&mut self) -> Result<Option<(Bytes, Rows)>, Error> {
        self.0.owners.ask_ahead();
        self.0.next().await
    }
}

impl fmt::Debug for StoredRows {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("StoredRows")
            .field("shard", &self.0.owners.shard().id)
            .finish_non_exhaustive()
    }
}
