//! What a bad network does to connections, and what it does not.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use quorate_certs::SERVER_NAME;
use quorate_client::{
    config::TransportConfig,
    transport::connection::{Lost, RequestError, client_config},
};
use quorate_node::endpoint;
use quorate_protocol::{id::NodeId, message::Ping};
use quorate_tests::harness::net::{Link, SimNet};
use tokio::time::Instant;

use super::world::{
    client_credentials, connect, host, later, node_credentials, on, shard, sim_dialer, sim_node,
    simulate, write_to,
};

#[test]
fn a_mute_node_is_given_up_in_time_and_others_are_not() {
    simulate(50, async |net| {
        let mute = sim_node(&net, 1);
        let fine = sim_node(&net, 2);
        let dialer = sim_dialer(&net);
        let to_mute = connect(&dialer, &mute).await;
        let to_fine = connect(&dialer, &fine).await;
        let slow = write_to(shard::SLOW, 3_000);
        let open = tokio::spawn({
            let to_mute = Arc::clone(&to_mute);
            async move { to_mute.request(&slow, Bytes::from_static(b"mute"), later()).await }
        });
        to_mute.request(&Ping {}, Bytes::new(), later()).await.unwrap();
        net.partition(host(1), host(200));
        let start = Instant::now();
        let (lost, healthy) = tokio::join!(open, async {
            // A slow answer from a healthy node is waited for.
            let write = write_to(shard::SLOW, 3_000);
            to_fine.request(&write, Bytes::from_static(b"slow"), later()).await
        });
        let error = lost.unwrap().unwrap_err();
        assert!(matches!(error, RequestError::Lost(Lost::Mute)), "{error}");
        assert_eq!(to_mute.closed().await, Lost::Mute);
        healthy.unwrap();
        assert!(start.elapsed() < Duration::from_millis(3_100));

        // The time it took, alone.
        net.heal_all();
        let connection = connect(&dialer, &mute).await;
        net.partition(host(1), host(200));
        let start = Instant::now();
        let error = connection.request(&Ping {}, Bytes::new(), later()).await.unwrap_err();
        assert!(matches!(error, RequestError::Lost(Lost::Mute)), "{error}");
        let limit = dialer.config().mute_after;
        let took = start.elapsed();
        assert!(took >= limit * 9 / 10 && took <= limit * 5 / 4, "{took:?}");
        // What was never sent says so.
        let error = connection.request(&Ping {}, Bytes::new(), later()).await.unwrap_err();
        assert!(error.not_sent(), "{error}");
    });
}

#[test]
fn answers_that_cannot_come_back_make_a_node_mute_too() {
    simulate(51, async |net| {
        let node = sim_node(&net, 1);
        let connection = connect(&sim_dialer(&net), &node).await;
        net.block(host(1), host(200));
        let error = connection.request(&Ping {}, Bytes::new(), later()).await.unwrap_err();
        assert!(matches!(error, RequestError::Lost(Lost::Mute)), "{error}");
    });
}

#[test]
fn an_idle_connection_stays_and_a_dead_one_is_noticed() {
    simulate(52, async |net| {
        let node = sim_node(&net, 1);
        let dialer = sim_dialer(&net);
        let connection = connect(&dialer, &node).await;
        tokio::time::sleep(Duration::from_secs(600)).await;
        assert!(connection.lost().is_none());
        connection.request(&Ping {}, Bytes::new(), later()).await.unwrap();
        net.partition(host(1), host(200));
        let start = Instant::now();
        assert_eq!(connection.closed().await, Lost::TimedOut);
        assert!(start.elapsed() <= dialer.config().idle_timeout + Duration::from_millis(500));
    });
}

#[test]
fn a_short_gap_is_survived() {
    simulate(53, async |net| {
        let node = sim_node(&net, 1);
        let connection = connect(&sim_dialer(&net), &node).await;
        for _ in 0..10 {
            net.partition(host(1), host(200));
            let heal = async {
                tokio::time::sleep(Duration::from_millis(500)).await;
                net.heal_all();
            };
            let (answer, ()) =
                tokio::join!(connection.request(&Ping {}, Bytes::new(), later()), heal);
            answer.unwrap();
        }
    });
}

/// Some traffic over a bad network; returns the trace and the time it took.
fn noisy(seed: u64) -> (u64, u64, Duration) {
    simulate(seed, async |net: SimNet| {
        net.set_link(Link {
            jitter: Duration::from_millis(8),
            loss: 0.05,
            duplicate: 0.05,
            ..Link::default()
        });

        let start = Instant::now();
        let nodes = [sim_node(&net, 1), sim_node(&net, 2)];
        let dialer = sim_dialer(&net);

        let mut done = tokio::task::JoinSet::new();
        for node in &nodes {
            let connection = loop {
                // Even the handshake may be lost beyond its time limit.
                if let Ok(connection) = dialer.dial(&node.addr.to_string(), NodeId(0)).await {
                    break connection;
                }
            };
            for i in 0..40usize {
                let connection = Arc::clone(&connection);
                done.spawn(async move {
                    let payload = Bytes::from(vec![1; i * 700]);
                    let write = write_to(shard::ECHO, 0);
                    let echoed = connection.request(&write, payload.clone(), later()).await;
                    assert_eq!(echoed.unwrap().1, payload);
                });
            }
        }

        while let Some(result) = done.join_next().await {
            result.unwrap();
        }
        dialer.shutdown().await;
        let counters = net.counters();
        assert!(counters.lost > 0 && counters.duplicated > 0, "{counters:?}");
        (net.trace(), counters.sent, start.elapsed())
    })
}

#[test]
fn the_same_seed_gives_the_same_trace() {
    let first = noisy(60);
    assert_eq!(first, noisy(60));
    assert_ne!(first.0, noisy(61).0);
}

#[test]
fn address_tokens_age_with_the_simulation_and_not_with_the_machine() {
    simulate(62, async |net| {
        let credentials = node_credentials("n1");
        let config = TransportConfig::default();
        let (node, _) = endpoint::bind(&net.env(host(1)), on(1), &credentials, &config).unwrap();
        // A client keeps its tokens in its configuration.
        let clients = [200, 201].map(|n| {
            let endpoint = net.env(host(n)).client_endpoint(&config).unwrap();
            (endpoint, client_config(&client_credentials(), &config).unwrap())
        });

        let proves_address = async |client: usize| {
            let (endpoint, quic) = &clients[client];
            let dial = endpoint.connect_with(quic.clone(), on(1), SERVER_NAME).unwrap();
            let incoming = node.accept().await.unwrap();
            let is_proven = incoming.remote_address_validated();
            let (dialled, accepted) = tokio::join!(dial, incoming.accept().unwrap());
            let _open = (dialled.unwrap(), accepted.unwrap());
            // The new tokens arrive meanwhile.
            tokio::time::sleep(Duration::from_secs(1)).await;
            is_proven
        };

        assert!(!proves_address(0).await);
        std::thread::sleep(Duration::from_secs(1));
        assert!(!proves_address(1).await);
        assert!(proves_address(1).await);
        assert!(proves_address(0).await, "the older token is refused");
        tokio::time::sleep(Duration::from_secs(15 * 24 * 3600)).await;
        assert!(!proves_address(0).await, "a token lasts for two weeks");
    });
}
