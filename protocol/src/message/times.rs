//! Asks a node for the times by which it judges, and confirms a time after a jump of the clocks.
//!
//! Invariant: a node answers [`ReadTimes`] from memory. All times are in ns since the Unix epoch.

use serde::{Deserialize, Serialize};

use super::ClockRead;
use crate::id::Version;

/// Asks a node for its [`TimesRead`]. Op `0x0006`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReadTimes {}

impl ReadTimes {
    /// The first minor version that has this op.
    pub const MINOR: u16 = 6;
}

/// The times by which a node judges.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TimesRead {
    /// The node's own clock, and the median of the members' clocks.
    pub clock: ClockRead,
    /// The time by which data may be given up for its age. It is 0 while a new node has none.
    pub trusted_ns: u64,
    /// The floor of versions.
    pub floor_ns: u64,
    /// The highest version that the node has reached.
    pub reached: Version,
}

/// Has a node read the members' clocks again, and believe their median. Op `0x0007`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ConfirmTime {
    /// The node does not believe a later median. With 0, the request only reads.
    pub up_to_ns: u64,
}

impl ConfirmTime {
    /// The first minor version that has this op.
    pub const MINOR: u16 = 6;
}

/// A node's times after [`ConfirmTime`]. They are equal unless a jump still waits.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TimeConfirmed {
    /// The earliest that the median can be.
    pub median_ns: u64,
    /// The trusted time.
    pub trusted_ns: u64,
}
