//! Replays an example session of the specification against a node.
//!
//! Invariant: every request that the session has is sent with the fields and the payload of its
//! frame, and the node must return the session's rows.

use std::{sync::Arc, time::Duration};

use bytes::{Buf, Bytes, BytesMut};
use quorate_client::transport::connection::Connection;
use quorate_protocol::{
    change::Outcome,
    frame::{Frame, FrameCodec},
    hello::{Hello, Welcome},
    id::{Epoch, MetaIndex, NodeId},
    map::apply_updates,
    message::{MetaGet, MetaSync, Propose, Request, Scan, Write, Written},
    rows::Rows,
};
use quorate_tests::harness::{
    cluster::Cluster,
    observe::{TIME_LIMIT, create_database},
    raw::Raw,
};
use tokio::time::{Instant, sleep};
use tokio_util::codec::Decoder;

const NODE: NodeId = NodeId(1);
pub(super) const MAX_ANSWER: usize = 1 << 20;

/// Returns the frame of a session that has this name.
type Frames = fn(&str) -> Frame;

pub(super) fn decode(bytes: &[u8]) -> Frame {
    FrameCodec::default().decode(&mut BytesMut::from(bytes)).unwrap().unwrap()
}

/// Sends a request of the session on a stream of its own.
async fn replay<R: Request>(node: &Arc<Connection>, frame: Frame) -> (R::Reply, Bytes) {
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

/// Connects with the minor version of the session.
async fn connect(cluster: &mut Cluster, frame: Frames) -> Arc<Connection> {
    let map = cluster.client().await.map();
    let raw = Raw::new(cluster.client_env(), cluster.client_credentials("tutorial"));
    raw.set_minor(frame("hello").message::<Hello>().unwrap().minor);
    raw.connect(&map, NODE).await
}

/// Writes and reads the points of the session in a new cluster of one node.
pub(super) async fn write_and_read(cluster: &mut Cluster, frame: Frames) -> Arc<Connection> {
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

    let node = connect(cluster, frame).await;
    assert_eq!(node.welcome().minor, frame("welcome").message::<Welcome>().unwrap().minor);
    let (_, updates) = replay::<MetaGet>(&node, frame("map-asked")).await;
    let map = apply_updates(&Arc::default(), &updates).unwrap().unwrap();
    assert!(map.database_named("demo").is_some());
    for name in ["fields-asked", "group-asked"] {
        let (proposed, updates) = replay::<Propose>(&node, frame(name)).await;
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

    let (scan, epoch) = frame("scan").message_with_more::<Scan, Epoch>().unwrap();
    let mut rows = node.open_stream_with(&scan, &epoch.unwrap(), deadline).await.unwrap();
    let mut payload = Vec::new();
    while let Some((_, more)) = rows.next().await.unwrap() {
        payload.extend(more);
    }
    assert_eq!(series(payload.into()), series(frame("rows").payload));
    node
}
