//! Passes the certificates of a request's original sender on to the leader when the request is
//! forwarded.
//!
//! Invariant: a request made with a revoked certificate never enters the Raft log. The leader gets
//! the serial numbers, and checks them itself.

use quorate_certs::Serial;
use quorate_protocol::{
    frame::{Frame, Message},
    message::{Failure, Join, Propose, Request},
};
use serde::{Deserialize, Serialize};

use super::NodeContext;
use crate::meta::Author;

/// A request with the serial numbers of its author's certificates appended.
#[derive(Serialize, Deserialize)]
pub(crate) struct ForwardedRequest<R> {
    request: R,
    serials: Vec<Vec<u8>>,
}

impl<R> ForwardedRequest<R> {
    /// Prepares a request of the current author for the leader.
    pub(crate) fn new(request: R) -> Self {
        let author = Author::current();
        let serials = author.iter().flat_map(Author::serials);
        Self { request, serials: serials.map(|serial| serial.bytes().to_vec()).collect() }
    }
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
}
