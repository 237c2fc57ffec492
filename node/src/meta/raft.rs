//! Raft's messages over this node's own connections to its peers.
//!
//! Control lanes carry appends and votes ahead of all data; snapshots and large appends get streams of their
//! own.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use quorate_protocol::{
    code::Code,
    id::NodeId,
    message::{RaftAppend, RaftSnapshot, RaftStand, RaftVote},
};
use quorate_transport::{
    connection::{Connection, RequestError},
    pool::Pool,
};
use tokio::time::Instant;

use crate::meta::{Peer, RaftOp, RaftTransport, TransportError, TransportFuture};

/// Largest answer on a stream of its own, in bytes.
const MAX_ANSWER: usize = 1 << 20;
/// An append of at least this many bytes gets its own stream, so that heartbeats can overtake it.
const LARGE: usize = 32 << 10;

/// The minor protocol version that added handovers and the choice of voters.
pub(crate) const HANDOVER: u16 = 1;

/// The transport to all members.
pub(crate) struct Lanes {
    pool: Arc<Pool>,
}

impl Lanes {
    pub(crate) fn new(pool: Arc<Pool>) -> Arc<Self> {
        Arc::new(Self { pool })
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

impl RaftTransport for Lanes {
    fn call(&self, op: RaftOp, peer: Peer, payload: Bytes, ttl: Duration) -> TransportFuture<'_> {
        Box::pin(async move {
            let connection = self.connection(&peer)?;
            let deadline = Instant::now() + ttl;
            let answer = match op {
                RaftOp::Append if payload.len() >= LARGE => connection
                    .exchange(&RaftAppend {}, payload, deadline, MAX_ANSWER)
                    .await
                    .map(|(_, b)| b),
                RaftOp::Append => {
                    connection.request(&RaftAppend {}, payload, deadline).await.map(|(_, b)| b)
                }
                RaftOp::Vote => {
                    connection.request(&RaftVote {}, payload, deadline).await.map(|(_, b)| b)
                }
                RaftOp::Snapshot => connection
                    .exchange(&RaftSnapshot {}, payload, deadline, MAX_ANSWER)
                    .await
                    .map(|(_, b)| b),
            };
            answer.map_err(failed)
        })
    }

    fn is_connected(&self, node: NodeId) -> bool {
        self.pool.peer(node).is_some_and(|handle| handle.connection().is_some())
    }

    fn hands_over(&self, node: NodeId) -> bool {
        let connection = self.pool.peer(node).and_then(|handle| handle.connection());
        connection.is_some_and(|connection| connection.welcome().minor >= HANDOVER)
    }

    fn stand(&self, peer: Peer, term: u64, ttl: Duration) -> TransportFuture<'_> {
        Box::pin(async move {
            let (connection, request) = (self.connection(&peer)?, RaftStand { term });
            let answer = connection.request(&request, Bytes::new(), Instant::now() + ttl).await;
            answer.map(|(_, payload)| payload).map_err(failed)
        })
    }
}
