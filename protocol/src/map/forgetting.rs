//! The map's state for the garbage collection of field names: the fields that are marked as unused
//! in the current round of mark and sweep.
//!
//! Invariant: a node accepts a value of a marked field only after [`ForgetStep::Keep`] has removed
//! the mark, which acts as the collector's write barrier. So if no member held a value of a field
//! after it had seen the mark, and the field is still marked, it has no value anywhere.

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
