//! The state that all parts of a node share.
//!
//! `Node::start` creates it when everything is open. The service answers requests from it, and background tasks
//! maintain it.

use std::sync::{
    Arc,
    atomic::{AtomicBool, AtomicU64, Ordering},
};

use quorate_protocol::{
    code::Code,
    id::{ClusterId, NodeId, Version},
    message::Failure,
};
use quorate_transport::{env::Env, pool::Pool};
use tokio::sync::{Notify, watch};
use tokio_util::{sync::CancellationToken, task::TaskTracker};

use crate::{
    anti_entropy::AntiEntropy,
    clock::Clocks,
    config::NodeConfig,
    data::DataDir,
    directory::Directory,
    feed::Feeds,
    handoff::{DrainConfig, Handoff, Marks},
    journal::Journal,
    losses::Losses,
    members::adopt::Writers,
    members::{disowned::Relatives, joiners::Joiners, older::Older, past::Past, rivals::Rivals},
    meta::Meta,
    repair::{Refill, Told, Turns},
    service::{accepted::Accepted, check::Checks, fence::Fences, intake::Intake},
    shard::ShardStore,
};

pub(crate) struct Core {
    pub(crate) config: NodeConfig,
    pub(crate) env: Env,
    /// Writes to the cluster as an application does.
    pub(crate) writers: Option<Arc<dyn Writers>>,
    /// What versions, retention and the age of hints are judged by.
    pub(crate) clocks: Arc<Clocks>,
    pub(crate) node: NodeId,
    pub(crate) cluster: ClusterId,
    pub(crate) data: DataDir,
    pub(crate) directory: Directory,
    pub(crate) shards: ShardStore,
    /// What followers of shards are told.
    pub(crate) feeds: Arc<Feeds>,
    pub(crate) journal: Journal,
    pub(crate) handoff: Handoff,
    /// The latest times of what it has accepted.
    pub(crate) accepted: Accepted,
    /// The live writes under way.
    pub(crate) fences: Fences,
    /// Holds parts against the rules.
    pub(crate) checks: Checks,
    /// How much of others' queues comes in at once.
    pub(crate) intake: Intake,
    /// How hints are delivered; can be changed while the node runs.
    pub(crate) drain: watch::Sender<DrainConfig>,
    pub(crate) marks: Marks,
    /// Repairs take turns.
    pub(crate) repairs: Turns,
    /// How far the replicas are compared with their co-owners.
    pub(crate) anti_entropy: AntiEntropy,
    /// How far it is with shards that lack something.
    pub(crate) refill: Refill,
    /// Whether the cluster knows which shards have lost their files here.
    pub(crate) told: Told,
    /// What was found damaged or gone, until marks stand for it.
    pub(crate) losses: Losses,
    pub(crate) meta: Meta,
    /// How far folders reached, this node's and others'.
    pub(crate) past: Past,
    /// Other processes that claim to be a node.
    pub(crate) rivals: Rivals,
    /// Clusters that this node belonged to before it founded its own.
    pub(crate) older: Older,
    /// Nodes of clusters that were recovered from this one, or this one from them.
    pub(crate) relatives: Relatives,
    pub(crate) pool: Arc<Pool>,
    /// Who asks to become a member.
    pub(crate) joiners: Joiners,
    /// Whether this node has left the cluster and nothing is to be done here any more.
    pub(crate) left: watch::Sender<bool>,
    /// Whether it has left, and the others still cannot agree on anything without its vote.
    pub(crate) awaited: AtomicBool,
    /// Whether this node's cluster goes on as another one, which only the node's next start can join.
    pub(crate) outlived: watch::Sender<bool>,
    /// Somebody says that there are new certificates.
    pub(crate) look_at_certificates: Notify,
    pub(crate) tasks: TaskTracker,
    pub(crate) cancel: CancellationToken,
    /// Set with [`Core::saw_version`].
    pub(crate) highest_version: AtomicU64,
}

impl Core {
    /// The highest version of a batch this node has accepted.
    pub(crate) fn highest_version(&self) -> Version {
        Version(self.highest_version.load(Ordering::Relaxed))
    }

    /// Takes note of a version that is accepted here. One from so far ahead that no client would believe it
    /// does not count: it would hide all others.
    pub(crate) fn saw_version(&self, version: Version) {
        if version <= self.highest_credible() {
            self.highest_version.fetch_max(version.0, Ordering::Relaxed);
        }
    }

    /// The highest version that a clock which is right enough may give now.
    pub(crate) fn highest_credible(&self) -> Version {
        Version(self.clocks.latest().saturating_add(self.config.max_clock_skew_ns()))
    }

    /// Whether this node is known to be no member any more.
    pub(crate) fn has_left(&self, node: NodeId) -> bool {
        self.directory.current().map.node(node).is_some_and(|node| !node.is_member())
    }

    /// The same by the name in a certificate, which nobody can claim to have.
    pub(crate) fn is_named_as_left(&self, name: &str) -> bool {
        let map = &self.directory.current().map;
        // One that was replaced has left, and its name has not.
        map.nodes.iter().any(|node| node.name == name) && map.member_named(name).is_none()
    }

    /// The name of a node, for messages.
    pub(crate) fn name_of(&self, node: NodeId) -> String {
        self.directory.current().map.name_of(node)
    }

    /// A failure reply that carries this node's metadata index.
    pub(crate) fn failure(&self, code: Code, detail: impl Into<String>) -> Failure {
        let meta_index = self.directory.index();
        Failure { code, retry_after_ms: 0, meta_index, detail: detail.into() }
    }
}
