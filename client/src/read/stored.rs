//! Reads the rows of one shard as they are stored, with the version of each value.
//!
//! Invariant: at quorum, the rows are merged from a quorum of the owners of one epoch, so they
//! include every write that was acknowledged at quorum before the read began.

use std::{fmt, future::pending, ops::Range, sync::Arc};

use bytes::Bytes;
use futures_util::FutureExt;
use quorate_protocol::{boxed, code::Code, consistency::Level, id::ShardId, rows::Rows};
use tokio_util::sync::ReusableBoxFuture;

use super::{
    owners::budget::PageBudget,
    plan::ShardReadPlan,
    query::Query,
    run::{ReadContext, TimeLimit},
    scan::{ShardScanReader, of_query},
    series::PageScheduling,
};
use crate::{
    core::{ClientCore, ReadOrder},
    error::Error,
};

/// The memory for buffering the owners' answers, in bytes. It is small so that the read cannot
/// fetch far ahead. A caller that limits its read rate then puts an even load on the nodes.
const PAGE_BYTES: usize = 8 << 20;

/// The versioned rows of a shard, one series at a time; see
/// [`Client::stored_rows`](crate::Client::stored_rows).
pub struct StoredRows {
    shard: ShardId,
    core: Arc<ClientCore>,
    read_context: ReadContext,
    /// The scan, while no read of a series is in progress.
    idle: Option<ShardScanReader>,
    /// The future that owns the scan while a series is being read. It is kept here so that a
    /// cancelled call of `next` does not drop it. Starting the read over would use up the limited
    /// retries for failed owners.
    step: ReusableBoxFuture<'static, ScanStepOutput>,
}

type ScanStepOutput = (ShardScanReader, Result<Option<(Bytes, Rows)>, Error>);

async fn step(mut scanned: ShardScanReader) -> ScanStepOutput {
    scanned.owners.ask_ahead();
    let next = scanned.next().await;
    (scanned, next)
}

impl StoredRows {
    pub(crate) fn new(
        core: &Arc<ClientCore>,
        id: ShardId,
        times: Range<i64>,
        level: Level,
        time: &TimeLimit,
    ) -> Result<Self, Error> {
        core.check_open()?;

        let map = core.topology.map();
        let gone = || Error::refused(Code::ShardGone, format!("shard {id}"));
        let place = core.topology.shards.find(&map, id).ok_or_else(gone)?;
        let mut owners = place.shard.owners.clone();
        let budget = PageBudget::new(PAGE_BYTES, level.required(owners.len()));

        // Different shards begin with different owners, so that all nodes share the work.
        let first = (id.0 as usize).checked_rem(owners.len()).unwrap_or(0);
        owners.rotate_left(first);

        let query = Query { from: times.start, to: times.end, ..Query::all(&*place.database.name) };
        let read_context = time.begin(&query, "stored", Some(PAGE_BYTES));
        let shard = ShardReadPlan {
            core: Arc::clone(core),
            budget,
            read_context: read_context.clone(),
            id,
            // The caller copies this shard, and must not take a part of it for the whole.
            policy: None,
            index: map.index,
            owners,
            order: ReadOrder::new(core, &map),
            level,
            epoch: matches!(level, Level::Quorum | Level::All).then_some(place.shard.epoch),
            group_start: place.group.start,
            has_ended: false,
            floor: Bytes::new(),
            after: None,
            is_pinned: false,
            has_equal_copies: false,
        };

        let idle = Some(ShardScanReader::versioned(of_query(shard, &query)));
        Ok(Self {
            shard: id,
            core: Arc::clone(core),
            read_context,
            idle,
            step: ReusableBoxFuture::new(pending()),
        })
    }

    /// Allows the read to split a series by fields if most of its rows lack most fields. The
    /// resulting pieces may overlap in time. Their size is proportional to the number of values,
    /// and not to rows times fields.
    #[doc(hidden)]
    #[must_use]
    pub fn in_bundles(self) -> Self {
        Self { idle: self.idle.map(ShardScanReader::in_bundles), ..self }
    }

    /// Returns the next series key with some of its rows, or `None` after the last. Keys ascend. A
    /// long series comes in several pieces, which follow each other in time.
    ///
    /// # Errors
    /// [`Error::ReadLevel`] if fewer owners than a quorum can be read.
    ///
    /// # Cancel safety
    /// Cancel safe. A cancelled call takes nothing, so the next call returns what this one would
    /// have returned.
    #[boxed]
    pub async fn next(&mut self) -> Result<Option<(Bytes, Rows)>, Error> {
        self.core.check_open()?;

        if let Some(scanned) = self.idle.take() {
            self.step.set(step(scanned));
        }
        let stepped = self.read_context.bound((&mut self.step).map(Ok)).await;
        if stepped.is_err() {
            // A read that has timed out stops its requests and frees its pages, even if the
            // application keeps this value.
            self.step.set(pending());
        }
        let next = stepped.and_then(|(scanned, next)| {
            self.idle = Some(scanned);
            next
        });
        if !matches!(next, Ok(Some(_))) {
            self.read_context.end(next.as_ref().err());
        }
        next
    }
}

impl fmt::Debug for StoredRows {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("StoredRows").field("shard", &self.shard).finish_non_exhaustive()
    }
}
