//! The weight of a record, by which the cluster limits the deletions that it keeps.
//!
//! Invariant: the state machine decides by these weights, so they never change. `SPEC.md` states them.

use bytes::Bytes;

use super::{Deletion, Predicate};
use crate::select::Condition;

/// The weight of a record without its names, of one name without its bytes, and of a compiled regular expression.
const RECORD_BYTES: usize = 112;
const NAME_BYTES: usize = 8;
const PATTERN_BYTES: usize = 4 << 10;

impl Deletion {
    /// What the records of a cluster may weigh together: about 100,000 records that name one series each. Every node keeps
    /// them in memory, and they travel in a snapshot.
    pub const MAX_TOTAL_WEIGHT: usize = 16 << 20;

    /// What the record counts against [`Self::MAX_TOTAL_WEIGHT`].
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

fn weight_of_names<'n>(names: impl IntoIterator<Item = &'n Bytes>) -> usize {
    names.into_iter().map(|name| NAME_BYTES + name.len()).sum()
}
