//! The limits on the disk space of hint queues: the settings `max_bytes` and `max_total_bytes`, and
//! the *share* of the disk that all queues together may take.
//!
//! The share follows the free space, so that hints leave room for the node's own copies. It does
//! not apply to a hint that may be the only copy of its write. A hint is not the only copy if its
//! holder also stores the write as a replica. `shed.rs` gives space back when the share has shrunk.
//!
//! Invariant: a queue counts as full from the refusal of a hint until the segment that it needed
//! would fit. The checks do not read the disk. The share is measured before each new segment, and
//! whenever the node asks.

use std::{
    path::Path,
    sync::{Arc, atomic::Ordering},
};

use quorate_protocol::{boxed, id::NodeId};

use super::{Handoff, HandoffConfig, HandoffError, log::SharedQueues};
use crate::disk::Disk;

/// The share of a disk, given the bytes that would be free without hints, and those that the node
/// wants to keep free.
fn share_of(available: u64, low_space_bytes: u64) -> u64 {
    // The other half is for the points that the node stores during the same outage.
    let usual = available.saturating_sub(low_space_bytes) / 2;
    // A small disk may never have `low_space_bytes` free, and should still keep the hints of a
    // restart.
    let least = available / 8;
    usual.max(least)
}

impl SharedQueues {
    /// The bytes of the segments of all queues.
    pub(super) fn disk_bytes(&self) -> u64 {
        self.all().iter().map(|queue| queue.state().disk_bytes()).sum()
    }

    pub(super) fn share(&self) -> u64 {
        self.share.load(Ordering::Relaxed)
    }

    /// Derives the share from the free space in the directory of the queues. The call blocks.
    pub(super) fn measure_share(&self, disk: &dyn Disk, directory: &Path) {
        let Some(low_space_bytes) = self.low_space_bytes.get() else { return };
        // If the system does not say, the last share stays.
        let Ok(free) = disk.available(directory) else { return };

        let available = free.saturating_add(self.disk_bytes());
        self.share.store(share_of(available, *low_space_bytes), Ordering::Relaxed);
    }

    /// Checks that a hint may be added to a queue. It needs a new segment of `segment_bytes`,
    /// unless that is 0.
    pub(super) fn check_space(
        &self,
        config: &HandoffConfig,
        target: NodeId,
        segment_bytes: u64,
        is_only_copy: bool,
    ) -> Result<(), HandoffError> {
        if segment_bytes > 0 {
            self.check_limits(config, target, segment_bytes)?;
        }

        // The share is checked even for a hint that needs no new segment. A hint that is exempt
        // from it may have opened a segment beyond the share, and other hints must not fill that.
        let share = self.share();
        if is_only_copy || share >= config.max_total_bytes {
            return Ok(());
        }
        let bytes = self.disk_bytes();
        if bytes + segment_bytes > share {
            return Err(HandoffError::ShareFull { bytes, share });
        }
        Ok(())
    }

    fn check_limits(
        &self,
        config: &HandoffConfig,
        target: NodeId,
        segment_bytes: u64,
    ) -> Result<(), HandoffError> {
        let bytes = self.queue(target).map_or(0, |queue| queue.state().disk_bytes());
        if bytes + segment_bytes > config.max_bytes {
            return Err(HandoffError::QueueFull { target, bytes, limit: config.max_bytes });
        }

        let bytes = self.disk_bytes();
        if bytes + segment_bytes > config.max_total_bytes {
            return Err(HandoffError::TotalFull { bytes, limit: config.max_total_bytes });
        }
        Ok(())
    }
}

impl Handoff {
    /// Limits the hints to their share of the disk, for a node that wants to keep this many bytes
    /// free. Only the first call counts.
    #[doc(hidden)]
    pub fn limit_to_share(&self, low_space_bytes: u64) {
        self.shared.low_space_bytes.get_or_init(|| low_space_bytes);
    }

    /// Measures the share again, unless the queues take no space.
    #[doc(hidden)]
    #[boxed]
    pub async fn measure_share(&self) {
        if self.shared.disk_bytes() == 0 {
            return;
        }

        let shared = Arc::clone(&self.shared);
        let disk = Arc::clone(&self.disk);
        let directory = self.directory.clone();
        // The executor fails only while the node stops.
        let _ = self.executor.run(move || shared.measure_share(&*disk, &directory)).await;
    }

    /// The targets whose queues have refused a hint and still have no space, each with the error
    /// that names its limit.
    #[doc(hidden)]
    #[must_use]
    pub fn full_queues(&self) -> Vec<(NodeId, HandoffError)> {
        let mut full = Vec::new();
        for queue in self.shared.all() {
            let Some(bytes) = queue.state().refused_segment else { continue };
            if let Err(error) = self.shared.check_space(&self.config, queue.target, bytes, false) {
                full.push((queue.target, error));
            }
        }
        full
    }
}
