//! Decides in which format this node may write the files of shards.
//!
//! Invariant: the node begins to use a format only while every member is known to read it, so that
//! an unfinished upgrade can be rolled back.
//!
//! The decision is not in the metadata's log, and can change in both directions. A node of an
//! earlier version may still join, and a member without a shard of the new format may still be
//! downgraded. Both are safe, because files of the new format stay on the nodes that have them: an
//! earlier peer is sent their rows, and an earlier program refuses their directory.

use quorate_protocol::{
    code::Code,
    message::{CheckFormat, Failure},
};

use super::NodeContext;
use crate::shard::FORMAT;

/// The newest format of shards that a peer of this minor version can read.
pub(crate) const fn known_to(minor: u16) -> u32 {
    if minor >= CheckFormat::MINOR { FORMAT } else { 1 }
}

impl NodeContext {
    /// Fails unless every member can read shards of this format.
    pub(crate) fn check_format(&self, format: u32) -> Result<(), Failure> {
        let refusal = |code, why: &str| {
            self.failure(code, format!("shards of format {format} cannot be used yet: {why}"))
        };
        match format {
            ..=1 => Ok(()),
            FORMAT => {
                let spoken = self.meta.check_spoken(self.node, CheckFormat::MINOR);
                spoken.map_err(|error| refusal(error.code(), &error.to_string()))
            }
            _ => Err(refusal(Code::Unsupported, "they need a later version; upgrade every node")),
        }
    }
}
