//! Requests that read the times on which a node bases expiry and version checks, and that confirm
//! the time after a clock jump.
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

/// The times on which a node bases expiry and version checks.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TimesRead {
    /// The node's own clock, and the median of the members' clocks.
    pub clock: ClockRead,
    /// The trusted time, which decides when data expires. It is 0 while a new node has none yet.
    pub trusted_ns: u64,
    /// The version floor, or 0 if the node has none. It takes the place of the clock while the
    /// clocks are behind versions that were already accepted, and advances at half the speed of a
    /// clock.
    pub floor_ns: u64,
    /// The highest version that the node has accepted, minus the amount by which it was ahead of
    /// the clocks.
    pub reached: Version,
}

/// Asks a node to read the members' clocks again, and to trust their median. Op `0x0007`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ConfirmTime {
    /// The latest median that the node may trust. With 0, the request only reads the times.
    pub up_to_ns: u64,
}

impl ConfirmTime {
    /// The first minor version that has this op.
    pub const MINOR: u16 = 6;
}

/// A node's times after [`ConfirmTime`]. They are equal unless a clock jump is still unconfirmed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TimeConfirmed {
    /// A lower bound on the median of the members' clocks.
    pub median_ns: u64,
    /// The node's trusted time, which decides when data expires.
    pub trusted_ns: u64,
}

/// Asks a node to raise its version floor to the highest version that it stores. Op `0x0008`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AcceptVersions {}

impl AcceptVersions {
    /// The first minor version that has this op.
    pub const MINOR: u16 = 6;
}

/// The answer to [`AcceptVersions`], which is sent once the new version floor is saved.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct VersionsAccepted {
    /// The highest stored version that was too far ahead of the clocks and the floor to be trusted,
    /// if there was one.
    pub version: Option<Version>,
}
