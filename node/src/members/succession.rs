//! Records the decision that this node moves to a successor of its cluster, or to a new id in the
//! same cluster. Such a move is called a *succession*.
//!
//! A cluster that was recovered from a lost majority gets a new cluster id, and is the *successor*
//! of the old cluster ([`quorate_protocol::succession`]). A node of the old cluster learns of the
//! successor from the first of its members that it connects to. [`super::new_id`] decides when a
//! node needs a new id.
//!
//! Invariant: the node first saves the decision, and answers no requests from then on. Its next
//! start carries the decision out (`start/succession.rs`).

use std::{net::SocketAddr, sync::Arc, time::Duration};

use quorate_protocol::id::{ClusterId, NodeId};
use tokio::time::sleep;

use super::ClusterMembership;
use crate::data::{DataError, PendingSuccession};

/// The pause before the node tries again to save a decision.
const SAVE_RETRY_PAUSE: Duration = Duration::from_secs(1);
/// The directory that keeps the node's metadata from earlier clusters.
pub(crate) const FORMER_META_DIR: &str = "former";

impl ClusterMembership {
    /// Saves the decision that this node founds the successor `cluster` alone, and stops answering
    /// requests.
    pub(crate) async fn found_successor(&self, cluster: ClusterId) -> Result<(), DataError> {
        self.save_succession(
            PendingSuccession { recovers: true, ..PendingSuccession::to(cluster, self.cx.node) },
            None,
        )
        .await
    }

    /// Saves the decision that this node joins `cluster` under the id `node`, and stops answering
    /// requests.
    pub(crate) async fn join_successor(
        &self,
        cluster: ClusterId,
        node: NodeId,
    ) -> Result<(), DataError> {
        self.save_succession(PendingSuccession::to(cluster, node), None).await
    }

    /// Saves the decision that this node returns to the predecessor `cluster`, which has a node at
    /// `addr`, and stops answering requests.
    pub(crate) async fn rejoin_predecessor(
        &self,
        cluster: ClusterId,
        addr: SocketAddr,
    ) -> Result<(), DataError> {
        self.save_succession(PendingSuccession::to(cluster, self.cx.node), Some(addr)).await
    }

    /// Saves the decision that this node, whose directory is an old copy, continues in the same
    /// cluster under the id `node`, and stops answering requests.
    pub(crate) async fn adopt_new_id(&self, node: NodeId) -> Result<(), DataError> {
        self.save_succession(
            PendingSuccession { is_old: true, ..PendingSuccession::to(self.cx.cluster, node) },
            None,
        )
        .await
    }

    /// Saves `succession` in the node's identity file, with the addresses of the other members, and
    /// signals that the node must restart. `extra_addr` is one more address at which the next start
    /// looks for members.
    async fn save_succession(
        &self,
        succession: PendingSuccession,
        extra_addr: Option<SocketAddr>,
    ) -> Result<(), DataError> {
        // Use the routing map, because a node that was replaced gets its newest map from a peer,
        // not from its own log.
        let map = Arc::clone(&self.cx.routing.current().map);
        let others = map.active_nodes().filter(|other| other.id != self.cx.node);
        let others: Vec<String> = others.map(|other| other.addr.clone()).collect();
        let restart_needed = self.restart_needed.clone();
        // Saving and signalling are one job, because the caller could be cancelled between two
        // jobs.
        let saved = self.data.run(move |data| {
            data.update_identity(|identity| {
                identity.succession = Some(succession);
                if !others.is_empty() {
                    identity.members = others;
                }
                identity.members.extend(extra_addr.map(|addr| addr.to_string()));
            })?;
            restart_needed.send_replace(true);
            Ok(())
        });
        saved.await
    }

    /// Whether this node has saved a succession or was refused as a duplicate, and so must restart
    /// before it answers requests again.
    pub(crate) fn needs_restart(&self) -> bool {
        *self.restart_needed.borrow()
    }
}

/// Follows the first successor cluster that this node hears of, unless a former member has founded
/// it ([`super::refused_recovery`]).
pub(crate) async fn watch(membership: Arc<ClusterMembership>) {
    let mut successor = membership.cx.pool.dialer().successor();
    let is_legitimate = |successor: &Option<ClusterId>| {
        successor.is_some_and(|cluster| membership.cx.meta.map().former_founder(cluster).is_none())
    };
    let Ok(Some(cluster)) = successor.wait_for(is_legitimate).await.map(|successor| *successor)
    else {
        return;
    };
    while !membership.needs_restart() {
        match membership.join_successor(cluster, membership.cx.node).await {
            Ok(()) => tracing::warn!(
                "this node's cluster lost its majority and was recovered as {:032x}, which the \
                 node now joins with all its data",
                cluster.0
            ),
            Err(error) => {
                tracing::error!(
                    %error,
                    "cannot save the decision to join the recovered cluster; retrying"
                );
                sleep(SAVE_RETRY_PAUSE).await;
            }
        }
    }
}
