//! Asks a member which fields it has no values for, so that the leader can garbage-collect them.
//!
//! Invariant: a member that cannot be sure answers with a failure.

use serde::{Deserialize, Serialize};

use crate::id::{MetaIndex, PolicyId};

/// Asks a member to search its shards of a policy for values of some fields, once its earlier
/// writes have finished. The payload is a list of field ids. Op `0x0090`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SearchFields {
    /// The metadata index that the member's map must reach. Before it searches, the member waits
    /// for all writes that it began under older maps.
    pub meta_index: MetaIndex,
    /// The policy.
    pub policy: PolicyId,
}

/// The answer to `SearchFields`. The payload lists the requested fields for which the member has no
/// value.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FieldsSearched {}
