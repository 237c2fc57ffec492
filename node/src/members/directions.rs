//! Handles asymmetric network partitions: keeps a member that can dial others but cannot be dialled
//! from becoming leader, and relays a leader's messages to members that it cannot reach.
//!
//! Invariant: a node refuses a member's appends and vote requests only if it has a majority without
//! that member, to which it is connected in both directions. So a refusal never costs the cluster
//! its only possible leader. [`crate::meta::links`] has the reasons for both rules.

use std::time::Duration;

use bytes::Bytes;
use quorate_protocol::{
    code::Code,
    id::NodeId,
    message::{Failure, Relay},
};
use quorate_transport::pool::PeerHandle;
use tokio::time::{Instant, sleep};

use crate::{
    context::NodeContext,
    meta::{RaftOp, raft},
    peer::Peer,
};

/// Whether these members and this node are a majority of the voters.
fn is_majority_with(cx: &NodeContext, members: Vec<NodeId>) -> bool {
    cx.meta
        .position()
        .is_ok_and(|position| position.is_majority(members.into_iter().chain([cx.node])))
}

/// Refuses a Raft message from a member that this node cannot dial, so that the other members elect
/// a leader that they can dial.
pub(crate) async fn check_dialable(cx: &NodeContext, peer: &Peer) -> Result<(), Failure> {
    let missed = cx.pool.peer(peer.node).and_then(|peer| peer.missed());
    // A dial may be under way.
    if missed.is_none_or(|missed| missed <= cx.config.transport.connect_timeout) {
        return Ok(());
    }
    let mut linked: Vec<_> = cx.pool.peers().iter().map(PeerHandle::node).collect();
    linked.retain(|node| cx.is_up(*node) && cx.links.incoming_for(*node).is_some());
    if !is_majority_with(cx, linked) {
        return Ok(());
    }
    // The refusal is delayed, because the sender retries at once.
    sleep(Duration::from_millis(cx.config.meta.heartbeat_ms / 2)).await;
    let detail = format!(
        "this node cannot connect to {}; help: see 'quorate status'",
        cx.name_of(peer.node)
    );
    Err(cx.failure(Code::Unavailable, detail))
}

/// Allows this node to use relays while a majority answers its appends directly.
pub(super) fn allow_relays(cx: &NodeContext) {
    cx.links.allow_relays(|followers| !followers.is_empty() && is_majority_with(cx, followers));
}

/// Forwards a leader's message, and returns the payload of the answer.
pub(crate) async fn relay(
    cx: &NodeContext,
    request: Relay,
    payload: Bytes,
) -> Result<Bytes, Failure> {
    let failed = |why: String| {
        cx.failure(Code::Unavailable, format!("node {}: {why}", cx.name_of(request.to)))
    };
    let connection = cx.connection(request.to).ok_or_else(|| failed("it is down".to_owned()))?;
    let op = if request.is_snapshot { RaftOp::Snapshot } else { RaftOp::Append };
    let deadline = Instant::now() + Duration::from_millis(request.deadline_ms.into());
    raft::send(&connection, op, payload, deadline).await.map_err(|why| failed(why.to_string()))
}
