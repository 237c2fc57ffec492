//! Verifies the shards that the node suspects of damage, and adds checksums to shards of earlier
//! releases.
//!
//! Invariants: a shard with damage gets a repair mark and no checksum. One shard is verified at a
//! time.

use std::time::Duration;

use tokio::time::sleep;

use crate::shard::ShardStore;

/// The pause before each round. After a start, comparing replicas comes first.
const ROUND_PAUSE: Duration = Duration::from_secs(10);

/// Runs for as long as the node does.
pub(crate) async fn keep(shards: ShardStore) {
    loop {
        sleep(ROUND_PAUSE).await;
        for shard in shards.unverified() {
            if let Err(error) = shards.certify(shard).await {
                tracing::warn!(%shard, %error, "the shard could not be verified");
            }
        }
    }
}
