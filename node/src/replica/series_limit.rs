//! The limit on series: `max_series_per_database`, applied to each shard group.
//!
//! Invariants: below the limit, a write costs one sum over the shards of its group on this node,
//! and nothing is decoded. At the limit, a part that would add a series is refused as a whole, and
//! all other parts are accepted. The limit never applies to delivered hints, because another owner
//! has the same points, and replicas must not differ.

use quorate_protocol::{batch::EncodedBatch, code::Code, id::ShardId, message::RefusedRows};

use super::LocalReplicas;
use crate::{
    routing::RoutingSnapshot,
    shard::{LookupError, ShardStore},
};

impl LocalReplicas {
    /// Returns the refusal for a live write that would exceed the limit in a shard of this node.
    pub(crate) async fn refuses_series(
        &self,
        snapshot: &RoutingSnapshot,
        batch: &EncodedBatch,
    ) -> Option<Code> {
        if !self.is_at_limit(snapshot, batch.header().part.shard) {
            return None;
        }
        match self.shards.brings_series(batch.clone()).await {
            Ok(true) => Some(Code::SeriesLimit),
            Ok(false) => None,
            Err(LookupError::Batch(_)) => Some(Code::Corrupt),
            Err(error) => {
                // The limit only protects memory and disk, so a write is accepted if the check
                // fails.
                tracing::debug!(%error, "accepted a write without checking the series limit");
                None
            }
        }
    }

    /// Lists the rows that caused a part to be refused, so that its sender can resend the others.
    pub(crate) async fn refused_rows(
        &self,
        snapshot: &RoutingSnapshot,
        batch: EncodedBatch,
    ) -> RefusedRows {
        let latest_time = self.cx.future_limit();
        if !self.is_at_limit(snapshot, batch.header().part.shard) {
            return RefusedRows::new(latest_time, &[]);
        }
        // If no rows are listed, the sender bisects the part.
        RefusedRows::new(latest_time, &self.shards.new_series(batch).await.unwrap_or_default())
    }

    /// Whether this node owns the shard, and its shards of that group together have reached the
    /// limit.
    fn is_at_limit(&self, snapshot: &RoutingSnapshot, shard: ShardId) -> bool {
        let limit = self.cx.config.shard.max_series_per_database;
        snapshot.shard(shard).is_some_and(|place| {
            place.owners.contains(&self.cx.node) && sum(&self.shards, &place.local_shards) >= limit
        })
    }
}

fn sum(shards: &ShardStore, ids: &[ShardId]) -> u64 {
    ids.iter().map(|shard| shards.series(*shard)).sum()
}
