//! The end of writers and clients: everything that was pushed is stored, or the application is
//! told.

use std::{sync::Arc, time::Duration};

use quorate_client::{
    Client, Point, Writer, admin::NodeId, config::ClientConfig, error::Code, spool::Spool,
    writer::WriterConfig,
};
use quorate_segment::{disk::MemoryDisk, executor::Executor};
use quorate_tests::harness::{
    cluster::Cluster,
    limit::simulated,
    load::{EPOCH, sample},
    observe::{create_database, export},
};
use tokio::time::{Instant, sleep};

const NODE: NodeId = NodeId(1);

async fn one_node(seed: u64) -> (Cluster, Client) {
    let mut cluster = Cluster::simulated(1, seed).await;
    let client = cluster.client().await;
    create_database(&client, "db", 1).await;
    (cluster, client)
}

/// Pushes points and does not look at their outcomes.
async fn push(writer: &Writer, series: u64, points: u64) {
    for n in 0..points {
        drop(writer.push(&sample(series, n)).await.unwrap());
    }
}

async fn stored(cluster: &mut Cluster) -> usize {
    export(&cluster.client().await, "db", None).await.unwrap().lines().count()
}

#[test]
fn closing_a_client_stores_the_points_of_all_its_writers() {
    simulated(async {
        let (mut cluster, client) = one_node(3501).await;
        let slow = WriterConfig { max_rows: 10, in_flight: 1, ..WriterConfig::default() };
        let dropped = client.writer("db", slow.clone());
        let kept = client.writer("db", slow.clone());
        let spool = Spool::at("/spool").files(Arc::new(MemoryDisk::new()), Executor::Inline);
        let spooled = client.spooled_writer("db", spool.writer(slow)).unwrap();
        for (series, writer) in (0..).zip([&dropped, &kept, &spooled]) {
            push(writer, series, 1_000).await;
        }
        drop((dropped, spooled));
        assert!(client.close().await);
        assert_eq!(stored(&mut cluster).await, 3_000);
        assert_eq!(kept.push(&sample(9, 0)).await.unwrap_err().code, Code::ShuttingDown);
        cluster.finish().await;
    });
}

#[test]
fn a_client_that_gives_points_up_closes_in_time_and_says_so() {
    simulated(async {
        let (mut cluster, _) = one_node(3502).await;
        let close_timeout = Duration::from_secs(1);
        let config = ClientConfig { close_timeout, ..ClientConfig::default() };
        let client = cluster.client_as(cluster.client_credentials("app"), config).await.unwrap();
        cluster.stop(NODE).await;
        let pending =
            client.writer("db", WriterConfig::default()).push(&sample(1, 0)).await.unwrap();
        let begun = Instant::now();
        assert!(!client.close().await);
        let took = begun.elapsed();
        assert!(took >= close_timeout && took < 2 * close_timeout, "{took:?}");
        assert_eq!(pending.await.unwrap_err().code, Code::ShuttingDown);
        cluster.finish().await;
    });
}

#[test]
fn a_client_answers_for_failed_points_unless_their_task_was_told() {
    simulated(async {
        let (mut cluster, _) = one_node(3503).await;
        let wrong = Point::builder("cpu").field("usage", "text").at(EPOCH).unwrap();
        for is_told in [true, false] {
            let client = cluster.client().await;
            let writer = client.writer("db", WriterConfig::default());
            writer.write(&sample(1, 0)).await.unwrap();
            let pending = writer.push(&wrong).await.unwrap();
            if is_told {
                pending.await.unwrap_err();
            } else {
                drop(pending);
            }
            writer.flush().await;
            drop(writer);
            assert_eq!(client.close().await, is_told);
        }
        cluster.finish().await;
    });
}

#[test]
fn finish_outlasts_an_outage_that_close_does_not_wait_for() {
    simulated(async {
        let (mut cluster, client) = one_node(3504).await;
        cluster.stop(NODE).await;
        let [closed, finished] = [(); 2].map(|()| client.writer("db", WriterConfig::default()));
        push(&closed, 1, 3).await;
        push(&finished, 2, 5).await;
        let outage = async {
            let begun = Instant::now();
            closed.close().await;
            assert!(begun.elapsed() <= Duration::from_secs(11), "{:?}", begun.elapsed());
            sleep(Duration::from_secs(30)).await;
            cluster.restart(NODE).await;
        };
        let (result, ()) = tokio::join!(finished.finish(), outage);
        result.unwrap();
        assert_eq!(stored(&mut cluster).await, 5);
        let given_up = closed.finish().await.unwrap_err();
        assert_eq!((given_up.points, given_up.last.retryable()), (3, true), "{given_up}");
        cluster.finish().await;
    });
}
