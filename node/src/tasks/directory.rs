//! Watches the data directory of a running node: its free space, and whether it is still there.
//!
//! Invariant: a node whose directory was gone serves its data again only after a new start, because its stores may have seen
//! files missing. It asks for that start by itself only if its own files are back.

use std::{sync::Arc, time::Duration};

use crate::{context::Context, data::DataDir, disk_watch::Precondition, members::Membership};

/// How often the node measures its free space.
const SPACE_POLL: Duration = Duration::from_secs(1);
/// One in so many measurements also looks for the directory. The stores look for it whenever they create a file.
const PRESENCE_POLLS: u64 = 5;

/// Runs until the directory was gone and has come back.
pub(crate) async fn watch(cx: Arc<Context>, data: Arc<DataDir>, membership: Arc<Membership>) {
    let mut meter = data.space_meter();
    let mut was_back = false;
    for poll in 1_u64.. {
        cx.ticks().next(SPACE_POLL).await;
        data.measure_free_bytes_on(&mut meter).await;
        let is_due = data.was_gone() || poll.is_multiple_of(PRESENCE_POLLS);
        let Some(presence) = data.presence().filter(|_| is_due) else { continue };
        let look = meter.run(move || presence.check().is_err() && presence.has_own_files());
        let is_back = look.await.unwrap_or(false);
        // Files that are moved back one by one get the time between two looks.
        if is_back && was_back {
            tracing::warn!("the data directory is back, so the node starts again");
            membership.outlived.send_replace(true);
            return;
        }
        was_back = is_back;
    }
}
