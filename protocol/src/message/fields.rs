//! Asks a member which fields it has no values of, so that the leader can forget them.
//!
//! Invariant: a member that cannot tell answers with a failure.

use serde::{Deserialize, Serialize};

use crate::id::{MetaIndex, PolicyId};

/// Searches a member's shards of a policy, after a fence. The payload is a list of field ids. Op `0x0090`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SearchFields {
    /// The index of the fence.
    pub meta_index: MetaIndex,
    /// The policy.
    pub policy: PolicyId,
}

impl SearchFields {
    /// The minor version that the op came with.
    pub const MINOR: u16 = 6;
}

/// The payload lists those of the fields that the member has no value of.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FieldsSearched {}
