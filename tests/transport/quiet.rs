//! Who keeps an idle connection open, and what that costs.

use std::time::Duration;

use quorate_client::config::TransportConfig;
use quorate_node::endpoint;
use quorate_protocol::hello::ALPN;
use quorate_tests::harness::net::Uplink;
use tokio::time::sleep;

use super::world::{
    Node, client_credentials, connect, dialer_with, host, node_credentials, on, sim_dialer,
    sim_node, simulate,
};

const MINUTE: Duration = Duration::from_secs(60);

#[test]
fn a_longer_idle_timeout_saves_traffic_and_keeps_the_place_in_a_nat() {
    simulate(1, async |net| {
        net.set_uplink(host(200), Uplink::new(1_000_000, 60));
        let node = sim_node(&net, 1);
        let config = TransportConfig { idle_timeout: MINUTE, ..TransportConfig::default() };
        let dialer = dialer_with(&net.env(host(200)), client_credentials(), config);
        let connection = connect(&dialer, &node).await;
        sleep(MINUTE).await;
        net.read_meter(host(200));
        // This includes the time after which other connections search for larger packets again.
        sleep(MINUTE * 12).await;
        let meter = net.read_meter(host(200));
        assert!(meter.datagrams >= 2 * 2 * 12 && meter.bytes < 12 * 350, "{meter:?}");
        assert_eq!(connection.lost(), None);
    });
}

/// Such a client is the one of `SPEC.md`.
#[test]
fn a_client_that_sends_no_keep_alives_gets_those_of_the_node() {
    simulate(2, async |net| {
        let patient = TransportConfig { connect_timeout: MINUTE * 2, ..TransportConfig::default() };
        let _node = Node::with(&net.env(host(1)), on(1), 1, node_credentials("n1"), patient);
        let tls = client_credentials().client_config(ALPN).unwrap();
        let tls = quinn::crypto::rustls::QuicClientConfig::try_from(tls).unwrap();
        let config = quinn::ClientConfig::new(std::sync::Arc::new(tls));
        let endpoint = net.env(host(200)).client_endpoint(&TransportConfig::default()).unwrap();
        let quic = endpoint.connect_with(config, on(1), quorate_certs::SERVER_NAME).unwrap();
        let quic = quic.await.unwrap();
        sleep(MINUTE).await;
        assert_eq!(quic.close_reason(), None);
    });
}

/// A node of an earlier release answers every handshake with the same settings.
#[test]
fn a_node_that_knows_no_quiet_connections_keeps_them_open() {
    simulate(3, async |net| {
        let credentials = node_credentials("n1");
        let config = TransportConfig::default();
        let (node, _) = endpoint::bind(&net.env(host(1)), on(1), &credentials, &config).unwrap();
        let quiet =
            quorate_client::transport::connection::client_config(&client_credentials(), &config);
        let client = sim_dialer(&net);
        let dial =
            client.endpoint().connect_with(quiet.unwrap(), on(1), quorate_certs::SERVER_NAME);
        let (dialled, accepted) =
            tokio::join!(dial.unwrap(), async { node.accept().await.unwrap().await });
        let dialled = dialled.unwrap();
        let _accepted = accepted.unwrap();
        sleep(MINUTE).await;
        assert_eq!(dialled.close_reason(), None);
    });
}
