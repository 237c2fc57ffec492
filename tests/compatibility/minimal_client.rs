//! A client that was written from "A minimal client" in the specification of 0.1.11 keeps working,
//! although it speaks minor version 0.
//!
//! Invariant: the requests come from `released/minimal-session.txt`, and never from today's
//! specification.

use std::sync::Arc;

use bytes::Bytes;
use quorate_client::transport::connection::Connection;
use quorate_protocol::{
    code::Code,
    frame::Frame,
    id::MetaIndex,
    message::{ListDefinitions, MetaGet, ReadTimes, Request, Scan, Status, Tokens},
};
use quorate_test_support::spec::unhex;
use quorate_tests::harness::{cluster::Cluster, limit::simulated, observe::TIME_LIMIT};
use tokio::time::Instant;

use super::session::{MAX_ANSWER, connect, decode, replay, series, write_and_read};

/// A frame of the frozen session.
fn frame(name: &str) -> Frame {
    let lines = include_str!("../released/minimal-session.txt").lines();
    let (_, hex) =
        lines.filter_map(|line| line.split_once(' ')).find(|(of, _)| *of == name).unwrap();
    decode(&unhex(hex))
}

#[test]
fn the_frozen_session_writes_and_reads_its_points() {
    simulated(async {
        let mut cluster = Cluster::simulated(1, 9_202).await;
        let node = write_and_read(&mut cluster, frame).await;
        assert_eq!(node.welcome().minor, 0);

        // The epoch may be left out.
        let (_, rows) = replay::<Scan>(&node, frame("scan")).await;
        assert_eq!(series(rows), series(frame("rows").payload));
        cluster.finish().await;
    });
}

async fn assert_unsupported<R: Request>(node: &Arc<Connection>, request: R) {
    let answer =
        node.exchange(&request, Bytes::new(), Instant::now() + TIME_LIMIT, MAX_ANSWER).await;
    let error = answer.map(drop).unwrap_err();
    assert_eq!(error.code(), Code::Unsupported, "{error}");
    assert!(error.to_string().contains("upgrade this client"), "{error}");
}

#[test]
fn other_ops_are_refused_and_the_connection_stays() {
    simulated(async {
        let mut cluster = Cluster::simulated(1, 9_203).await;
        let node = connect(&mut cluster, frame).await;
        let meta_index = MetaIndex(0);
        assert_unsupported(&node, Status {}).await;
        assert_unsupported(&node, ReadTimes {}).await;
        assert_unsupported(&node, Tokens { meta_index, edition: 0 }).await;
        assert_unsupported(&node, ListDefinitions { meta_index, edition: 0 }).await;
        replay::<MetaGet>(&node, frame("map-asked")).await;
        cluster.finish().await;
    });
}
