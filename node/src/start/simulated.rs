//! Lets a test spoil the disk of a simulated node, and confirm its time.
//!
//! Invariant: a fault ends with the node's process, so the next start has a sound disk.

use quorate_protocol::{boxed, message::ConfirmTime};

use super::Node;
use crate::disk_watch::DiskFault;

impl Node {
    /// Begins or ends a fault of the disk; for simulations.
    #[doc(hidden)]
    pub fn set_disk_fault(&self, fault: Option<DiskFault>) {
        self.core.cx.disk.set_fault(fault);
    }

    /// Believes the median of the clocks, and returns whether the node knows one; for simulations.
    #[doc(hidden)]
    #[boxed]
    pub async fn confirm_time(&self) -> bool {
        self.core.confirm_time(ConfirmTime { up_to_ns: u64::MAX }).await.is_ok()
    }
}
