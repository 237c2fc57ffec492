//! Computes new versions for unfinished writes after the client's clock was corrected. This is
//! called a *renewal*. It affects only versions that were so far in the future that no node can
//! have accepted them.
//!
//! Invariant: a replacement version depends only on the old version and on the write's number among
//! the client's writes. A batch in flight and its copy in a writer's spool on disk therefore get
//! the same replacement, in any process.

use quorate_protocol::id::Version;

/// One replacement of versions that were too far ahead, after the clock was corrected.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct VersionRenewal {
    /// No node can have accepted a version above this one.
    pub(crate) limit: Version,
    /// The highest version that the client had issued.
    pub(crate) highest: Version,
    /// The number of the first write that keeps its version. A client numbers its writes in the
    /// order in which they begin.
    pub(crate) end: u64,
    /// The replacement versions lie below this one, and the versions of later writes above it.
    pub(crate) top: Version,
}

impl VersionRenewal {
    /// Whether this renewal replaces the version.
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
