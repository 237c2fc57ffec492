//! A simulated node with the budgets of the default `memory`, peers that load it, and clients that
//! must not notice.
//!
//! Invariant: the peers send frames as they are told, so that no limit of the client library hides
//! one of the node.

use std::{net::Ipv4Addr, sync::Arc, time::Duration};

use bytes::Bytes;
use quinn::crypto::rustls::QuicClientConfig;
use quorate_certs::{Credentials, SERVER_NAME};
use quorate_client::{
    Client, Point, WriteOptions,
    config::TransportConfig,
    transport::{
        connection::Dialer,
        lane::framed::{FrameReader, FrameWriter},
    },
};
use quorate_node::config::NodeConfig;
use quorate_protocol::{
    frame::{Frame, Message},
    hello::{ALPN, Hello, MINOR, Welcome},
    id::{ClusterId, NodeId},
    map::ClusterMap,
    message::Failure,
};
use quorate_tests::harness::{
    cluster::{Cluster, Plan},
    gauges::Gauges,
    load::{batch_of, large},
    net::Link,
    observe::create_database,
    ql::{put, ql},
};
use tokio::time::sleep;

pub const NODE: NodeId = NodeId(1);
/// The bytes for the budgets of a node with the default `memory` of 1,280 MiB.
pub const ALONE: u64 = 1_168 << 20;
/// The same for a node with a gateway in its process.
pub const WITH_GATEWAY: u64 = ALONE / 100 * 58;

pub struct Scene {
    pub cluster: Cluster,
    /// A client with a certificate of its own.
    pub client: Client,
    /// The client of a gateway in the node's process.
    pub gateway: Client,
    pub gauges: Gauges,
}

impl Scene {
    /// Starts a node whose budgets have `bytes`. `lower` makes a long case small.
    pub async fn start(
        bytes: u64,
        lower: impl Fn(&mut NodeConfig) + Send + Sync + 'static,
    ) -> Self {
        let gauges = Gauges::install();
        let plan = Plan::of(1).configured(move |_, config| {
            let NodeConfig { limits, transport, feed, shard, .. } = NodeConfig::for_memory(bytes);
            config.limits = limits;
            config.transport = transport;
            config.feed = feed;
            config.shard = shard;
            lower(config);
        });
        let mut cluster = Cluster::simulated_with(plan, 6_700).await;
        cluster.net().set_link(Link { latency: Duration::from_millis(1), ..Link::default() });
        let client = cluster.client().await;
        let gateway = cluster.gateway(NODE);
        create_database(&client, "metrics", 1).await;
        store(&client, &[large(0, 1)]).await;
        works(&client).await;
        works(&gateway).await;
        // A new cluster changes its map by itself for a moment.
        sleep(Duration::from_secs(30)).await;
        Self { cluster, client, gateway, gauges }
    }

    pub fn map(&self) -> Arc<ClusterMap> {
        self.cluster.node(NODE).map()
    }

    /// The gauge `quorate_session_NAME`.
    pub fn used(&self, name: &str) -> usize {
        self.cluster.node(NODE).view().publish();
        self.gauges.sum(&format!("quorate_session_{name}")) as usize
    }

    /// How often a request or an answer has found no room.
    pub fn busy(&self) -> u64 {
        self.gauges.count("quorate_session_busy_total")
    }

    pub fn certificate(&self, number: usize) -> Credentials {
        self.cluster.client_credentials(&format!("load{number}"))
    }

    pub fn dialer(&self, host: usize, credentials: Credentials) -> Dialer {
        let env = self.cluster.net().env(address(host));
        let config = TransportConfig::default();
        let endpoint = env.client_endpoint(&config).unwrap();
        Dialer::new(env, endpoint, credentials, config).unwrap()
    }

    /// Connects without saying `Hello`, so that the handshake stays in progress.
    pub async fn knock(&self, host: usize, credentials: &Credentials) -> quinn::Connection {
        let config = TransportConfig::default();
        let tls = QuicClientConfig::try_from(credentials.client_config(ALPN).unwrap()).unwrap();
        let mut client = quinn::ClientConfig::new(Arc::new(tls));
        client.transport_config(config.quic());
        let endpoint = self.cluster.net().env(address(host)).client_endpoint(&config).unwrap();
        let node = self.cluster.node(NODE).addr();
        endpoint.connect_with(client, node, SERVER_NAME).unwrap().await.unwrap()
    }

    pub async fn peer(&self, host: usize, credentials: &Credentials) -> Peer {
        let mut peer = Peer::on(self.knock(host, credentials).await).await;
        let cluster = ClusterId(0);
        let nobody = NodeId(0);
        let hello = Hello { minor: MINOR, features: 0, cluster, node: nobody, expect: nobody };
        peer.send(&hello, &Bytes::new(), 1).await;
        peer.answer::<Welcome>().await.unwrap();
        peer
    }

    /// Peers on hosts of their own, which take turns in using so many certificates.
    pub async fn peers(&self, count: usize, certificates: usize) -> Vec<Peer> {
        let mut peers = Vec::new();
        for host in 0..count {
            peers.push(self.peer(host, &self.certificate(host % certificates)).await);
        }
        peers
    }

    pub async fn finish(self) {
        works(&self.client).await;
        self.cluster.finish().await;
    }
}

fn address(host: usize) -> Ipv4Addr {
    Ipv4Addr::new(10, 0, 2, u8::try_from(host + 1).unwrap())
}

/// A small write and a small query.
pub async fn works(client: &Client) {
    writes(client).await;
    assert_eq!(ql(client, "SELECT v FROM small").await, "1699999999 1.0");
}

pub async fn writes(client: &Client) {
    put(client, "default", "small v=1 1699999999").await.unwrap();
}

pub async fn store(client: &Client, points: &[Point]) {
    client.write("metrics", &batch_of(points), &WriteOptions::default()).await.unwrap();
}

/// One stream of a connection.
pub struct Peer {
    pub quic: quinn::Connection,
    pub writer: FrameWriter,
    pub reader: FrameReader,
    last_id: u64,
}

impl Peer {
    pub async fn on(quic: quinn::Connection) -> Self {
        let (send, recv) = quic.open_bi().await.unwrap();
        Self { quic, writer: FrameWriter::new(send), reader: FrameReader::new(recv), last_id: 0 }
    }

    /// Sends a request so many times.
    pub async fn send(&mut self, request: &impl Message, payload: &Bytes, times: usize) {
        let frames: Vec<_> = (0..times)
            .map(|_| {
                self.last_id += 1;
                Frame::new(self.last_id, request, payload.clone()).unwrap()
            })
            .collect();
        self.writer.write(&frames).await.unwrap();
    }

    /// The next frame.
    pub async fn answer<M: Message>(&mut self) -> Result<M, Failure> {
        message(&self.reader.next().await.unwrap().unwrap())
    }

    /// The last frame of the next answer that ends.
    pub async fn last<M: Message>(&mut self) -> Result<M, Failure> {
        loop {
            let frame = self.reader.next().await.unwrap().unwrap();
            if !frame.more() {
                return message(&frame);
            }
        }
    }
}

fn message<M: Message>(frame: &Frame) -> Result<M, Failure> {
    if frame.op == Failure::OP {
        Err(frame.message().unwrap())
    } else {
        Ok(frame.message().unwrap())
    }
}
