//! What the former and the new owner of a shard answer to clients whose maps are from before a
//! move.

use std::sync::Arc;

use bytes::Bytes;
use quorate_client::{
    Query, WriteOptions,
    transport::connection::{Connection, RequestError},
};
use quorate_protocol::{
    code::Code,
    consistency::Level,
    id::{Epoch, MetaIndex, NodeId, ShardId, Version},
    map::Wish,
    message::Scan,
};
use quorate_tests::harness::{
    cluster::Cluster,
    history::Ledger,
    limit::simulated,
    load::{sample, write},
    observe::{TIME_LIMIT, create_database, wait_until},
    raw::{Raw, encode, send},
};
use tokio::time::Instant;

/// Scans a shard. A reader at level one names no epoch.
async fn scan(
    connection: &Arc<Connection>,
    shard: ShardId,
    meta_index: MetaIndex,
    epoch: Option<Epoch>,
) -> Result<(), Code> {
    let request = Scan {
        shard,
        meta_index,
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
    let stream = match epoch {
        Some(epoch) => connection.open_stream_with(&request, &epoch, deadline).await,
        None => connection.open_stream(&request, Bytes::new(), deadline).await,
    };
    stream.map_err(code)?.next().await.map(drop).map_err(code)
}

#[test]
fn a_client_with_the_map_from_before_a_move_is_sent_to_the_new_owner() {
    simulated(async {
        let mut cluster = Cluster::simulated(2, 4001).await;
        let client = cluster.client().await;
        create_database(&client, "db", 1).await;
        let ledger = Ledger::new();
        let options = WriteOptions::default();
        let point = [sample(1, 0)];
        write(&client, "db", &point, &options, &ledger).await.unwrap();
        let old = client.map();
        let (request, part) = encode(&old, "db", &point, Version(1));
        let shard = request.shard;
        let epoch = request.epoch;
        let from = old.shard(shard).unwrap().shard.owners[0];
        let to = NodeId(3 - from.0);

        // These reads are planned before the move, and consumed after it.
        let mut reads = Vec::new();
        for level in [Level::One, Level::Quorum] {
            reads.push(client.query(Query { level, ..Query::all("db") }).await.unwrap());
        }
        client.admin().wish(Wish::Drain { node: from, leave: false }).await.unwrap();
        wait_until("the move", async || client.map().shard(shard).unwrap().shard.owners == [to])
            .await;

        for mut read in reads {
            assert_eq!(read.next().await.unwrap().unwrap().0, point[0].key());
        }
        let env = cluster.client_env();
        let credentials = cluster.client_credentials("raw");
        let raw = Raw::new(env, credentials);
        let now = raw.same_map(&old, &[from, to], client.map().index).await.index;
        let former = raw.connect(&old, from).await;
        assert_eq!(
            send(&former, &request, &part).await.copy.unwrap().error,
            Some(Code::StaleEpoch)
        );
        assert_eq!(scan(&former, shard, old.index, Some(epoch)).await, Err(Code::StaleEpoch));
        let owner = raw.connect(&old, to).await;
        assert_eq!(scan(&owner, shard, old.index, Some(epoch)).await, Err(Code::StaleEpoch));
        assert_eq!(scan(&owner, shard, now, None).await, Ok(()));
        cluster.finish().await;
    });
}
