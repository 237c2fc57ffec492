//! Lists the addresses through which a node may join, and says which cluster it accepts at each.
//!
//! A node's command line usually still has the addresses of its first start. So those members may
//! be gone, and another cluster may answer at their addresses. A node that has lost its disk has
//! two more sources of addresses: its cluster file, and the members, which keep dialling it.
//!
//! Invariants: at an address that only the cluster file lists, the node joins only the cluster that
//! the file records. A named address that this cluster has never had is the operator's choice, so
//! the node joins any cluster there.

use quorate_protocol::id::ClusterId;

use super::startup_service::StartupService;
use crate::{config::NodeConfig, data::NodeIdentity, members::cluster_file::ClusterFile};

/// The addresses that a node asks.
pub(super) struct JoinContacts<'a> {
    /// The addresses of the command line or the configuration.
    named: Vec<String>,
    file: Option<ClusterFile>,
    /// The service that records the members' dials while the node is starting.
    startup: Option<&'a StartupService>,
}

/// How a node regards the cluster that has answered at one of [`JoinContacts::known`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ClusterRelation {
    /// It is the node's own cluster, or the node has no record of one.
    Own,
    /// It is another cluster, which the node joins only if its own is gone or refuses it for good.
    Fallback,
    /// It is another cluster, which the node never joins.
    Foreign,
}

impl<'a> JoinContacts<'a> {
    pub(super) fn new(
        config: &NodeConfig,
        identity: &NodeIdentity,
        named: Vec<String>,
        startup: Option<&'a StartupService>,
    ) -> Self {
        Self { named, file: ClusterFile::of_node(config, identity), startup }
    }

    /// The named addresses that the recorded cluster has never had. Without a cluster file, these
    /// are all named ones.
    pub(super) fn chosen(&self) -> Vec<String> {
        let is_known = |address: &str| self.file.as_ref().is_some_and(|file| file.knows(address));
        self.named.iter().filter(|address| !is_known(address)).cloned().collect()
    }

    /// All other addresses. The last members come first, because a former one may have an outdated
    /// view of the cluster.
    pub(super) fn known(&self) -> Vec<String> {
        let members = self.file.iter().flat_map(|file| &file.members);
        let members = members.map(|member| member.addr.clone());
        let chosen = self.chosen();

        let mut known = Vec::new();
        for address in members.chain(self.named.iter().cloned()).chain(self.dialled_by()) {
            if !chosen.contains(&address) && !known.contains(&address) {
                known.push(address);
            }
        }
        known
    }

    /// All addresses, in the order in which they are asked.
    pub(super) fn all(&self) -> Vec<String> {
        [self.chosen(), self.known()].concat()
    }

    pub(super) fn is_named(&self, address: &str) -> bool {
        self.named.iter().any(|named| named == address)
    }

    /// How the node regards `cluster`, which has answered at `address`.
    pub(super) fn standing(&self, address: &str, cluster: ClusterId) -> ClusterRelation {
        if self.file.as_ref().is_none_or(|file| file.records(cluster)) {
            ClusterRelation::Own
        } else if self.is_named(address) || self.dialled_by().as_deref() == Some(address) {
            ClusterRelation::Fallback
        } else {
            ClusterRelation::Foreign
        }
    }

    /// The address of the last member that has looked for this node.
    fn dialled_by(&self) -> Option<String> {
        Some(self.startup?.sought_by()?.to_string())
    }
}
