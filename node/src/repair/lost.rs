//! Reports to the cluster which shards have lost their files on this node.
//!
//! Invariants: such a shard is re-replicated as after a lost disk ([`super::rebuild`]), because the
//! other owners alone cannot tell whether some write existed only on the lost copies. Until the
//! cluster knows of the loss, this node refuses fences, and its marks about itself do not end
//! ([`super::marks`]). The node reports again at each start and after each further loss.

use std::{
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use quorate_protocol::{
    change::Change,
    id::{MetaIndex, ShardId},
    message::Failure,
};
use tokio::time::sleep;

use super::{RepairService, rebuild::propose};
use crate::routing::RoutingSnapshot;

/// The pause before a report is repeated.
const RETRY_PAUSE: Duration = Duration::from_secs(1);

/// Tells the cluster of each loss, for as long as the node runs.
pub(crate) async fn report(repairs: Arc<RepairService>) {
    let mut later = repairs.shards.lost();
    loop {
        // The losses that were found at the start count as one. A later loss restarts the report.
        let losses = *later.borrow_and_update() + 1;
        let report = async {
            report_once(&repairs, losses).await;
            std::future::pending().await
        };
        tokio::select! {
            biased;
            changed = later.changed() => if changed.is_err() { return },
            () = report => {}
        }
    }
}

/// Reports the first `losses` losses, and then records the shards that become whole again.
async fn report_once(repairs: &Arc<RepairService>, losses: u64) {
    let index = loop {
        let snapshot = repairs.cx.routing.current();
        // A node that rebuilds its metadata sees maps from before it joined.
        if snapshot.map.node(repairs.cx.node).is_some() {
            let lost = lost(repairs, &snapshot);
            if lost.is_empty() {
                break None;
            }
            match propose(&repairs.cx, Change::Lose { node: repairs.cx.node, shards: lost }).await {
                Ok(index) => break Some(index),

                Err(Failure { code, detail: why, .. }) => {
                    tracing::debug!(
                        %code,
                        why,
                        "this node has not reported its lost shards to the cluster yet"
                    );
                }
            }
        }
        sleep(RETRY_PAUSE).await;
    };

    if let Some(index) = index {
        follow(repairs, index, losses).await;
    } else {
        repairs.reported_losses.store(losses, Ordering::Release);
    }
}

/// The shards that have lost data on this node and have other owners. A former owner reports too,
/// until it is released.
fn lost(repairs: &RepairService, snapshot: &RoutingSnapshot) -> Vec<ShardId> {
    let mut lost = repairs.shards.lacking();
    lost.retain(|shard| match snapshot.shard(*shard) {
        Some(place) => {
            let node = repairs.cx.node;
            (place.owners.len() > 1 && place.owners.contains(&node))
                || snapshot.map.releasing(*shard) == Some(node)
        }
        None => shard.0 >= snapshot.map.next.shard,
    });
    lost
}

/// Waits for the map at `index`. From then on, marks each lost shard as refilled once the map says
/// that it is whole.
async fn follow(repairs: &RepairService, index: MetaIndex, losses: u64) {
    let mut maps = repairs.cx.routing.changes();
    // The context holds the sender, so the channel cannot close.
    let _ = maps.wait_for(|current| *current >= index).await;
    repairs.reported_losses.store(losses, Ordering::Release);

    let node = repairs.cx.node;
    // The lost shards that the previous map listed as lacking data here.
    let mut refilling = Vec::new();
    loop {
        maps.borrow_and_update();
        let snapshot = repairs.cx.routing.current();

        // A refill from the only other owner has done all that the mark asks for. That owner may be
        // about to leave, or may have left with the command that ended the refill, and then no
        // comparison could end the mark.
        for shard in refilling {
            if snapshot.shard(shard).is_some_and(|place| place.owners.len() <= 2)
                && !snapshot.map.is_lacking(shard, node)
                && !repairs.has_unreported_losses()
                && !repairs.shards.with_damaged_blocks().contains(&shard)
                && let Some(mark) = repairs.own_damage(shard)
            {
                repairs.end_damage(mark).await;
            }
        }

        let lost = lost(repairs, &snapshot);
        refilling =
            lost.iter().copied().filter(|shard| snapshot.map.is_lacking(*shard, node)).collect();
        if lost.is_empty() {
            return;
        }
        for shard in lost.into_iter().filter(|shard| !snapshot.map.is_lacking(*shard, node)) {
            if !repairs.has_unreported_losses() {
                repairs.mark_refilled(shard).await;
            }
        }

        if maps.changed().await.is_err() {
            return;
        }
    }
}

impl RepairService {
    /// Whether shards have lost their files here, and the cluster does not know it yet.
    pub(crate) fn has_unreported_losses(&self) -> bool {
        let later = *self.shards.lost().borrow();
        self.reported_losses.load(Ordering::Acquire) <= later && !self.shards.lacking().is_empty()
    }
}
