//! Carries Raft's messages over this node's own connections to its peers.
//!
//! Control lanes carry appends and votes ahead of all data. Snapshots and large appends get streams
//! of their own. An append or a snapshot for a node that has no connection, or that refuses this
//! one, goes through a follower ([`super::links`]).

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use quorate_protocol::{
    boxed,
    code::Code,
    id::NodeId,
    message::{RaftAppend, RaftSnapshot, RaftStand, RaftVote, Relay, Status},
};
use quorate_transport::{
    connection::{Connection, RequestError},
    env::BoxFuture,
    pool::Pool,
};
use tokio::time::Instant;

use crate::{Peer, RaftOp, RaftTransport, TransportError, TransportFuture, links::Links};

/// Largest answer on a stream of its own, in bytes.
const MAX_ANSWER: usize = 1 << 20;
/// An append of at least this many bytes gets its own stream, so that heartbeats can overtake it.
const LARGE_APPEND_BYTES: usize = 32 << 10;

/// The `RaftTransport` of a real node. It is named after the lanes of its connections, which are
/// long-lived QUIC streams that carry many requests at once.
pub struct Lanes {
    pool: Arc<Pool>,
    links: Arc<Links>,
}

impl Lanes {
    /// Sends over the connections of `pool`, and around the broken links that `links` knows.
    pub fn new(pool: Arc<Pool>, links: Arc<Links>) -> Arc<Self> {
        Arc::new(Self { pool, links })
    }

    /// The connection to the follower that passes a message on to a node, if the message cannot go
    /// there directly.
    fn relay_to(&self, to: NodeId) -> Option<Arc<Connection>> {
        if self.is_connected(to) && !self.links.is_refused_by(to) {
            return None;
        }
        let able = |via| self.pool.peer(via)?.connection();
        able(self.links.relay_to(to, |via| able(via).is_some())?)
    }

    fn connection(&self, peer: &Peer) -> Result<Arc<Connection>, TransportError> {
        let handle = self.pool.peer(peer.id);
        handle.and_then(|handle| handle.connection()).ok_or_else(|| {
            TransportError::Unreachable(format!("node {} at {} is down", peer.id, peer.addr))
        })
    }
}

fn failed(error: RequestError) -> TransportError {
    match error {
        RequestError::NotSent(reason) => TransportError::Unreachable(reason.to_string()),
        // The peer's disk will stay full for a while.
        RequestError::Failure(failure) if failure.code == Code::DiskFull => {
            TransportError::Unreachable(failure.detail)
        }
        other => TransportError::Network(other.to_string()),
    }
}

/// Sends a message of Raft over a connection, and returns the payload of the answer.
#[boxed]
pub async fn send(
    connection: &Arc<Connection>,
    op: RaftOp,
    payload: Bytes,
    deadline: Instant,
) -> Result<Bytes, RequestError> {
    Ok(match op {
        RaftOp::Append if payload.len() >= LARGE_APPEND_BYTES => {
            connection.exchange(&RaftAppend {}, payload, deadline, MAX_ANSWER).await?.1
        }
        RaftOp::Append => connection.request(&RaftAppend {}, payload, deadline).await?.1,
        RaftOp::Vote => connection.request(&RaftVote {}, payload, deadline).await?.1,
        RaftOp::Snapshot => {
            connection.exchange(&RaftSnapshot {}, payload, deadline, MAX_ANSWER).await?.1
        }
    })
}

impl RaftTransport for Lanes {
    fn call(&self, op: RaftOp, peer: Peer, payload: Bytes, ttl: Duration) -> TransportFuture<'_> {
        Box::pin(async move {
            let to = peer.id;
            let deadline = Instant::now() + ttl;
            if op != RaftOp::Vote
                && let Some(via) = self.relay_to(to)
            {
                let deadline_ms = u32::try_from(ttl.as_millis()).unwrap_or(u32::MAX);
                let request = Relay { to, is_snapshot: op == RaftOp::Snapshot, deadline_ms };
                let answer = via.exchange(&request, payload, deadline, MAX_ANSWER).await;
                let (_, answer) =
                    answer.map_err(|why| TransportError::Unreachable(why.to_string()))?;
                self.links.note_relayed(to, via.node());
                return Ok(answer);
            }

            // Record whether the direct link works, which decides whether later messages need a
            // relay.
            let answer = send(&self.connection(&peer)?, op, payload, deadline).await;
            match &answer {
                _ if op == RaftOp::Vote => {}
                Ok(_) => self.links.note_answer(to),
                Err(RequestError::Failure(failure)) if failure.code == Code::Unavailable => {
                    self.links.note_refusal(to);
                }
                Err(_) => {}
            }
            answer.map_err(failed)
        })
    }

    fn is_connected(&self, node: NodeId) -> bool {
        self.pool.peer(node).is_some_and(|handle| handle.connection().is_some())
    }

    fn reconnected(&self, node: NodeId) -> BoxFuture<'static, ()> {
        let mut changes = self.pool.changes();
        let peer = self.pool.peer(node);
        let current = move || Some(peer.as_ref()?.connection()?.stable_id());
        let before = current();
        Box::pin(async move {
            while current().is_none_or(|now| Some(now) == before) {
                if changes.changed().await.is_err() {
                    std::future::pending().await
                }
            }
            // A new connection wakes several tasks in a random order. Raft goes last, so that a
            // simulation is repeatable.
            tokio::time::sleep(Duration::from_millis(1)).await;
        })
    }

    fn lacks_leader(&self, node: NodeId, ttl: Duration) -> BoxFuture<'_, bool> {
        Box::pin(async move {
            let Some(connection) = self.pool.peer(node).and_then(|peer| peer.connection()) else {
                return false;
            };
            let answer = connection.request(&Status {}, Bytes::new(), Instant::now() + ttl).await;
            answer.is_ok_and(|(status, _)| status.leader.is_none())
        })
    }

    fn stand(&self, peer: Peer, term: u64, ttl: Duration) -> TransportFuture<'_> {
        Box::pin(async move {
            let connection = self.connection(&peer)?;
            let request = RaftStand { term };
            let answer = connection.request(&request, Bytes::new(), Instant::now() + ttl).await;
            answer.map(|(_, payload)| payload).map_err(failed)
        })
    }
}
