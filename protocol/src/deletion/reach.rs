//! Bounds on times, versions and ids, which let a search for the deletions of some values skip many
//! deletion records at once.
//!
//! A [`Reach`] bounds the values that a search is about, and a [`DeletionExtent`] bounds what some
//! deletion records cover. Invariant: if the two do not overlap, none of those records covers any
//! of those values.

use std::ops::RangeInclusive;

use super::Deletion;
use crate::id::{DeletionId, Version};

/// The bounds of a search for deletion records: the times and versions of the values in question.
#[doc(hidden)]
#[derive(Clone, Copy, Debug)]
pub struct Reach {
    /// The first and the last time of the values.
    pub times: (i64, i64),
    /// The lowest version of the values.
    pub lowest: Version,
    /// The lowest id that a deletion record must have to be found.
    pub first_id: DeletionId,
}

impl Reach {
    /// The bounds that include every record.
    pub const ALL: Self = Self::of(&(i64::MIN..=i64::MAX), Version(0));

    /// Creates the bounds of a search for deletion records. The search finds the records that may
    /// cover a value with a time in `times` and a version of at least `lowest`.
    #[must_use]
    pub const fn of(times: &RangeInclusive<i64>, lowest: Version) -> Self {
        Self { times: (*times.start(), *times.end()), lowest, first_id: DeletionId(0) }
    }

    /// Restricts the search to records with a higher id than `id`.
    #[must_use]
    pub const fn after(self, id: DeletionId) -> Self {
        Self { first_id: DeletionId(id.0.saturating_add(1)), ..self }
    }

    pub(super) fn meets(&self, extent: DeletionExtent) -> bool {
        self.lowest <= extent.version && extent.from <= self.times.1 && self.times.0 < extent.to
    }
}

/// The bounding time range and the highest version of some deletion records.
#[derive(Clone, Copy, Debug)]
pub(super) struct DeletionExtent {
    from: i64,
    to: i64,
    version: Version,
}

impl DeletionExtent {
    pub(super) const NONE: Self = Self { from: i64::MAX, to: i64::MIN, version: Version(0) };

    pub(super) fn of(deletion: &Deletion) -> Self {
        if !deletion.retired.is_empty() {
            return Self { from: i64::MIN, to: i64::MAX, version: Version(u64::MAX) };
        }
        let predicate = deletion.predicate();
        Self { from: predicate.from, to: predicate.to, version: deletion.version }
    }

    pub(super) fn join(self, other: Self) -> Self {
        let version = self.version.max(other.version);
        Self { from: self.from.min(other.from), to: self.to.max(other.to), version }
    }
}
