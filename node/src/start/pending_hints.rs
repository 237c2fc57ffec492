//! Records at a stop which hint queues are not empty, so that the next start notices if a queue's
//! whole directory has gone missing.
//!
//! Invariant: a start that finds all of these queues removes the record before it delivers a hint,
//! so delivered hints never count as missing. A record that is damaged, or of another cluster,
//! proves nothing.

use std::collections::BTreeMap;

use quorate_protocol::id::{ClusterId, NodeId};
use serde::{Deserialize, Serialize};

use crate::{
    data::{DataDir, DataError},
    handoff::Handoff,
    losses::{Losses, Owner},
};

const PENDING_HINTS_FILE: &str = "queues.json";

#[derive(Serialize, Deserialize)]
struct PendingHintsRecord {
    /// The id of the targets' cluster, in hexadecimal.
    cluster: String,
    /// How many hints each of the queues has ever accepted. That number never falls, even under a
    /// release that ignores this file.
    accepted: BTreeMap<NodeId, u64>,
}

/// Writes the record after the queues were closed. This call blocks.
pub(super) fn save(data: &DataDir, cluster: ClusterId, handoff: &Handoff) -> Result<(), DataError> {
    let waiting = handoff.stats().into_iter().filter(|(_, queue)| queue.pending > 0);
    let accepted: BTreeMap<_, _> =
        waiting.map(|(target, queue)| (target, queue.accepted)).collect();
    if !accepted.is_empty() {
        data.write_json(
            PENDING_HINTS_FILE,
            &PendingHintsRecord { cluster: format!("{:032x}", cluster.0), accepted },
        )
    } else if data.read(&data.join(PENDING_HINTS_FILE))?.is_some() {
        data.remove(PENDING_HINTS_FILE)
    } else {
        Ok(())
    }
}

/// Notes a loss for each recorded queue that is missing, or was rolled back. This call blocks.
pub(super) fn check(data: &DataDir, cluster: ClusterId, handoff: &Handoff, losses: &Losses) {
    let Ok(Some(record)) = data.read_json::<PendingHintsRecord>(PENDING_HINTS_FILE) else { return };
    let is_own = record.cluster == format!("{:032x}", cluster.0);
    let mut lost = record.accepted;
    let found = handoff.stats();
    lost.retain(|target, had| {
        is_own && found.get(target).is_none_or(|queue| queue.accepted < *had)
    });
    for target in lost.keys() {
        tracing::error!(
            target_node = %target,
            "queued hints for another node are missing from the disk, so that node's replicas \
             will be marked for repair"
        );
        losses.note(Owner::At(*target), None, None);
    }
    // After a loss the record stays, because the node may crash before it has marked that loss, and
    // the next start must then find it again.
    if lost.is_empty()
        && let Err(error) = data.remove(PENDING_HINTS_FILE)
    {
        tracing::warn!(%error, "cannot remove the file that lists the hint queues of the last stop");
    }
}
