//! Addresses that may be host names. A gateway listens on such addresses, and sends datagrams to
//! them.
//!
//! Invariant: an address keeps its name, and is not resolved until it is used. `sockets` resolves
//! the addresses to listen on.

use std::{
    fmt, io,
    net::{Ipv4Addr, Ipv6Addr, SocketAddr},
    str::FromStr,
    time::Duration,
};

use serde::{Deserialize, Serialize};
use tokio::{io::Interest, net::UdpSocket, time::timeout};

/// How long the sender waits for an address to refuse the first datagram, before it assumes that a
/// receiver listens there.
const REFUSAL_WAIT: Duration = Duration::from_millis(250);

/// An address to listen on, as InfluxDB's configuration has it: `127.0.0.1:2003`, `localhost:2003`
/// or `:2003`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct ListenAddress(pub(crate) IpOrHostName);

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum IpOrHostName {
    Ip(SocketAddr),
    /// A host, which may be empty, and a port.
    Name(String, u16),
}

impl ListenAddress {
    /// The port.
    #[must_use]
    pub const fn port(&self) -> u16 {
        match self.0 {
            IpOrHostName::Ip(addr) => addr.port(),
            IpOrHostName::Name(_, port) => port,
        }
    }

    /// Changes the port.
    #[doc(hidden)]
    pub fn set_port(&mut self, new: u16) {
        match &mut self.0 {
            IpOrHostName::Ip(addr) => addr.set_port(new),
            IpOrHostName::Name(_, port) => *port = new,
        }
    }
}

impl From<SocketAddr> for ListenAddress {
    fn from(addr: SocketAddr) -> Self {
        Self(IpOrHostName::Ip(addr))
    }
}

/// A text is not a [`ListenAddress`].
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0:?} is no address; write IP:PORT, NAME:PORT, or :PORT for all addresses")]
pub struct AddressError(String);

impl FromStr for ListenAddress {
    type Err = AddressError;

    fn from_str(text: &str) -> Result<Self, AddressError> {
        let is_name = |host: &str| {
            host.chars().all(|character| character.is_alphanumeric() || "-_.".contains(character))
        };
        let named = || {
            let (host, port) = text.rsplit_once(':').filter(|(host, _)| is_name(host))?;
            Some(IpOrHostName::Name(host.to_owned(), port.parse().ok()?))
        };
        let address = text.parse().ok().map(IpOrHostName::Ip).or_else(named);
        address.map(Self).ok_or_else(|| AddressError(text.to_owned()))
    }
}

impl TryFrom<String> for ListenAddress {
    type Error = AddressError;

    fn try_from(text: String) -> Result<Self, AddressError> {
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
            IpOrHostName::Ip(addr) => addr.fmt(f),
            IpOrHostName::Name(host, port) => write!(f, "{host}:{port}"),
        }
    }
}

/// Sends datagrams to the address of a host name at which a receiver listens. It keeps using one
/// address until that address refuses.
#[derive(Default)]
pub(crate) struct DatagramSender(Option<UdpSocket>);

impl DatagramSender {
    pub(crate) async fn send(
        &mut self,
        resolved: &[SocketAddr],
        datagram: &[u8],
    ) -> io::Result<()> {
        let is_resolved =
            |socket: &&UdpSocket| socket.peer_addr().is_ok_and(|peer| resolved.contains(&peer));
        if let Some(socket) = self.0.as_ref().filter(is_resolved)
            && socket.send(datagram).await.is_ok()
        {
            return Ok(());
        }

        // InfluxDB sends to IPv4, so try that first: a receiver that has worked with InfluxDB
        // listens there, whatever its firewall answers.
        let mut resolved = resolved.to_vec();
        resolved.sort_by_key(SocketAddr::is_ipv6);

        let mut failure = io::Error::other("the name has no address");
        for (at, to) in resolved.iter().enumerate() {
            match send_first(*to, datagram, at + 1 < resolved.len()).await {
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

/// Sends a datagram from a new socket. While there are other addresses to try, a refusal is an
/// error.
async fn send_first(to: SocketAddr, datagram: &[u8], has_others: bool) -> io::Result<UdpSocket> {
    let any =
        if to.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    let socket = UdpSocket::bind(SocketAddr::new(any, 0)).await?;
    socket.connect(to).await?;
    socket.send(datagram).await?;
    if has_others {
        let _ = timeout(REFUSAL_WAIT, socket.ready(Interest::ERROR)).await;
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
            let error = text.parse::<ListenAddress>().unwrap_err();
            assert!(error.to_string().contains(":PORT"), "{text}");
        }
    }

    #[tokio::test]
    async fn datagrams_reach_a_receiver_on_either_address_of_a_name_once() {
        for hosts in [["127.0.0.1", "::1"], ["::1", "127.0.0.1"]] {
            let Ok(receiver) = UdpSocket::bind((hosts[0], 0)).await else { continue };
            let port = receiver.local_addr().unwrap().port();
            let resolved =
                [hosts[1], hosts[0]].map(|host| SocketAddr::new(host.parse().unwrap(), port));
            let mut sender = DatagramSender::default();
            let mut got = [0];
            for number in 0..3 {
                sender.send(&resolved, &[number]).await.unwrap();
                timeout(Duration::from_secs(20), receiver.recv(&mut got)).await.unwrap().unwrap();
                assert_eq!(got, [number]);
            }
        }
    }
}
