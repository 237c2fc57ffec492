//! Asks again for the drain of a node that has got a new id; [`crate::meta`] remembers these
//! drains.
//!
//! Replacing a node drops the wishes of its old id, and a stored command must keep its result. So
//! each node notes the drain beside its map, and the first one with a current map proposes it
//! again. The note lapses after an hour, so that a node which replays an old log revives nothing.
//!
//! Invariant: a node asks only with a current map, so it never undoes a later wish of an operator.

use std::{sync::Arc, time::Duration};

use quorate_protocol::{
    change::Change,
    map::Wish,
    message::{Failure, RaftRole},
};
use tokio::time::{Instant, sleep};

use super::ANSWER_TIMEOUT;
use crate::{context::NodeContext, members::ClusterMembership, repair::rebuild::propose};

/// The pause after a failure. Followers also wait this long so that the leader can go first,
/// although it may run a release that does not repeat drains.
const RETRY_PAUSE: Duration = Duration::from_secs(2);

/// Runs for as long as the node does.
pub(crate) async fn run(cx: Arc<NodeContext>, membership: Arc<ClusterMembership>) {
    let mut maps = cx.meta.watch();
    loop {
        let map = Arc::clone(&maps.borrow_and_update());
        if cx.meta.inherited_drains(&map).is_empty() {
            if maps.changed().await.is_err() {
                return;
            }
            continue;
        }
        if cx.meta.role() != RaftRole::Leader {
            sleep(RETRY_PAUSE).await;
        }
        if let Err(failure) = propose_inherited_drains(&cx, &membership).await {
            tracing::debug!(
                why = failure.detail,
                "cannot yet transfer a node's drain to its new node id"
            );
            sleep(RETRY_PAUSE).await;
        }
    }
}

/// Catches up with the map, and proposes each drain that a new id should continue.
async fn propose_inherited_drains(
    cx: &NodeContext,
    membership: &ClusterMembership,
) -> Result<(), Failure> {
    membership.catch_up(Instant::now() + ANSWER_TIMEOUT).await?;
    let map = cx.meta.map();
    for wish in cx.meta.inherited_drains(&map) {
        let Wish::Drain { node, .. } = wish else { continue };
        let node = map.name_of(node);
        let asked = propose(cx, Change::Wish { wish }).await;
        let index = asked.inspect_err(|failure| {
            tracing::warn!(
                node,
                why = failure.detail,
                "cannot continue the drain of a node under its new id"
            );
        })?;
        tracing::info!(node, "the drain of a node continues under its new id");
        cx.map_at(index).await?;
    }
    Ok(())
}
