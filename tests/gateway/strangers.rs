//! Without tokens only neighbours may write: who is on the gateway's own machine, and nobody from
//! the network.

use std::net::{Ipv4Addr, SocketAddr};

use quorate_client::config::ClientConfig;
use quorate_protocol::id::NodeId;
use quorate_tests::harness::{
    hosts::{Hosts, possible},
    limit::real,
    observe::create_database,
};
use tokio::{
    io::{AsyncBufReadExt, BufReader},
    net::TcpStream,
    process::Child,
};

use super::{
    http::{Answer, Connection, Request},
    process::BINARY,
};

const ONE: NodeId = NodeId(1);

/// A gateway on the host of the only node, for the whole network.
async fn gateway(hosts: &Hosts, certs: &str, flags: &[&str]) -> (Child, u16) {
    let nodes = hosts.addr(ONE);
    let args =
        ["gateway", "--listen", "0.0.0.0:0", "--connect", &nodes, "--certs", certs, "--plain"];
    let mut child = hosts.spawn_beside(ONE, &[&args[..], flags].concat());
    let mut lines = BufReader::new(child.stdout.take().unwrap()).lines();
    let line = lines.next_line().await.unwrap();
    let line = line.unwrap_or_else(|| panic!("the gateway does not start:\n{}", hosts.log(ONE)));
    let ready: serde_json::Value = serde_json::from_str(&line).unwrap();
    let addr: SocketAddr = ready["addr"].as_str().unwrap().parse().unwrap();
    (child, addr.port())
}

/// Writes over a connection that was dialled on some host.
async fn write(dialled: std::io::Result<std::net::TcpStream>) -> Answer {
    let stream = dialled.unwrap();
    stream.set_nonblocking(true).unwrap();
    let mut connection = Connection::over(TcpStream::from_std(stream).unwrap());
    let request = Request::new("POST /write?db=metrics").body("m v=1 1700000000000000000");
    connection.ask(&request).await.unwrap()
}

#[test]
fn without_tokens_nobody_writes_from_another_host() {
    if !possible() {
        return;
    }
    real(async {
        let hosts = Hosts::start(BINARY, 1, None).await;
        let client = hosts.client(ClientConfig::default()).await;
        create_database(&client, "metrics", 1).await;
        let certs = hosts.issue_client("gateway");
        let certs = certs.to_str().unwrap();
        let outside = |port: u16| SocketAddr::from((Ipv4Addr::new(10, 77, 1, 2), port));

        let (_careful, port) = gateway(&hosts, certs, &[]).await;
        let neighbour = write(hosts.dial_beside(ONE, (Ipv4Addr::LOCALHOST, port).into())).await;
        assert_eq!(neighbour.status, 204, "{}", neighbour.text());
        let stranger = write(hosts.dial(outside(port))).await;
        assert_eq!(stranger.status, 401, "{}", stranger.text());

        // Unless somebody says that it shall be so.
        let (_open, port) = gateway(&hosts, certs, &["--open"]).await;
        let stranger = write(hosts.dial(outside(port))).await;
        assert_eq!(stranger.status, 204, "{}", stranger.text());
        client.close().await;
    });
}
