//! The weight of a deletion record: an estimate of its size in bytes, by which the cluster limits
//! how many records it keeps.
//!
//! Invariant: these weights never change, because the Raft state machine's decisions depend on
//! them. `docs/spec/metadata.md` states them.

use bytes::Bytes;

use super::{Deletion, Predicate};
use crate::select::Condition;

/// The fixed weight of a record, without its names.
const RECORD_BYTES: usize = 112;
/// The fixed weight of a name, without its bytes.
const NAME_BYTES: usize = 8;
/// The weight of a compiled regular expression.
const PATTERN_BYTES: usize = 4 << 10;
/// The share of a record's fixed weight (estimated size) that is counted only once for all records
/// that differ only in their time range.
const SHARED_RECORD_BYTES: usize = 32;
/// The share of a regular expression's weight (estimated size) that is counted only once for all
/// records that differ only in their time range.
const SHARED_PATTERN_BYTES: usize = PATTERN_BYTES - 2 * NAME_BYTES;

impl Deletion {
    /// The maximum total weight of a database's deletion records, which allows about 100,000
    /// records that name one series each. It is limited because every node keeps them in memory,
    /// and snapshots contain them. Before protocol 1.6, this limit applies to the whole cluster.
    pub const MAX_TOTAL_WEIGHT: usize = 16 << 20;

    /// The maximum total weight of a cluster's deletion records. It exceeds the limit of one
    /// database, so that a full database leaves capacity for the others.
    #[doc(hidden)]
    pub const MAX_CLUSTER_WEIGHT: usize = 24 << 20;

    /// Splits the record's weight (estimated size) into `(own, shared)`, by the rules of protocol
    /// 1.6. `own` is counted for every record. `shared` is counted only once for all records that
    /// differ only in their time range. The ids of dropped fields are left out, because a new
    /// record stores at most two.
    pub(super) fn split_weight(&self) -> (usize, usize) {
        let shared = SHARED_RECORD_BYTES + SHARED_PATTERN_BYTES * patterns(&self.predicate().tags);
        (self.weight() - 4 * self.retired.len() - shared, shared)
    }

    /// The record's full weight, which is the most that it counts against
    /// [`Self::MAX_TOTAL_WEIGHT`].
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
        // A valid deletion never has a condition on a field, or a set of measurements.
        Condition::Field { .. } | Condition::FieldMatches { .. } | Condition::MeasurementIn(_) => 0,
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
