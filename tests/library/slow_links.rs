//! A client with the default settings behind a slow, long or metered link. All times are simulated.

use std::{net::Ipv4Addr, sync::Arc, time::Duration};

use quorate_client::{Client, Level, WriteOptions, config::ClientConfig};
use quorate_protocol::id::NodeId;
use quorate_tests::harness::{
    cluster::{Cluster, Plan, client_host},
    limit::simulated,
    load::{batch_of, large, sample},
    net::Uplink,
    observe::{create_database, export, wait_until},
};
use tokio::{
    task::JoinSet,
    time::{Instant, sleep},
};

const SECOND: Duration = Duration::from_secs(1);

/// A cluster with a database that knows the test's fields, and a client beside it.
async fn start(plan: Plan, seed: u64) -> (Cluster, Client) {
    let mut cluster = Cluster::simulated_with(plan, seed).await;
    let near = cluster.client().await;
    create_database(&near, "db", 3).await;
    let both = batch_of(&[sample(0, 0), large(0, 1)]);
    near.write("db", &both, &WriteOptions::at(Level::All)).await.unwrap();
    (cluster, near)
}

/// Gives the next client a link of its own.
fn next_host(cluster: &Cluster, link: Uplink) -> Ipv4Addr {
    let host = client_host(usize::from(cluster.last_client_host().octets()[3]) + 1);
    cluster.net().set_uplink(host, link);
    host
}

/// The time that a write of about so many bytes takes.
async fn write(client: &Client, n: u64, bytes: usize) -> Duration {
    let begun = Instant::now();
    client.write("db", &batch_of(&[large(n, bytes)]), client.options()).await.unwrap();
    begun.elapsed()
}

#[test]
#[ignore = "slow"]
fn a_client_connects_writes_and_reads_over_slow_and_long_links() {
    simulated(async {
        let (mut cluster, _) = start(Plan::of(3), 1).await;
        let links = [(64_000, 200), (64_000, 20), (1_000_000, 1_200), (64_000, 1_200)];
        for ((bits_per_s, rtt_ms), seeds) in
            links.into_iter().flat_map(|link| [(link, 3), (link, 1)])
        {
            let what = format!("{bits_per_s} bit/s, {rtt_ms} ms, {seeds} seeds");
            let host = next_host(&cluster, Uplink::new(bits_per_s, rtt_ms));
            let begun = Instant::now();

            let client = Client::builder()
                .seeds(cluster.seeds().into_iter().take(seeds))
                .credentials(cluster.client_credentials("device"))
                .env(cluster.client_env());
            let client = client.connect().await.expect(&what);
            let connected = begun.elapsed();
            let first = write(&client, 1, 10).await;
            let bytes = cluster.net().read_meter(host).bytes;
            eprintln!(
                "{what}: connected in {connected:?}, first write in {first:?}, {bytes} bytes"
            );

            cluster.wait_up(&client, &cluster.ids()).await;
            let connections = || {
                client
                    .admin()
                    .traffic()
                    .iter()
                    .map(|traffic| traffic.connection)
                    .collect::<Vec<_>>()
            };
            let before = connections();

            // A burst fills the link's queue, and that must not make a node look dead.
            let burst = write(&client, 2, 8_000).await;
            sleep(SECOND * 12).await;
            let later = write(&client, 3, 10).await;
            eprintln!("burst {burst:?}, later {later:?}");

            assert_eq!(
                export(&client, "db", None).await.expect(&what).lines().count(),
                5,
                "{what}"
            );
            assert_eq!(connections(), before, "{what}");
            assert!(client.close().await, "{what}");
        }
        cluster.finish().await;
    });
}

#[test]
fn an_idle_client_takes_less_than_ten_megabytes_a_day_and_stays_informed() {
    simulated(async {
        let (mut cluster, near) = start(Plan::of(3), 2).await;
        let host = next_host(&cluster, Uplink::new(1_000_000, 60));
        cluster.net().firewall(host);
        let client = cluster.client().await;
        write(&client, 1, 10).await;
        sleep(SECOND * 10).await;
        cluster.net().read_meter(host);
        sleep(SECOND * 120).await;
        let meter = cluster.net().read_meter(host);
        eprintln!("{meter:?}, {} bytes a day", meter.bytes * 720);
        assert!(meter.bytes * 720 < 10_000_000, "{meter:?} in two minutes");

        let begun = Instant::now();
        create_database(&near, "new", 3).await;
        wait_until("the client knows", async || client.map().database_named("new").is_some()).await;
        assert!(begun.elapsed() < SECOND, "{:?}", begun.elapsed());

        // A call notices a dead node within `mute_after`, and an idle client within about
        // `idle_timeout`.
        let begun = Instant::now();
        let batch = batch_of(&[sample(0, 1)]);
        cluster.net().partition(host, quorate_tests::harness::cluster::host(NodeId(3)));
        client.write("db", &batch, &WriteOptions::at(Level::All)).await.unwrap_err();
        assert!(begun.elapsed() < SECOND * 3 / 2, "{:?}", begun.elapsed());
        let begun = Instant::now();
        cluster.net().partition(host, quorate_tests::harness::cluster::host(NodeId(2)));
        cluster.wait_up(&client, &[NodeId(1)]).await;
        assert!(begun.elapsed() < SECOND * 6, "{:?}", begun.elapsed());
        cluster.finish().await;
    });
}

#[test]
fn a_dial_that_waits_in_the_queue_of_a_slow_link_does_not_fail_a_write() {
    simulated(async {
        let (mut cluster, _) = start(Plan::of(3), 4).await;
        let host = next_host(&cluster, Uplink::new(1_000_000, 1_200));
        // Two nodes hear nothing of the first packets of their dials, as behind a full queue.
        for node in [NodeId(2), NodeId(3)] {
            cluster.net().partition(host, quorate_tests::harness::cluster::host(node));
        }
        let client = Client::builder()
            .seeds(cluster.seeds().into_iter().take(1))
            .credentials(cluster.client_credentials("device"))
            .env(cluster.client_env());
        let client = client.connect().await.unwrap();
        tokio::join!(write(&client, 1, 10), async {
            sleep(SECOND * 3 / 2).await;
            cluster.net().heal_all();
        });
        client.close().await;
        cluster.finish().await;
    });
}

#[test]
#[ignore = "slow"]
fn an_idle_client_dials_missing_nodes_seldom_and_at_once_for_a_call() {
    simulated(async {
        let (mut cluster, _) = start(Plan::of(3), 5).await;
        let host = next_host(&cluster, Uplink::new(1_000_000, 60));
        let client = cluster.client().await;
        // A gateway polls like this.
        let idle = async |length| {
            let end = Instant::now() + length;
            while Instant::now() < end {
                let _ = client.admin().tokens_if_changed(0, SECOND).await;
                sleep(SECOND).await;
            }
        };
        for missing in [&[NodeId(3)][..], &cluster.ids()] {
            for node in missing {
                cluster.net().partition(host, quorate_tests::harness::cluster::host(*node));
            }
            idle(SECOND * 320).await;
            cluster.net().heal_all();
            let rested = client.admin().connected_nodes().len();
            idle(SECOND * 15).await;
            assert_eq!(
                (rested, client.admin().connected_nodes().len()),
                (3 - missing.len(), rested)
            );
            let batch = batch_of(&[sample(0, 1)]);
            client.write("db", &batch, &WriteOptions::at(Level::All)).await.unwrap();
        }
        cluster.finish().await;
    });
}

/// Compares small writes beside a bulk load of `batches` times 400 kB, from the loading client and
/// from another one behind the same link. Returns the ratio of their medians.
async fn beside_bulk(plan: Plan, config: ClientConfig, batches: u64, small: usize) -> f64 {
    let (mut cluster, _) = start(plan, 3).await;
    let link = Uplink { queue: SECOND / 4, ..Uplink::new(4_000_000, 50) };
    next_host(&cluster, link);
    let mut clients = Vec::new();
    for config in [config, ClientConfig::default()] {
        clients
            .push(cluster.client_as(cluster.client_credentials("device"), config).await.unwrap());
    }

    let points: Vec<_> = (0..10).map(|n| large(1_000 + n, 40_000)).collect();
    let batch = Arc::new(batch_of(&points));
    let mut load = JoinSet::new();
    for _ in 0..batches {
        let client = clients[0].clone();
        let batch = Arc::clone(&batch);
        let options = WriteOptions::default().timeout(SECOND * 600);
        load.spawn(async move { while client.write("db", &batch, &options).await.is_ok() {} });
    }
    sleep(SECOND * 3).await;

    let mut times = [Vec::new(), Vec::new()];
    for n in 0..9 {
        for (client, times) in clients.iter().zip(&mut times) {
            times.push(write(client, n, small).await);
            sleep(SECOND / 7).await;
        }
    }

    for times in &mut times {
        times.sort();
    }
    let [own, other] = times;
    assert!(own[8] < SECOND * 2, "{own:?} against {other:?}");
    assert!(load.try_join_next().is_none(), "the load has failed");

    drop((load, clients));
    cluster.finish().await;
    own[4].div_duration_f64(other[4])
}

#[test]
fn a_small_write_passes_a_bulk_load_that_has_all_the_credit_and_the_budget() {
    let plan = Plan::of(3).configured(|_, config| config.transport.credit = 4 << 20);
    let ratio =
        simulated(beside_bulk(plan, ClientConfig::default().budget_bytes(6 << 20), 20, 100));
    assert!(ratio <= 2.0, "{ratio}");
}

#[test]
fn a_write_of_some_kilobytes_passes_a_bulk_load() {
    let ratio = simulated(beside_bulk(Plan::of(3), ClientConfig::default(), 6, 6_000));
    assert!(ratio <= 2.0, "{ratio}");
}

#[test]
fn a_small_write_passes_a_bulk_load_that_fills_the_window_of_a_small_node() {
    let plan = Plan::of(3).configured(|_, config| config.limits.window_bytes = 0);
    let ratio = simulated(beside_bulk(plan, ClientConfig::default(), 6, 100));
    // The write also waits until the node opens the window again.
    assert!(ratio <= 4.0, "{ratio}");
}
