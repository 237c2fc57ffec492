//! Disconnects from a peer that is no longer accepted after the credentials were reloaded, because
//! its certificate was revoked or its CA is no longer trusted.
//!
//! Invariants: a revoked peer is disconnected at once. If only the peer's CA is no longer trusted,
//! the connection lives for at most `connect_timeout` more. In that time [`crate::pool`] can
//! replace it if the peer has a new certificate. The expiry of a certificate closes no connection.
//! [`super::Connection`] starts one such task per connection.

use std::{sync::Arc, time::Duration};

use quorate_certs::PeerError;
use quorate_protocol::code::Close;
use tokio::{
    sync::watch,
    time::{Instant, sleep_until},
};

use super::{ConnectionState, Lost, canonical, dial::DialerTls, peer_chain};
use crate::lane::MultiplexedLane;

/// Runs until the connection ends. `tls` was last marked as seen when the handshake began. `grace`
/// is the time to replace a connection whose peer's CA is no longer trusted.
pub(super) async fn watch<const N: usize>(
    quic: quinn::Connection,
    state: Arc<ConnectionState>,
    lanes: [Arc<MultiplexedLane>; N],
    mut tls: watch::Receiver<Arc<DialerTls>>,
    grace: Duration,
) {
    let chain = peer_chain(&quic);
    let mut end = None;
    loop {
        let over = tokio::select! {
            biased;
            _ = quic.closed() => return,
            changed = tls.changed() => if changed.is_err() { return } else { false },
            () = over(end) => true,
        };

        let now = Arc::clone(&tls.borrow_and_update());
        match now.credentials.still_accepts(&chain) {
            Ok(()) => end = None,
            Err(PeerError::Distrusted { .. }) if !over => {
                end.get_or_insert(Instant::now() + grace);
                state.ca_distrusted.cancel();
            }
            Err(why) => {
                let addr = canonical(quic.remote_address());
                let why = why.to_string();
                tracing::warn!("disconnected from the node at {addr}: {why}");
                state.give_up(&quic, &lanes, Lost::Local, Close::Unauthorised, &why);
                return;
            }
        }
    }
}

async fn over(end: Option<Instant>) {
    match end {
        Some(end) => sleep_until(end).await,
        None => std::future::pending().await,
    }
}
