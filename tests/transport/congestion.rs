//! How much of a link a connection uses, and how long a queue it builds there. All times are
//! simulated.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use quorate_client::{config::TransportConfig, transport::connection::Connection};
use quorate_protocol::message::Ping;
use quorate_tests::harness::net::{Link, SimNet, Uplink};
use tokio::time::{Instant, sleep};

use super::{
    streams::scan,
    world::{
        Node, connect, host, later, node_credentials, on, shard, sim_dialer, sim_node, simulate,
        write_to,
    },
};

fn link(rtt_ms: u64, loss: f64, mbits_per_s: u64) -> Link {
    let latency = Duration::from_millis(rtt_ms / 2);
    Link { latency, loss, bits_per_s: mbits_per_s * 1_000_000, ..Link::default() }
}

/// A node that sends as fast as it may.
struct Download {
    _node: Node,
    connection: Arc<Connection>,
    bytes: Arc<AtomicU64>,
}

impl Download {
    async fn start(net: &SimNet, link: Link) -> Self {
        Self::start_with(net, link, TransportConfig::default()).await
    }

    async fn start_with(net: &SimNet, link: Link, config: TransportConfig) -> Self {
        net.set_link(link);
        let node = Node::with(&net.env(host(1)), on(1), 1, node_credentials("n1"), config);
        let connection = connect(&sim_dialer(net), &node).await;
        let endless = scan(1_000_000, 10_000);
        let mut stream = connection.open_stream(&endless, Bytes::new(), later()).await.unwrap();
        let bytes = Arc::<AtomicU64>::default();
        let count = Arc::clone(&bytes);
        tokio::spawn(async move {
            while let Ok(Some((_, payload))) = stream.next().await {
                count.fetch_add(payload.len() as u64, Ordering::Relaxed);
            }
        });
        sleep(Duration::from_secs(4)).await;
        Self { _node: node, connection, bytes }
    }

    /// Megabits per second in the next eight seconds, which include a remeasurement of the round
    /// trip time.
    async fn rate(&self) -> f64 {
        self.bytes.store(0, Ordering::Relaxed);
        sleep(Duration::from_secs(8)).await;
        self.bytes.load(Ordering::Relaxed) as f64 / 1e6
    }

    /// The median time of a small request.
    async fn latency(&self) -> Duration {
        let mut times = Vec::new();
        for _ in 0..41 {
            let start = Instant::now();
            self.connection.request(&Ping {}, Bytes::new(), later()).await.unwrap();
            times.push(start.elapsed());
            sleep(Duration::from_millis(200)).await;
        }
        times.sort();
        times[20]
    }
}

#[test]
fn chance_losses_leave_most_of_a_long_link_in_use() {
    for (seed, rtt_ms, loss) in [(1, 50, 0.01), (2, 150, 0.01), (3, 150, 0.03)] {
        simulate(seed, async |net| {
            let rate = Download::start(&net, link(rtt_ms, loss, 8)).await.rate().await;
            assert!(rate > 5.5, "{rate} of 8 Mbit/s at {rtt_ms} ms and a loss of {loss}");
        });
    }
}

#[test]
fn plain_cubic_gives_way_to_every_loss() {
    simulate(2, async |net| {
        let config = TransportConfig { plain_cubic: true, ..TransportConfig::default() };
        let rate = Download::start_with(&net, link(150, 0.01, 8), config).await.rate().await;
        assert!((0.3..3.0).contains(&rate), "{rate} of 8 Mbit/s");
    });
}

#[test]
fn a_sender_gives_way_to_congestion_marks() {
    simulate(7, async |net| {
        let marks_after = Duration::from_millis(5);
        net.set_uplink(host(200), Uplink { marks_after, ..Uplink::new(8_000_000, 40) });
        let download = Download::start(&net, link(0, 0.0, 0)).await;
        net.read_meter(host(200));
        let rate = download.rate().await;
        let meter = net.read_meter(host(200));
        let seen = format!("{rate} of 8 Mbit/s, {meter:?}");
        assert!(meter.marked > 0 && meter.marked < meter.datagrams / 5 && rate > 4.0, "{seen}");
    });
}

#[test]
fn a_small_request_beside_a_download_takes_at_most_three_round_trips() {
    simulate(4, async |net| {
        let download = Download::start(&net, link(30, 0.0, 4)).await;
        let (latency, rate) = tokio::join!(download.latency(), download.rate());
        assert!(latency <= Duration::from_millis(90), "{latency:?}");
        assert!(rate > 3.4, "{rate} of 4 Mbit/s");
    });
}

#[test]
fn the_window_follows_a_link_that_changes() {
    simulate(5, async |net| {
        let download = Download::start(&net, link(30, 0.01, 12)).await;
        net.set_link(link(30, 0.01, 2));
        sleep(Duration::from_secs(3)).await;
        let latency = download.latency().await;
        assert!(latency <= Duration::from_millis(100), "{latency:?} on a slower link");
        net.set_link(link(150, 0.01, 6));
        sleep(Duration::from_secs(10)).await;
        let rate = download.rate().await;
        assert!(rate > 4.0, "{rate} of 6 Mbit/s on a longer route");
    });
}

#[test]
fn a_small_write_passes_the_bulk_of_its_own_connection() {
    simulate(6, async |net| {
        net.set_link(link(50, 0.0, 4));
        let node = sim_node(&net, 1);
        let connection = connect(&sim_dialer(&net), &node).await;
        let write = async |connection: &Connection, bytes| {
            let request = write_to(shard::ECHO, 0);
            let start = Instant::now();
            connection
                .request(&request, vec![0; bytes].into(), later())
                .await
                .map(|_| start.elapsed())
        };
        for connection in [(); 4].map(|()| Arc::clone(&connection)) {
            tokio::spawn(async move { while write(&connection, 100_000).await.is_ok() {} });
        }
        let mut times = Vec::new();
        for _ in 0..21 {
            sleep(Duration::from_millis(300)).await;
            times.push(write(&connection, 100).await.unwrap());
        }
        times.sort();
        assert!(times[10] <= Duration::from_millis(200), "{times:?}");
    });
}
