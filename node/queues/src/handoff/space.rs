//! The limits on the disk space of hint queues.
//!
//! Invariant: a queue counts as full from the refusal of its next segment until that segment would fit. Nothing here
//! reads the disk.

use quorate_protocol::id::NodeId;

use super::{Handoff, HandoffConfig, HandoffError, log::Shared};

impl Shared {
    /// Checks that a segment of this size may be added to a queue.
    pub(super) fn check_space(
        &self,
        config: &HandoffConfig,
        target: NodeId,
        segment_bytes: u64,
    ) -> Result<(), HandoffError> {
        let bytes = self.queue(target).map_or(0, |queue| queue.state().disk_bytes());
        if bytes + segment_bytes > config.max_bytes {
            return Err(HandoffError::QueueFull { target, bytes, limit: config.max_bytes });
        }
        let bytes: u64 = self.all().iter().map(|queue| queue.state().disk_bytes()).sum();
        if bytes + segment_bytes > config.max_total_bytes {
            return Err(HandoffError::TotalFull { bytes, limit: config.max_total_bytes });
        }
        Ok(())
    }
}

impl Handoff {
    /// The targets whose queues have refused a hint and still have no space, each with the error that names its limit.
    #[doc(hidden)]
    #[must_use]
    pub fn full_queues(&self) -> Vec<(NodeId, HandoffError)> {
        let mut full = Vec::new();
        for queue in self.shared.all() {
            let refused_segment = queue.state().refused_segment;
            if let Some(bytes) = refused_segment
                && let Err(error) = self.shared.check_space(&self.config, queue.target, bytes)
            {
                full.push((queue.target, error));
            }
        }
        full
    }
}
