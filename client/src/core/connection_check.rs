//! Checks every new connection before the client uses it.
//!
//! After losing its majority, a cluster can be recovered from one node's data directory. Invariant:
//! the client refuses a recovered cluster if the client's map says that this node had been replaced
//! or removed. The nodes apply the same rule. Such a cluster was made from an outdated directory,
//! and lacks all later changes.

use std::{
    sync::{Arc, Weak},
    time::Duration,
};

use quorate_protocol::id::{ClusterId, NodeId};
use quorate_transport::{
    connection::{Connection, Greeter},
    env::BoxFuture,
};

use super::{ClientCore, cluster::topology::CachedTopology, versions::VersionAssigner};

/// How long after choosing its cluster the client waits for its first map. It needs the map to
/// judge a node which claims that the cluster was recovered from a lost majority. After this time,
/// it accepts such a node without the check.
const FIRST_MAP_TIMEOUT: Duration = Duration::from_secs(2);

pub(super) struct ClientGreeter {
    pub(super) versions: Arc<VersionAssigner>,
    pub(super) topology: Arc<CachedTopology>,
    pub(super) core: Weak<ClientCore>,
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
                "it was recovered from this client's cluster, and the client has no cluster map \
                 yet to verify that"
                    .to_owned(),
            );
        }
        match self.topology.map().former_founder(successor) {
            None => Ok(()),
            Some(founder) => Err(format!(
                "it was recovered from an old data directory of {} (id {}, which was replaced or removed), and this \
                 client does not follow it",
                founder.name, founder.id
            )),
        }
    }
}
