//! A client that does not run for longer than its connections live: it dials again, and blames no
//! node.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use quorate_client::{
    Batch, Client, Env, Level, Query, WriteOptions,
    config::TransportConfig,
    transport::{env::Clock, pool::PeerState},
};
use quorate_tests::harness::{
    cluster::Cluster,
    limit::{real, simulated},
    load::sample,
    observe::create_database,
};
use tokio::time::sleep;

fn batch(n: u64) -> Batch {
    let mut batch = Batch::new();
    batch.push(&sample(1, n));
    batch
}

fn assert_trusts_all(client: &Client) {
    let peers = client.admin().usage().peers;
    assert!(peers.iter().all(|peer| matches!(peer.state, PeerState::Up(_))), "{peers:?}");
}

#[test]
fn blocking_calls_work_after_the_runtime_has_stood_still() {
    real(async {
        let mut cluster = Cluster::real(1).await;
        create_database(&cluster.client().await, "db", 1).await;
        // Both sides go by the shorter of their timeouts.
        let idle_timeout = Duration::from_secs(2);
        let builder = Client::builder().seeds(cluster.seeds());
        let builder = builder.transport(TransportConfig { idle_timeout, ..Default::default() });
        let builder = builder.credentials(cluster.client_credentials("app"));
        let application = tokio::task::spawn_blocking(move || {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
            let runtime = runtime.unwrap();
            let client = runtime.block_on(builder.connect()).unwrap();
            let pause = || std::thread::sleep(idle_timeout * 5 / 4);
            pause();
            runtime.block_on(client.write("db", &batch(0), client.options())).unwrap();
            assert_trusts_all(&client);
            pause();
            let first = runtime
                .block_on(async { client.query(Query::all("db")).await.unwrap().next().await });
            assert_eq!(first.unwrap().unwrap().1.len(), 1);
            assert!(runtime.block_on(client.close()));
        });
        application.await.unwrap();
        cluster.finish().await;
    });
}

/// The clock of a machine that can be suspended.
struct Laptop {
    clock: Arc<dyn Clock>,
    suspended_ns: AtomicU64,
}

impl Clock for Laptop {
    fn wall_ns(&self) -> u64 {
        self.clock.wall_ns()
    }

    fn suspended_ns(&self) -> u64 {
        self.suspended_ns.load(Ordering::Relaxed)
    }
}

impl Laptop {
    /// An hour passes without any timer of the client noticing, and its connections end meanwhile.
    fn suspend(&self, client: &Client) {
        self.suspended_ns.fetch_add(3_600_000_000_000, Ordering::Relaxed);
        for peer in client.admin().usage().peers {
            if let PeerState::Up(connection) = peer.state {
                connection.close(quorate_protocol::code::Close::Done, "");
            }
        }
    }
}

#[test]
fn writes_before_and_during_a_suspension_reach_their_level() {
    simulated(async {
        let mut cluster = Cluster::simulated(3, 3521).await;
        create_database(&cluster.client().await, "db", 3).await;
        let env = cluster.client_env();
        let laptop = Arc::new(Laptop { clock: Arc::clone(&env.clock), suspended_ns: 0.into() });
        let builder = Client::builder().env(Env { clock: Arc::<Laptop>::clone(&laptop), ..env });
        let builder = builder.seeds(cluster.seeds()).credentials(cluster.client_credentials("app"));
        let client = builder.connect().await.unwrap();
        let all = WriteOptions::at(Level::All);
        client.write("db", &batch(0), &all).await.unwrap();
        laptop.suspend(&client);
        client.write("db", &batch(1), &all).await.unwrap();
        let under_way = batch(2);
        let suspend = async {
            sleep(Duration::from_micros(1)).await;
            laptop.suspend(&client);
        };
        let (written, ()) = tokio::join!(client.write("db", &under_way, &all), suspend);
        written.unwrap();
        assert_trusts_all(&client);
        assert!(client.close().await);
        cluster.finish().await;
    });
}
