//! The state of forgetting the fields that have no values any more.
//!
//! Invariant: a node accepts a value of a marked field only after [`ForgetStep::Keep`] has taken the mark away. So a field
//! that no member held after it had seen the mark, and that is still marked, has no value anywhere.

use serde::{Deserialize, Serialize};

use crate::id::{FieldId, MetaIndex, PolicyId};

/// The fields that are about to be forgotten. A cluster has one round at a time.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Forgetting {
    /// The command that began the last round.
    pub round: MetaIndex,
    /// The policy of that round.
    pub policy: PolicyId,
    /// The marked fields, ascending. There are none between two rounds.
    pub marked: Vec<FieldId>,
    /// The last command that forgot a field, or 0. Only a part that was encoded before it can have a forgotten id.
    pub forgot_at: MetaIndex,
}

/// One step of a round.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ForgetStep {
    /// Begins a round, in the place of any other.
    Mark {
        /// The policy.
        policy: PolicyId,
        /// The fields that seem to have no values in it.
        fields: Vec<FieldId>,
    },
    /// Takes marks away, because a node is about to accept values.
    Keep {
        /// The fields of the values.
        fields: Vec<FieldId>,
    },
    /// Ends a round, and forgets those of these fields that are still marked.
    Finish {
        /// The command that began the round.
        round: MetaIndex,
        /// The fields that no member held after its fence.
        fields: Vec<FieldId>,
    },
}
