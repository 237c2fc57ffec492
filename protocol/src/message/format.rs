//! The request that checks whether a node can read a format of shard files.
//!
//! Invariant: a file is uploaded only to a node that can read its format.

use serde::{Deserialize, Serialize};

/// Asks whether a node accepts shard files in this format. The request fails if it does not. Op
/// `0x0078`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CheckFormat {
    /// The format of a shard's file.
    pub format: u32,
}

/// The answer to `CheckFormat`: the node can read the format.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FormatChecked {}
