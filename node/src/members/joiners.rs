//! Tracks the nodes that are joining, so that a wait for a healthy cluster includes them.
//!
//! Invariant: a node counts from its first request to join until it follows the metadata log and
//! has its vote, if it is to have one. A node that gives up soon stops counting. Each member knows
//! the nodes that ask it, and the leader knows which nodes follow and vote. The survey reports
//! them.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Mutex,
    time::Duration,
};

use quorate_memory::MutexExt;
use quorate_protocol::id::NodeId;
use tokio::time::Instant;

use super::ClusterMembership;

/// How long a node counts as joining after its last request. It repeats the request much sooner.
const REQUEST_EXPIRY: Duration = Duration::from_secs(10);

/// The time of the last request of each joining node, by name.
#[derive(Debug, Default)]
pub(crate) struct JoiningNodes(Mutex<BTreeMap<String, Instant>>);

impl JoiningNodes {
    /// Records that a node with this name asks to join.
    pub(crate) fn asks(&self, name: &str) {
        let mut asking = self.0.locked();
        let now = Instant::now();
        asking.retain(|_, last| now - *last < REQUEST_EXPIRY);
        asking.insert(name.to_owned(), now);
    }

    /// The names of the nodes that have asked recently.
    fn now(&self) -> Vec<String> {
        let asking = self.0.locked();
        let fresh = asking.iter().filter(|(_, last)| last.elapsed() < REQUEST_EXPIRY);
        fresh.map(|(name, _)| name.clone()).collect()
    }
}

impl ClusterMembership {
    /// The names of the nodes that are still joining, as far as this node knows.
    pub(crate) fn joining(&self) -> Vec<String> {
        let map = self.cx.meta.map();
        let mut unsettled: BTreeSet<NodeId> = self.cx.meta.unsettled().into_iter().collect();

        // A swap of votes may wait for as long as a member is down, and nobody is joining then.
        let is_up = |id: NodeId| id == self.cx.node || self.cx.connection(id).is_some();
        if let Some(incoming) = self.cx.meta.incoming_voter()
            && map.active_nodes().all(|node| is_up(node.id))
        {
            unsettled.insert(incoming);
        }

        let nodes = map.nodes.iter().filter(|node| unsettled.contains(&node.id));
        let mut names: BTreeSet<String> = nodes.map(|node| node.name.clone()).collect();
        let is_known = |name: &String| map.nodes.iter().any(|node| node.name == *name);
        names.extend(self.joiners.now().into_iter().filter(|name| !is_known(name)));
        names.into_iter().collect()
    }
}
