//! Gathers the members' loads for the [planner](crate::planner), and runs it.
//!
//! `lead` carries the plans out, `inherit_drains` repeats the wishes for a node with a new id, and
//! `low_space` keeps new data off a full disk.
//!
//! A *load* is a member's report of its free space, the sizes of its shards, and the progress of
//! its moves.

pub(crate) mod inherit_drains;
pub(crate) mod lead;
pub(crate) mod low_space;

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use futures_util::future::join_all;
use quorate_protocol::{
    code::Code,
    encoding,
    id::NodeId,
    map::ClusterMap,
    message::{Failure, Load, ReadLoad},
};
use tokio::time::Instant;

use crate::{
    context::NodeContext,
    planner::{Loads, Plan},
    repair::RepairService,
    replica::LocalReplicas,
};

/// A member that takes longer to report its load counts as silent.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(3);
/// The largest encoded load report of a member.
const MAX_LOAD_BYTES: usize = 64 << 20;

/// The state that the tasks and the ops of moves share.
pub(crate) struct MoveCoordinator {
    cx: Arc<NodeContext>,
    replicas: Arc<LocalReplicas>,
    repairs: Arc<RepairService>,
}

impl MoveCoordinator {
    pub(crate) fn new(replicas: &Arc<LocalReplicas>, repairs: Arc<RepairService>) -> Self {
        Self { cx: Arc::clone(&replicas.cx), replicas: Arc::clone(replicas), repairs }
    }

    /// Plans on a thread, because a large map takes too long for the runtime.
    pub(crate) async fn with_plan<T: Send + 'static>(
        &self,
        map: Arc<ClusterMap>,
        loads: Loads,
        read: impl FnOnce(Plan<'_>) -> T + Send + 'static,
    ) -> Result<T, Failure> {
        let done = self.replicas.executor.run(move || read(Plan::new(&map, &loads))).await;
        done.map_err(|error| self.cx.failure(Code::ShuttingDown, error.to_string()))
    }

    /// This node's load.
    pub(crate) async fn load(&self) -> Load {
        let sizes = self.replicas.shards.sizes_on_disk().await.into_iter();
        Load {
            free_bytes: self.replicas.data.measure_free_bytes().await,
            reserved_bytes: self.cx.config.low_space_bytes,
            shards: sizes.map(|(size, bytes)| (size.shard, bytes + size.fresh_bytes)).collect(),
            moves: self.repairs.move_progress(),
        }
    }

    /// The loads of the members that answer in time.
    pub(crate) async fn loads(&self, map: &ClusterMap, deadline: Instant) -> Loads {
        let deadline = deadline.min(Instant::now() + ANSWER_TIMEOUT);
        let answers = map.active_nodes().map(|node| self.load_of(node.id, deadline));
        join_all(answers).await.into_iter().flatten().collect()
    }

    async fn load_of(&self, node: NodeId, deadline: Instant) -> Option<(NodeId, Load)> {
        if node == self.cx.node {
            return Some((node, self.load().await));
        }
        let connection = self.cx.connection(node)?;
        let answer =
            connection.exchange(&ReadLoad {}, Bytes::new(), deadline, MAX_LOAD_BYTES).await;
        Some((node, encoding::from_bytes(&answer.ok()?.1).ok()?))
    }
}
