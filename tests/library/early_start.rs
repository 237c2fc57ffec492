//! Writers that start while their cluster cannot take points, and whose database does not exist
//! yet.

use std::{sync::Arc, time::Duration};

use quorate_client::{
    Client, Writer,
    admin::{NodeId, PolicyOptions},
    certs::{Role, UnixTime},
    config::ClientConfig,
    error::Code,
    spool::Spool,
    writer::{Pushed, WriterConfig},
};
use quorate_segment::{disk::MemoryDisk, executor::Executor};
use quorate_tests::harness::{
    cluster::Cluster,
    limit::simulated,
    load::sample,
    observe::{create_database, export, wait_until},
};
use tokio::time::{Instant, sleep};

/// The default `patience` of a spool.
const TIME_LIMIT: Duration = Duration::from_millis(500);

fn one_copy() -> PolicyOptions {
    PolicyOptions { replication: Some(1), ..PolicyOptions::default() }
}

fn creating(client: &Client) -> Writer {
    client.creating_writer("db", one_copy(), WriterConfig::default())
}

fn spooled(client: &Client) -> Writer {
    let spool = Spool::at("/spool").files(Arc::new(MemoryDisk::new()), Executor::Inline);
    client.spooled_writer("db", spool.create_database(one_copy())).unwrap()
}

/// How long it takes to spool 50 points, one after the other.
async fn spool_points(writer: &Writer, series: u64) -> Duration {
    let begun = Instant::now();
    for n in 0..50 {
        assert!(matches!(writer.write(&sample(series, n)).await, Ok(Pushed::Spooled(_))));
    }
    begun.elapsed()
}

#[test]
fn a_spool_that_starts_in_an_outage_waits_once_and_creates_its_database_later() {
    simulated(async {
        let mut cluster = Cluster::simulated(1, 3511).await;
        let builder = Client::builder().seeds(cluster.seeds()).env(cluster.client_env());
        cluster.stop(NodeId(1)).await;
        let client = builder.credentials(cluster.client_credentials("app")).connect_lazy().unwrap();
        let early = spooled(&client);
        let late = spooled(&client);
        assert!(spool_points(&early, 1).await < 2 * TIME_LIMIT);
        sleep(Duration::from_secs(5)).await;
        assert!(spool_points(&late, 2).await < TIME_LIMIT, "the seed is known to be down by now");
        cluster.restart(NodeId(1)).await;
        wait_until("empty spools", async || early.spool().points + late.spool().points == 0).await;
        assert_eq!(export(&client, "db", None).await.unwrap().lines().count(), 100);
        let map = client.map();
        assert_eq!(map.database_named("db").unwrap().policies[0].replication, 1);
        assert!(matches!(early.write(&sample(3, 0)).await, Ok(Pushed::Written(_))));
        assert!(client.close().await);
        cluster.finish().await;
    });
}

#[test]
fn a_spool_that_is_closed_before_it_has_reached_a_node_keeps_its_points() {
    simulated(async {
        let mut cluster = Cluster::simulated(1, 3514).await;
        let builder = Client::builder().seeds(cluster.seeds()).env(cluster.client_env());
        cluster.stop(NodeId(1)).await;
        let client = builder.credentials(cluster.client_credentials("app")).connect_lazy().unwrap();
        let spool = Spool::at("/spool").files(Arc::new(MemoryDisk::new()), Executor::Inline);

        let writer = client.spooled_writer("db", spool.clone()).unwrap();
        spool_points(&writer, 1).await;
        sleep(Duration::from_secs(5)).await;
        writer.close().await;

        assert_eq!(client.spooled_writer("db", spool).unwrap().spool().points, 50);
        cluster.finish().await;
    });
}

#[test]
fn a_spool_waits_once_for_a_cluster_without_a_leader() {
    simulated(async {
        let mut cluster = Cluster::simulated(3, 3512).await;
        let client = cluster.client().await;
        create_database(&client, "db", 3).await;
        cluster.stop(NodeId(2)).await;
        cluster.stop(NodeId(3)).await;
        let writer = spooled(&client);
        assert!(spool_points(&writer, 1).await < 2 * TIME_LIMIT);
        cluster.restart(NodeId(2)).await;
        wait_until("an empty spool", async || writer.spool().points == 0).await;
        assert_eq!(writer.spool().refused, 0);
        cluster.finish().await;
    });
}

#[test]
fn a_writer_creates_its_database_only_once_and_only_as_an_admin() {
    simulated(async {
        let mut cluster = Cluster::simulated(1, 3513).await;
        let authority = cluster.authority();
        let app = authority.issue_client_in_memory("app", Role::Write.into(), UnixTime::now());
        let app = cluster.client_as(app.unwrap(), ClientConfig::default()).await.unwrap();
        let error = creating(&app).write(&sample(1, 0)).await.unwrap_err();
        assert!(error.detail.contains("cannot create it"), "{error}");
        let admin = cluster.client().await;
        let writer = creating(&admin);
        writer.write(&sample(1, 0)).await.unwrap();
        creating(&app).write(&sample(1, 1)).await.unwrap();
        admin.admin().drop_database("db").await.unwrap();
        assert_eq!(writer.write(&sample(1, 2)).await.unwrap_err().code, Code::DatabaseNotFound);
        app.close().await;
        cluster.finish().await;
    });
}
