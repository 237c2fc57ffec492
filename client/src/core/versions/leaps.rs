//! Remembers the *leaps*, or large jumps, in the versions that a client has issued. A leap happens
//! when the clock jumps ahead. After the clock is corrected, the client uses the leaps to find the
//! last version before the jump.
//!
//! Invariant: forgetting a leap only makes [`VersionLeaps::split`] return a higher version and an
//! earlier ticket (a write's number among the client's writes). Both results are only bounds, so
//! that is safe.

use quorate_protocol::id::Version;

/// The shortest step between two versions that counts as a leap, in ns.
const MIN_LEAP_NS: u64 = 1_000_000_000;
/// The most leaps that are kept. Old leaps are discarded as nodes report versions, so only a client
/// that hears from no node collects more than a few.
const MAX_LEAPS: usize = 16;

/// A jump in the client's versions. No version lies between `from` and `to`, and all writes with a
/// number below `ticket` have versions of at most `from`.
#[derive(Clone, Copy)]
pub(super) struct VersionLeap {
    pub(super) from: Version,
    pub(super) to: Version,
    pub(super) ticket: u64,
}

impl VersionLeap {
    const fn length(&self) -> u64 {
        self.to.0.saturating_sub(self.from.0)
    }
}

/// The recorded leaps, in ascending order.
pub(super) struct VersionLeaps(Vec<VersionLeap>);

impl VersionLeaps {
    pub(super) const fn new() -> Self {
        Self(Vec::new())
    }

    /// Records the step from the client's previous version to the version of a new write. A
    /// correction of the clock never replaces versions up to `binding`. So of the recorded steps up
    /// to `binding`, only the last is kept.
    pub(super) fn note(&mut self, leap: VersionLeap, binding: Version) {
        let leaps = &mut self.0;
        // Skip a short step if a step above `binding` is already recorded. Otherwise record it,
        // because an occasional entry limits how many writes must be considered for a new version
        // after a clock correction.
        if leap.length() < MIN_LEAP_NS && leaps.last().is_some_and(|last| last.to > binding) {
            return;
        }
        leaps.push(leap);
        let bound = leaps.partition_point(|leap| leap.to <= binding);
        leaps.drain(..bound.saturating_sub(1));
        if leaps.len() > MAX_LEAPS
            && let Some(shortest) = (1..leaps.len()).min_by_key(|at| leaps[*at].length())
        {
            leaps.remove(shortest);
        }
    }

    /// Finds the boundary between the issued versions that are at most `limit` and the higher ones.
    /// Returns a version and a ticket (a write's number among the client's writes). The version is
    /// an upper bound of the issued versions that are at most `limit`. Every write before the
    /// ticket has a version of at most `limit`.
    pub(super) fn split(&self, limit: Version) -> (Version, u64) {
        let below = self.0.partition_point(|leap| leap.to <= limit);
        match self.0.get(below) {
            Some(leap) if leap.from <= limit => (leap.from, leap.ticket),
            _ => (limit, self.0.get(below.saturating_sub(1)).map_or(0, |leap| leap.ticket)),
        }
    }
}
