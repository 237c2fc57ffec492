//! What all calls of a client share: connections, the map, the clock, the budget, the tasks.
//!
//! Invariant: whatever needs a node or the map has waited for [`Core::reached`] first, since a client may be older than
//! its cluster, and its connections may have died while it did not run.

use std::sync::{
    Arc, OnceLock,
    atomic::{AtomicBool, Ordering},
};

use quorate_protocol::id::{BatchId, MetaIndex, NodeId, Version};
use tokio::{
    sync::{Notify, Semaphore},
    time::{Instant, timeout_at},
};
use tokio_util::{sync::CancellationToken, task::TaskTracker};

use crate::{
    config::ClientConfig,
    env::Env,
    error::Error,
    pool::Pool,
    topology::Topology,
    versions::Versions,
    writable::Refusals,
    write::{backlog::Backlog, metadata_requests::Asking},
    writer::Writers,
};

pub(crate) struct Core {
    pub(crate) env: Env,
    pub(crate) config: ClientConfig,
    pub(crate) pool: Pool,
    pub(crate) topology: Topology,
    /// The nodes to begin with, as they were given.
    pub(crate) seeds: Vec<String>,
    /// Seeds of another cluster.
    pub(crate) foreign_seeds: OnceLock<Vec<String>>,
    /// Who asks for changes of it that writes need.
    pub(crate) asking: Asking,
    pub(crate) versions: Arc<Versions>,
    /// Bytes of encoded parts that may still be under way.
    pub(crate) budget: Arc<Semaphore>,
    /// Which of these only slow owners hold.
    pub(crate) backlog: Arc<Backlog>,
    /// Nodes that have said lately that they cannot store anything.
    pub(crate) refusals: Refusals,
    /// The writers that [`Client::close`](crate::Client::close) flushes.
    pub(crate) writers: Writers,
    /// Whether a point or a copy was lost that the application may not know of.
    pub(crate) gave_up: AtomicBool,
    /// Somebody says that there are new certificates.
    pub(crate) certificates: Notify,
    pub(crate) tasks: TaskTracker,
    pub(crate) cancel: CancellationToken,
}

impl Core {
    /// Waits until a node has told the map, which only a client that has never reached its cluster lacks. Nobody is
    /// waited for who refuses this client for good. After a pause of this client, waits for a new connection.
    ///
    /// # Errors
    /// [`Error::Unreachable`] with the seeds and the reason of one that failed; [`Error::Closed`].
    pub(crate) async fn reached(&self, deadline: Instant) -> Result<(), Error> {
        if self.topology.is_known() {
            self.redialled(deadline).await;
            return Ok(());
        }
        let mut map = self.topology.watch();
        let first = async { map.wait_for(|map| map.index.0 > 0).await.is_ok() };
        let known = tokio::select! {
            biased;
            known = timeout_at(deadline, first) => known.unwrap_or(false),
            () = self.cancel.cancelled() => return Err(Error::Closed),
            () = self.refused_by_all() => false,
        };
        if known { Ok(()) } else { Err(self.unreached()) }
    }

    /// Waits for a new connection if this client has just been paused.
    pub(crate) async fn redialled(&self, deadline: Instant) {
        // At the deadline the caller finds the nodes down, and says so.
        let _ = timeout_at(deadline, self.pool.redialled()).await;
    }

    /// This time, or the end of this client's last pause if that is later.
    pub(crate) fn or_resumed(&self, time: Instant) -> Instant {
        self.pool.dialer().resumed().map_or(time, |resumed| resumed.max(time))
    }

    /// Makes [`Client::close`](crate::Client::close) return false.
    pub(crate) fn note_loss(&self) {
        self.gave_up.store(true, Ordering::Relaxed);
    }

    fn unreached(&self) -> Error {
        let silent =
            "no answer; is a node running there, and may its UDP port be reached from here?";
        let reason = self.last_failure().unwrap_or_else(|| silent.to_owned());
        Error::Unreachable { seeds: self.seeds.join(","), reason }
    }

    /// The name of a node, for messages.
    pub(crate) fn name_of(&self, node: NodeId) -> String {
        self.topology.map().name_of(node)
    }

    /// The version of a write that starts now.
    pub(crate) fn next_version(&self) -> Version {
        self.versions.next()
    }

    /// Takes note of what a node's reply says about versions and metadata. Whether later versions are
    /// higher than this one.
    pub(crate) fn observe(&self, version: Version, index: MetaIndex) -> bool {
        self.topology.want(index);
        self.versions.observe(version)
    }

    pub(crate) fn next_batch_id(&self) -> BatchId {
        let (high, low) = (self.env.entropy.next_u64(), self.env.entropy.next_u64());
        BatchId(u128::from(high) << 64 | u128::from(low))
    }
}
