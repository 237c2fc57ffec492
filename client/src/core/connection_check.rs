//! Checks every new connection before the client uses it.
//!
//! Invariant: like a node, the client refuses a cluster that was recovered from a node which the client's map lists as
//! a former member. Such a cluster was made from an old data directory, and lacks all later changes.

use std::{
    sync::{Arc, Weak},
    time::Duration,
};

use quorate_protocol::id::{ClusterId, NodeId};
use quorate_transport::{
    connection::{Connection, Greeter},
    env::BoxFuture,
};

use super::{Core, cluster::topology::Topology, versions::Versions};

/// How long after choosing its cluster the client waits for its first map. After that, it accepts a recovered cluster
/// without checking it against a map.
const FIRST_MAP_TIMEOUT: Duration = Duration::from_secs(2);

pub(super) struct ClientGreeter {
    pub(super) versions: Arc<Versions>,
    pub(super) topology: Arc<Topology>,
    pub(super) core: Weak<Core>,
}

impl Greeter for ClientGreeter {
    fn greeted<'a>(&'a self, connection: &'a Connection, timeout: Duration) -> BoxFuture<'a, ()> {
        Box::pin(self.versions.move_past(connection.welcome().highest_version, connection, timeout))
    }

    fn admit<'a>(&'a self, connection: &'a Arc<Connection>) -> BoxFuture<'a, ()> {
        Box::pin(async move {
            if let Some(core) = self.core.upgrade().filter(|_| connection.node() != NodeId(0)) {
                core.admit(connection).await;
            }
        })
    }

    fn check_successor(&self, successor: ClusterId) -> Result<(), String> {
        let is_early =
            self.topology.chosen_at.get().is_some_and(|at| at.elapsed() < FIRST_MAP_TIMEOUT);
        if is_early && !self.topology.is_known() {
            return Err(
                "it was recovered from ours, and this client has no map yet to judge that by"
                    .to_owned(),
            );
        }
        match self.topology.map().former_founder(successor) {
            None => Ok(()),
            Some(founder) => Err(format!(
                "it was recovered from an old data directory of {} (id {}, which was replaced or removed), and this \
                 client does not follow it; see 'quorate status'",
                founder.name, founder.id
            )),
        }
    }
}
