//! Tries the addresses of a host name and of a [`LocalNode`], and limits the time of a dial.
//!
//! The attempts race with staggered starts, as in Happy Eyeballs. The next address, such as the one
//! on which a local node listens, is tried after 250 ms at most. Starting a later attempt cancels
//! no earlier one.
//!
//! Invariants: an address that does not answer is given up after `connect_timeout`, unless this
//! side is a client that knows its link to be slow. Once the node has answered, the time limit
//! grows with the delay of that answer, and a timeout no longer blames the firewall.

use std::{
    net::SocketAddr,
    pin::pin,
    sync::{Arc, OnceLock, atomic::Ordering},
    time::Duration,
};

use futures_util::{
    StreamExt,
    future::{Either, select},
    stream::FuturesUnordered,
};
use quorate_protocol::{boxed, code::Close};
use tokio::time::{Instant, sleep, timeout, timeout_at};

use super::{Dialer, DialerTls, ExpectedNode, is_quiet};
use crate::{
    config::TransportConfig,
    connection::{ConnectError, Connection},
    local_node::LocalNode,
    patience::stretch,
    quiet,
};

/// The longest head start of an address before the next one is tried too, as in RFC 8305.
const HEAD_START: Duration = Duration::from_millis(250);
/// The longest round trip that a dial assumes because of earlier answers. It is the default of
/// RFC 9002.
const SLOW_INITIAL_RTT: Duration = Duration::from_millis(333);
/// The idle timeout towards a node of the same process, which gives the longest pause between
/// keep-alives.
const IN_PROCESS_IDLE: Duration = Duration::from_secs(30);

/// Whether a dial has failed without an answer of the node.
const fn is_unanswered(error: &ConnectError) -> bool {
    use ConnectError::{Local, Resolve, Unreachable};
    matches!(error, Resolve { .. } | Unreachable { .. } | Local { .. })
}

/// Whether a node that this side trusts has refused it. Any other failure at the local address may
/// be a stranger's.
const fn is_refusal(error: &ConnectError) -> bool {
    matches!(error, ConnectError::CertificateRefused { .. } | ConnectError::Unauthorised { .. })
}

impl Dialer {
    /// Also reaches this node at the address on which it listens.
    #[doc(hidden)]
    #[must_use]
    pub fn with_local_node(self, local_node: Option<LocalNode>) -> Self {
        Self { local_node, ..self }
    }

    /// The address on this host that a dial of `addr` tries too.
    #[doc(hidden)]
    #[must_use]
    pub fn local_beside(&self, addr: &str) -> Option<SocketAddr> {
        self.local_node.as_ref()?.beside(addr)
    }

    /// Dials `addr` itself if `connection` has reached its node at the local address instead.
    ///
    /// # Errors
    /// If the node is not reached at `addr`.
    #[doc(hidden)]
    #[boxed]
    pub async fn try_advertised(
        &self,
        addr: &str,
        connection: &Connection,
    ) -> Result<(), ConnectError> {
        if self.local_beside(addr) == Some(connection.remote_addr()) {
            let node = ExpectedNode { id: connection.node(), name: None };
            self.try_resolved(addr, node).await?.close(Close::Done, "");
        }
        Ok(())
    }

    /// Returns the first connection to the node at `addr`.
    pub(super) async fn try_addresses(
        &self,
        addr: &str,
        node: ExpectedNode<'_>,
    ) -> Result<Arc<Connection>, ConnectError> {
        let begun = Instant::now();
        if let Some(LocalNode { addr: local, advertised: None }) = self.local_node
            && node.name == Some(self.identity().name())
        {
            return self.attempt(addr, local, node, begun, Duration::ZERO).await;
        }
        let advertised = Box::pin(self.try_resolved(addr, node));
        let Some(local) = self.local_beside(addr) else { return advertised.await };
        let local = Box::pin(self.attempt(addr, local, node, begun, HEAD_START));
        match select(advertised, local).await {
            Either::Left((Err(failed), local)) if is_unanswered(&failed) => {
                // A caller that waits for `connect_timeout` must still hear of a name that does not
                // resolve.
                match timeout_at(begun + self.config.connect_timeout * 3 / 4, local).await {
                    Ok(ended) if ended.as_ref().err().is_none_or(is_refusal) => ended,
                    _ => Err(failed),
                }
            }
            Either::Left((ended, _)) | Either::Right((ended @ Ok(_), _)) => ended,
            Either::Right((Err(local), advertised)) => advertised.await.map_err(|failed| {
                if is_unanswered(&failed) && is_refusal(&local) { local } else { failed }
            }),
        }
    }

    /// Returns the first connection to an address that `addr` resolves to.
    async fn try_resolved(
        &self,
        addr: &str,
        node: ExpectedNode<'_>,
    ) -> Result<Arc<Connection>, ConnectError> {
        let limit = self.config.connect_timeout;
        // The errors of a handshake keep `addr`, because the pool may dial the address in an error.
        let translated = self.translation.of(addr);
        let target = translated.as_deref().unwrap_or(addr);
        let resolved = timeout(limit, self.env.sockets.resolve(target)).await;
        let mut found = resolved
            .unwrap_or_else(|late| Err(late.into()))
            .map_err(|source| ConnectError::Resolve { addr: target.into(), source })?;
        if self.endpoint.local_addr().is_ok_and(|local| local.is_ipv4()) {
            found.retain(SocketAddr::is_ipv4);
        }

        let head_start = HEAD_START.min(limit / u32::try_from(found.len().max(1)).unwrap_or(1));
        let begun = Instant::now();
        let mut attempts = FuturesUnordered::new();
        for (position, remote) in (0u32..).zip(found) {
            attempts.push(self.attempt(addr, remote, node, begun, head_start * position));
        }

        let mut failed = None;
        while let Some(ended) = attempts.next().await {
            match ended {
                Ok(connection) => return Ok(connection),
                // An answer says more than silence.
                Err(ConnectError::Unreachable { .. }) if failed.is_some() => {}
                Err(error) => failed = Some(error),
            }
        }
        Err(failed.unwrap_or_else(|| ConnectError::Local {
            addr: addr.into(),
            detail: "the name has no address that this endpoint can reach".into(),
        }))
    }

    /// The QUIC settings of a dial. A client that knows its link to be slow repeats its first
    /// packets later, because the copies would fill the link's queue and displace the rest of the
    /// handshake.
    pub(super) fn quic_for_link(&self, tls: &DialerTls, remote: SocketAddr) -> quinn::ClientConfig {
        let mut quic = tls.quic.clone();
        if self.local_node == Some(LocalNode { addr: remote, advertised: None }) {
            // A node cannot die unnoticed by a client in its own process.
            let idle_timeout = self.config.idle_timeout.max(IN_PROCESS_IDLE);
            quic.transport_config(
                TransportConfig { idle_timeout, ..self.config.clone() }.quiet_quic(),
            )
            .initial_dst_cid_provider(Arc::new(quiet::first_id));
        } else if self.first_answer_limit() > self.config.connect_timeout {
            let known = self.quickest_answer().min(SLOW_INITIAL_RTT);
            let initial_rtt = self.config.initial_rtt.max(known);
            quic.transport_config(
                TransportConfig { initial_rtt, ..self.config.clone() }.quiet_quic(),
            );
        } else if !is_quiet(&self.identity())
            && let Some(spaced) = self.config.quic_among(self.peer_count.load(Ordering::Relaxed))
        {
            quic.transport_config(spaced).initial_dst_cid_provider(Arc::new(quiet::first_id));
        }
        quic
    }

    /// How long a dial waits for the first answer. On a slow link, a client's dials queue behind
    /// each other.
    fn first_answer_limit(&self) -> Duration {
        let limit = self.config.connect_timeout;
        if !is_quiet(&self.identity()) {
            return limit;
        }
        // QUIC itself ends a silent handshake after twice the idle timeout.
        stretch(limit, self.quickest_answer()).min(self.config.idle_timeout * 3 / 2).max(limit)
    }

    /// Tries one address, `delay` after the dial has `begun`.
    async fn attempt(
        &self,
        addr: &str,
        remote: SocketAddr,
        node: ExpectedNode<'_>,
        begun: Instant,
        delay: Duration,
    ) -> Result<Arc<Connection>, ConnectError> {
        if !delay.is_zero() {
            sleep(delay).await;
        }

        let limit = self.config.connect_timeout;
        let answered = OnceLock::new();
        let mut handshake = pin!(self.handshake(addr, remote, node, &answered));
        if let Ok(ended) = timeout_at(begun + limit, &mut handshake).await {
            return ended;
        }

        let after = self.first_answer_limit();
        if after > limit
            && answered.get().is_none()
            && let Ok(ended) = timeout_at(begun + after, &mut handshake).await
        {
            return ended;
        }

        let Some(&first_answer) = answered.get() else {
            return Err(ConnectError::Unreachable { addr: addr.into(), after });
        };
        let limit = stretch(limit, first_answer);
        timeout_at(begun + limit, handshake).await.unwrap_or_else(|_| {
            let detail = format!(
                "the node answered, but did not finish the handshake within {limit:.1?}, so it is overloaded, \
                 or the link is slow or loses packets"
            );
            Err(ConnectError::Broken { addr: addr.into(), detail })
        })
    }
}
