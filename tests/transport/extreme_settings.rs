//! No value of a setting of the transport panics, and the longest duration means no limit.

use std::time::Duration;

use bytes::Bytes;
use quorate_client::{config::TransportConfig, transport::pool::Pool};
use quorate_protocol::{id::NodeId, message::Ping};
use tokio::time::{sleep, timeout};

use super::world::{
    Node, client_credentials, connect, dialer_with, host, later, node_credentials, on, simulate,
};

fn with_durations(all: Duration) -> TransportConfig {
    TransportConfig {
        connect_timeout: all,
        idle_timeout: all,
        keep_alive: all,
        mute_after: all,
        backoff_min: all,
        backoff_max: all,
        breaker_hold: all,
        renew_spread: all,
        initial_rtt: all,
        drain_timeout: all,
        ..TransportConfig::default()
    }
}

fn with_numbers(all: u32) -> TransportConfig {
    TransportConfig {
        breaker_failures: all,
        breaker_trials: all,
        credit: all,
        max_requests: all,
        max_message: all,
        receive_budget: all,
        stream_window: all,
        stranger_window: all,
        send_window: all,
        max_mtu: all as u16,
        socket_buffer: all,
        max_connections: all,
        max_handshakes: all,
        handshake_buffer: all,
        ..TransportConfig::default()
    }
}

#[test]
fn extreme_settings_work_or_fail_with_an_error() {
    let many_streams = TransportConfig { stream_window: 0, ..TransportConfig::default() };
    for (config, works) in [
        (with_durations(Duration::MAX), true),
        (with_durations(Duration::ZERO), false),
        (with_numbers(u32::MAX), true),
        (with_numbers(0), false),
        (many_streams, true),
    ] {
        simulate(1, async |net| {
            let node =
                Node::with(&net.env(host(1)), on(1), 1, node_credentials("n1"), config.clone());
            for credentials in [client_credentials(), node_credentials("n2")] {
                let pool = Pool::new(dialer_with(&net.env(host(200)), credentials, config.clone()));
                pool.update([(NodeId(1), on(1).to_string())]);
                let peer = pool.peer(NodeId(1)).unwrap();
                let limit = Duration::from_millis(if works { 600_000 } else { 60 });
                let up = timeout(limit, peer.wait_up()).await;
                if works {
                    let connection = up.unwrap_or_else(|_| panic!("{config:?}: {peer:?}")).unwrap();
                    connection.request(&Ping {}, Bytes::new(), later()).await.unwrap();
                }
                pool.shutdown().await;
            }
            node.server.shutdown().await;
        });
    }
}

#[test]
fn without_limits_a_request_outlasts_an_outage() {
    simulate(2, async |net| {
        let config = TransportConfig {
            initial_rtt: Duration::from_millis(50),
            ..with_durations(Duration::MAX)
        };
        let node = Node::with(&net.env(host(1)), on(1), 1, node_credentials("n1"), config.clone());
        let dialer = dialer_with(&net.env(host(200)), client_credentials(), config);
        let connection = connect(&dialer, &node).await;
        net.partition(host(1), host(200));
        let heal = async {
            sleep(Duration::from_secs(15)).await;
            net.heal_all();
        };
        tokio::join!(connection.request(&Ping {}, Bytes::new(), later()), heal).0.unwrap();
    });
}
