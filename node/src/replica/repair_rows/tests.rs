//! Rows from outside against a node with one shard of a database, and what it tells other owners.

use std::{path::Path, time::Duration};

use bytes::Bytes;
use quorate_certs::{Authority, UnixTime};
use quorate_protocol::{
    batch::{Column, Presence, Values},
    hash::{Slice, series_hash},
    id::{DatabaseId, Epoch, FieldId, GroupId, MetaIndex, PolicyId, Sequence},
    map::{
        ClusterMap, Database, Field, Group, Measurement, Policy, Shard, Truncation, TruncationState,
    },
    message::{Bodies, Compare, Compared, Follow, FollowShard, Pull, Pulled},
    rows::Rows,
    schema::FieldType,
};
use quorate_transport::{
    config::TransportConfig,
    connection::{Connection, Dialer},
    env::Env,
};
use tokio::time::{Instant, timeout_at};

use super::*;
use crate::{
    config::NodeConfig,
    start::{Node, NodeEnv, StartMode},
};

/// The shard of this node, the one beside it, and one that is gone.
pub(crate) const OWN: ShardId = ShardId(5);
const OTHER: ShardId = ShardId(6);
const GONE: ShardId = ShardId(4);
/// What the group has of time.
pub(crate) const START: i64 = 1_000;
const END: i64 = 2_000;

/// A map with one group of two shards, of which the second has another owner.
pub(crate) fn map(node: NodeId, index: u64, closing: Option<i64>) -> ClusterMap {
    let shard = |id, owner| Shard { id, epoch: Epoch(1), owners: vec![owner] };
    let truncation = closing.map(|at| Truncation {
        index: MetaIndex(index),
        at,
        since_ns: 0,
        highest: None,
        consents: vec![node],
        state: TruncationState::Closing,
    });
    let group = Group {
        id: GroupId(1),
        start: START,
        end: END,
        shards: vec![shard(OWN, node), shard(OTHER, NodeId(77))],
        truncation,
    };

    let policy = Policy {
        id: PolicyId(1),
        name: "default".to_owned(),
        duration: 0,
        group_duration: 1_000,
        replication: 1,
        groups: vec![group.into()],
        deleted: Vec::new(),
    };

    let field = Field { id: FieldId(9), name: "v".into(), kind: FieldType::Integer };
    let database = Database {
        id: DatabaseId(1),
        name: "metrics".to_owned(),
        default_policy: PolicyId(1),
        policies: vec![policy.into()],
        measurements: vec![Measurement { name: "m".into(), fields: vec![field] }.into()],
    };

    let mut map = ClusterMap { databases: vec![database.into()], ..ClusterMap::default() };
    map.index = MetaIndex(index);
    map.next.shard = 7;
    map
}

/// A key of the first shard, or of the second.
fn key(own: bool) -> Bytes {
    let keys = (0..).map(|number| Bytes::from(format!("m,t={number}")));
    keys.into_iter().find(|key| series_hash(key).is_multiple_of(2) == own).unwrap()
}

pub(crate) fn rows(key: Bytes, times: &[i64], version: u64) -> Vec<SeriesRows> {
    let column = Column {
        field: FieldId(9),
        name: "v".into(),
        present: Presence::all(times.len()),
        values: Values::Integer(times.to_vec()),
    };
    let versions = vec![Version(version); times.len()];
    vec![SeriesRows { key, rows: Rows { times: times.to_vec(), versions, columns: vec![column] } }]
}

/// A node that founds a cluster of its own, and another one's connection to it.
pub(crate) async fn started(data: &Path) -> (Node, Arc<Connection>, Dialer) {
    let authority = Authority::ephemeral("c", Default::default(), UnixTime::now()).unwrap();
    let sans = ["127.0.0.1".to_owned()];
    let credentials = |name| authority.issue_node_in_memory(name, &sans, UnixTime::now()).unwrap();
    let config = NodeConfig {
        data: data.to_owned(),
        listen: ([127, 0, 0, 1], 0).into(),
        ..NodeConfig::default()
    };
    let started = Node::start(config, credentials("n1"), NodeEnv::system(), StartMode::Bootstrap);
    let node = started.await.unwrap();

    let env = Env::system();
    let transport = TransportConfig::default();
    let endpoint = env.endpoint(([127, 0, 0, 1], 0).into(), None, &transport).unwrap();
    let dialer = Dialer::new(env, endpoint, credentials("n2"), transport).unwrap();
    let connection = dialer.dial(&node.addr().to_string(), node.id()).await.unwrap();
    (node, connection, dialer)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rows_enter_a_shard_only_where_a_write_might_and_other_owners_can_ask_for_them() {
    let dir = tempfile::tempdir().unwrap();
    let (node, connection, dialer) = started(dir.path()).await;
    let services = &node.services;
    services.cx.routing.install(map(node.id(), 1_000, None).into());
    let take = async |shard, rows| {
        services.replicas.ingest_rows(shard, rows).await.map_err(|failure| failure.code)
    };

    let good = rows(key(true), &[START, END - 1], 7);
    let now = services.cx.clocks.latest();
    for (shard, refused, code) in [
        (OTHER, rows(key(false), &[START], 7), Code::NotOwner),
        (GONE, good.clone(), Code::ShardGone),
        (ShardId(7), good.clone(), Code::StaleMeta),
        (OWN, rows(key(true), &[START - 1, START], 7), Code::OutOfGroup),
        (OWN, rows(key(true), &[START, END], 7), Code::OutOfGroup),
        (OWN, rows(key(true), &[START], now + 3_600_000_000_000), Code::ClockSkew),
        (OWN, rows(key(false), &[START], 7), Code::Corrupt),
        (OWN, rows("m,t".into(), &[START], 7), Code::Corrupt),
        (
            OWN,
            vec![SeriesRows { key: key(true), rows: other_field(&good, 8, "v") }],
            Code::StaleMeta,
        ),
        (
            OWN,
            vec![SeriesRows { key: key(true), rows: other_field(&good, 9, "w") }],
            Code::StaleMeta,
        ),
        (OWN, vec![SeriesRows { key: key(true), rows: other_type(&good) }], Code::TypeConflict),
    ] {
        assert_eq!(take(shard, refused).await, Err(code), "{shard}");
    }
    assert!(
        services.shards.shards().is_empty() && services.replicas.accepted.latest(OWN).is_none()
    );
    assert_eq!(take(OWN, Vec::new()).await, Ok(IngestedSize::default()));

    let deadline = Instant::now() + Duration::from_secs(30);
    let wanted = FollowShard { shard: OWN, after: None, bodies: Bodies::All };
    let follow = Follow { meta_index: MetaIndex(1_000), shards: vec![wanted] };
    let mut following = connection.open_stream(&follow, Bytes::new(), deadline).await.unwrap();
    let (beginning, _) = following.next().await.unwrap().unwrap();
    assert!(!beginning.gap);

    let taken = take(OWN, good.clone()).await.unwrap();
    assert_eq!(taken, IngestedSize { rows: 2, bytes: good[0].approximate_bytes() as u64 });
    let told = timeout_at(deadline, following.next()).await.expect("silence");
    let (told, _) = told.unwrap().unwrap();
    assert_eq!((told.shard, told.gap, told.length, told.sequence), (OWN, true, 0, Sequence(0)));
    drop(following);
    // An answer to a truncation counts it.
    assert_eq!(services.replicas.accepted.latest(OWN), Some(END - 1));
    assert!(services.replicas.highest_version() >= Version(7));
    services.cx.routing.install(map(node.id(), 1_001, Some(1_500)).into());
    assert_eq!(take(OWN, rows(key(true), &[1_500], 7)).await, Err(Code::GroupClosing));
    take(OWN, rows(key(true), &[1_499], 7)).await.unwrap();

    let slice = |key: &Bytes| Slice { first: series_hash(key), last: series_hash(key) };
    let meta_index = MetaIndex(1_001);
    let mut compare = Compare {
        shard: OWN,
        meta_index,
        from: START,
        to: END,
        bucket: 500,
        up_to: Version(7),
        slice: Slice::ALL,
        parts: 4,
    };
    let asked = connection.exchange(&compare, Bytes::new(), deadline, 1 << 20).await;
    let (Compared { cells }, payload) = asked.unwrap();
    let found = services.replicas.compare_of(compare).await.unwrap();
    assert_eq!((cells as usize, payload.len()), (found.len(), 36 * found.len()));
    assert_eq!(found.iter().map(|cell| cell.cells).sum::<u64>(), 3);
    let part = Slice::ALL.part_of(series_hash(&key(true)), 4).unwrap();
    assert!(found.len() == 2 && found.iter().all(|cell| cell.part == part), "{found:?}");
    compare.slice = slice(&key(false));
    assert!(services.replicas.compare_of(compare).await.unwrap().is_empty());
    compare.parts = 0;
    assert_eq!(services.replicas.compare_of(compare).await.unwrap_err().code, Code::Invalid);

    for (key, count) in [(key(true), 1), (key(false), 0)] {
        let slice = slice(&key);

        let pull =
            Pull { shard: OWN, meta_index, from: START, to: END, slice, after: None, limit: 0 };
        let asked = connection.exchange(&pull, Bytes::new(), deadline, 1 << 20).await;
        let (Pulled { entries, complete }, payload) = asked.unwrap();
        assert_eq!((entries, complete, payload.is_empty()), (count, true, count == 0));
        if count > 0 {
            let behind_key = 4 + key.len() + 4;
            let pulled = Rows::decode(&payload[behind_key..]).unwrap();
            assert_eq!(
                (&payload[4..4 + key.len()], &pulled.times[..]),
                (&key[..], &[START, 1_499, END - 1][..])
            );
        }
    }
    drop(connection);
    dialer.shutdown().await;
    node.shutdown().await;
}

/// The same rows with their field under another id or name.
fn other_field(good: &[SeriesRows], id: u32, name: &'static str) -> Rows {
    let mut rows = good[0].rows.clone();
    rows.columns[0].field = FieldId(id);
    rows.columns[0].name = name.into();
    rows
}

fn other_type(good: &[SeriesRows]) -> Rows {
    let mut rows = good[0].rows.clone();
    rows.columns[0].values = Values::Unsigned(vec![1; rows.len()]);
    rows
}
