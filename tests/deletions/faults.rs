//! The rules of a deletion on a simulated cluster: deleted values stay away whatever brings them,
//! and a later write is either visible or refused. `model` checks the same rules in every order of
//! events.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use quorate_client::{
    Client, WriteOptions,
    admin::DeleteQuery,
    transport::connection::{Connection, RequestError},
};
use quorate_protocol::{
    batch::{Batch, EncodedBatch},
    code::Code,
    consistency::Level,
    deletion::{CoveredRows, DeletionRequest, Predicate},
    id::{MetaIndex, NodeId, Version},
    map::ClusterMap,
    message::{Delete, Deleted, Scan},
    point::{Point, Value},
};
use quorate_tests::harness::{
    cluster::{Cluster, host},
    disk::Keep,
    limit::simulated,
    load::batch_of,
    observe::{TIME_LIMIT, create_database, export, exports, leader, wait_drained, wait_for},
    raw::{Raw, encode, send},
};
use tokio::time::{Instant, sleep};

const ONE: NodeId = NodeId(1);
const TWO: NodeId = NodeId(2);
const THREE: NodeId = NodeId(3);

/// What remains of [`begin`] when the host `a` is deleted.
const ONLY_B: &str = "m,host=b v=1i 1\n";

fn point(host: &str, value: impl Into<Value>, time: i64) -> Point {
    Point::builder("m").tag("host", host).field("v", value).at(time).unwrap()
}

async fn write(client: &Client, points: &[Point], level: Level) {
    client.write("db", &batch_of(points), &WriteOptions::at(level)).await.unwrap();
}

/// Three nodes that all have one point of the hosts `a` and `b`, in one shard.
async fn begin(seed: u64) -> (Cluster, Client) {
    let mut cluster = Cluster::simulated(3, seed).await;
    let client = cluster.client().await;
    create_database(&client, "db", 3).await;
    write(&client, &[point("a", 1_i64, 1), point("b", 1_i64, 1)], Level::All).await;
    (cluster, client)
}

/// Deletes the host `a`, as soon as the cluster can.
async fn delete_a(client: &Client) -> Deleted {
    let query = DeleteQuery::all("db").tag("host", "a");
    let delete = async || client.admin().delete(&query).await.map_err(|error| error.to_string());
    wait_for("a deletion", TIME_LIMIT, delete).await
}

/// Waits until the cluster is healthy and has no hints. Each node must then have exactly these
/// lines.
async fn ends_with(mut cluster: Cluster, client: &Client, lines: &str) {
    let ids = cluster.ids();
    cluster.wait_healthy(client, &ids).await;
    assert_eq!(wait_drained(client, &ids).await.quarantined, 0);
    for (node, found) in exports(client, "db", &ids).await {
        assert_eq!(found, lines, "node {node}");
    }
    cluster.finish().await;
}

fn raw(cluster: &mut Cluster) -> Raw {
    let credentials = cluster.client_credentials("raw");
    Raw::new(cluster.client_env(), credentials)
}

/// Scans the only shard as a reader at quorum with the map at this index does. Returns the number
/// of series.
async fn scan(connection: &Arc<Connection>, map: &ClusterMap, at: MetaIndex) -> Result<u32, Code> {
    let shard = map.shards().next().unwrap().shard;
    let request = Scan {
        shard: shard.id,
        meta_index: at,
        measurement: None,
        tags: Vec::new(),
        fields: Vec::new(),
        from: i64::MIN,
        to: i64::MAX,
        after: None,
        limit: 0,
        rows: 0,
    };
    let deadline = Instant::now() + TIME_LIMIT;
    let code = |error: RequestError| error.code();
    let stream = connection.open_stream_with(&request, &shard.epoch, deadline).await;
    let mut stream = stream.map_err(code)?;
    let mut series = 0;
    while let Some((rows, _)) = stream.next().await.map_err(code)? {
        series += rows.entries;
    }
    Ok(series)
}

#[test]
fn neither_a_node_that_was_down_nor_its_hints_bring_values_or_a_dropped_type_back() {
    simulated(async {
        let (mut cluster, client) = begin(3901).await;
        cluster.stop(THREE).await;
        cluster.wait_up(&client, &[ONE, TWO]).await;
        let both = Point::builder("m").tag("host", "b").field("v", 2_i64).field("w", "wrong");
        write(&client, &[point("a", 2_i64, 2), both.at(2).unwrap()], Level::Quorum).await;
        write(&client, &[point("a", 3_i64, 3)], Level::Quorum).await;
        delete_a(&client).await;
        client.admin().drop_field("db", "m", "w").await.unwrap();
        let right = Point::builder("m").tag("host", "a").field("w", true).at(2).unwrap();
        write(&client, &[right], Level::Quorum).await;
        cluster.restart(THREE).await;
        ends_with(cluster, &client, "m,host=a w=true 2\nm,host=b v=1i 1\nm,host=b v=2i 2\n").await;
    });
}

#[test]
fn a_value_at_quorum_from_a_clock_that_is_ahead_is_deleted_although_one_of_its_nodes_is_silent() {
    simulated(async {
        let (mut cluster, client) = begin(3902).await;
        let ahead = cluster.client_ahead(55_000).await;
        cluster.stop(ONE).await;
        cluster.wait_up(&ahead, &[TWO, THREE]).await;
        write(&ahead, &[point("a", 2_i64, 2)], Level::Quorum).await;
        ahead.close().await;
        cluster.crash(TWO, Keep::Synced);
        cluster.crash(THREE, Keep::Synced);
        cluster.restart(ONE).await;
        cluster.restart(TWO).await;
        delete_a(&client).await;
        cluster.restart(THREE).await;
        ends_with(cluster, &client, ONLY_B).await;
    });
}

#[test]
fn an_old_write_keeps_its_other_rows_and_learns_which_are_covered() {
    simulated(async {
        let (mut cluster, client) = begin(3903).await;
        let dropped = || Point::builder("m").tag("host", "c").field("w", 1_i64).at(9).unwrap();
        write(&client, &[dropped()], Level::All).await;
        let old = client.map();
        let deleted = delete_a(&client).await;
        let newest = client.admin().drop_field("db", "m", "w").await.unwrap().version;
        let later = Version(newest.0 + 1);
        for (time, version, covered_point) in
            [(2, deleted.version, point("a", 2_i64, 2)), (3, later, dropped())]
        {
            let points = [point("b", time, time), covered_point];
            let (request, part) = encode(&old, "db", &points, version);
            let raw = raw(&mut cluster);
            let connection = raw.connect(&old, ONE).await;
            let deadline = Instant::now() + TIME_LIMIT;
            let answer = connection.request(&request, part.clone(), deadline).await;
            let (written, payload) = answer.unwrap();
            assert!(written.highest_version >= newest);

            let mut covered = CoveredRows::default();
            let part = EncodedBatch::parse(part).unwrap();
            covered.add(&payload);
            let part = part.decode().unwrap();
            let covered: Vec<_> =
                covered.rows(&part).map(|(series, time)| (&series.key, time)).collect();
            let expected = (None, vec![(points[1].key(), points[1].time())]);
            assert_eq!((written.copy.unwrap().error, covered), expected, "time {time}");
        }
        let kept: String = (1..=3).map(|time| format!("m,host=b v={time}i {time}\n")).collect();
        assert_eq!(export(&client, "db", Some(ONE)).await.unwrap(), kept);
        cluster.finish().await;
    });
}

#[test]
fn an_owner_that_has_not_heard_of_a_deletion_completes_no_quorum() {
    simulated(async {
        let (mut cluster, client) = begin(3904).await;
        let old = client.map();
        let leader = leader(&client, &cluster.ids()).await;
        let stale = if leader == THREE { TWO } else { THREE };
        let others: Vec<NodeId> = cluster.ids().into_iter().filter(|id| *id != stale).collect();
        for other in &others {
            cluster.net().partition(host(stale), host(*other));
        }
        let deleted = delete_a(&client).await;

        // This reader keeps the map with which it began.
        let raw = raw(&mut cluster);
        let unaware = raw.connect(&old, stale).await;
        assert_eq!(scan(&unaware, &old, old.index).await, Ok(2));
        assert_eq!(scan(&unaware, &old, deleted.index).await, Err(Code::StaleMeta));
        for other in others {
            let aware = raw.connect(&old, other).await;
            assert_eq!(scan(&aware, &old, old.index).await, Err(Code::StaleEpoch));
            assert_eq!(scan(&aware, &old, deleted.index).await, Ok(1));
        }
        assert_eq!(export(&client, "db", None).await.unwrap(), ONLY_B);

        // The stale owner takes a covered row, which must neither be acknowledged nor spread.
        let mut batch = Batch::new();
        batch.push(&point("a", 2_i64, 2));
        let options = WriteOptions::default().version(deleted.version);
        let error = client.write("db", &batch, &options).await.unwrap_err();
        assert_eq!(error.failed[0].code, Code::Deleted);
        cluster.net().heal_all();
        ends_with(cluster, &client, ONLY_B).await;
    });
}

#[test]
fn a_repeated_request_spares_later_writes_and_its_version_outlives_a_restart() {
    simulated(async {
        let (mut cluster, client) = begin(3905).await;
        let map = client.map();
        let raw = raw(&mut cluster);
        let database = map.database_named("db").unwrap().id;
        let predicate = Predicate { measurement: Some("m".into()), ..Predicate::default() };
        let request = DeletionRequest { nonce: 7, database, predicate, drops: true };
        let payload = Bytes::from(postcard::to_vec(&request).unwrap());
        let ask = async |node| {
            let body = Delete { meta_index: map.index, deadline_ms: 5_000 };
            let connection = raw.connect(&map, node).await;
            let deadline = Instant::now() + TIME_LIMIT;
            let answer = connection.request(&body, payload.clone(), deadline).await;
            answer
                .map(|(deleted, _)| (deleted.id, deleted.version))
                .map_err(|error| error.to_string())
        };
        let first = ask(ONE).await.unwrap();
        for node in cluster.ids() {
            cluster.crash(node, Keep::Synced);
        }
        cluster.restart(THREE).await;
        assert!(raw.connect(&map, THREE).await.welcome().highest_version >= first.1);
        cluster.restart(ONE).await;
        cluster.restart(TWO).await;
        cluster.wait_healthy(&client, &[ONE, TWO, THREE]).await;

        write(&client, &[point("a", "text", 1)], Level::All).await;
        assert_eq!(wait_for("the repetition", TIME_LIMIT, async || ask(TWO).await).await, first);
        ends_with(cluster, &client, "m,host=a v=\"text\" 1\n").await;
    });
}

#[test]
fn nothing_is_deleted_while_a_shard_has_too_few_owners() {
    simulated(async {
        let mut cluster = Cluster::simulated(3, 3906).await;
        let client = cluster.client().await;
        create_database(&client, "db", 1).await;
        write(&client, &[point("a", 1_i64, 1)], Level::All).await;
        cluster.stop(THREE).await;
        let error = client.admin().delete(&DeleteQuery::all("db")).await.unwrap_err().to_string();
        assert!(
            error.contains("nothing was deleted") && error.contains("no answer from n3"),
            "{error}"
        );
        assert_eq!(client.admin().deletions("db").await.unwrap(), []);
        // No shard has these times.
        client.admin().delete(&DeleteQuery::all("db").range(i64::MAX / 2..)).await.unwrap();
        cluster.finish().await;
    });
}

#[test]
fn a_directory_that_is_restored_from_an_old_copy_brings_nothing_back() {
    simulated(async {
        let (mut cluster, client) = begin(3907).await;
        cluster.stop(THREE).await;
        let copy = cluster.image(THREE);
        cluster.restart(THREE).await;
        cluster.wait_healthy(&client, &[ONE, TWO, THREE]).await;
        write(&client, &[point("a", 2_i64, 2)], Level::All).await;
        delete_a(&client).await;
        // The others hear how far its directory reaches.
        sleep(Duration::from_secs(1)).await;
        cluster.crash(THREE, Keep::Synced);
        cluster.put_back(THREE, &copy).await;
        cluster.restart(THREE).await;
        assert_eq!(export(&client, "db", None).await.unwrap(), ONLY_B);
        wait_for("a new id", TIME_LIMIT, async || {
            cluster.renew().await;
            if cluster.ids().contains(&THREE) { Err("it has none".to_owned()) } else { Ok(()) }
        })
        .await;
        ends_with(cluster, &client, ONLY_B).await;
    });
}

#[test]
#[ignore = "slow"]
fn a_deletion_outlives_a_recovery_also_if_only_the_lost_nodes_knew_it() {
    for survivor_knows in [true, false] {
        simulated(async {
            let (mut cluster, client) = begin(3908).await;
            if !survivor_knows {
                cluster.stop(THREE).await;
            }
            delete_a(&client).await;
            cluster.crash(ONE, Keep::Synced);
            cluster.crash(TWO, Keep::Synced);
            if !survivor_knows {
                cluster.restart(THREE).await;
            }
            wait_for("a recovery", TIME_LIMIT, async || cluster.recover(&client).await).await;
            let alone = exports(&client, "db", &[THREE]).await.remove(0).1;
            assert_eq!(alone == ONLY_B, survivor_knows, "{alone}");

            cluster.restart(ONE).await;
            cluster.restart(TWO).await;
            cluster.wait_healthy(&client, &[ONE, TWO, THREE]).await;
            wait_for("the record", TIME_LIMIT, async || {
                let known =
                    client.admin().deletions("db").await.map_err(|error| error.to_string())?;
                if known.len() == 1 { Ok(()) } else { Err(format!("{known:?}")) }
            })
            .await;
            write(&client, &[point("a", 5_i64, 5)], Level::All).await;
            ends_with(cluster, &client, "m,host=a v=5i 5\nm,host=b v=1i 1\n").await;
        });
    }
}

#[test]
fn a_deletion_covers_a_version_that_only_the_other_members_have_seen() {
    simulated(async {
        let (mut cluster, client) = begin(9110).await;
        let map = client.map();
        let batch = batch_of(&[point("b", 1_i64, 1)]);
        let receipt = client.write("db", &batch, &WriteOptions::at(Level::All)).await.unwrap();

        // A writer whose clock is half a minute ahead reaches its quorum without node 1.
        let ahead = Version(receipt.version.0 + 30_000_000_000);
        let (request, part) = encode(&map, "db", &[point("a", 2_i64, 2)], ahead);
        let raw = raw(&mut cluster);
        for node in [TWO, THREE] {
            let written = send(&raw.connect(&map, node).await, &request, &part).await;
            assert_eq!(written.copy.unwrap().error, None);
        }

        let database = map.database_named("db").unwrap().id;
        let predicate = Predicate { measurement: Some("m".into()), ..Predicate::default() };
        let request = DeletionRequest { nonce: 7, database, predicate, drops: false };
        let payload = Bytes::from(postcard::to_vec(&request).unwrap());
        let body = Delete { meta_index: map.index, deadline_ms: 5_000 };
        let connection = raw.connect(&map, ONE).await;
        connection.request(&body, payload, Instant::now() + TIME_LIMIT).await.unwrap();
        assert_eq!(export(&client, "db", None).await.unwrap(), "");
        cluster.finish().await;
    });
}
