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
    /// The floor of versions, or 0 if the node has none. It advances at half the pace of a clock.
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

/// Has a node raise the floor of versions to the highest version that it stores. Op `0x0008`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AcceptVersions {}

impl AcceptVersions {
    /// The first minor version that has this op.
    pub const MINOR: u16 = 6;
}

/// The answer to [`AcceptVersions`], once the floor is saved.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct VersionsAccepted {
    /// The highest version that was disputed, if there was one.
    pub version: Option<Version>,
}
