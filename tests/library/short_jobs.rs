//! A job that connects lazily, spools a point and ends. It delivers the point if its cluster can be
//! reached at all.

use std::{sync::Arc, time::Duration};

use quorate_client::{
    Client, admin::NodeId, blocking, config::ClientConfig, spool::Spool, writer::Pushed,
};
use quorate_segment::{disk::MemoryDisk, executor::Executor};
use quorate_tests::harness::{
    cluster::Cluster,
    limit::{real, simulated},
    load::{batch_of, sample},
    net::Link,
    observe::{TIME_LIMIT, create_database, export},
};
use tokio::time::Instant;

fn spool(disk: &MemoryDisk) -> Spool {
    Spool::at("/spool").files(Arc::new(disk.clone()), Executor::Inline)
}

fn lazy_client(cluster: &mut Cluster, seeds: Vec<String>) -> Client {
    let builder = Client::builder().seeds(seeds).env(cluster.client_env());
    builder.credentials(cluster.client_credentials("job")).connect_lazy().unwrap()
}

/// Spools a point and closes the client. Returns the number of points that stay in the spool.
async fn run_job(client: Client, spool: Spool, n: u64) -> u64 {
    let writer = client.spooled_writer("db", spool).unwrap();
    let pushed = writer.write(&sample(1, n)).await;
    assert!(matches!(pushed, Ok(Pushed::Spooled(_))), "{pushed:?}");

    assert!(client.close().await);
    writer.spool().points
}

#[test]
fn a_job_delivers_while_one_of_its_two_seeds_is_down() {
    simulated(async {
        let mut cluster = Cluster::simulated(3, 12_001).await;
        let admin = cluster.client().await;
        create_database(&admin, "db", 3).await;
        admin.write("db", &batch_of(&[sample(0, 0)]), admin.options()).await.unwrap();

        let seeds = cluster.seeds().split_off(1);
        cluster.stop(NodeId(3)).await;
        let client = lazy_client(&mut cluster, seeds);

        assert_eq!(run_job(client, spool(&MemoryDisk::new()), 0).await, 0);
        assert_eq!(export(&admin, "db", None).await.unwrap().lines().count(), 2);
        cluster.finish().await;
    });
}

#[test]
fn a_job_ends_early_without_a_cluster_and_the_next_one_delivers_over_a_long_link() {
    simulated(async {
        let mut cluster = Cluster::simulated(1, 12_002).await;
        let admin = cluster.client().await;
        create_database(&admin, "db", 1).await;
        let disk = MemoryDisk::new();
        let seeds = cluster.seeds();

        cluster.stop(NodeId(1)).await;
        let client = lazy_client(&mut cluster, seeds.clone());
        let begun = Instant::now();
        assert_eq!(run_job(client, spool(&disk).close_timeout(TIME_LIMIT), 0).await, 1);
        assert!(begun.elapsed() < Duration::from_secs(5), "{:?}", begun.elapsed());

        cluster.restart(NodeId(1)).await;
        cluster.wait_healthy(&admin, &[NodeId(1)]).await;
        admin.write("db", &batch_of(&[sample(0, 0)]), admin.options()).await.unwrap();
        cluster.net().set_link(Link { latency: Duration::from_millis(150), ..Link::default() });

        // The timeout suffices for a write, but the first attempt of the earlier point spends it on
        // connecting.
        let client = lazy_client(&mut cluster, seeds);
        let mut config = client.writer_config();
        config.options.timeout = Duration::from_millis(800);
        assert_eq!(run_job(client, spool(&disk).writer(config), 1).await, 0);

        assert_eq!(export(&admin, "db", None).await.unwrap().lines().count(), 3);
        cluster.finish().await;
    });
}

#[test]
fn a_blocking_job_delivers_when_it_drops_its_writer() {
    real(async {
        let mut cluster = Cluster::real(1).await;
        let admin = cluster.client().await;
        create_database(&admin, "db", 1).await;

        // On a busy machine, a first dial that times out would make the cluster count as
        // unreachable.
        let mut config = ClientConfig::default();
        config.transport.connect_timeout = TIME_LIMIT;
        let builder = Client::builder().seeds(cluster.seeds()).config(config);
        let builder = builder.credentials(cluster.client_credentials("job"));

        let job = move || {
            let directory = tempfile::tempdir().unwrap();
            let spool =
                Spool::at(directory.path()).patience(Duration::ZERO).close_timeout(TIME_LIMIT);
            let client = blocking::Client::connect_lazy(builder).unwrap();

            let writer = client.spooled_writer("db", spool.clone()).unwrap();
            drop(writer.clone());
            writer.write(&sample(1, 0)).unwrap();
            drop(writer);

            let next = client.spooled_writer("db", spool).unwrap();
            assert_eq!(next.spool().points, 0);
        };
        tokio::task::spawn_blocking(job).await.unwrap();

        assert_eq!(export(&admin, "db", None).await.unwrap().lines().count(), 1);
        cluster.finish().await;
    });
}
