//! A pass: permission from a node's circuit breaker to send one write.
//!
//! Invariant: a pass reports to the breaker exactly once. It reports the outcome of its write, or
//! an unknown outcome if it is dropped. The client takes a pass for every copy of a part.

use super::{
    breaker::{BreakerOutcome, BreakerTicket},
    peer::PeerHandle,
};

/// Permission to send one write to a node.
#[derive(Debug)]
pub struct Pass {
    peer: PeerHandle,
    ticket: Option<BreakerTicket>,
}

impl Pass {
    pub(super) const fn new(peer: PeerHandle, ticket: BreakerTicket) -> Self {
        Self { peer, ticket: Some(ticket) }
    }

    /// Reports that the node stored the write, or refused it for a valid reason.
    pub fn worked(mut self) {
        self.end(BreakerOutcome::Worked);
    }

    /// Reports that the node cannot store anything at present.
    pub fn failed(mut self) {
        self.end(BreakerOutcome::Failed);
    }

    fn end(&mut self, outcome: BreakerOutcome) {
        if let Some(ticket) = self.ticket.take() {
            self.peer.ended(ticket, outcome);
        }
    }
}

impl Drop for Pass {
    fn drop(&mut self) {
        self.end(BreakerOutcome::Unknown);
    }
}
