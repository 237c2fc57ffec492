//! The state of the garbage collection that removes ("forgets") fields from the cluster map once
//! they have no values left. It works by mark and sweep: a round marks fields as unused, every
//! member searches its shards for them, and the fields that no member finds are removed.
//!
//! Invariant: a node accepts a value of a marked field only after [`ForgetStep::Keep`] has removed
//! the mark. That is the collector's write barrier. So if a field is still marked, and no member
//! found a value after seeing the mark, the field has no value anywhere.

use serde::{Deserialize, Serialize};

use crate::id::{FieldId, MetaIndex, PolicyId};

/// The state of the garbage collection of unused fields. A cluster runs one round at a time.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Forgetting {
    /// The index of the command that began the latest round of garbage collection.
    pub round: MetaIndex,
    /// The policy whose fields that round examines.
    pub policy: PolicyId,
    /// The fields that are marked as unused, ascending. The list is empty between rounds.
    pub marked: Vec<FieldId>,
    /// The index of the last command that removed an unused field from the map, or 0. Only a write
    /// that was encoded before that command can contain the id of such a field.
    pub forgot_at: MetaIndex,
}

/// One step in a round of garbage collection of unused fields.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ForgetStep {
    /// Begins a round by marking fields as unused. It replaces any round in progress.
    Mark {
        /// The policy.
        policy: PolicyId,
        /// The fields that appear to have no values in the policy.
        fields: Vec<FieldId>,
    },
    /// Unmarks fields, because a node is about to accept values for them.
    Keep {
        /// The fields to unmark.
        fields: Vec<FieldId>,
    },
    /// Ends a round, and removes each of the given fields from the map if it is still marked as
    /// unused.
    Finish {
        /// The index of the command that began the round.
        round: MetaIndex,
        /// The fields for which no member found a value. Each member waited for its writes in
        /// progress to finish before it searched its shards.
        fields: Vec<FieldId>,
    },
}
