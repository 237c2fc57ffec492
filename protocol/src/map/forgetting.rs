//! The map's state for the garbage collection of field names: the fields that are marked as unused
//! in the current round of mark and sweep.
//!
//! Invariant: a node accepts a value of a marked field only after [`ForgetStep::Keep`] has removed
//! the mark, which acts as the collector's write barrier. So if no member held a value of a field
//! after it had seen the mark, and the field is still marked, it has no value anywhere.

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
    /// The index of the last command that forgot a field, or 0. Only a part that was encoded before
    /// that command can contain the id of a forgotten field.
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
    /// Ends a round, and forgets each of the given fields that is still marked.
    Finish {
        /// The index of the command that began the round.
        round: MetaIndex,
        /// The fields for which no member held a value once its earlier writes had finished.
        fields: Vec<FieldId>,
    },
}
