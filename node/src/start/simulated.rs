//! Lets a test spoil the disk of a simulated node.
//!
//! Invariant: a fault ends with the node's process, so the next start has a sound disk.

use super::Node;
use crate::disk_watch::DiskFault;

impl Node {
    /// Begins or ends a fault of the disk; for simulations.
    #[doc(hidden)]
    pub fn set_disk_fault(&self, fault: Option<DiskFault>) {
        self.core.cx.disk.set_fault(fault);
    }
}
