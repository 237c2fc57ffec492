//! `quorate node --gateway`: a gateway in the process of a node.
//!
//! Invariants: the gateway is an ordinary application of the cluster, with its own client and the
//! node's certificate. It reaches this node through memory, whatever the network and DNS do. It
//! starts when the node serves, and finishes its requests before the node stops. The node's library
//! does not know the gateway, so its settings are defined here; they share the node's configuration
//! file.

use std::{
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener, UdpSocket},
    path::Path,
    time::Duration,
};

use documented::{Documented, DocumentedFields};
use quorate_client::{Client, config::ClientConfig};
use quorate_gateway::{Gateway, GatewayConfig, GatewayError, ListenAddress};
use quorate_node::Node;
use quorate_protocol::message::Notice;
use quorate_transport::{env::Env, local_node::LocalNode};
use serde::{Deserialize, Serialize};

use crate::{fail::Fail, files};

/// How long copies that are still on their way may take when the node stops. `quorate.service`
/// gives it 30 s for everything.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);

/// The gateway's part of a node's configuration file.
#[derive(
    Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, Documented, DocumentedFields,
)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct HostedGatewayConfig {
    /// The address of a gateway in this node's process: HTTP for Telegraf, Prometheus and others,
    /// see 'quorate gateway --help'. None by default. `:8086` means all addresses, and port 0 takes
    /// a free port.
    pub(crate) gateway: Option<ListenAddress>,
    /// The settings of that gateway.
    pub(crate) gateway_settings: GatewayConfig,
}

impl HostedGatewayConfig {
    /// The names of its fields.
    pub(super) const NAMES: [&str; 2] = ["gateway", "gateway_settings"];

    /// Checks the gateway's settings before the node starts.
    pub(super) fn check(&self) -> Result<(), Fail> {
        let Some(addr) = &self.gateway else { return Ok(()) };
        Gateway::check(addr, &self.gateway_settings).map_err(refused)
    }

    /// Checks that the gateway's ports are free, so that a node does not join its cluster and then
    /// exit because of a port.
    pub(super) fn try_port(&self) -> Result<(), Fail> {
        let Some(http) = &self.gateway else { return Ok(()) };
        let GatewayConfig { udp, graphite, collectd, .. } = &self.gateway_settings;
        let taken = |addr| move |source| refused(GatewayError::Bind { addr, source });
        for address in graphite.iter().chain([http]) {
            for addr in address.resolve().map_err(refused)? {
                TcpListener::bind(addr).map_err(taken(addr))?;
            }
        }
        for address in [udp, graphite, collectd].into_iter().flatten() {
            for addr in address.resolve().map_err(refused)? {
                UdpSocket::bind(addr).map_err(taken(addr))?;
            }
        }
        Ok(())
    }

    /// The names of the settings that differ in `other`. Changing any of them needs a restart.
    pub(super) fn differences(&self, other: &Self) -> Vec<String> {
        let same = [self.gateway == other.gateway, self.gateway_settings == other.gateway_settings];
        let names = Self::NAMES.into_iter().zip(same);
        names.filter(|(_, same)| !same).map(|(name, _)| name.to_owned()).collect()
    }

    /// The environment that the node and its gateway share.
    pub(super) fn env(&self) -> Env {
        if self.gateway.is_some() { Env::system().with_local_delivery() } else { Env::system() }
    }

    /// Starts the gateway, if one is configured, for this node.
    pub(super) async fn start(
        &self,
        node: &Node,
        certs: &Path,
        env: Env,
        plain_cubic: bool,
    ) -> Result<Option<Gateway>, Fail> {
        let Some(addr) = &self.gateway else { return Ok(None) };
        let mut config = self.gateway_settings.clone();
        files::limit_connections(&mut config);
        let mut client = ClientConfig { close_timeout: CLOSE_TIMEOUT, ..config.client_config() };
        client.transport.plain_cubic = plain_cubic;
        let client =
            Client::builder().local_node(LocalNode::in_process(node.addr())).config(client);
        // Like the node, the client watches the directory for renewed certificates.
        let client = client.certificates(certs).env(env).connect_lazy()?;
        let watched = client.clone();
        node.host_gateway(move |id| watched.admin().peer(id));
        let ranking = client.clone();
        node.report_slow_nodes(move || ranking.admin().slow_nodes());
        let gateway = Gateway::start(client, addr.clone(), config).await.map_err(refused)?;
        let view = node.view();
        gateway.report_host(move || view.withdrawn_for());
        Ok(Some(gateway))
    }
}

/// Lets the node show a notice while its gateway cannot load a renewed certificate. Never returns.
pub(super) async fn show_renewal_errors(node: &Node, gateway: Option<&Gateway>) {
    const KIND: &str = "https_certificate";

    if let Some(mut errors) = gateway.and_then(Gateway::renewal_error) {
        // The gateway may have found an error before this subscription.
        errors.mark_changed();
        while errors.changed().await.is_ok() {
            let Some(error) = errors.borrow_and_update().clone() else {
                node.end_host_notice(KIND);
                continue;
            };
            let detail = format!(
                "{error}. The gateway keeps its earlier certificate, but the next start would \
                 fail. Correct that file, and let the node's user read it"
            );
            node.report_host(Notice { kind: KIND.to_owned(), detail, stops: false });
        }
    }
    std::future::pending().await
}

/// The address at which a program on this machine reaches a listener, which may be bound to a
/// wildcard.
pub(crate) fn local_address(listener: SocketAddr) -> SocketAddr {
    let ip = match listener.ip() {
        IpAddr::V4(ip) if ip.is_unspecified() => Ipv4Addr::LOCALHOST.into(),
        IpAddr::V6(ip) if ip.is_unspecified() => Ipv6Addr::LOCALHOST.into(),
        ip => ip,
    };
    SocketAddr::new(ip, listener.port())
}

/// The refusal of an address that `flag` gives to a gateway without TLS.
pub(crate) fn unprotected(flag: &str, addr: SocketAddr) -> Fail {
    Fail::usage(format!(
        "{flag} {addr}: other machines reach this address, and without TLS anyone on the network \
         path could read data and tokens"
    ))
}

fn refused(error: GatewayError) -> Fail {
    match error {
        GatewayError::Unprotected(addr) => unprotected("--gateway", addr)
            .help("set gateway_settings.tls_cert in the configuration file")
            .help("or set gateway_settings.plain = true to allow connections without TLS"),
        GatewayError::Contradiction(why) => Fail::usage(format!("gateway_settings: {why}")),
        wrong @ GatewayError::Setting { .. } => Fail::usage(format!("gateway_settings.{wrong}")),
        other => Fail::failed(format!("gateway: {other}")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_wildcard_address_is_dialled_on_this_machine() {
        let dialled = |addr: &str| local_address(addr.parse().unwrap()).to_string();
        assert_eq!(dialled("0.0.0.0:7100"), "127.0.0.1:7100");
        assert_eq!(dialled("[::]:7100"), "[::1]:7100");
        assert_eq!(dialled("10.0.0.1:7100"), "10.0.0.1:7100");
    }

    #[test]
    fn a_taken_port_is_told_before_the_node_starts() {
        let taken = TcpListener::bind("127.0.0.1:0").unwrap();
        let hosted = HostedGatewayConfig {
            gateway: taken.local_addr().ok().map(Into::into),
            ..HostedGatewayConfig::default()
        };
        let Err(Fail::Failed(why)) = hosted.try_port() else { panic!("it was taken") };
        let why = why.to_string();
        assert!(why.contains("choose another address"), "{why}");

        // A child process of another test can hold the listener for a moment after it is dropped,
        // so the free port is one that the system chooses.
        let free = HostedGatewayConfig {
            gateway: "127.0.0.1:0".parse().ok(),
            ..HostedGatewayConfig::default()
        };
        assert!(free.try_port().is_ok());
    }

    #[test]
    fn an_address_that_others_reach_needs_tls_or_a_word() {
        let mut hosted = HostedGatewayConfig {
            gateway: "0.0.0.0:8086".parse().ok(),
            ..HostedGatewayConfig::default()
        };
        let Err(Fail::Usage(why)) = hosted.check() else { panic!("it was taken") };
        let why = why.to_string();
        for way in ["gateway_settings.tls_cert", "gateway_settings.plain"] {
            assert!(why.contains(way), "{why}");
        }
        hosted.gateway_settings.plain = true;
        assert!(hosted.check().is_ok());
        assert_eq!(hosted.differences(&HostedGatewayConfig::default()), HostedGatewayConfig::NAMES);
        assert!(hosted.differences(&hosted).is_empty());
    }
}
