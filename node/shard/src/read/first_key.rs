//! Reports the first series key that a read would find in each of many shards, so that a client
//! reads only the shards that it needs.
//!
//! The answer mostly comes from a shard's *outline*, which keeps the time range of its stored rows
//! and the first key of each measurement in memory. *Fresh* batches, those not yet written to the
//! file, are not searched: if any overlaps the times, the answer is the empty key.
//!
//! Invariants: no wanted series sorts before the key that is returned for a shard, so the empty key
//! is always a correct answer. Fresh data is checked before stored data. A shard is opened only if
//! its outline does not have the answer.

use std::{ops::Range, sync::Arc};

use bytes::Bytes;
use quorate_protocol::{
    boxed,
    id::{Sequence, ShardId},
    point::key::escape_measurement,
};

use super::{concurrent::ConcurrentShards, memory::CACHE_BYTES};
use crate::{
    ShardStore, StoreState,
    error::ShardError,
    lmdb::AccessPattern,
    store::{
        outline::{self, StoredOutline},
        slot::ShardStateSlot,
    },
};

/// A lower bound for the keys of a shard's wanted series, or `None` if the shard has no wanted
/// rows.
type FirstKey = Result<Option<Bytes>, ShardError>;

struct FirstKeyQuery {
    /// The escaped name of one measurement, or `None` for all.
    measurement: Option<Vec<u8>>,
    times: Range<i64>,
}

impl FirstKeyQuery {
    /// The first key according to the outline. Returns `Some(None)` if the shard has no wanted
    /// rows, and `None` if the outline does not have the answer.
    fn in_outline(&self, outline: &StoredOutline) -> Option<Option<Bytes>> {
        if outline.overlaps(&self.times) {
            outline.first_key(self.measurement.as_deref())
        } else {
            Some(None)
        }
    }
}

impl ShardStore {
    /// For each shard, a lower bound for the keys of the series that have rows within `times`.
    /// `measurement` is unescaped, and limits the series. The key is `None` if the shard has no
    /// such rows.
    ///
    /// # Errors
    /// The runtime is stopping. Each shard fails on its own if it was dropped or cannot be read.
    #[boxed]
    pub async fn first_keys(
        &self,
        shards: Vec<ShardId>,
        measurement: Option<Bytes>,
        times: Range<i64>,
    ) -> Result<Vec<Result<Option<Bytes>, ShardError>>, ShardError> {
        let escape = |name: Bytes| {
            let mut escaped = Vec::with_capacity(name.len());
            escape_measurement(&mut escaped, &name);
            escaped
        };
        let query = FirstKeyQuery { measurement: measurement.map(escape), times };
        let known: Vec<_> = shards.iter().map(|id| self.inner.known_first(*id, &query)).collect();
        if known.iter().all(Option::is_some) {
            return Ok(known.into_iter().flatten().collect());
        }
        let inner = Arc::clone(&self.inner);
        let read = move || {
            let complete = |(id, known): (ShardId, Option<FirstKey>)| {
                known.unwrap_or_else(|| inner.stored_first(id, &query))
            };
            let shards = shards.into_iter().zip(known).collect();
            ConcurrentShards::new(&inner, CACHE_BYTES, false).all(shards, complete)
        };
        Ok(self.inner.run_read(read).await?)
    }
}

impl StoreState {
    /// The first key, if it is known without any I/O.
    fn known_first(&self, id: ShardId, query: &FirstKeyQuery) -> Option<FirstKey> {
        let Some(slot) = self.slot(id) else {
            return Some(if self.is_dropped(id) { Err(ShardError::Gone(id)) } else { Ok(None) });
        };
        let Range { start, end } = query.times;
        if !slot.fresh().within(start, end, Sequence(u64::MAX)).is_empty() {
            return Some(Ok(Some(Bytes::new())));
        }
        let outline = self.open.outline(id)?;
        query.in_outline(&outline).map(|first| confirm(&slot, first))
    }

    /// The first key of the stored rows. This call blocks.
    fn stored_first(&self, id: ShardId, query: &FirstKeyQuery) -> FirstKey {
        let slot = self.slot(id).ok_or(ShardError::Gone(id))?;
        let first = self.read_first(&slot, query);
        confirm(&slot, first.map_err(|error| self.stop_if_damaged(&slot, error))?)
    }

    fn read_first(&self, slot: &ShardStateSlot, query: &FirstKeyQuery) -> FirstKey {
        let Some(shard) = self.open.pin(slot.id)? else { return Ok(None) };
        let outline = shard.outline()?;
        if let Some(first) = query.in_outline(&outline) {
            return Ok(first);
        }
        shard.env.prefetch_if_cold();
        shard.env.read_as(AccessPattern::Lookup, |txn, tables| {
            let first = outline::first_key(txn, tables, query.measurement.as_deref());
            first.map_err(|error| shard.env.wrap(error).into())
        })
    }
}

/// Keeps a first key only if the shard has not been dropped, and has lost no data that might sort
/// before it.
fn confirm(slot: &ShardStateSlot, first: Option<Bytes>) -> FirstKey {
    if slot.fresh().is_gone() {
        return Err(ShardError::Gone(slot.id));
    }
    Ok(if slot.health.is_lacking() { Some(Bytes::new()) } else { first })
}
