//! Settings for followers of shards.

use documented::{Documented, DocumentedFields};
use serde::{Deserialize, Serialize};

/// Followers are clients that subscribe to what this node's shards store. These are limits of what
/// the node keeps for them and sends to them. Without followers and subscriptions it keeps nothing.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Documented, DocumentedFields)]
#[serde(default, deny_unknown_fields)]
pub struct FeedConfig {
    /// Bytes of the newest batches that the node keeps of each followed shard, for all its
    /// followers together. Default 64 MiB. With more, a follower can be slower, or away for longer,
    /// without a gap. No follower gets a batch that is larger than this.
    pub shard_bytes: u64,
    /// Bytes that the node keeps of all followed shards together. Default: derived from `memory`.
    /// Each follower takes about 4 KiB of them.
    pub total_bytes: u64,
    /// Bytes of batches that are on their way to one client. Default 1 MiB; a larger batch travels
    /// alone. More suits longer round trips.
    pub send_bytes: u32,
    /// Followers at the same time: one for each subscription to shards that this node holds.
    /// Default 8,192. The node answers further ones with "busy".
    pub max_followers: usize,
    /// How long "busy" tells a follower to wait, in milliseconds. Default 1,000.
    pub busy_retry_ms: u32,
    /// How long the node keeps a shard's batches after its last follower has gone, in milliseconds.
    /// Default 60,000. It must be longer than a client takes to come back. Of older batches, a
    /// shard keeps at most 8 MiB.
    pub keep_ms: u64,
}

impl Default for FeedConfig {
    fn default() -> Self {
        Self {
            shard_bytes: 64 << 20,
            total_bytes: 256 << 20,
            send_bytes: 1 << 20,
            max_followers: 8_192,
            busy_retry_ms: 1_000,
            keep_ms: 60_000,
        }
    }
}
