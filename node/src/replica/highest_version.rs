//! Remembers the highest version that was ahead of the clocks, so that later writes can take a
//! higher one. A version is *ahead* if its client took it from a higher version that it had seen,
//! and not from its clock, as a hybrid logical clock does. `docs/internals/design-versions.md` has
//! the reasons.
//!
//! Invariant: a session is told of every such version except those of its own writes, which its
//! client keeps in order by itself. Versions that follow the clocks are left out, because
//! concurrent writes would otherwise be sent twice.

use std::sync::Mutex;

use quorate_memory::MutexExt;
use quorate_protocol::id::Version;

/// The highest version that was ahead of the clocks, tracked so that a session's own versions can
/// be left out.
pub(crate) struct VersionsAhead(Mutex<HighestVersion>);

struct HighestVersion {
    version: Version,
    /// The session that wrote `version`, if it came in a live write.
    session: Option<u64>,
    /// The highest version that came in any other way than through that session.
    of_others: Version,
}

impl VersionsAhead {
    /// A node that has just started cannot tell which of its versions were ahead, so it begins with
    /// the `highest` of all.
    pub(crate) const fn new(highest: Version) -> Self {
        Self(Mutex::new(HighestVersion { version: highest, session: None, of_others: highest }))
    }

    /// Resets to a lower version, because the highest one is disputed.
    pub(crate) fn reset(&self, version: Version) {
        *self.0.locked() = HighestVersion { version, session: None, of_others: version };
    }

    /// Records a version that is ahead.
    pub(crate) fn add(&self, version: Version, session: Option<u64>) {
        let mut highest = self.0.locked();
        // Of two versions from different sessions, the higher one becomes or stays `version`, and
        // the lower one then counts among those of the others.
        if session != highest.session {
            highest.of_others = highest.of_others.max(version.min(highest.version));
        }
        if version > highest.version {
            highest.version = version;
            highest.session = session;
        }
    }

    /// The version that the writes of a session must exceed.
    pub(crate) fn for_session(&self, session: u64) -> Version {
        let highest = self.0.locked();
        if highest.session == Some(session) { highest.of_others } else { highest.version }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn a_session_hears_the_highest_version_of_all_others(
            added in prop::collection::vec((0..20_u64, prop::option::of(0..3_u64)), 0..20),
        ) {
            let ahead = VersionsAhead::new(Version(5));
            for (version, session) in &added { ahead.add(Version(*version), *session); }
            for session in 0..3 {
                let others = added.iter().filter(|(_, of)| *of != Some(session));
                let highest = others.map(|(version, _)| *version).fold(5, u64::max);
                prop_assert_eq!(ahead.for_session(session), Version(highest));
            }
        }
    }
}
