//! Asks a node whether anything holds up its answers. Clients rank nodes by this, and nodes compare their disks.
//!
//! Invariant: a node answers from memory and at once, whatever its disk does. The time until the answer therefore measures
//! the link and the process alone.

use serde::{Deserialize, Serialize};

use crate::id::MetaIndex;

/// Asks for a node's [`Vitals`]. Op `0x0005`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReadVitals {}

impl ReadVitals {
    /// The first minor version that has this op.
    pub const MINOR: u16 = 6;
}

/// What holds up the answers of a node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Vitals {
    /// The index of the node's map.
    pub meta_index: MetaIndex,
    /// The node's disk has failed or stalled, and the node refuses what it cannot do.
    pub is_withdrawn: bool,
    /// How long a small sync takes on this node now. One that has not ended counts with its age.
    pub sync_ms: u32,
    /// The longest that a read has been waiting for the disk or the map without advancing. A read that computes, or waits for
    /// its turn or for its reader, does not count.
    pub blocked_read_ms: u32,
}
