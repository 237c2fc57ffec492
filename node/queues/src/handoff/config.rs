//! Settings of hint queues.
//!
//! Invariant: every queue is bounded in bytes.

use std::time::Duration;

use documented::{Documented, DocumentedFields};
use serde::{Deserialize, Serialize};

/// Hinted handoff. A hint is a write that this node keeps for another node, its target, which is
/// down. There is one queue of hints for each target.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Documented, DocumentedFields)]
#[serde(default, deny_unknown_fields)]
pub struct HandoffConfig {
    /// Bytes of one segment file, preallocated. Default 10 MiB.
    pub segment_bytes: u64,
    /// Bytes of disk for the hints of one target, which are writes that this node keeps for another
    /// node that is down. Default 10 GiB, and less on a disk with little free space. When they are
    /// used up, the node keeps repair marks instead, and the target gets those writes by repair. A
    /// write at level `any` fails at this limit if none of its replicas is up.
    pub max_bytes: u64,
    /// Bytes of disk for the hints of all targets together. Default 20 GiB. Hints that move to the
    /// new replicas of their shard may exceed it by one segment for each replica.
    pub max_total_bytes: u64,
    /// Age at which the node gives a hint up, in seconds. Default 604,800 (a week). A repair mark
    /// then says what the target lacks, and the nodes repair it. A hint that may be the only copy
    /// of a write at level `any` goes to quarantine instead. Any other stays for another term if no
    /// intact replica of its shard is up.
    pub max_age_seconds: u64,
    /// Bytes of hints one sync may cover. Default: derived from `memory`.
    pub group_bytes: usize,
    /// Bytes of hints that may wait for the disk. Default: derived from `memory`. Further hints
    /// wait for capacity, for as long as their senders wait.
    pub queue_bytes: usize,
    /// The largest hint, in bytes. Default 64 MiB.
    pub max_record_bytes: usize,
    /// Bytes of pending hints that 'quorate status' makes the node read, to count them by shard.
    /// Default 64 MiB. Further hints count for any shard of their target.
    pub tally_bytes: u64,
}

impl Default for HandoffConfig {
    fn default() -> Self {
        Self {
            segment_bytes: 10 << 20,
            max_bytes: 10 << 30,
            max_total_bytes: 20 << 30,
            max_age_seconds: 168 * 3600,
            group_bytes: 16 << 20,
            queue_bytes: 64 << 20,
            max_record_bytes: 64 << 20,
            tally_bytes: 64 << 20,
        }
    }
}

impl HandoffConfig {
    /// The age at which a hint is given up.
    #[must_use]
    pub(crate) fn max_age(&self) -> Duration {
        Duration::from_secs(self.max_age_seconds)
    }
}
