//! Membership: which nodes belong to the cluster, where they are, and which cluster this node
//! belongs to.
//!
//! - `contact` and `addresses` exchange the members' state and addresses, and `joiners` tracks the
//!   nodes that are joining.
//! - `directions` deals with links that work in one direction, and `probes` finds out which nodes
//!   can reach each other.
//! - `duplicates` detects two processes of one node, and `second_cluster` detects a cluster that
//!   was founded twice. `peer_map` reads the map of a node that refuses this one.
//! - `stale_directory` detects a data directory that was restored from an old copy, and `new_id`
//!   gets that node a new id.
//! - `catch_up` restores lost metadata, and `cluster_file` records the membership outside the data
//!   directory.
//! - After a lost majority, `recovery` chooses the node that continues, and `succession` makes the
//!   others follow it. `rewrite_lost_shards` rewrites the data that only the lost nodes knew, and
//!   `lost_revocations` carries their revocations over. `refused_recovery` refuses a recovery from
//!   an old copy.

pub(crate) mod addresses;
pub(crate) mod catch_up;
pub(crate) mod cluster_file;
pub(crate) mod contact;
pub(crate) mod current_map;
pub(crate) mod directions;
pub(crate) mod duplicates;
pub(crate) mod joiners;
mod log_order;
pub(crate) mod lost_revocations;
pub(crate) mod new_id;
mod peer_map;
mod probes;
pub(crate) mod recovery;
pub(crate) mod refused_recovery;
pub(crate) mod rewrite_lost_shards;
pub(crate) mod second_cluster;
pub(crate) mod stale_directory;
pub(crate) mod succession;

use std::sync::Arc;

use tokio::sync::watch;

use self::{
    duplicates::DuplicateTracker, joiners::JoiningNodes, lost_revocations::LostRevocations,
    probes::HostedGateway, refused_recovery::RelatedClusterNodes, rewrite_lost_shards::Writers,
    second_cluster::SecondCluster, stale_directory::DirectoryFreshness,
};
use crate::{context::NodeContext, data::DataDir, feed::ChangeFeeds, shard::ShardStore};

/// The node's state about its own membership and that of other nodes, with the handles that
/// maintain it.
pub(crate) struct ClusterMembership {
    cx: Arc<NodeContext>,
    data: Arc<DataDir>,
    /// Provides the last synced record of the journal, which this node reports to the other
    /// members.
    feeds: Arc<ChangeFeeds>,
    /// [`rewrite_lost_shards`] reads shards, and writes their rows again through `writers`.
    shards: ShardStore,
    writers: Option<Arc<dyn Writers>>,
    pub(crate) freshness: DirectoryFreshness,
    pub(crate) duplicates: DuplicateTracker,
    pub(crate) joiners: JoiningNodes,
    pub(crate) gateway: HostedGateway,
    second_cluster: SecondCluster,
    related_nodes: RelatedClusterNodes,
    lost_revocations: LostRevocations,
    /// Set when the node must restart, because it continues in another cluster or under a new id.
    pub(crate) restart_needed: watch::Sender<bool>,
}

impl ClusterMembership {
    pub(crate) fn new(
        cx: Arc<NodeContext>,
        data: Arc<DataDir>,
        feeds: Arc<ChangeFeeds>,
        shards: ShardStore,
        writers: Option<Arc<dyn Writers>>,
        freshness: DirectoryFreshness,
        second_cluster: SecondCluster,
    ) -> Self {
        Self {
            cx,
            data,
            feeds,
            shards,
            writers,
            freshness,
            duplicates: DuplicateTracker::default(),
            joiners: JoiningNodes::default(),
            gateway: HostedGateway::default(),
            second_cluster,
            related_nodes: RelatedClusterNodes::default(),
            lost_revocations: LostRevocations::default(),
            restart_needed: watch::Sender::new(false),
        }
    }
}
