//! Addresses that may be names: where a gateway listens, and where it sends datagrams.
//!
//! Invariants: a name stands for all of its addresses, of both families, and a missing host for all addresses of this machine.
//! An IP address stands only for itself, so `0.0.0.0` takes no IPv6.

use std::{
    fmt, io,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, ToSocketAddrs},
    str::FromStr,
    time::Duration,
};

use serde::{Deserialize, Serialize};
use socket2::{Domain, Socket, Type};
use tokio::{io::Interest, net::UdpSocket, time::timeout};

use crate::server::GatewayError;

/// How long an address of a name has to refuse its first datagram, before it counts as the right one.
const REFUSAL: Duration = Duration::from_millis(250);

/// An address to listen on, as InfluxDB's configuration has it: `127.0.0.1:2003`, `localhost:2003` or `:2003`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct ListenAddress(Form);

#[derive(Clone, Debug, PartialEq, Eq)]
enum Form {
    Ip(SocketAddr),
    /// A host, which may be empty, and a port.
    Name(String, u16),
}

impl ListenAddress {
    /// The address, if it is written with an IP address.
    #[must_use]
    pub const fn literal(&self) -> Option<SocketAddr> {
        match self.0 {
            Form::Ip(addr) => Some(addr),
            Form::Name(..) => None,
        }
    }

    /// The port.
    #[must_use]
    pub const fn port(&self) -> u16 {
        match self.0 {
            Form::Ip(addr) => addr.port(),
            Form::Name(_, port) => port,
        }
    }

    /// Changes the port.
    pub fn set_port(&mut self, new: u16) {
        match &mut self.0 {
            Form::Ip(addr) => addr.set_port(new),
            Form::Name(_, port) => *port = new,
        }
    }

    /// The addresses of this machine for which it stands. There is at least one. The call may wait for DNS.
    ///
    /// # Errors
    /// [`GatewayError::Name`].
    pub fn resolve(&self) -> Result<Vec<SocketAddr>, GatewayError> {
        let (host, port) = match &self.0 {
            Form::Ip(addr) => return Ok(vec![*addr]),
            Form::Name(host, port) if host.is_empty() => {
                return Ok(wildcards().into_iter().map(|ip| (ip, *port).into()).collect());
            }
            Form::Name(host, port) => (host.as_str(), *port),
        };
        let failed = |why| GatewayError::Name { address: self.clone(), why };
        let found = (host, 0).to_socket_addrs().map_err(|error| failed(error.to_string()))?;
        // `localhost` has ::1 also where IPv6 is turned off.
        let mut own = Vec::from_iter(found.filter(|addr| std::net::UdpSocket::bind(addr).is_ok()));
        own.iter_mut().for_each(|addr| addr.set_port(port));
        own.sort();
        own.dedup();
        if own.is_empty() {
            return Err(failed("the name has no address of this machine".to_owned()));
        }
        Ok(own)
    }
}

/// The wildcards that together take every family of this machine.
fn wildcards() -> Vec<IpAddr> {
    let (four, six) = (Ipv4Addr::UNSPECIFIED.into(), Ipv6Addr::UNSPECIFIED.into());
    match Socket::new(Domain::IPV6, Type::DGRAM, None).and_then(|socket| socket.only_v6()) {
        Ok(false) => vec![six],
        Ok(true) => vec![four, six],
        Err(_) => vec![four],
    }
}

/// Binds each address with `bind`, which also returns its port. With port 0, all get the port of the first. Returns the sockets,
/// and the address of the first.
pub(crate) fn bind_all<S>(
    addrs: &[SocketAddr],
    bind: impl Fn(SocketAddr) -> io::Result<(S, SocketAddr)>,
) -> Result<(Vec<S>, SocketAddr), GatewayError> {
    let (mut sockets, mut first) = (Vec::new(), None::<SocketAddr>);
    for mut addr in addrs.iter().copied() {
        addr.set_port(first.unwrap_or(addr).port());
        let (socket, local) = bind(addr).map_err(|source| GatewayError::Bind { addr, source })?;
        first.get_or_insert(local);
        sockets.push(socket);
    }
    Ok((sockets, first.ok_or(GatewayError::Contradiction("there is no address to listen on"))?))
}

impl From<SocketAddr> for ListenAddress {
    fn from(addr: SocketAddr) -> Self {
        Self(Form::Ip(addr))
    }
}

impl FromStr for ListenAddress {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let is_name =
            |host: &str| host.chars().all(|it| it.is_alphanumeric() || "-_.".contains(it));
        let named = || {
            let (host, port) = text.rsplit_once(':').filter(|(host, _)| is_name(host))?;
            Some(Form::Name(host.to_owned(), port.parse().ok()?))
        };
        text.parse().ok().map(Form::Ip).or_else(named).map(Self).ok_or_else(|| {
            format!("{text:?} is no address; write IP:PORT, NAME:PORT, or :PORT for all addresses")
        })
    }
}

impl TryFrom<String> for ListenAddress {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        text.parse()
    }
}

impl From<ListenAddress> for String {
    fn from(address: ListenAddress) -> Self {
        address.to_string()
    }
}

impl fmt::Display for ListenAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.0 {
            Form::Ip(addr) => addr.fmt(f),
            Form::Name(host, port) => write!(f, "{host}:{port}"),
        }
    }
}

/// Sends datagrams to the address of a name at which somebody listens. It stays with one address until that refuses.
#[derive(Default)]
pub(crate) struct DatagramSender(Option<UdpSocket>);

impl DatagramSender {
    pub(crate) async fn send(&mut self, found: &[SocketAddr], datagram: &[u8]) -> io::Result<()> {
        let is_found = |socket: &&UdpSocket| socket.peer_addr().is_ok_and(|it| found.contains(&it));
        if let Some(socket) = self.0.as_ref().filter(is_found)
            && socket.send(datagram).await.is_ok()
        {
            return Ok(());
        }
        // InfluxDB sends to IPv4, so a receiver that has worked with it listens there, whatever its firewall answers.
        let mut found = found.to_vec();
        found.sort_by_key(SocketAddr::is_ipv6);
        let mut failure = io::Error::other("the name has no address");
        for (at, to) in found.iter().enumerate() {
            match send_first(*to, datagram, at + 1 < found.len()).await {
                Ok(socket) => {
                    self.0 = Some(socket);
                    return Ok(());
                }
                Err(error) => failure = error,
            }
        }
        Err(failure)
    }
}

/// Sends a datagram from a new socket. While there are other addresses to try, a refusal is an error.
async fn send_first(to: SocketAddr, datagram: &[u8], has_others: bool) -> io::Result<UdpSocket> {
    let any =
        if to.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    let socket = UdpSocket::bind(SocketAddr::new(any, 0)).await?;
    socket.connect(to).await?;
    socket.send(datagram).await?;
    if has_others {
        let _ = timeout(REFUSAL, socket.ready(Interest::ERROR)).await;
        socket.take_error()?.map_or(Ok(()), Err)?;
    }
    Ok(socket)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_address_is_written_as_it_was_read() {
        for text in [":2003", "localhost:2003", "0.0.0.0:2003", "[::1]:2003"] {
            assert_eq!(text.parse::<ListenAddress>().unwrap().to_string(), text);
        }
        for text in ["", "2003", "localhost", "::1:2003", ":70000", "udp://host:1"] {
            assert!(text.parse::<ListenAddress>().unwrap_err().contains(":PORT"), "{text}");
        }
    }

    #[tokio::test]
    async fn datagrams_reach_a_receiver_on_either_address_of_a_name_once() {
        for hosts in [["127.0.0.1", "::1"], ["::1", "127.0.0.1"]] {
            let Ok(receiver) = UdpSocket::bind((hosts[0], 0)).await else { continue };
            let port = receiver.local_addr().unwrap().port();
            let found = [hosts[1], hosts[0]].map(|it| SocketAddr::new(it.parse().unwrap(), port));
            let (mut sender, mut got) = (DatagramSender::default(), [0]);
            for number in 0..3 {
                sender.send(&found, &[number]).await.unwrap();
                timeout(Duration::from_secs(20), receiver.recv(&mut got)).await.unwrap().unwrap();
                assert_eq!(got, [number]);
            }
        }
    }
}
