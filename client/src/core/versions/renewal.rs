//! The new versions of writes whose versions no node can have accepted.
//!
//! Invariant: a new version depends only on the old one and on the number of the write. A batch in flight and its record in
//! a spool therefore get the same one, in any process.

use quorate_protocol::id::Version;

/// One return of a client from versions that were too far ahead.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Renewal {
    /// The versions above this one were out of every node's reach.
    pub(crate) limit: Version,
    /// The highest version that the client had given.
    pub(crate) highest: Version,
    /// The number of the next write.
    pub(crate) end: u64,
    /// New versions lie below this one, and those of later writes above it.
    pub(crate) top: Version,
}

impl Renewal {
    /// Whether this version was taken back.
    pub(crate) fn covers(&self, version: Version) -> bool {
        self.limit < version && version <= self.highest
    }

    /// The version that a write with this number has from now on.
    pub(crate) fn apply(&self, number: u64, version: Version) -> Version {
        if number < self.end && self.covers(version) {
            Version(self.top.0.saturating_sub(self.end - number))
        } else {
            version
        }
    }
}
