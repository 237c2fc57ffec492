//! The notice for shards whose folds fail.
//!
//! Invariant: the notice begins with the first failed fold, while the shard still takes writes, and ends with the next
//! fold that succeeds.

use quorate_protocol::message::Notice;

use crate::{notice::notice, service::Core};

impl Core {
    pub(crate) fn folds_notice(&self) -> Option<Notice> {
        let stalled = self.shards.stalled();
        let first = stalled.first()?;
        let others = match stalled.len() - 1 {
            0 => String::new(),
            more => format!(" (and {more} more shards)"),
        };
        // Writes are refused once the next one does not fit, so ask for one of a usual size.
        let bytes = (self.cx.config.shard.fresh_bytes / 8).min(1 << 20);
        let refuses = self.shards.refuses(first.shard, bytes);
        let effect = if refuses {
            "refuses its writes"
        } else {
            "will refuse its writes when memory runs short"
        };
        let detail = format!(
            "shard {}{others} cannot be written to its file, so this node {effect}: {}. Acknowledged writes are \
             safe in the journal, and the node keeps trying",
            first.shard, first.cause
        );
        Some(notice("folds_failing", refuses, detail))
    }
}
