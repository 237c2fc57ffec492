//! The limit on series: `max_series_per_database`, applied to each shard group.
//!
//! Invariants: below the limit, a write costs one sum over the shards of its group on this node, and nothing is
//! decoded. At the limit, a part that would add a series is refused as a whole; everything else continues. The
//! limit never applies to delivered hints, because another owner has the same points, and replicas must not
//! differ.

use quorate_protocol::{batch::EncodedBatch, code::Code, id::ShardId};

use super::Replicas;
use crate::{
    routing::Snapshot,
    shard::{LookupError, ShardStore},
};

impl Replicas {
    /// Returns the refusal for a live write that would exceed the limit in a shard of this node.
    pub(crate) async fn refuses_series(
        &self,
        snapshot: &Snapshot,
        batch: &EncodedBatch,
    ) -> Option<Code> {
        let place = snapshot.shard(batch.header().part.shard)?;
        let limit = self.cx.config.shard.max_series_per_database;
        if !place.owners.contains(&self.cx.node) || sum(&self.shards, &place.beside) < limit {
            return None;
        }
        match self.shards.brings_series(batch.clone()).await {
            Ok(true) => Some(Code::SeriesLimit),
            Ok(false) => None,
            Err(LookupError::Batch(_)) => Some(Code::Corrupt),
            Err(error) => {
                // The limit protects only memory and disk, so a write is accepted in doubt.
                tracing::debug!(%error, "taken without a look at its series");
                None
            }
        }
    }
}

fn sum(shards: &ShardStore, ids: &[ShardId]) -> u64 {
    ids.iter().map(|shard| shards.series(*shard)).sum()
}
