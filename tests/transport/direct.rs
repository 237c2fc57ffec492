//! Connections within one process. The tests that use `simulate_both` show what they have in common
//! with the others.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use quorate_client::transport::{
    connection::{Dialer, Lost},
    env::Env,
};
use quorate_protocol::code::Close;
use quorate_transport::{config::TransportConfig, local_node::LocalNode};
use tokio::{
    task::JoinSet,
    time::{sleep, timeout},
};

use super::{
    streams::scan,
    world::{
        Node, connect, dialer, host, later, node_credentials, shard, sim_dialer, sim_node,
        simulate, write_to,
    },
};

#[test]
fn only_requests_to_a_node_of_the_same_process_need_no_packets() {
    simulate(90, async |net| {
        net.share_process(&[host(1), host(200)]);
        let dialer = sim_dialer(&net);
        let payload = Bytes::from(vec![7; 1_500_000]);
        for (node, is_direct) in [(sim_node(&net, 1), true), (sim_node(&net, 2), false)] {
            let connection = connect(&dialer, &node).await;
            let before = net.counters().delivered_bytes;
            let write = write_to(shard::ECHO, 0);
            let (_, echoed) = connection.request(&write, payload.clone(), later()).await.unwrap();
            assert!(echoed == payload);
            assert_eq!(net.counters().delivered_bytes - before < 100_000, is_direct);
            let traffic = connection.traffic();
            assert!(traffic.sent_bytes.min(traffic.received_bytes) > 1_500_000, "{traffic:?}");
        }
    });
}

#[test]
fn an_idle_gateway_keeps_its_own_node_with_few_packets() {
    simulate(92, async |net| {
        net.share_process(&[host(1), host(200)]);
        let node = sim_node(&net, 1);
        let env = net.env(host(200));
        let config = TransportConfig::default();
        let endpoint = env.client_endpoint(&config).unwrap();
        let dialer = Dialer::new(env, endpoint, node_credentials("n1"), config).unwrap();
        let dialer = dialer.with_local_node(Some(LocalNode::in_process(node.addr)));
        let connection = connect(&dialer, &node).await;
        sleep(Duration::from_secs(10)).await;
        let before = net.counters().sent;
        sleep(Duration::from_secs(300)).await;
        assert!(net.counters().sent - before < 40, "{:?}", net.counters());
        connection.request(&write_to(shard::ECHO, 0), Bytes::new(), later()).await.unwrap();
    });
}

#[test]
fn a_neighbour_that_takes_no_answers_is_closed_and_told_why() {
    simulate(91, async |net| {
        net.share_process(&[host(1), host(200)]);
        let node = sim_node(&net, 1);
        let dialer = sim_dialer(&net);
        let connection = connect(&dialer, &node).await;
        let long = scan(10_000, 100_000);
        let _unread = connection.open_stream(&long, Bytes::new(), later()).await.unwrap();
        sleep(Duration::from_secs(1)).await;
        assert!(connection.traffic().received_bytes < 2 << 20, "more than a window");
        let lost = timeout(Duration::from_secs(60), connection.closed()).await.unwrap();
        assert!(matches!(lost, Lost::Closed { code: Close::Overloaded, .. }), "{lost}");
        node.idle().await;
    });
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lanes_and_streams_in_memory_work_across_threads() {
    let env = Env::system().with_local_delivery();
    let node = Node::start(&env, ([127, 0, 0, 1], 0).into(), 1);
    let dialer = dialer(&env);
    let connection = connect(&dialer, &node).await;
    let mut calls = JoinSet::new();
    for number in 0..8_u8 {
        let connection = Arc::clone(&connection);
        calls.spawn(async move {
            let write = write_to(shard::ECHO, 0);
            let scan = scan(3, 600_000);
            for length in (0..200_000).step_by(9_973) {
                let payload = Bytes::from(vec![number; length]);
                let answer = connection.request(&write, payload.clone(), later()).await;
                assert!(answer.unwrap().1 == payload);
                let answer = connection.exchange(&scan, Bytes::new(), later(), usize::MAX).await;
                assert_eq!(answer.unwrap().1.len(), 1_200_000);
            }
        });
    }
    calls.join_all().await;
}
