//! Detects that the cluster's metadata has gone back to an earlier state, as it does when all nodes
//! are restored from copies of their directories.
//!
//! After a restore, the cluster counts its map indexes up again from an earlier point, so the same
//! index can mean a different map. A *history* is one such sequence of maps. A restore also
//! restarts the nodes, and each node process sends the client a random id. A new id thus tells the
//! client that it must check for a restore.
//!
//! Invariants: the client applies updates only from a process that is known to share the history of
//! its map. A new process counts as such if a majority of known processes still answers, or after
//! the client has fetched the whole map from it. The client accepts a map with a lower index only
//! if a majority of the voters has confirmed that map.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex},
    time::Duration,
};

use bytes::Bytes;
use futures_util::{StreamExt, future::join_all};
use quorate_memory::MutexExt;
use quorate_protocol::{
    id::{MetaIndex, NodeId},
    map::{ClusterMap, NodeState, apply_updates},
    message::{MetaGet, MetaSync, Ping},
};
use quorate_transport::connection::{Connection, RequestError};
use tokio::time::{Instant, sleep};

use crate::{concurrent::concurrently, core::ClientCore};

/// How long a node that is behind the client gets to confirm its map, in ms.
const CONFIRM_MS: u32 = 500;
/// The pause before the client checks an unverified node again.
const RETRY_PAUSE: Duration = Duration::from_millis(250);
/// A request with this index gets an answer without map updates, because no map is newer.
const NO_UPDATES: MetaIndex = MetaIndex(u64::MAX);

/// For each node, the id of the process whose map is known to continue the client's map, and not to
/// come from a restore of older metadata.
#[derive(Default)]
pub(crate) struct VerifiedMapLineage(Mutex<BTreeMap<NodeId, u128>>);

impl VerifiedMapLineage {
    fn has(&self, connection: &Connection) -> bool {
        self.0.locked().get(&connection.node()) == Some(&process_identity(connection))
    }

    fn add(&self, connection: &Connection) {
        self.0.locked().insert(connection.node(), process_identity(connection));
    }
}

/// Returns a number that identifies the node's process. If the node has sent no such number, each
/// connection to it counts as a new process.
fn process_identity(connection: &Connection) -> u128 {
    connection
        .introduction()
        .map_or_else(|| connection.stable_id().into(), |introduction| introduction.start)
}

impl ClientCore {
    /// Whether this node's map is known to continue the client's map, so that its updates may be
    /// applied. That may not be so after the cluster was restored to an earlier state.
    pub(crate) fn continues(&self, connection: &Connection) -> bool {
        !self.topology.is_known() || self.lineage.has(connection)
    }

    /// Checks, before a new connection is used, that the node was not restored to older metadata.
    /// After a restore, a shard id in the client's map could mean another shard on that node. If
    /// the node's map is behind the client's, the node refuses the client's writes anyway, so its
    /// check may finish later.
    pub(in crate::core) async fn admit(&self, connection: &Arc<Connection>) {
        if !self.is_witnessed(connection).await {
            let is_behind = connection.welcome().meta_index < self.topology.map().index;
            self.reload(connection, is_behind).await;
        }
    }

    /// Returns whether this node's map updates may be applied, because its map continues the
    /// client's map and does not come from a restore of older metadata. Unlike [`Self::continues`],
    /// this checks a node process that is not known yet, which may replace the client's map with
    /// the node's.
    pub(crate) async fn verify(&self, connection: &Arc<Connection>) -> bool {
        self.is_witnessed(connection).await || self.reload(connection, true).await
    }

    /// Keeps checking whether a node was restored to older metadata, for each connection on which
    /// that check has not succeeded yet. Never returns.
    pub(crate) async fn keep_verifying(&self) {
        let mut changes = self.pool.changes();
        loop {
            changes.mark_unchanged();
            let mut doubtful = self.pool.up();
            doubtful
                .retain(|connection| connection.node() != NodeId(0) && !self.continues(connection));
            if !doubtful.is_empty() {
                join_all(doubtful.iter().map(|connection| self.verify(connection))).await;
                sleep(RETRY_PAUSE).await;
            } else if changes.changed().await.is_err() {
                return std::future::pending().await;
            }
        }
    }

    /// Tries to rule out a restore of the cluster without fetching the map of a new node process. A
    /// restore restarts all nodes, so there was none if processes that the client already knows are
    /// still running. One known process is enough for a node that the client meets for the first
    /// time. For a node that has restarted, a majority must answer.
    async fn is_witnessed(&self, connection: &Connection) -> bool {
        if self.lineage.has(connection) {
            return true;
        }
        let mut known = self.pool.up();
        known.retain(|witness| witness.node() != connection.node() && self.lineage.has(witness));
        let is_first = !self.lineage.0.locked().contains_key(&connection.node());
        let is_witnessed = !self.topology.is_known()
            || (is_first && !known.is_empty())
            || self.majority_answers(known).await;
        if is_witnessed {
            self.lineage.add(connection);
        }
        is_witnessed
    }

    async fn majority_answers(&self, mut connections: Vec<Arc<Connection>>) -> bool {
        let mut voters = self.topology.map().nodes.clone();
        voters.retain(|node| node.state == NodeState::Active);
        let needed = voters.len() / 2 + 1;
        connections.retain(|connection| voters.iter().any(|node| node.id == connection.node()));
        connections.sort_by_key(|connection| connection.node());
        connections.dedup_by_key(|connection| connection.node());
        if connections.len() < needed {
            return false;
        }
        let deadline = Instant::now() + self.scaled_to_round_trip(self.config.transport.mute_after);
        let mut pings = Vec::new();
        for connection in &connections {
            pings.push(connection.request(&Ping {}, Bytes::new(), deadline));
        }
        let mut pings = concurrently(pings, connections.len());
        let mut answered = 0;
        while answered < needed
            && let Some(ping) = pings.next().await
        {
            answered += usize::from(ping.is_ok());
        }
        answered == needed
    }

    /// Replaces the client's map with the whole map of a node. Returns false if the node has not
    /// sent it, or is behind the client and cannot prove that its map is current.
    pub(crate) async fn reload(&self, connection: &Arc<Connection>, may_be_behind: bool) -> bool {
        let reloads = self.topology.reloads();
        let before = self.topology.map().index;
        let Some((map, is_current)) = self.whole_map(connection, before, may_be_behind).await
        else {
            return false;
        };
        let index = map.index;
        let own = connection.own_identity();
        let dialer = self.pool.dialer();
        // Ignore a map of another cluster. Also ignore a map that was fetched with the identity of
        // the client's previous certificate, because that connection will be replaced soon.
        let is_usable = dialer.local().is_ours(map.cluster)
            && (self.topology.is_own(own) || *own == dialer.identity());
        if !is_usable || (index < before && !is_current) {
            return false;
        }
        let goes_back = (index < before).then_some(reloads);
        if self.topology.replace(&self.pool, own, map, goes_back) && goes_back.is_some() {
            tracing::warn!(
                "the cluster's metadata has gone back from index {before} to {index}, as it does \
                 after a restore, and this client follows it"
            );
        }
        self.lineage.add(connection);
        true
    }

    /// Fetches the whole map of a node, and returns it with whether a majority has confirmed it.
    /// Skips the transfer if the map is unconfirmed and older than `before`.
    async fn whole_map(
        &self,
        connection: &Arc<Connection>,
        before: MetaIndex,
        may_be_behind: bool,
    ) -> Option<(Arc<ClusterMap>, bool)> {
        let deadline = Instant::now() + self.config.meta_timeout;
        let most = self.config.transport.max_message as usize;
        let get = async |after| {
            connection.exchange(&MetaGet { after }, Bytes::new(), deadline, most).await.ok()
        };
        let sync = async |after| {
            let request = MetaSync { after, deadline_ms: CONFIRM_MS };
            connection.exchange(&request, Bytes::new(), deadline, most).await
        };
        let mut is_current = false;
        if may_be_behind {
            match sync(NO_UPDATES).await {
                Ok(_) => is_current = true,
                Err(RequestError::Failure(failure)) if failure.meta_index >= before => {}
                Err(_) => return None,
            }
        }
        let none = MetaIndex(0);
        let whole = if is_current { sync(none).await.ok()?.1 } else { get(none).await?.1 };
        Some((apply_updates(&Arc::default(), &whole).ok()??, is_current))
    }
}
