//! What destinations get from many subscriptions, from mixed senders, and from a gateway that
//! stops.
//!
//! Invariant: a test begins only when a first point has arrived, because a subscription begins a
//! moment after its statement.

use quorate_client::{Client, write::LineOptions};
use quorate_gateway::Gateway;
use quorate_protocol::id::NodeId;
use quorate_tests::harness::{
    cluster::{client_host, host},
    limit::simulated,
};
use tokio::{
    io::{AsyncBufReadExt, BufReader},
    net::TcpStream,
    time::sleep,
};

use super::*;
use crate::gateway::http::Request;

/// A destination that refuses whole requests, as Kapacitor does.
#[derive(Default)]
pub struct Receiver {
    /// The path and the body of each request that it has accepted.
    accepted: Mutex<Vec<(String, String)>>,
    /// It answers 400 to a body with one of these texts.
    refuses: &'static [&'static str],
    /// It answers only while this is not held.
    pub gate: tokio::sync::Mutex<()>,
}

impl Receiver {
    pub async fn start(refuses: &'static [&'static str]) -> (Arc<Self>, String) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        let receiver = Arc::new(Self { refuses, ..Self::default() });
        let own = Arc::clone(&receiver);
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                tokio::spawn(Arc::clone(&own).serve(BufReader::new(stream)));
            }
        });
        (receiver, url)
    }

    async fn serve(self: Arc<Self>, mut stream: BufReader<TcpStream>) -> Option<()> {
        loop {
            let mut head = String::new();
            while !head.ends_with("\r\n\r\n") {
                stream.read_line(&mut head).await.ok().filter(|bytes| *bytes > 0)?;
            }
            let length = head.split("content-length: ").nth(1)?.lines().next()?;
            let mut body = vec![0; length.parse().ok()?];
            stream.read_exact(&mut body).await.ok()?;
            let body = String::from_utf8(body).ok()?;
            drop(self.gate.lock().await);
            let is_refused = self.refuses.iter().any(|text| body.contains(text));
            if !is_refused {
                self.accepted.lock().unwrap().push((head.split(' ').nth(1)?.to_owned(), body));
            }
            let status = if is_refused { 400 } else { 200 };
            let answer = format!("HTTP/1.1 {status} X\r\ncontent-length: 0\r\n\r\n");
            stream.write_all(answer.as_bytes()).await.ok()?;
        }
    }

    /// The accepted lines that begin with this text.
    pub fn lines(&self, start: &str) -> Vec<String> {
        let accepted = self.accepted.lock().unwrap();
        let lines = accepted.iter().flat_map(|(_, body)| body.lines());
        lines.filter(|line| line.starts_with(start)).map(str::to_owned).collect()
    }

    pub async fn wait(&self, start: &str, count: usize) {
        wait_until(start, async || self.lines(start).len() >= count).await;
    }
}

pub async fn subscribe(client: &Client, name: &str, database: &str, url: &str) {
    let on = format!("{database}.\"default\"");
    ql(client, &format!("CREATE SUBSCRIPTION {name} ON {on} DESTINATIONS ANY '{url}'")).await;
}

/// A node whose writes to `metrics` a gateway forwards to the receiver.
async fn forwarding(refuses: &'static [&'static str]) -> (Cluster, Client, Gateway, Arc<Receiver>) {
    let mut cluster = Cluster::real(1).await;
    let client = cluster.client().await;
    create_database(&client, "metrics", 1).await;
    let config = GatewayConfig { stop_timeout_ms: 12_000, ..GatewayConfig::default() };
    let gateway = gateway(&client, config).await;
    let (receiver, url) = Receiver::start(refuses).await;
    subscribe(&client, "s", "metrics", &url).await;
    wait_until("a first point", async || {
        put(&client, "default", "ready v=1 1").await.unwrap();
        !receiver.lines("ready").is_empty()
    })
    .await;
    (cluster, client, gateway, receiver)
}

pub async fn dropped(client: &Client) -> u64 {
    client
        .admin()
        .definitions()
        .await
        .unwrap()
        .runs
        .progress
        .iter()
        .map(|progress| progress.dropped)
        .sum()
}

#[test]
#[ignore = "slow"]
fn forty_subscriptions_forward_everything_and_leave_room_for_requests() {
    real(async {
        let (cluster, client, gateway, receiver) = forwarding(&[]).await;
        let (others, url) = Receiver::start(&[]).await;
        let write = async |database: usize, line: &str| {
            let request = Request::new(&format!("POST /write?db=t{database}")).body(line);
            assert_eq!(ask(gateway.addr(), &request).await.unwrap().status, 204);
        };
        for n in 0..40 {
            create_database(&client, &format!("t{n}"), 1).await;
            subscribe(&client, "s", &format!("t{n}"), &url).await;
        }
        for n in 0..40 {
            wait_until("a first point", async || {
                write(n, &format!("ready v={n} 1")).await;
                !others.lines(&format!("ready v={n} ")).is_empty()
            })
            .await;
        }
        for n in 0..40 {
            write(n, "new v=1 1").await;
        }
        others.wait("new", 40).await;
        let read = ask(gateway.addr(), &query("GET", "SELECT v FROM t0..new", "")).await.unwrap();
        assert_eq!(read.json()["results"][0]["series"][0]["values"][0][1], 1);
        assert_eq!((others.lines("new").len(), receiver.lines("new").len()), (40, 0));
        cluster.finish().await;
    });
}

#[test]
fn the_lines_of_a_request_are_in_the_order_of_their_times() {
    real(async {
        let (cluster, client, _gateway, receiver) = forwarding(&[]).await;
        let round =
            |at| String::from_iter(["a", "b", "c"].map(|tag| format!("cpu,c={tag} v=1 {at}\n")));
        let closed = receiver.gate.lock().await;
        for times in [[110, 120, 130], [115, 100, 125], [1, 2, 3]] {
            put(&client, "default", &String::from_iter(times.map(round))).await.unwrap();
        }
        drop(closed);
        receiver.wait("cpu", 27).await;
        for (_, body) in receiver.accepted.lock().unwrap().iter() {
            let times =
                body.lines().map(|line| line.rsplit(' ').next().unwrap().parse::<i64>().unwrap());
            assert!(times.is_sorted(), "{body}");
        }
        cluster.finish().await;
    });
}

#[test]
fn what_a_destination_cannot_read_costs_no_other_points() {
    real(async {
        let (cluster, client, _gateway, receiver) = forwarding(&["7u", "5u", "bad"]).await;
        let closed = receiver.gate.lock().await;
        for at in 1..=10 {
            // Small requests share their batches, so one batch can have the points of several
            // senders.
            let lines = format!("cpu v=1 {at}\nqueue n=7u {at}");
            put(&client, "default", &lines).await.unwrap();
            if at == 5 {
                put(&client, "default", "bad v=1 1").await.unwrap();
            }
        }
        let huge = format!("cpu v=1 11\nhuge n={}u,v=1 11", u64::MAX);
        put(&client, "default", &huge).await.unwrap();
        drop(closed);
        receiver.wait("huge v=1 ", 1).await;
        assert_eq!((receiver.lines("cpu").len(), receiver.lines("queue n=7i").len()), (11, 10));
        wait_until("the count", async || dropped(&client).await == 2).await;

        // A destination that knows unsigned integers gets them, and over UDP they have datagrams of
        // their own.
        let (modern, url) = Receiver::start(&[]).await;
        let socket = UdpSocket::bind("127.0.0.1:0").await.unwrap();
        subscribe(&client, "modern", "metrics", &url).await;
        subscribe(&client, "udp", "metrics", &format!("udp://{}", socket.local_addr().unwrap()))
            .await;
        let mut datagram = [0; 2_000];
        wait_until("both", async || {
            put(&client, "default", "cpu v=1 1\nqueue n=7u 1").await.unwrap();
            let Ok(bytes) = socket.try_recv(&mut datagram) else { return false };
            let text = String::from_utf8_lossy(&datagram[..bytes]);
            assert!(text.contains("cpu") != text.contains("7u"), "{text}");
            !modern.lines("queue n=7u").is_empty()
        })
        .await;
        cluster.finish().await;
    });
}

#[test]
fn a_stopping_gateway_delivers_its_queues_and_then_hands_the_turn_over() {
    real(async {
        let (cluster, client, gateway, receiver) = forwarding(&[]).await;
        let closed = receiver.gate.lock().await;
        for at in 1..=20 {
            put(&client, "default", &format!("cpu v=1 {at}")).await.unwrap();
        }
        let stopped = tokio::spawn(gateway.stop());
        sleep(Duration::from_millis(300)).await;
        drop(closed);
        stopped.await.unwrap();
        assert_eq!((receiver.lines("cpu").len(), dropped(&client).await), (20, 0));
        let known = client.admin().definitions().await.unwrap();
        assert_eq!(known.runs.turn_at(known.now_ns), None);
        cluster.finish().await;
    });
}

#[test]
fn a_subscription_for_which_there_is_no_memory_is_a_notice_until_there_is() {
    simulated(async {
        let mut cluster = Cluster::simulated(1, 840).await;
        let client = cluster.client().await;
        create_database(&client, "metrics", 1).await;
        let config = GatewayConfig { buffer_bytes: 64 << 10, ..GatewayConfig::default() };
        let _gateway = gateway(&client, config).await;
        let socket = UdpSocket::bind("127.0.0.1:0").await.unwrap();
        for name in ["a", "b", "c"] {
            subscribe(&client, name, "metrics", &format!("udp://{}", socket.local_addr().unwrap()))
                .await;
        }
        let notice = async || notices(&client, "subscription").await;
        wait_until("a notice", async || !notice().await.is_empty()).await;
        let text = notice().await;
        assert!(text.contains("\"c\"") && text.contains("raise its `memory`"), "{text}");
        assert!(!text.contains("check its destination"), "{text}");
        ql(&client, "DROP SUBSCRIPTION a ON metrics.\"default\"").await;
        wait_until("no notice", async || notice().await.is_empty()).await;
        cluster.finish().await;
    });
}

#[test]
fn a_gap_in_following_is_not_blamed_on_the_destination() {
    simulated(async {
        let mut cluster = Cluster::simulated(1, 841).await;
        let client = cluster.client().await;
        let forwarder = cluster.client().await;
        create_database(&client, "metrics", 1).await;
        let write =
            async || client.write_lines("metrics", "m v=1 1", &LineOptions::default()).await;
        write().await.unwrap();

        let _gateway = gateway(&forwarder, GatewayConfig::default()).await;
        let socket = UdpSocket::bind("127.0.0.1:0").await.unwrap();
        subscribe(&client, "s", "metrics", &format!("udp://{}", socket.local_addr().unwrap()))
            .await;
        sleep(Duration::from_secs(5)).await;

        // The node stores and folds a batch unseen, and forgets it in a restart.
        let node = NodeId(1);
        cluster.net().partition(host(node), client_host(3));
        wait_until("it is down", async || forwarder.admin().connected_nodes().is_empty()).await;
        write().await.unwrap();
        cluster.node(node).fold().await;
        cluster.stop(node).await;
        cluster.restart(node).await;
        cluster.net().heal_all();
        cluster.wait_up(&client, &[node]).await;

        wait_until("a notice", async || !notices(&client, "subscription").await.is_empty()).await;
        let text = notices(&client, "subscription").await;
        assert!(text.contains("because of a gap"), "{text}");
        assert!(!text.contains("dropped") && !text.contains("destination"), "{text}");
        cluster.finish().await;
    });
}
