//! Decides which formats of shards this node accepts from others.
//!
//! Invariant: every peer that may connect reads all formats that this node does.

use quorate_protocol::{code::Code, message::Failure};

use super::NodeContext;
use crate::shard::FORMAT;

impl NodeContext {
    /// Fails unless this node can read shards of this format.
    pub(crate) fn check_format(&self, format: u32) -> Result<(), Failure> {
        if format <= FORMAT {
            return Ok(());
        }
        let detail = format!("shards of format {format} need a later version; upgrade every node");
        Err(self.failure(Code::Unsupported, detail))
    }
}
