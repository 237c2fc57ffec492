//! The result of a change of metadata.
//!
//! Invariant: variants and fields are only ever appended.

use serde::{Deserialize, Serialize};

use crate::{
    code::Code,
    id::{DatabaseId, NodeId},
};

/// The result of applying a change of metadata.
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
        /// Why the change was refused.
        code: Code,
        /// A one-line, human-readable explanation.
        detail: String,
    },
    /// Some items of the change were refused, and the rest were applied. The refused items are the
    /// ones that the map lacks at this index.
    Partly {
        /// Why those items were refused.
        code: Code,
        /// A one-line, human-readable explanation.
        detail: String,
    },
}
