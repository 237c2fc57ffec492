//! Chooses the addresses of a new node, and writes its configuration file.
//!
//! Invariant: an address that cannot work is refused before the node has any data.

use std::{
    fmt,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener, ToSocketAddrs, UdpSocket},
    path::PathBuf,
};

use clap::Args;
use rustls::pki_types::ServerName;
use serde_json::json;

use super::{DIR_VARIABLE, HostDirectory, write};
use crate::fail::Fail;

const NODE_PORT: u16 = 7100;
pub(super) const GATEWAY_PORT: u16 = 8086;

/// The address at which others dial a node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct AdvertisedAddress {
    /// A name or an IP address, without brackets.
    pub(super) host: String,
    pub(super) port: u16,
}

impl AdvertisedAddress {
    /// Reads `HOST` or `HOST:PORT`.
    pub(super) fn parse(text: &str) -> Result<Self, String> {
        let split = text
            .rsplit_once(':')
            .filter(|_| text.parse::<IpAddr>().is_err() && !text.ends_with(']'));
        let (host, port) =
            split.map_or((text, Some(NODE_PORT)), |(host, port)| (host, port.parse().ok()));
        let host = host.trim_matches(['[', ']']);
        let is_host = ServerName::try_from(host).is_ok()
            && !host.parse().is_ok_and(|ip: IpAddr| ip.is_unspecified());
        let port = port.filter(|port| *port > 0 && is_host);
        let advice = "give the name or the IP address at which other hosts reach this one, with or without :PORT";
        Ok(Self { host: host.to_owned(), port: port.ok_or(advice)? })
    }

    /// The host with this port, as `HOST:PORT`.
    pub(super) fn at(&self, port: u16) -> String {
        let host = &self.host;
        if host.contains(':') { format!("[{host}]:{port}") } else { format!("{host}:{port}") }
    }

    pub(super) fn address(&self) -> String {
        self.at(self.port)
    }

    /// The names for the node's certificate, under which senders and browsers may reach its
    /// gateway.
    pub(super) fn names(&self, further: &[String]) -> Vec<String> {
        [&[&self.host[..], "localhost", "127.0.0.1"].map(str::to_owned), further].concat()
    }

    /// The addresses of the host. There are none if its name does not resolve.
    pub(super) fn resolve(&self) -> Vec<IpAddr> {
        self.address().to_socket_addrs().into_iter().flatten().map(|address| address.ip()).collect()
    }

    /// Whether the host is given as a loopback address. Other names may mean something else on
    /// other machines.
    pub(super) fn is_loopback(&self) -> bool {
        self.host.eq_ignore_ascii_case("localhost")
            || self.host.parse().is_ok_and(|ip: IpAddr| ip.to_canonical().is_loopback())
    }

    /// Whether the host is this machine.
    pub(super) fn is_here(&self) -> bool {
        self.is_loopback() || self.resolve().into_iter().any(is_own)
    }

    /// The IP address to listen on. It is a wildcard, unless the host is given as a loopback
    /// address.
    fn listen_ip(&self) -> Result<IpAddr, Fail> {
        let found = self.resolve();
        let is_public_ipv6 = |ip: &IpAddr| ip.is_ipv6() && !ip.is_loopback() && is_own(*ip);
        match found.iter().copied().filter(|ip| is_own(*ip)).min_by_key(IpAddr::is_ipv6) {
            Some(ip) if ip.is_loopback() && self.is_loopback() => Ok(ip),
            // Others may reach a name with both families by either, and the wildcard of IPv6 takes
            // both.
            Some(_) if found.iter().any(is_public_ipv6) && !are_families_apart() => {
                Ok(Ipv6Addr::UNSPECIFIED.into())
            }
            Some(IpAddr::V4(_)) => Ok(Ipv4Addr::UNSPECIFIED.into()),
            Some(IpAddr::V6(_)) => Ok(Ipv6Addr::UNSPECIFIED.into()),
            None if found.is_empty() => {
                Err(Fail::failed(format!("the name {} does not resolve on this host", self.host))
                    .help("correct the name, or add it to DNS or to /etc/hosts on all hosts")
                    .help("or advertise an IP address"))
            }
            None => Err(Fail::failed(format!("{} is not an address of this host", self.host))
                .help(format!(
                    "if others reach this host there through NAT, add --listen 0.0.0.0:{}",
                    self.port
                ))),
        }
    }
}

/// Whether this machine has the address.
pub(super) fn is_own(ip: IpAddr) -> bool {
    UdpSocket::bind((ip, 0)).is_ok()
}

/// Whether the system keeps IPv4 from a socket that listens on the wildcard of IPv6.
pub(super) fn are_families_apart() -> bool {
    std::fs::read("/proc/sys/net/ipv6/bindv6only").is_ok_and(|setting| setting.starts_with(b"1"))
}

/// The flags that `init` and `join` share.
#[derive(Args, Debug)]
pub(super) struct NodeSetupFlags {
    /// Keep everything in this directory, and run the node without systemd and without root
    #[arg(long, env = DIR_VARIABLE, value_name = "DIR")]
    pub(super) dir: Option<PathBuf>,
    /// UDP address to listen on [default: all addresses, at the advertised port]
    #[arg(long, value_name = "IP:PORT")]
    listen: Option<SocketAddr>,
    /// TCP address of the gateway for HTTPS [default: all addresses, at port 8086]
    #[arg(long, value_name = "IP:PORT")]
    gateway: Option<SocketAddr>,
}

impl NodeSetupFlags {
    /// The text of the configuration file, after a check of the addresses. It is `None` if the node
    /// has run with the file that it has, which then belongs to the operator.
    pub(super) fn configuration(
        &self,
        host: &HostDirectory,
        advertised: &AdvertisedAddress,
    ) -> Result<Option<String>, Fail> {
        if let Some(present) = host.setting("advertise").filter(|_| host.has_run()) {
            if present == advertised.address() {
                return Ok(None);
            }
            return Err(Fail::failed(format!("the node of this host has the address {present}"))
                .help(format!(
                    "to change the address, edit advertise in {} and restart the node",
                    host.config().display()
                ))
                .help(host.reset_advice()));
        }

        let listen = self
            .listen
            .map_or_else(|| Ok::<_, Fail>((advertised.listen_ip()?, advertised.port).into()), Ok)?;
        let gateway = self.gateway.unwrap_or_else(|| (listen.ip(), GATEWAY_PORT).into());

        UdpSocket::bind(listen).map_err(|error| {
            Fail::failed(format!("cannot listen on {listen}: {error}"))
                .help("stop the program that uses the port, or advertise another port")
        })?;
        TcpListener::bind(gateway).map_err(|error| {
            let other = SocketAddr::new(gateway.ip(), gateway.port().wrapping_add(1));
            Fail::failed(format!("cannot listen on {gateway}: {error}"))
                .help(format!("if InfluxDB still runs there, add --gateway {other}"))
        })?;

        let mut text = format!(
            "# 'quorate node --print-config' shows further settings. Most changes need a restart.\n{}gateway_settings.tls_cert = {}\n",
            host.common_settings(advertised, listen, gateway),
            json!(host.certs().to_string_lossy())
        );
        // Several directories may share a machine, so only the system's node takes this port.
        if host.is_system() {
            text.push_str("http = \"127.0.0.1:7180\"\n");
        }
        Ok(Some(text))
    }
}

impl HostDirectory {
    /// The lines that every configuration file of these commands has.
    pub(super) fn common_settings(
        &self,
        advertised: &AdvertisedAddress,
        listen: SocketAddr,
        gateway: impl fmt::Display,
    ) -> String {
        let settings = [
            ("data", self.data().to_string_lossy().into_owned()),
            ("cluster_file", self.cluster_file().to_string_lossy().into_owned()),
            ("advertise", advertised.address()),
            ("listen", listen.to_string()),
            ("gateway", gateway.to_string()),
        ];
        // A string of JSON is one of TOML too.
        settings.map(|(name, value)| format!("{name} = {}\n", json!(value))).concat()
    }

    pub(super) fn configure(&self, text: Option<String>) -> Result<(), Fail> {
        text.map_or(Ok(()), |text| write(&self.config(), &text))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_advertised_address_needs_no_port() {
        let read = |text| AdvertisedAddress::parse(text).map(|advertised| advertised.address());
        for (text, address) in [
            ("n1.lan", "n1.lan:7100"),
            ("10.0.0.1:1", "10.0.0.1:1"),
            ("fd00::1", "[fd00::1]:7100"),
            ("[::1]", "[::1]:7100"),
            ("[::1]:2", "[::1]:2"),
        ] {
            assert_eq!(read(text).unwrap(), address);
        }
        for wrong in ["", "0.0.0.0", "[::]:7100", "n1:0", "n1:http", "a b", "https://n1", "$(x)"] {
            assert!(read(wrong).is_err(), "{wrong}");
        }
    }
}
