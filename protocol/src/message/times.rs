//! Requests about a node's view of the time. They read the times by which the node expires data and
//! checks the versions of writes. They also let an operator confirm the time after the clocks have
//! jumped.
//!
//! Invariant: a node answers [`ReadTimes`] from memory. All times are in ns since the Unix epoch.

use serde::{Deserialize, Serialize};

use super::ClockRead;
use crate::id::Version;

/// Asks a node for its [`TimesRead`]. Op `0x0006`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReadTimes {}

/// The answer to `ReadTimes`. The node uses these times to decide when data expires, and whether
/// the version of a write is too far in the future.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TimesRead {
    /// The node's own clock, and the median of the members' clocks.
    pub clock: ClockRead,
    /// The node's trusted time, which decides when data expires. After the clocks have jumped
    /// ahead, this time lags behind them, so that a wrong clock deletes nothing. It is 0 on a new
    /// node that has no trusted time yet.
    pub trusted_ns: u64,
    /// The version floor, or 0 if the node has none. If the clocks are set back behind versions
    /// that were already accepted, new versions follow this floor instead of the clock. It advances
    /// at half the speed of a clock, so that the clocks catch up with it.
    pub floor_ns: u64,
    /// The highest version that the node has accepted. For this purpose, a version that was ahead
    /// of the clocks is capped at the clocks' time when it was accepted.
    pub reached: Version,
    /// For how long the node wants a shard group to stay after its retention, in ns.
    pub grace_ns: u64,
}

/// Confirms that a jump of the clocks was correct. The node reads the members' clocks again, and
/// from then on expires data by their median. Op `0x0007`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ConfirmTime {
    /// The latest time that the operator confirms as correct. If the median of the members' clocks
    /// is later than this, nothing is confirmed. So with 0, the request only reads the times.
    pub up_to_ns: u64,
}

/// The answer to [`ConfirmTime`]. Its two times are equal unless a jump of the clocks is still
/// unconfirmed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TimeConfirmed {
    /// A lower bound on the median of the members' clocks.
    pub median_ns: u64,
    /// The node's trusted time, which decides when data expires.
    pub trusted_ns: u64,
}

/// Asks a node to treat its highest stored version as valid, even if that version is far ahead of
/// the clocks. The node raises its version floor to that version. While the clocks are behind the
/// floor, new writes take their versions from the floor instead. Op `0x0008`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AcceptVersions {}

/// The answer to [`AcceptVersions`]. The node sends it after saving its new version floor. While
/// the clocks are behind that floor, new writes take their versions from the floor instead.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct VersionsAccepted {
    /// The highest stored version that the node had distrusted until this request, because it was
    /// too far in the future. It is `None` if there was no such version.
    pub version: Option<Version>,
}
