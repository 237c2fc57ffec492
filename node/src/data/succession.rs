//! Stores the decision that this node continues in another cluster, or under another id.
//!
//! Invariant: a running node only records the decision. Its next start carries it out.

use quorate_protocol::id::{ClusterId, NodeId};
use serde::{Deserialize, Serialize};

/// The step that the node's next start takes first. It is a part of `identity.json`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct PendingSuccession {
    /// The cluster to belong to, in hexadecimal.
    pub(crate) cluster: String,
    /// Whether that cluster continues from this node's metadata. Otherwise the node fetches the
    /// metadata from its members.
    pub(crate) recovers: bool,
    /// The node's id there.
    pub(crate) node: NodeId,
    /// Whether the directory is an old copy. Its metadata may then have lost a vote, so it is
    /// deleted.
    #[serde(default)]
    pub(crate) is_old: bool,
}

impl PendingSuccession {
    pub(crate) fn to(cluster: ClusterId, node: NodeId) -> Self {
        Self { cluster: format!("{:032x}", cluster.0), recovers: false, node, is_old: false }
    }

    pub(crate) fn cluster(&self) -> ClusterId {
        ClusterId(u128::from_str_radix(&self.cluster, 16).unwrap_or(0))
    }
}
