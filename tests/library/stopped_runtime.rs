//! A client, or a writer or subscription of it, outlives the runtime in which it was created. Every
//! call says so.

use std::{sync::Arc, time::Duration};

use quorate_client::{
    Client, Error, Level, Query, error::Blocked, read::ReadOptions, spool::Spool,
};
use quorate_influxql::InfluxQl;
use quorate_segment::{disk::MemoryDisk, executor::Executor};
use quorate_tests::harness::{
    cluster::Cluster,
    limit::real,
    load::{batch_of, sample},
    observe::{TIME_LIMIT, create_database},
};
use tokio::runtime::Builder;

use super::errors::{assert_blocked, failures};

const CAUSE: &str = "the runtime was stopped";

/// Runs `work` in a runtime of its own, and stops that runtime.
async fn in_short_runtime<T: Send + 'static>(work: impl Future<Output = T> + Send + 'static) -> T {
    let run = || Builder::new_current_thread().enable_all().build().unwrap().block_on(work);
    tokio::task::spawn_blocking(run).await.unwrap()
}

fn spool() -> Spool {
    Spool::at("/spool").files(Arc::new(MemoryDisk::new()), Executor::Inline)
}

#[test]
fn every_call_of_a_client_that_outlives_its_runtime_names_the_cause() {
    real(async {
        let mut cluster = Cluster::real(1).await;
        let admin = cluster.client().await;
        create_database(&admin, "db", 1).await;
        admin.write("db", &batch_of(&[sample(0, 0)]), admin.options()).await.unwrap();

        let builder = Client::builder().seeds(cluster.seeds());
        let builder = builder.credentials(cluster.client_credentials("static"));
        let (client, writer, mut subscription, mut rows) = in_short_runtime(async move {
            let client = builder.connect_timeout(TIME_LIMIT).connect().await.unwrap();
            let writer = client.writer("db", client.writer_config());
            writer.write(&sample(0, 1)).await.unwrap();

            let subscription = client.subscribe("db", None).await.unwrap();
            // With a limit of its own, a read works only while the application waits for it.
            let rows =
                client.query_with(Query::all("db"), ReadOptions::within(1 << 20)).await.unwrap();
            (client, writer, subscription, rows)
        })
        .await;

        let reason = client.cannot_write(Level::Quorum).unwrap();
        assert!(reason.contains(CAUSE), "{reason}");
        assert_eq!(client.admin().connected_nodes(), []);

        let point = sample(0, 2);
        let spooled = client.spooled_writer("db", spool()).unwrap();
        let shard = client.map().policies().next().unwrap().groups[0].shards[0].id;
        let show = client.influxql("db", "SHOW DATABASES").level(Level::One);
        let mut errors = failures(&client).await;
        errors.extend([
            writer.write(&point).await.unwrap_err().into(),
            writer.try_push(&point).unwrap_err().into(),
            spooled.write(&point).await.unwrap_err().into(),
            rows.next().await.unwrap().unwrap_err(),
            subscription.catch_up(TIME_LIMIT).await.unwrap_err(),
            subscription.interruption().unwrap(),
            client.stored_rows(shard, 0..i64::MAX, Level::Quorum).unwrap_err(),
            client.connected(TIME_LIMIT).await.unwrap_err(),
            client.current_map(TIME_LIMIT).await.unwrap_err(),
            client.admin().databases().await.unwrap_err(),
            client.admin().cluster_status(TIME_LIMIT).await.unwrap_err(),
            show.execute().await.unwrap_err().into(),
        ]);
        errors.push(loop {
            if let Err(error) = subscription.next().await.unwrap() {
                break error;
            }
        });
        assert_blocked(&errors, Blocked::Closed, CAUSE);

        spooled.close().await;
        assert!(!client.close().await);
        cluster.finish().await;
    });
}

#[test]
fn a_writer_and_a_subscription_end_with_their_own_runtime_and_the_client_goes_on() {
    real(async {
        let mut cluster = Cluster::real(1).await;
        let client = cluster.client().await;
        create_database(&client, "db", 1).await;

        let shared = client.clone();
        let (writer, lingering, mut subscription) = in_short_runtime(async move {
            let config = shared.writer_config().linger(Duration::from_secs(3_600));
            let writer = shared.writer("db", config);
            let first = writer.push(&sample(0, 0)).await.unwrap();
            writer.flush().await;
            first.await.unwrap();

            let subscription = shared.subscribe("db", None).await.unwrap();
            let lingering = writer.push(&sample(0, 1)).await.unwrap();
            (writer, lingering, subscription)
        })
        .await;

        let mut errors: Vec<Error> = vec![
            lingering.await.unwrap_err().into(),
            writer.write(&sample(0, 2)).await.unwrap_err().into(),
            writer.finish().await.unwrap_err().into(),
        ];
        errors.push(loop {
            if let Err(error) = subscription.next().await.unwrap() {
                break error;
            }
        });
        assert_blocked(&errors, Blocked::Closed, CAUSE);

        client.writer("db", client.writer_config()).write(&sample(0, 3)).await.unwrap();
        cluster.finish().await;
    });
}
