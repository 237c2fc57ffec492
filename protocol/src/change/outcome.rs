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
    /// The change was applied, and this is the id of the node that it added.
    Node(NodeId),
    /// The change was applied, and this is the id of the database that it created.
    Database(DatabaseId),
    /// The change was refused, and nothing has changed.
    Refused {
        /// Why the change was refused.
        code: Code,
        /// A one-line, human-readable explanation.
        detail: String,
    },
    /// Some items of the change, such as some of its new fields, were refused, and the rest were
    /// applied. To find the refused items, check which ones are missing from the map after the
    /// change.
    Partly {
        /// Why those items were refused.
        code: Code,
        /// A one-line, human-readable explanation.
        detail: String,
    },
}
