//! The result of a change of metadata.
//!
//! Invariant: variants and fields are only ever appended.

use serde::{Deserialize, Serialize};

use crate::{
    code::Code,
    id::{DatabaseId, NodeId},
};

/// What a change came to.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum Outcome {
    /// The change was applied.
    Done,
    /// The node's id.
    Node(NodeId),
    /// The database's id.
    Database(DatabaseId),
    /// The change was refused, and nothing has changed.
    Refused {
        /// Why.
        code: Code,
        /// One line for people.
        detail: String,
    },
    /// A part of it was refused and the rest is done: what the map lacks at this index was refused.
    Partly {
        /// Why the part was refused.
        code: Code,
        /// One line for people.
        detail: String,
    },
}
