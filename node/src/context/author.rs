//! Passes the certificates of a request's original sender on to the leader when the request is
//! forwarded.
//!
//! Invariant: a request made with a revoked certificate never enters the Raft log. A leader of this
//! version gets the serial numbers, and checks them itself. A leader of an earlier version cannot,
//! so this node first catches up with the leader's metadata, and checks them locally.

use std::sync::Arc;

use bytes::Bytes;
use quorate_certs::Serial;
use quorate_protocol::{
    code::Code,
    frame::{Frame, Message},
    message::{Failure, Join, ListDefinitions, MetaLog, Propose, Request},
};
use quorate_transport::connection::Connection;
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, timeout_at};

use super::NodeContext;
use crate::meta::Author;

/// The minor version from which a leader reads the serial numbers that are appended to a request.
const MINOR: u16 = 5;

/// A request with the serial numbers of its author's certificates appended. Earlier releases ignore
/// them.
#[derive(Serialize, Deserialize)]
pub(crate) struct ForwardedRequest<R> {
    request: R,
    serials: Vec<Vec<u8>>,
}

impl<R: Request> Message for ForwardedRequest<R> {
    const OP: u16 = R::OP;
}

impl<R: Request> Request for ForwardedRequest<R> {
    type Reply = R::Reply;
}

/// The author of a request that has arrived from `peer`. For a forwarded request, this includes the
/// certificates of the original sender.
pub(crate) fn of_request(peer: &Author, request: &Frame) -> Author {
    let more: Option<Vec<Vec<u8>>> = match request.op {
        Propose::OP => {
            request.message_with_more::<Propose, _>().ok().and_then(|(_, serials)| serials)
        }
        Join::OP => request.message_with_more::<Join, _>().ok().and_then(|(_, serials)| serials),
        _ => None,
    };
    let Some(more) = more else { return peer.clone() };
    peer.serials().iter().cloned().chain(more.iter().map(|bytes| Serial::new(bytes))).collect()
}

impl NodeContext {
    /// Fails if this node's metadata or its `ca.crl` has revoked a certificate of the current
    /// author.
    pub(crate) fn check_author(&self) -> Result<(), Failure> {
        let Some(author) = Author::current() else { return Ok(()) };
        let own = self.pool.dialer().credentials();
        let checked = author.check(&self.meta.map(), |serial| own.revocations().contains(serial));
        checked.map_err(|error| self.meta_failure(&error))
    }

    /// Prepares a request of the current author for the leader at the other end of a connection.
    pub(crate) async fn for_leader<R>(
        &self,
        leader: &Arc<Connection>,
        request: R,
        deadline: Instant,
    ) -> Result<ForwardedRequest<R>, Failure> {
        let minor = leader.welcome().minor;
        let mut serials = Vec::new();
        match Author::current() {
            Some(author) if minor >= MINOR => {
                serials.extend(author.serials().iter().map(|serial| serial.bytes().to_vec()));
            }
            // The metadata of still earlier versions has no revocations.
            Some(_) if minor >= ListDefinitions::MINOR => {
                self.apply_log_of(leader, deadline).await?;
                self.check_author()?;
            }
            _ => {}
        }
        Ok(ForwardedRequest { request, serials })
    }

    /// Waits until this node has applied all entries that the leader has now.
    async fn apply_log_of(
        &self,
        leader: &Arc<Connection>,
        deadline: Instant,
    ) -> Result<(), Failure> {
        let name = self.name_of(leader.node());
        let asked = leader.request(&MetaLog {}, Bytes::new(), deadline).await;
        let (end, _) = asked
            .map_err(|error| self.failure(Code::NoLeader, format!("leader {name}: {error}")))?;
        let applied = timeout_at(deadline, self.meta.applies_beyond(end.last.saturating_sub(1)));
        applied.await.map_err(|_| {
            self.failure(
                Code::NoLeader,
                format!("this node has not caught up with leader {name} yet"),
            )
        })
    }
}
