//! Builds the notices for shards whose folds, compactions or purges fail, or that hold points after
//! the end of their group.
//!
//! Invariant: a notice begins with the first failure, while the shard still takes writes, and ends
//! with the next success.

use quorate_protocol::{message::Notice, text::counted};

use crate::{notice::notice, service::NodeServices};

impl NodeServices {
    pub(crate) fn folds_notice(&self) -> Option<Notice> {
        let stalled = self.shards.stalled();
        let first = stalled.first()?;
        let others = more_shards_suffix(stalled.len());
        // Writes are refused once the next one does not fit, so test with a typical size.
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

    pub(crate) fn compactions_notice(&self) -> Option<Notice> {
        let failed = self.shards.failed_compactions();
        let (shard, cause) = failed.first()?;
        let others = more_shards_suffix(failed.len());
        let detail = format!(
            "shard {shard}{others} cannot be compacted: {cause}. Its stored data is unchanged and can be read, and the node \
             keeps trying"
        );
        Some(notice("compactions_failing", false, detail))
    }

    pub(crate) fn purges_notice(&self) -> Option<Notice> {
        let failed = self.shards.failed_purges();
        let (shard, cause) = failed.first()?;
        let others = more_shards_suffix(failed.len());
        let detail = format!(
            "deleted values stay in the file of shard {shard}{others}, though reads do not show \
             them: {cause}. The node keeps trying, and needs free space for the shard's remaining \
             points. If the disk is full, delete all points of one shard group: 'quorate rp \
             groups DB' lists them, and 'quorate rp delete-group DB GROUP' frees the space at once"
        );
        Some(notice("purges_failing", false, detail))
    }

    pub(crate) fn strays_notice(&self) -> Option<Notice> {
        let snapshot = self.cx.routing.current();
        let mut shards = self.shards.shards();
        shards.retain(|shard| {
            snapshot.shard(*shard).is_some_and(|at| self.shards.has_strays(*shard, at.end))
        });
        let shard = shards.first()?;
        let others = more_shards_suffix(shards.len());
        let detail = format!(
            "shard {shard}{others} holds points after the end of its shard group, which this node \
             is moving. That needs a quorum of replicas, and space for a copy of the shard: start \
             the nodes that are down, and see the log for other causes"
        );
        Some(notice("stray_points", false, detail))
    }
}

/// The suffix for a message that names only the first of `shards` shards.
fn more_shards_suffix(shards: usize) -> String {
    if shards > 1 { format!(" (and {})", counted(shards - 1, "more shard")) } else { String::new() }
}
