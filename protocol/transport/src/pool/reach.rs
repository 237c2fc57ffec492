//! Dials a node that may be at several addresses. The dials race with staggered starts, as in Happy
//! Eyeballs.
//!
//! Invariants: the first address gets a head start, so no other address is dialled if it answers
//! promptly. A new address or a nudge (evidence that the node is alive) adds dials and cancels
//! none, so frequent updates cannot starve a slow dial. A peer is accepted only if it proves to be
//! the node ([`Dialer::dial_named`]), so a false address cannot lead to another node.
//! [`super::worker`] uses this module.

use std::{
    future::{Future, poll_fn},
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
    time::Duration,
};

use tokio::{sync::watch, time::sleep};

use super::{addresses::CandidateAddresses, peer::PooledPeer};
use crate::connection::{ConnectError, Connection, Dialer};

/// Head start of each address before the next address is dialled in parallel.
const HEAD_START: Duration = Duration::from_millis(250);
/// Delay of an additional dial after a new address or a nudge. A dial in progress often succeeds
/// within it.
const REDIAL_DELAY: Duration = Duration::from_millis(20);

type DialFuture<'a> =
    Pin<Box<dyn Future<Output = Result<Arc<Connection>, ConnectError>> + Send + 'a>>;

/// Returns a connection to the node and the address that worked.
///
/// # Errors
/// If all addresses fail, the error of the first address.
pub(super) async fn reach(
    dialer: &Dialer,
    peer: &PooledPeer,
    addresses: &mut watch::Receiver<CandidateAddresses>,
) -> Result<(Arc<Connection>, String), ConnectError> {
    let known = addresses.borrow_and_update().all().to_vec();
    let mut dials =
        RacingDials { dialer, peer, first: known.first().cloned(), dials: vec![], failed: None };
    for (position, addr) in (0..).zip(&known) {
        dials.begin(addr, HEAD_START * position);
    }

    let mut seen = known;
    let mut is_alive = false;
    loop {
        tokio::select! {
            biased;
            reached = poll_fn(|context| dials.poll(context)) => return reached,
            // The node may have moved to a new address.
            Ok(()) = addresses.changed() => {
                for addr in addresses.borrow_and_update().all() {
                    if !seen.contains(addr) {
                        dials.begin(addr, REDIAL_DELAY);
                        seen.push(addr.clone());
                    }
                }
            }
            // The node is alive. Packets sent before it listened are retransmitted only after a
            // second, so dial again.
            () = peer.nudge.notified(), if !is_alive => {
                is_alive = true;
                for addr in &seen {
                    dials.begin(addr, REDIAL_DELAY);
                }
            }
        }
    }
}

/// All dials to one node that are under way.
struct RacingDials<'a> {
    dialer: &'a Dialer,
    peer: &'a PooledPeer,
    first: Option<String>,
    dials: Vec<(String, DialFuture<'a>)>,
    /// The failure to report, with its address.
    failed: Option<(String, ConnectError)>,
}

impl<'a> RacingDials<'a> {
    fn begin(&mut self, addr: &str, after: Duration) {
        let dialer = self.dialer;
        let peer = self.peer;
        let to = addr.to_owned();
        let dial: DialFuture<'a> = Box::pin(async move {
            if !after.is_zero() {
                sleep(after).await;
            }
            dialer.dial_named(&to, peer.node, peer.name.as_deref()).await
        });
        self.dials.push((addr.to_owned(), dial));
    }

    /// Returns the first connection to the node, or an error once all dials have failed.
    fn poll(
        &mut self,
        context: &mut Context<'_>,
    ) -> Poll<Result<(Arc<Connection>, String), ConnectError>> {
        let mut at = 0;
        while let Some((_, dial)) = self.dials.get_mut(at) {
            let Poll::Ready(ended) = dial.as_mut().poll(context) else {
                at += 1;
                continue;
            };
            let (addr, _) = self.dials.remove(at);
            match ended {
                Ok(connection) => return Poll::Ready(Ok((connection, addr))),
                Err(error) if self.failed.is_none() || self.first.as_ref() == Some(&addr) => {
                    self.failed = Some((addr, error));
                }
                Err(_) => {}
            }
        }
        if !self.dials.is_empty() {
            return Poll::Pending;
        }
        let nowhere = || ConnectError::Local { addr: String::new(), detail: "no address".into() };
        Poll::Ready(Err(self.failed.take().map_or_else(nowhere, |(_, error)| error)))
    }
}
