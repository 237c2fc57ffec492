//! Resolves the addresses that a gateway listens on, binds their sockets, and accepts connections.
//! The HTTP server and the listeners both use this module.
//!
//! Invariants: a host name stands for all of its IPv4 and IPv6 addresses, and a missing host for
//! all addresses of this machine. An IP address stands only for itself, so `0.0.0.0` accepts no
//! IPv6.

use std::{
    future::poll_fn,
    io,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, ToSocketAddrs},
    task::Poll,
    time::Duration,
};

use socket2::{Domain, Socket, Type};
use tokio::{
    net::{TcpListener, TcpSocket, TcpStream},
    time::sleep,
};

use crate::{
    address::{IpOrHostName, ListenAddress},
    error::GatewayError,
};

/// Pause after a connection that could not be accepted.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

impl ListenAddress {
    /// The addresses of this machine for which it stands. There is at least one. The call may wait
    /// for DNS.
    ///
    /// # Errors
    /// [`GatewayError::Name`].
    #[doc(hidden)]
    pub fn resolve(&self) -> Result<Vec<SocketAddr>, GatewayError> {
        let (host, port) = match &self.0 {
            IpOrHostName::Ip(addr) => return Ok(vec![*addr]),
            IpOrHostName::Name(host, port) if host.is_empty() => {
                return Ok(wildcard_addresses().into_iter().map(|ip| (ip, *port).into()).collect());
            }
            IpOrHostName::Name(host, port) => (host.as_str(), *port),
        };

        let failed = |why| GatewayError::Name { address: self.clone(), why };
        let found = (host, 0).to_socket_addrs().map_err(|error| failed(error.to_string()))?;
        // `localhost` resolves to ::1 even where IPv6 is turned off, so keep only the addresses
        // that can be bound.
        let mut own: Vec<_> =
            found.filter(|addr| std::net::UdpSocket::bind(addr).is_ok()).collect();
        for addr in &mut own {
            addr.set_port(port);
        }
        own.sort_unstable();
        own.dedup();
        if own.is_empty() {
            return Err(failed(
                "the host name does not resolve to an address of this machine".to_owned(),
            ));
        }
        Ok(own)
    }
}

/// The wildcard addresses that together cover every address family of this machine.
fn wildcard_addresses() -> Vec<IpAddr> {
    let four = Ipv4Addr::UNSPECIFIED.into();
    let six = Ipv6Addr::UNSPECIFIED.into();
    match Socket::new(Domain::IPV6, Type::DGRAM, None).and_then(|socket| socket.only_v6()) {
        Ok(false) => vec![six],
        Ok(true) => vec![four, six],
        Err(_) => vec![four],
    }
}

/// Binds each address with `bind`, which also returns its port. With port 0, all get the port of
/// the first. Returns the sockets, and the address of the first.
pub(crate) fn bind_all<S>(
    addrs: &[SocketAddr],
    bind: impl Fn(SocketAddr) -> io::Result<(S, SocketAddr)>,
) -> Result<(Vec<S>, SocketAddr), GatewayError> {
    let mut sockets = Vec::new();
    let mut first = None::<SocketAddr>;
    for mut addr in addrs.iter().copied() {
        addr.set_port(first.unwrap_or(addr).port());
        let (socket, local) = bind(addr).map_err(|source| GatewayError::Bind { addr, source })?;
        first.get_or_insert(local);
        sockets.push(socket);
    }
    Ok((sockets, first.ok_or(GatewayError::Contradiction("there is no address to listen on"))?))
}

/// Listens with a backlog of `waiting` connections. With a smaller backlog, the kernel resets some
/// connections of a burst.
pub(crate) fn listen(addr: SocketAddr, waiting: u32) -> io::Result<(TcpListener, SocketAddr)> {
    let socket = if addr.is_ipv4() { TcpSocket::new_v4()? } else { TcpSocket::new_v6()? };
    // A restarted gateway need not wait until the kernel has forgotten the old connections.
    socket.set_reuseaddr(true)?;
    socket.bind(addr)?;
    let local = socket.local_addr()?;
    Ok((socket.listen(waiting.max(1))?, local))
}

/// Accepts the next connection from any of the sockets, in round-robin order.
pub(crate) async fn accept(listeners: &mut [TcpListener]) -> Option<(TcpStream, SocketAddr)> {
    listeners.rotate_left(listeners.len().min(1));
    let next = poll_fn(|cx| {
        listeners
            .iter()
            .map(|listener| listener.poll_accept(cx))
            .find(Poll::is_ready)
            .unwrap_or(Poll::Pending)
    });
    match next.await {
        Ok((stream, peer)) => {
            // Answers are small, and senders wait for them.
            let _ = stream.set_nodelay(true);
            // A listener for both families shows a peer of IPv4 as ::ffff:a.b.c.d.
            Some((stream, (peer.ip().to_canonical(), peer.port()).into()))
        }
        Err(error) => {
            // The process may be out of file descriptors, for example. The pause prevents a busy
            // loop.
            tracing::warn!(%error, "cannot accept a connection");
            sleep(ACCEPT_PAUSE).await;
            None
        }
    }
}
