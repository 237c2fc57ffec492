//! Watches the data directory of a running node: its free space, and whether it is still there.
//!
//! Invariant: a node whose directory was gone serves its data again only after a restart, because
//! its stores may have seen files missing. It restarts by itself only if its own files are back.

use std::{sync::Arc, time::Duration};

use crate::{
    context::NodeContext, data::DataDir, disk_watch::Precondition, members::ClusterMembership,
};

/// How often the node measures its free space.
const SPACE_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// One in this many measurements also checks that the directory exists. The stores check that
/// whenever they create a file.
const POLLS_PER_PRESENCE_CHECK: u64 = 5;

/// Runs until the directory was gone and has come back.
pub(crate) async fn watch(
    cx: Arc<NodeContext>,
    data: Arc<DataDir>,
    membership: Arc<ClusterMembership>,
) {
    let mut meter = data.space_meter();
    let mut was_back = false;
    for poll in 1_u64.. {
        cx.ticks().next(SPACE_POLL_INTERVAL).await;
        data.measure_free_bytes_on(&mut meter).await;
        let is_due = data.was_gone() || poll.is_multiple_of(POLLS_PER_PRESENCE_CHECK);
        let Some(presence) = data.presence().filter(|_| is_due) else { continue };
        let check = meter.run(move || presence.check().is_err() && presence.has_own_files());
        let is_back = check.await.unwrap_or(false);
        // The directory must be back at two checks in a row, which leaves time for files that are
        // moved back one by one.
        if is_back && was_back {
            tracing::warn!("the data directory is available again, so the node restarts");
            membership.restart_needed.send_replace(true);
            return;
        }
        was_back = is_back;
    }
}
