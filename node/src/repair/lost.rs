//! Telling the cluster which shards have lost their files on this node.
//!
//! Invariants: such a shard is made whole as after a lost disk ([`super::whole`]), since the other owners alone cannot
//! tell whether only lost copies had something. Until the cluster knows, this node vouches for nothing
//! ([`crate::service::fence`]), and marks about itself do not end ([`super::marks`]). Each start tells it anew, and so
//! does each further loss. While a member runs an earlier version, the marks are all there is.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use quorate_protocol::{
    change::Change,
    code::Code,
    id::{MetaIndex, ShardId},
    message::Failure,
};
use tokio::time::{Instant, sleep};

use super::whole::propose;
use crate::{core::Core, directory::Snapshot};

/// How soon the cluster is told again.
const AGAIN: Duration = Duration::from_secs(1);
/// How long it waits for members that nobody has heard of since this version was installed: they may be gone for good.
const UNHEARD: Duration = Duration::from_secs(60);

/// How many of this node's losses the cluster knows, or need not know. Those that the start has found count as one.
#[derive(Debug, Default)]
pub(crate) struct Told(AtomicU64);

/// Tells the cluster of each loss, for as long as the node runs.
pub(crate) async fn tell(core: Arc<Core>) {
    let mut later = core.shards.lost();
    loop {
        let losses = *later.borrow_and_update() + 1;
        let tell = async {
            tell_once(&core, losses).await;
            std::future::pending().await
        };
        tokio::select! {
            biased;
            changed = later.changed() => if changed.is_err() { return },
            () = tell => {}
        }
    }
}

/// Tells the cluster of the first `losses`, and takes note of what is whole again.
async fn tell_once(core: &Arc<Core>, losses: u64) {
    let begun = Instant::now();
    let index = loop {
        let snapshot = core.directory.current();
        // A node whose metadata begins anew sees maps from before its time.
        if snapshot.map.node(core.node).is_some() {
            let lost = lost(core, &snapshot);
            if lost.is_empty() {
                break None;
            }
            match propose(core, Change::Lose { node: core.node, shards: lost }).await {
                Ok(index) => break Some(index),
                Err(Failure { code, detail: why, .. })
                    if code == Code::Unsupported
                        || code == Code::NotReady && begun.elapsed() >= UNHEARD =>
                {
                    tracing::info!(why, "repair marks alone bring back what is lost here");
                    break None;
                }
                Err(Failure { code, detail: why, .. }) => {
                    tracing::debug!(%code, why, "the cluster does not know yet what is lost here");
                }
            }
        }
        sleep(AGAIN).await;
    };
    if let Some(index) = index {
        follow(core, index, losses).await;
    } else {
        core.told.0.store(losses, Ordering::Release);
    }
}

/// The shards of this node that lack here what they had, and have other owners.
fn lost(core: &Core, snapshot: &Snapshot) -> Vec<ShardId> {
    let mut lost = core.shards.lacking();
    lost.retain(|shard| match snapshot.shard(*shard) {
        Some(place) => place.owners.len() > 1 && place.owners.contains(&core.node),
        None => shard.0 >= snapshot.map.next.shard,
    });
    lost
}

/// Once the map of this index has come, shards are whole as soon as it says so.
async fn follow(core: &Core, index: MetaIndex, losses: u64) {
    let mut maps = core.directory.changes();
    // The sender is in the core, so it cannot be gone.
    let _ = maps.wait_for(|current| *current >= index).await;
    core.told.0.store(losses, Ordering::Release);
    loop {
        maps.borrow_and_update();
        let snapshot = core.directory.current();
        let lost = lost(core, &snapshot);
        if lost.is_empty() {
            return;
        }
        for shard in lost.into_iter().filter(|it| !snapshot.map.is_lacking(*it, core.node)) {
            if !core.has_untold_losses() {
                core.has_all_back(shard).await;
            }
        }
        if maps.changed().await.is_err() {
            return;
        }
    }
}

impl Core {
    /// Whether shards have lost their files here, and the cluster does not know it yet.
    pub(crate) fn has_untold_losses(&self) -> bool {
        let later = *self.shards.lost().borrow();
        self.told.0.load(Ordering::Acquire) <= later && !self.shards.lacking().is_empty()
    }
}
