//! The weight of a record, by which the cluster limits the deletions that it keeps.
//!
//! Invariant: the state machine decides by these weights, so they never change. `docs/spec/metadata.md` states them.

use bytes::Bytes;

use super::{Deletion, Predicate};
use crate::select::Condition;

/// The weight of a record without its names, of one name without its bytes, and of a compiled regular expression.
const RECORD_BYTES: usize = 112;
const NAME_BYTES: usize = 8;
const PATTERN_BYTES: usize = 4 << 10;
/// What a record, and each of its patterns, weighs less if another record has the same predicate but for the times.
const SHARED_RECORD_BYTES: usize = 32;
const SHARED_PATTERN_BYTES: usize = PATTERN_BYTES - 2 * NAME_BYTES;

impl Deletion {
    /// What the records of a database may weigh together: about 100,000 records that name one series each. Every node keeps
    /// them in memory, and they travel in a snapshot. Before minor 6, this is the limit of the whole cluster.
    pub const MAX_TOTAL_WEIGHT: usize = 16 << 20;

    /// What the records of a cluster may weigh together, so that one full database leaves the others a reserve.
    #[doc(hidden)]
    pub const MAX_CLUSTER_WEIGHT: usize = 24 << 20;

    /// The weight from minor 6 on: the record's own part, and the part that counts once for all records of its subject.
    /// Retired ids do not count, because a new record has at most two.
    pub(super) fn split_weight(&self) -> (usize, usize) {
        let shared = SHARED_RECORD_BYTES + SHARED_PATTERN_BYTES * patterns(&self.predicate().tags);
        (self.weight() - 4 * self.retired.len() - shared, shared)
    }

    /// The most that the record counts against [`Self::MAX_TOTAL_WEIGHT`].
    #[must_use]
    pub fn weight(&self) -> usize {
        let Predicate { measurement, field, tags, .. } = self.predicate();
        let names = weight_of_names(measurement.iter().chain(field));
        RECORD_BYTES + names + weight_of(tags) + 4 * self.retired.len()
    }
}

/// What a condition adds to the [weight](Deletion::weight) of its record.
#[must_use]
pub fn weight_of(condition: &Condition) -> usize {
    match condition {
        Condition::All(parts) | Condition::Any(parts) => {
            NAME_BYTES + parts.iter().map(weight_of).sum::<usize>()
        }
        Condition::Not(inner) => NAME_BYTES + weight_of(inner),
        Condition::TagIn { key, values } => weight_of_names(values.iter().chain([key])),
        Condition::TagsEqual(one, other) => weight_of_names([one, other]),
        Condition::TagMatches { key, pattern } => PATTERN_BYTES + key.len() + pattern.len(),
        // No record tests a field.
        Condition::Field { .. } | Condition::FieldMatches { .. } => 0,
    }
}

fn patterns(condition: &Condition) -> usize {
    match condition {
        Condition::All(parts) | Condition::Any(parts) => parts.iter().map(patterns).sum(),
        Condition::Not(inner) => patterns(inner),
        other => usize::from(matches!(other, Condition::TagMatches { .. })),
    }
}

fn weight_of_names<'n>(names: impl IntoIterator<Item = &'n Bytes>) -> usize {
    names.into_iter().map(|name| NAME_BYTES + name.len()).sum()
}
