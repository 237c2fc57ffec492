//! Checks whether a pool can reach a node now.
//!
//! Invariant: a node counts as reached only if it has answered a ping over the pool's own
//! connection, after the check began. The pool's next request to the node therefore finds that
//! connection open.

use std::time::Duration;

use bytes::Bytes;
use quorate_protocol::{
    id::NodeId,
    message::{Ping, Unreached},
};
use tokio::time::{Instant, sleep, timeout_at};

use super::{DownReason, PeerHandle, PeerState};
use crate::connection::{ConnectError, Lost};

/// The pause after a failed ping, or while the pool does not know the node.
const RETRY_DELAY: Duration = Duration::from_millis(50);

/// Tries to reach a node until the deadline, and returns the failure if it does not. `find` returns
/// the node's handle, once the pool knows the node.
pub async fn probe(
    node: NodeId,
    find: impl Fn(NodeId) -> Option<PeerHandle>,
    deadline: Instant,
) -> Option<Unreached> {
    let answered = async {
        loop {
            if let Some(peer) = find(node) {
                peer.nudge();
                if let Some(connection) = peer.wait_up().await
                    && connection.request(&Ping {}, Bytes::new(), deadline).await.is_ok()
                {
                    return;
                }
            }
            sleep(RETRY_DELAY).await;
        }
    };
    timeout_at(deadline, answered).await.err()?;

    let reason = match find(node).map(|peer| peer.state()) {
        None => Some("the node is not in its own cluster map yet".to_owned()),
        Some(PeerState::Down { reason: DownReason::Connect(error), .. }) => {
            (!matches!(*error, ConnectError::Unreachable { .. })).then(|| error.to_string())
        }
        Some(PeerState::Down { reason: DownReason::Lost(lost @ Lost::Closed { .. }), .. }) => {
            Some(lost.to_string())
        }
        Some(_) => None,
    };
    Some(Unreached { node, by_gateway: false, reason })
}
