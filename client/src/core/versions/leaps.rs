//! Remembers where a client's versions have leapt ahead, so that it can return to the last one before a wrong clock.
//!
//! Invariant: forgetting a leap only makes the answer of [`Leaps::split`] higher in version and lower in ticket, which is safe.

use quorate_protocol::id::Version;

/// A shorter step between two versions, in ns, is not worth remembering.
const SHORTEST: u64 = 1_000_000_000;
/// The most leaps that are kept. Only a client that hears from no node collects more than a few.
const MOST: usize = 16;

/// No version lies between `from` and `to`, and all tickets before `ticket` have at most `from`.
#[derive(Clone, Copy)]
pub(super) struct Leap {
    pub(super) from: Version,
    pub(super) to: Version,
    pub(super) ticket: u64,
}

impl Leap {
    const fn length(&self) -> u64 {
        self.to.0.saturating_sub(self.from.0)
    }
}

/// The leaps, ascending.
pub(super) struct Leaps(Vec<Leap>);

impl Leaps {
    pub(super) const fn new() -> Self {
        Self(Vec::new())
    }

    /// Records the step to a new ticket. Versions up to `binding` are never taken back.
    pub(super) fn note(&mut self, leap: Leap, binding: Version) {
        let leaps = &mut self.0;
        // Short steps are kept now and then too, because they bound the number of tickets that may need a new version.
        if leap.length() < SHORTEST && leaps.last().is_some_and(|last| last.to > binding) {
            return;
        }
        leaps.push(leap);
        let bound = leaps.partition_point(|leap| leap.to <= binding);
        leaps.drain(..bound.saturating_sub(1));
        if leaps.len() > MOST
            && let Some(shortest) = (1..leaps.len()).min_by_key(|at| leaps[*at].length())
        {
            leaps.remove(shortest);
        }
    }

    /// Returns a version that is at least every version up to `limit` that was given, and a ticket before which no
    /// version is above `limit`.
    pub(super) fn split(&self, limit: Version) -> (Version, u64) {
        let below = self.0.partition_point(|leap| leap.to <= limit);
        match self.0.get(below) {
            Some(leap) if leap.from <= limit => (leap.from, leap.ticket),
            _ => (limit, self.0.get(below.saturating_sub(1)).map_or(0, |leap| leap.ticket)),
        }
    }
}
