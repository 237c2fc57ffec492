//! The state that all modules of a node share: its ids and settings, the map, the cluster's time,
//! and its peers.
//!
//! Invariant: the context holds none of the stores for points, hints or marks. A module that needs
//! such a store gets its own handle to it when the node starts, so the module's struct shows which
//! data it can touch.

pub(crate) mod audit;
pub(crate) mod author;
pub(crate) mod held_groups;
pub(crate) mod peer_health;
pub(crate) mod shard_weights;
mod versions;

use std::{pin::Pin, sync::Arc, time::Duration};

use bytes::Bytes;
use quorate_node_disk::ticks::Ticks;
use quorate_protocol::{
    code::Code,
    encoding,
    id::{ClusterId, MetaIndex, NodeId, ShardId},
    map::{ClusterMap, Node},
    message::Failure,
};
use quorate_transport::{
    connection::Connection,
    env::Env,
    pool::{PeerHandle, PeerState, Pool},
};
use serde::Serialize;
use tokio::time::{Instant, timeout_at};
use tokio_util::{sync::CancellationToken, task::TaskTracker};

use crate::{
    clock::ClusterClock,
    config::NodeConfig,
    disk_watch::DiskWatch,
    meta::{Meta, MetaError, links::Links},
    routing::{RoutingSnapshot, RoutingTable},
};

/// How long a node that is behind waits for its own map before it answers `StaleMeta`.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(2);

/// The state that all modules of a node share.
pub(crate) struct NodeContext {
    pub(crate) config: NodeConfig,
    pub(crate) env: Env,
    pub(crate) node: NodeId,
    pub(crate) cluster: ClusterId,
    /// The cluster's time, by which versions, retention and the age of hints are checked.
    pub(crate) clocks: Arc<ClusterClock>,
    /// When the last complete round of asking the members for their version floor began. The lock
    /// is held during a round.
    pub(crate) floor_asked: tokio::sync::Mutex<Option<Instant>>,
    pub(crate) meta: Meta,
    /// The map that requests are checked against. It follows the map of `meta`.
    pub(crate) routing: RoutingTable,
    pub(crate) pool: Arc<Pool>,
    pub(crate) links: Arc<Links>,
    pub(crate) disk: DiskWatch,
    pub(crate) peer_health: peer_health::PeerHealth,
    pub(crate) shard_weights: shard_weights::ReportedWeights,
    pub(crate) held_groups: held_groups::HeldGroups,
    pub(crate) tasks: TaskTracker,
    /// Cancelled when the node stops.
    pub(crate) cancel: CancellationToken,
}

impl NodeContext {
    /// Whether the map lists a node as a former member.
    pub(crate) fn has_left(&self, node: NodeId) -> bool {
        self.routing.current().map.node(node).is_some_and(|node| !node.is_member())
    }

    /// Whether the name in a certificate belongs only to former members. Unlike an id, a peer
    /// cannot choose its name.
    pub(crate) fn is_named_as_left(&self, name: &str) -> bool {
        let map = &self.routing.current().map;
        // A node that was replaced has left, but its successor has the same name.
        map.nodes.iter().any(|node| node.name == name) && map.member_named(name).is_none()
    }

    /// The name of a node, for messages.
    pub(crate) fn name_of(&self, node: NodeId) -> String {
        self.routing.current().map.name_of(node)
    }

    /// A failure reply that carries this node's metadata index. While this node is catching up with
    /// the map, the reply invites another attempt.
    pub(crate) fn failure(&self, code: Code, detail: impl Into<String>) -> Failure {
        let meta_index = self.routing.index();
        let catches_up = code == Code::StaleMeta && self.is_catching_up();
        Failure {
            code,
            retry_after_ms: if catches_up { 200 } else { 0 },
            meta_index,
            detail: detail.into(),
        }
    }

    /// Whether this node can expect newer maps soon. If it is cut off, or cannot store them, its
    /// readers should fail quickly instead of retrying.
    fn is_catching_up(&self) -> bool {
        let is_disk_slow = self.disk.times().sync >= CATCH_UP_TIMEOUT / 8;
        if self.meta.is_stuck() {
            return is_disk_slow && self.meta.is_withdrawn();
        }
        // After a start, the node has connections before it has heard the leader.
        let members = self.routing.current().map.active_nodes().count();
        let reaches_majority = 2 * (self.pool.up().len() + 1) > members;
        is_disk_slow || reaches_majority || self.meta.leaderless().is_none()
    }

    /// The map at or beyond `index`. A node that cannot store newer maps does not wait for one.
    pub(crate) async fn snapshot_for(
        &self,
        index: MetaIndex,
    ) -> Result<Arc<RoutingSnapshot>, Code> {
        if self.routing.index() < index && self.meta.map().index < index && self.meta.is_stuck() {
            return Err(Code::StaleMeta);
        }
        self.routing.reach(index, CATCH_UP_TIMEOUT).await.ok_or(Code::StaleMeta)
    }

    /// Like [`Self::snapshot_for`], for a caller that needs only the map.
    pub(crate) async fn map_at(&self, index: MetaIndex) -> Result<Arc<ClusterMap>, Failure> {
        let snapshot = self.snapshot_for(index).await;
        Ok(Arc::clone(&snapshot.map_err(|code| self.failure(code, ""))?.map))
    }

    /// Encodes the payload of a request or a reply.
    pub(crate) fn encoded(&self, value: &impl Serialize) -> Result<Bytes, Failure> {
        let payload = encoding::to_vec(value).map(Bytes::from);
        payload.map_err(|why| self.failure(Code::Internal, why.to_string()))
    }

    pub(crate) fn meta_failure(&self, error: &MetaError) -> Failure {
        self.failure(error.code(), error.to_string())
    }

    /// The latest time that a point of a live write may have now. No shard group is created for a
    /// later time.
    pub(crate) fn future_limit(&self) -> i64 {
        let limit = self.clocks.latest_known().saturating_add(self.config.future_limit_ns());
        i64::try_from(limit).unwrap_or(i64::MAX)
    }

    /// Refuses a request for a shard that this node does not own, or that is gone.
    pub(crate) async fn owned(&self, shard: ShardId, index: MetaIndex) -> Result<(), Failure> {
        let snapshot = self.snapshot_for(index).await;
        let snapshot = snapshot.map_err(|code| self.failure(code, ""))?;
        let Some(place) = snapshot.shard(shard) else {
            return Err(self.failure(Code::ShardGone, format!("shard {shard}")));
        };
        if !place.owners.contains(&self.node) {
            return Err(self.failure(Code::NotOwner, format!("shard {shard}")));
        }
        Ok(())
    }

    /// Like [`Self::owned`], but also accepts a node that the shard is being moved to or away from.
    pub(crate) async fn held(&self, shard: ShardId, index: MetaIndex) -> Result<(), Failure> {
        match self.snapshot_for(index).await {
            Ok(snapshot) if snapshot.holds(shard, self.node) => Ok(()),
            Ok(_) => self.owned(shard, index).await,
            Err(code) => Err(self.failure(code, "")),
        }
    }

    /// Installs a map, unless a peer has supplied a newer one. Returns whether connections to
    /// former members remain, which Raft's group needs until it has agreed to continue without
    /// them.
    pub(crate) fn install(&self, map: Arc<ClusterMap>) -> bool {
        if map.index.0 == 0 || map.index < self.routing.index() {
            return false;
        }
        let members = self.meta.members();
        // A former member lingers while Raft's configuration still has it.
        let lingers = |node: &Node| !node.is_member() && members.contains(&node.id);
        let others = map.nodes.iter().filter(|node| node.id != self.node);
        let dialled = others.filter(|node| node.is_member() || lingers(node));
        self.pool.update(dialled);
        // Before Raft has started, its members are unknown.
        let unknown = members.is_empty() && map.nodes.iter().any(|node| !node.is_member());
        let lingering = unknown || map.nodes.iter().any(lingers);
        self.routing.install(map);
        lingering
    }

    /// The connection to another member, if that member is up.
    pub(crate) fn connection(&self, node: NodeId) -> Option<Arc<Connection>> {
        self.pool.peer(node)?.connection()
    }

    /// Whether a member is this node, or is connected to it.
    pub(crate) fn is_up(&self, node: NodeId) -> bool {
        node == self.node || self.connection(node).is_some()
    }

    /// Reads the clocks of the members whose last reading is older than `every`.
    pub(crate) async fn read_clocks(&self, every: Duration) {
        let timeout = self.config.transport.mute_after;
        self.clocks.read_peers(self.node, &self.pool, &self.meta, every, timeout).await;
    }

    /// The ticks that all polling tasks of this node share.
    pub(crate) const fn ticks(&self) -> Ticks {
        self.meta.ticks()
    }

    /// Runs work until it ends or the node stops.
    pub(crate) fn spawn(&self, work: impl Future<Output = ()> + Send + 'static) {
        self.spawn_boxed(Box::pin(work));
    }

    /// This is not generic, because tokio's code for a task is compiled four times for each type of
    /// future.
    fn spawn_boxed(&self, work: Pin<Box<dyn Future<Output = ()> + Send>>) {
        let cancel = self.cancel.clone();
        self.tasks.spawn(async move {
            tokio::select! {
                biased;
                () = cancel.cancelled() => {}
                () = work => {}
            }
        });
    }
}

/// The connection to a member. A member that is down is dialled once more, for half of the
/// remaining time, because the caller needs its present state.
pub(crate) async fn reach(peer: &PeerHandle, deadline: Instant) -> Result<Arc<Connection>, String> {
    let mut watch = peer.watch();
    watch.mark_unchanged();
    if let Some(connection) = peer.connection() {
        return Ok(connection);
    }
    peer.nudge();
    let now = Instant::now();
    let _ = timeout_at(now + deadline.saturating_duration_since(now) / 2, watch.changed()).await;
    match (peer.connection(), peer.state()) {
        (Some(connection), _) => Ok(connection),
        (None, PeerState::Down { reason, .. }) => Err(reason.to_string()),
        (None, PeerState::Removed) => Err("it is no longer a member".to_owned()),
        (None, _) => Err("the first connection attempt has not finished yet".to_owned()),
    }
}
