//! Asks a node whether anything is delaying its answers. Clients use this to rank nodes, and nodes
//! use it to compare their disks.
//!
//! Invariant: a node answers from memory and at once, whatever its disk does. The time until the
//! answer therefore measures the link and the process alone.

use serde::{Deserialize, Serialize};

use crate::id::MetaIndex;

/// Asks for a node's [`Vitals`]. Op `0x0005`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReadVitals {}

/// The health indicators that show whether a node's answers are being delayed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Vitals {
    /// The index of the node's map.
    pub meta_index: MetaIndex,
    /// Whether the node's disk has failed or stalled, so that the node refuses the requests that
    /// need it.
    pub is_withdrawn: bool,
    /// How long a small sync currently takes on this node, in ms. A sync that is still running
    /// counts with its duration so far.
    pub sync_ms: u32,
    /// The longest time, in ms, that any read has been blocked while waiting for the disk or for a
    /// newer cluster map. Time spent computing, queueing or waiting for the client does not count.
    pub blocked_read_ms: u32,
    /// How long the node's disk took for one small read request, in ms, if the node has measured
    /// that. A request that is still running counts with its duration so far.
    pub request_ms: Option<u32>,
    /// The median of that time on the other members, if the node has recently asked them.
    pub usual_request_ms: Option<u32>,
    /// Whether the node's requests keep taking much longer than those of the other members.
    pub has_slow_reads: bool,
}
