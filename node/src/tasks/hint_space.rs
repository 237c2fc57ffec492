//! Keeps the hint queues within their share of the disk, so that they leave room for the node's own
//! copies.
//!
//! Invariant: a hint is dropped to free space only while an intact owner of its shard is up, from
//! which repair can fetch the points instead.

use std::{cmp::Reverse, sync::Arc, time::Duration};

use quorate_transport::backoff::Backoff;
use tokio::time::Instant;

use super::{is_repairable, time_range};
use crate::{
    context::NodeContext,
    handoff::{Handoff, HintRecord},
    marks::Marks,
};

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// An attempt to free space may read all hints. After one that fails, the pause doubles from the
/// first value to the second.
const FIRST_PAUSE: Duration = Duration::from_secs(10);
const LONGEST_PAUSE: Duration = Duration::from_hours(1);

/// Runs for as long as the node does.
pub(crate) async fn run(cx: Arc<NodeContext>, handoff: Arc<Handoff>, marks: Arc<Marks>) {
    let mut pauses = Backoff::new(FIRST_PAUSE, LONGEST_PAUSE);
    let mut next_attempt = Instant::now();
    loop {
        cx.ticks().next(POLL_INTERVAL).await;
        handoff.measure_share().await;

        if handoff.exceeds_share() && Instant::now() >= next_attempt {
            shed(&cx, &handoff, &marks).await;
            next_attempt = Instant::now() + pauses.step();
        }
        if !handoff.exceeds_share() {
            pauses = Backoff::new(FIRST_PAUSE, LONGEST_PAUSE);
            next_attempt = Instant::now();
        }
    }
}

/// Replaces old hints with repair marks, beginning with the longest queue.
async fn shed(cx: &NodeContext, handoff: &Handoff, marks: &Marks) {
    cx.refresh_conditions().await;
    let mut targets = handoff.targets();
    targets.sort_by_key(|target| Reverse(handoff.pending(*target)));

    let repairable = |target, hint: &HintRecord| is_repairable(cx, target, hint);
    for target in targets {
        let name = cx.name_of(target);
        match handoff.shed(target, &repairable, marks, time_range).await {
            Ok(0) => {}
            Ok(hints) => tracing::warn!(
                hints,
                "the disk is short of space, so repair marks have replaced the oldest hints for {name}"
            ),
            Err(error) => {
                tracing::warn!(%error, "cannot free disk space by dropping hints for {name}")
            }
        }
    }
}
