//! Refuses a recovery that was made from the directory of a node which the cluster has replaced or
//! removed.
//!
//! Such a directory is an old copy, so a cluster that followed it would lose all later changes. The
//! last bits of a recovered cluster's id identify its founder (`ClusterId::founder_tail`).
//!
//! Invariants: a node follows no successor whose founder its map lists as a former member. A node
//! of such a successor goes back to the cluster that refuses it, unless the successor has created a
//! database, policy, shard or field, which would be lost.

use std::{
    net::SocketAddr,
    sync::{Arc, Mutex},
    time::Duration,
};

use quorate_memory::MutexExt;
use quorate_protocol::{
    hello::Hello,
    map::{NextIds, Node},
    message::Notice,
    succession::Kin,
};
use tokio::time::Instant;

use super::{ClusterMembership, peer_map};
use crate::{context::NodeContext, notice::notice};

/// How long a refused node counts as running after its last dial. It dials every few seconds.
const REFUSAL_EXPIRY: Duration = Duration::from_secs(20);
/// How often the node asks a predecessor cluster whether it refuses this one.
const ASK_INTERVAL: Duration = Duration::from_secs(5);

/// The nodes of related clusters that have dialled this one.
#[derive(Debug, Default)]
pub(crate) struct RelatedClusterNodes {
    /// The reason and the time of the last refusal of a successor.
    refused: Mutex<Option<(String, Instant)>>,
    /// The address of a predecessor's node that has not been asked yet.
    predecessor: Mutex<Option<SocketAddr>>,
}

impl ClusterMembership {
    /// Notes the cluster of a node that dials this one. Refuses the node if a former member has
    /// founded its cluster.
    pub(crate) fn check_related_cluster(
        &self,
        hello: &Hello,
        addr: SocketAddr,
    ) -> Result<(), String> {
        if self.cx.cluster.kin(hello.cluster) == Kin::Predecessor {
            *self.related_nodes.predecessor.locked() = Some(addr);
        }
        let map = self.cx.meta.map();
        let Some(Node { name, id, .. }) = map.former_founder(hello.cluster) else { return Ok(()) };
        let why = format!(
            "the node at {addr} is refused, because its cluster was recovered from an old data \
             directory of {name} (former id {id}). If this lasts, export what was written to that \
             node, stop it, empty its data directory, and start it with --join"
        );
        *self.related_nodes.refused.locked() = Some((why.clone(), Instant::now()));
        Err(why)
    }

    /// Reports that a refused successor still runs.
    pub(crate) fn refused_recovery_notice(&self) -> Option<Notice> {
        let (why, at) = self.related_nodes.refused.locked().clone()?;
        (at.elapsed() < REFUSAL_EXPIRY).then(|| notice("refused_recovery", false, why))
    }
}

/// Asks the predecessors that dial this node whether they refuse its cluster, and goes back to the
/// first that does.
pub(crate) async fn watch(membership: Arc<ClusterMembership>) {
    while !membership.needs_restart() {
        membership.cx.ticks().next(ASK_INTERVAL).await;
        let Some(addr) = membership.related_nodes.predecessor.locked().take() else { continue };
        let map = peer_map::newer_at(&membership.cx, &addr.to_string(), &Arc::default()).await;
        let Some(map) = map else { continue };
        let is_known = map.node(membership.cx.node).is_some();
        if map.former_founder(membership.cx.cluster).is_none()
            || !is_known
            || has_created_something(&membership.cx)
        {
            continue;
        }
        tracing::warn!(
            "this cluster was recovered from an old data directory, so this node rejoins the \
             original cluster at {addr} with all its data"
        );
        if let Err(error) = membership.rejoin_predecessor(map.cluster, addr).await {
            tracing::error!(%error, "cannot save the decision to rejoin the original cluster");
        }
    }
}

/// Whether this cluster has assigned any id, other than a node's, since its recovery.
fn has_created_something(cx: &NodeContext) -> bool {
    let next = cx.meta.map().next;
    cx.meta.gaps().last().is_some_and(|gap| gap.to != NextIds { node: gap.to.node, ..next })
}
