//! Releases the UDP port when a node stops, so that the next process can have it at once.
//!
//! A QUIC endpoint keeps its socket until all connections have been silent for a while: seconds, if
//! a peer does not answer. This does not matter to a node that stops, so the endpoint is rebound to
//! a dummy socket, which frees the port.

use std::{
    io::{self, IoSliceMut},
    net::{Ipv4Addr, SocketAddr},
    pin::Pin,
    sync::{Arc, Weak},
    task::{Context, Poll},
    time::Duration,
};

use quinn::{
    AsyncUdpSocket, UdpPoller,
    udp::{RecvMeta, Transmit},
};
use quorate_protocol::{boxed, code::Close};
use quorate_transport::connection::close_code;
use tokio::time::{sleep, timeout};

/// The longest wait for the close frames to be sent.
const CLOSE_TIMEOUT: Duration = Duration::from_millis(100);
/// Longest wait for the port.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(5);
/// How often the node checks whether the port is free.
const POLL_INTERVAL: Duration = Duration::from_millis(1);

/// The port that an endpoint was bound to.
#[derive(Debug)]
pub struct Port(Weak<dyn AsyncUdpSocket>);

impl Port {
    pub(super) fn of(socket: &Arc<dyn AsyncUdpSocket>) -> Self {
        Self(Arc::downgrade(socket))
    }

    /// Closes all connections, and returns when the port is free.
    #[boxed]
    pub async fn release(self, endpoint: quinn::Endpoint) {
        endpoint.close(close_code(Close::Done), b"");
        let _ = timeout(CLOSE_TIMEOUT, endpoint.wait_idle()).await;
        let left = Self::cut_off(&endpoint);
        drop(endpoint);
        let free = async {
            // The task of each connection must drop the socket too.
            while self.0.strong_count() > 0 {
                sleep(POLL_INTERVAL).await;
            }
        };
        if left.is_err() || timeout(RELEASE_TIMEOUT, free).await.is_err() {
            tracing::warn!("the node has stopped, but its UDP port is not free yet");
        }
    }

    /// Takes an endpoint off the network. It receives nothing and sends nothing, not even close
    /// frames.
    pub(crate) fn cut_off(endpoint: &quinn::Endpoint) -> io::Result<()> {
        // An endpoint keeps its socket and the one before that.
        let nowhere: Arc<dyn AsyncUdpSocket> = Arc::new(NullSocket);
        endpoint.rebind_abstract(Arc::clone(&nowhere))?;
        endpoint.rebind_abstract(nowhere)
    }
}

/// A socket that drops every datagram and never receives one.
#[derive(Debug)]
struct NullSocket;

impl AsyncUdpSocket for NullSocket {
    fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn UdpPoller>> {
        Box::pin(Self)
    }

    fn try_send(&self, _: &Transmit<'_>) -> io::Result<()> {
        Ok(())
    }

    fn poll_recv(
        &self,
        _: &mut Context<'_>,
        _: &mut [IoSliceMut<'_>],
        _: &mut [RecvMeta],
    ) -> Poll<io::Result<usize>> {
        Poll::Pending
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        Ok((Ipv4Addr::UNSPECIFIED, 0).into())
    }
}

impl UdpPoller for NullSocket {
    fn poll_writable(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }
}
