//! Recovers a cluster that has permanently lost the majority of its voting nodes.
//!
//! Invariant: the node that starts the recovered cluster first checks the state of the other
//! members itself. It does not rely on the result of `Admin::recovery_status`, which only informs
//! the operator.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use quorate_protocol::{
    boxed,
    id::NodeId,
    message::{Recover, RecoverStep, Recovery, Standing},
};
use quorate_transport::connection::Connection;

use super::{Admin, node_error};
use crate::{config::deadline_in, error::Error};

/// The client asks one node to query all members within a timeout. It waits this much longer for
/// that node's answer.
const ANSWER_GRACE: Duration = Duration::from_secs(2);
/// The largest answer, in bytes.
const MAX_ANSWER: usize = 1 << 20;

#[doc(hidden)]
impl Admin<'_> {
    /// Asks a node how new the metadata of each member is, and whether a member may continue
    /// without a majority. The members have `timeout` to answer.
    ///
    /// # Errors
    /// [`Error::Unreachable`] if no node is up; [`Error::Refused`] with the node's code.
    ///
    /// # Cancel safety
    /// Cancel safe. The call changes nothing.
    #[boxed]
    pub async fn recovery_status(
        self,
        timeout: Duration,
    ) -> Result<(Recovery, Vec<Standing>), Error> {
        self.core.reached(deadline_in(timeout)).await?;
        let mut failed = None;
        for connection in self.core.pool.up() {
            match ask(self, &connection, RecoverStep::Look, timeout).await {
                Ok(answer) => return Ok(answer),
                Err(error) => failed = Some(error),
            }
        }
        Err(failed.unwrap_or_else(|| down("no node is up".to_owned())))
    }

    /// Tells `node` to continue without a majority, as the first node of a new cluster. Pass the
    /// node with the newest metadata, which [`Self::recovery_status`] reports. If lost nodes come
    /// back, they can join the new cluster with their data. Changes of metadata that only the
    /// missing nodes had are discarded. If no recovery is needed, the answer says so in `refused`,
    /// and nothing changes.
    ///
    /// # Errors
    /// As [`Self::recovery_status`].
    ///
    /// # Cancel safety
    /// If the call is cancelled, the change may still take effect, as after a timeout.
    #[boxed]
    pub async fn recover(self, node: NodeId, timeout: Duration) -> Result<Recovery, Error> {
        self.core.reached(deadline_in(timeout)).await?;
        let up = self.core.pool.up();
        let connection = up.iter().find(|connection| connection.node() == node);
        let connection =
            connection.ok_or_else(|| down(format!("node {} is down", self.core.name_of(node))))?;
        ask(self, connection, RecoverStep::Begin, timeout).await.map(|(recovery, _)| recovery)
    }
}

async fn ask(
    admin: Admin<'_>,
    connection: &Arc<Connection>,
    step: RecoverStep,
    timeout: Duration,
) -> Result<(Recovery, Vec<Standing>), Error> {
    let node = admin.core.name_of(connection.node());
    let deadline_ms = u32::try_from(timeout.as_millis()).unwrap_or(u32::MAX);
    let request = Recover { deadline_ms, step };
    let deadline = deadline_in(timeout) + ANSWER_GRACE;
    let answer = connection.exchange(&request, Bytes::new(), deadline, MAX_ANSWER).await;
    let (recovery, list) = answer.map_err(|error| node_error(&node, error))?;
    Ok((recovery, admin.decode(connection.node(), &list)?))
}

fn down(reason: String) -> Error {
    Error::unreachable("the cluster", reason)
}
