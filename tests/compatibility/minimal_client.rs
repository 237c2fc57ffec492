//! A client that was written from "A minimal client" in the specification of 0.1.11 keeps working,
//! although it speaks minor version 0.
//!
//! Invariant: the requests come from `released/minimal-session.txt`, and never from today's
//! specification.

use std::{sync::Arc, time::Duration};

use bytes::{Buf, Bytes, BytesMut};
use quorate_client::connection::Connection;
use quorate_protocol::{
    change::Outcome,
    code::Code,
    frame::{Frame, FrameCodec},
    hello::Hello,
    id::{Epoch, MetaIndex, NodeId},
    map::apply_updates,
    message::{
        ListDefinitions, MetaGet, MetaSync, Propose, ReadTimes, Request, Scan, Status, Tokens,
        Write, Written,
    },
    rows::Rows,
};
use quorate_tests::harness::{
    cluster::Cluster,
    limit::simulated,
    observe::{TIME_LIMIT, create_database},
    raw::Raw,
};
use tokio::time::{Instant, sleep};
use tokio_util::codec::Decoder;

use crate::transport::document::unhex;

const NODE: NodeId = NodeId(1);
const MAX_ANSWER: usize = 1 << 20;

/// A frame of the frozen session.
fn frame(name: &str) -> Frame {
    let lines = include_str!("../released/minimal-session.txt").lines();
    let (_, hex) =
        lines.filter_map(|line| line.split_once(' ')).find(|(of, _)| *of == name).unwrap();
    FrameCodec::default().decode(&mut BytesMut::from(&unhex(hex)[..])).unwrap().unwrap()
}

/// Sends a request of the session on a stream of its own.
async fn replay<R: Request>(node: &Arc<Connection>, name: &str) -> (R::Reply, Bytes) {
    let frame = frame(name);
    let request: R = frame.message().unwrap();
    node.exchange(&request, frame.payload, Instant::now() + TIME_LIMIT, MAX_ANSWER).await.unwrap()
}

/// The series in the payload of an answer to a scan.
fn series(mut payload: Bytes) -> Vec<(Bytes, Rows)> {
    let mut all = Vec::new();
    while !payload.is_empty() {
        let [key, block] = [(); 2].map(|()| {
            let length = payload.get_u32_le() as usize;
            payload.split_to(length)
        });
        all.push((key, Rows::decode(&block).unwrap()));
    }
    all
}

/// Connects with the `Hello` of the session.
async fn connect(cluster: &mut Cluster) -> Arc<Connection> {
    let map = cluster.client().await.map();
    let raw = Raw::new(cluster.client_env(), cluster.client_credentials("minimal"));
    raw.set_minor(frame("hello").message::<Hello>().unwrap().minor);
    raw.connect(&map, NODE).await
}

#[test]
fn the_frozen_session_writes_and_reads_its_points() {
    simulated(async {
        let mut cluster = Cluster::simulated(1, 9_202).await;
        let client = cluster.client().await;
        // The session names the map's index and a version, so the cluster must reach both.
        create_database(&client, "demo", 1).await;
        while client.map().index < MetaIndex(12) {
            create_database(&client, &format!("other{}", client.map().index), 1).await;
        }
        let version = frame("written").message::<Written>().unwrap().highest_version;
        let behind_ns = version.0.cast_signed() - client.env().clock.wall_ns().cast_signed();
        cluster.set_all_clocks(behind_ns / 1_000_000);
        sleep(Duration::from_secs(15)).await;

        let node = connect(&mut cluster).await;
        assert_eq!(node.welcome().minor, 0);
        let (_, updates) = replay::<MetaGet>(&node, "map-asked").await;
        let map = apply_updates(&Arc::default(), &updates).unwrap().unwrap();
        assert!(map.database_named("demo").is_some());
        for name in ["fields-asked", "group-asked"] {
            let (proposed, updates) = replay::<Propose>(&node, name).await;
            assert_eq!(proposed.outcome, Outcome::Done, "{name}");
            let map = apply_updates(&Arc::default(), &updates).unwrap().unwrap();
            assert_eq!(map.index, proposed.index, "{name}");
        }

        let deadline = Instant::now() + TIME_LIMIT;
        let write = frame("write");
        let request: Write = write.message().unwrap();
        let (written, covered) = node.request(&request, write.payload, deadline).await.unwrap();
        assert_eq!((written.copy.unwrap().error, covered.len()), (None, 0));

        let sync = MetaSync { after: MetaIndex(0), deadline_ms: 5_000 };
        let (synced, _) = node.exchange(&sync, Bytes::new(), deadline, MAX_ANSWER).await.unwrap();
        assert_eq!(synced.index, MetaIndex(14));

        let expected = series(frame("rows").payload);
        let (scan, epoch) = frame("scan").message_with_more::<Scan, Epoch>().unwrap();
        let mut rows = node.open_stream_with(&scan, &epoch.unwrap(), deadline).await.unwrap();
        let mut payload = Vec::new();
        while let Some((_, more)) = rows.next().await.unwrap() {
            payload.extend(more);
        }
        assert_eq!(series(payload.into()), expected);
        // The epoch may be left out.
        assert_eq!(series(replay::<Scan>(&node, "scan").await.1), expected);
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
        let node = connect(&mut cluster).await;
        let meta_index = MetaIndex(0);
        assert_unsupported(&node, Status {}).await;
        assert_unsupported(&node, ReadTimes {}).await;
        assert_unsupported(&node, Tokens { meta_index, edition: 0 }).await;
        assert_unsupported(&node, ListDefinitions { meta_index, edition: 0 }).await;
        replay::<MetaGet>(&node, "map-asked").await;
        cluster.finish().await;
    });
}
