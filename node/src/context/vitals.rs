//! Asks another member for its vitals.
//!
//! Invariant: a member of an earlier version times nothing, so it counts as well unless its journal has failed.

use bytes::Bytes;
use quorate_protocol::{
    id::NodeId,
    message::{ReadVitals, Status, Vitals},
};
use quorate_transport::connection::Connection;
use tokio::time::Instant;

use super::Context;

impl Context {
    /// The vitals of a member, unless it is down or does not answer in time.
    pub(crate) async fn read_vitals(&self, node: NodeId, deadline: Instant) -> Option<Vitals> {
        vitals_over(&*self.connection(node)?, deadline).await
    }
}

pub(super) async fn vitals_over(connection: &Connection, deadline: Instant) -> Option<Vitals> {
    if connection.welcome().minor >= ReadVitals::MINOR {
        return Some(connection.request(&ReadVitals {}, Bytes::new(), deadline).await.ok()?.0);
    }
    let (status, _) = connection.request(&Status {}, Bytes::new(), deadline).await.ok()?;
    let (meta_index, is_withdrawn) = (status.meta_index, status.poisoned);
    Some(Vitals { meta_index, is_withdrawn, ..Vitals::default() })
}
