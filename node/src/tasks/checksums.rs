//! Verifies the shards that the node suspects of damage, and adds checksums to shards of earlier
//! releases.
//!
//! Invariants: the node adds a checksum to an existing shard only once every member speaks minor
//! version 3, so a rolling upgrade does not have to share the disks with this work. A shard with
//! damage gets a repair mark and no checksum. One shard is verified at a time.

use std::{sync::Arc, time::Duration};

use tokio::time::sleep;

use crate::{context::NodeContext, shard::ShardStore};

/// The minor version that introduced the checksum of a shard's tables.
const TABLE_CHECKSUM_MINOR: u16 = 3;
/// The pause before each round. After a start, comparing replicas comes first.
const ROUND_PAUSE: Duration = Duration::from_secs(10);

/// Runs for as long as the node does.
pub(crate) async fn keep(cx: Arc<NodeContext>, shards: ShardStore) {
    loop {
        sleep(ROUND_PAUSE).await;
        let migrate = cx.meta.all_speak(&cx.routing.current().map, TABLE_CHECKSUM_MINOR);
        for shard in shards.unverified(migrate) {
            if let Err(error) = shards.certify(shard, migrate).await {
                tracing::warn!(%shard, %error, "the shard could not be verified");
            }
        }
    }
}
