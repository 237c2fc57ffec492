//! Counts the series of a shard, and finds out whether a batch adds new ones. The node needs both
//! to enforce `max_series_per_database`.
//!
//! Invariant: a series counts as known as soon as its batch is accepted, whether or not it is
//! folded. So no write is refused for a series that an earlier write has added. Below the limit on
//! series, writes skip this module. At the limit, every batch is decoded and each of its series is
//! looked up.

use std::{collections::HashSet, sync::Arc};

use quorate_protocol::{
    batch::{DecodeError, EncodedBatch},
    boxed,
    id::ShardId,
};

use super::assign_ids::LOOKUPS_PER_TXN;
use crate::{
    ShardStore, StoreState,
    error::ShardError,
    format::series::{self, SeriesLookup},
};

/// Why the store could not find out whether a batch adds new series.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum LookupError {
    /// The batch is invalid.
    #[error(transparent)]
    Batch(#[from] DecodeError),
    /// The shard cannot be read.
    #[error(transparent)]
    Shard(#[from] ShardError),
}

impl ShardStore {
    /// The number of series in the shard's runs.
    #[must_use]
    pub fn series(&self, shard: ShardId) -> u64 {
        self.inner.slot(shard).map_or(0, |slot| slot.stored().series)
    }

    /// Whether the batch has a series that its shard does not have yet, fresh batches included.
    ///
    /// # Errors
    /// The batch is invalid, or the shard cannot be read.
    #[boxed]
    pub async fn brings_series(&self, batch: EncodedBatch) -> Result<bool, LookupError> {
        Ok(self.new_series(batch).await?.contains(&true))
    }

    /// Says for each series of the batch, in the order of its encoding, whether its shard lacks it.
    #[boxed]
    pub async fn new_series(&self, batch: EncodedBatch) -> Result<Vec<bool>, LookupError> {
        let inner = Arc::clone(&self.inner);
        let looked = self.inner.executor.run(move || inner.new_series(&batch)).await;
        looked.map_err(ShardError::from)?
    }
}

impl StoreState {
    pub(crate) fn new_series(&self, batch: &EncodedBatch) -> Result<Vec<bool>, LookupError> {
        let decoded = batch.decode()?;
        let all = || decoded.measurements.iter().flat_map(|measurement| &measurement.series);
        let mut new: Vec<SeriesLookup<'_>> = all()
            .map(|series| SeriesLookup { hash: series.hash, key: &series.key, id: 0 })
            .collect();
        self.remove_known(batch.header().part.shard, &mut new)?;
        let new: HashSet<u64> = new.iter().map(|series| series.hash).collect();
        Ok(all().map(|series| new.contains(&series.hash)).collect())
    }

    /// Removes from `series` those that the shard has, in its fresh batches or in its file.
    fn remove_known(
        &self,
        shard: ShardId,
        series: &mut Vec<SeriesLookup<'_>>,
    ) -> Result<(), LookupError> {
        let Some(slot) = self.slot(shard) else { return Ok(()) };
        // Look at fresh series before stored ones, so that a fold in between cannot hide a series.
        {
            let fresh = slot.fresh_hashes();
            series.retain(|series| !fresh.contains(series.hash));
        }
        let Some(shard) = self.open.pin(slot.id)? else { return Ok(()) };
        series.sort_unstable_by_key(|series| series.hash);
        for some in series.chunks_mut(LOOKUPS_PER_TXN) {
            shard.env.read(|txn, tables| -> Result<(), ShardError> {
                series::find(txn, tables, some).map_err(|e| shard.env.wrap(e).into())
            })?;
        }
        series.retain(|series| series.id == 0);
        Ok(())
    }
}
