//! Subscriptions forward writes to servers of this test, and a gateway takes lines over UDP.
//!
//! Invariant: the writes come from a native client, which no gateway sees.

mod delivery;
mod takeover;

use std::{
    sync::{Arc, Mutex},
    time::Duration,
};

use quorate_gateway::GatewayConfig;
use quorate_tests::harness::{
    cluster::Cluster,
    limit::real,
    observe::{create_database, wait_until},
    ql::{notices, put, ql, try_ql},
};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, UdpSocket},
    time::timeout,
};

use super::{distance::gateway, http::ask, queries::query};

/// Starts a server that answers with these statuses in turn, and then with the last. Returns its
/// URL and its requests.
async fn server(statuses: &'static [&'static str]) -> (String, Arc<Mutex<Vec<String>>>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let requests = Arc::<Mutex<Vec<String>>>::default();
    let url = format!("http://{}", listener.local_addr().unwrap());
    let seen = Arc::clone(&requests);
    tokio::spawn(async move {
        for status in statuses.iter().chain(statuses.last().into_iter().cycle()) {
            let mut stream = listener.accept().await.unwrap().0;
            let mut request = Vec::new();
            while !request.ends_with(b"000\n") && stream.read_buf(&mut request).await.unwrap() > 0 {
            }
            seen.lock().unwrap().push(String::from_utf8(request).unwrap());
            let answer =
                format!("HTTP/1.1 {status}\r\nconnection: close\r\ncontent-length: 0\r\n\r\n");
            stream.write_all(answer.as_bytes()).await.unwrap();
        }
    });
    (url, requests)
}

#[test]
fn writes_are_forwarded_and_repeated_and_what_is_dropped_is_a_notice() {
    real(async {
        let mut cluster = Cluster::real(1).await;
        let client = cluster.client().await;
        create_database(&client, "metrics", 1).await;
        let gateway = gateway(&client, GatewayConfig::default()).await;
        let (flaky, arrived) = server(&["503 Busy", "204 OK"]).await;
        let (moved, refused) = server(&["307 Moved\r\nlocation: /elsewhere"]).await;
        let datagrams = UdpSocket::bind("127.0.0.1:0").await.unwrap();
        let silent = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let flaky = flaky.replace("//", "//token@");
        let udp = datagrams.local_addr().unwrap();
        let slow = silent.local_addr().unwrap();
        let moved = moved.replace("//", "//me:hunter2@");
        let all = format!(
            "CREATE SUBSCRIPTION s ON metrics.\"default\" DESTINATIONS ALL 'http://{slow}', '{flaky}', '{moved}', 'udp://{udp}'"
        );
        ql(&client, &all).await;
        let listed =
            ask(gateway.addr(), &query("GET", "SHOW SUBSCRIPTIONS", "")).await.unwrap().json();
        assert_eq!(listed["results"][0]["series"][0]["values"][0][3][1], flaky);

        // A subscription begins a moment after its statement.
        let mut datagram = [0; 100];
        wait_until("a datagram", async || {
            put(&client, "default", "m,h=a v=1i 7").await.unwrap();
            timeout(Duration::from_millis(500), datagrams.recv(&mut datagram)).await.is_ok()
        })
        .await;
        assert!(datagram.starts_with(b"m,h=a v=1i 7000000000\n"));
        wait_until("the second attempt", async || arrived.lock().unwrap().len() > 1).await;
        let [first, second] = [0, 1].map(|at| arrived.lock().unwrap()[at].clone());
        assert!(
            first == second && first.starts_with("POST /write?db=metrics&rp=default"),
            "{first}"
        );
        // That is "token:", with the colon that basic authentication needs.
        assert!(first.contains("Basic dG9rZW46\r\n"), "{first}");
        wait_until("a notice", async || {
            notices(&client, "subscription").await.contains("has dropped")
        })
        .await;
        assert!(!notices(&client, "subscription").await.contains("hunter2"));
        assert!(
            refused
                .lock()
                .unwrap()
                .iter()
                .all(|request| request.contains("Basic bWU6aHVudGVyMg==")
                    && !request.contains("elsewhere"))
        );

        ql(&client, "DROP SUBSCRIPTION s ON metrics.\"default\"").await;
        assert_eq!(
            [ql(&client, "SHOW SUBSCRIPTIONS").await, notices(&client, "subscription").await],
            ["", ""]
        );
        assert!(
            try_ql(&client, &all.replace("udp:", "ftp:"))
                .await
                .unwrap_err()
                .contains("invalid subscription URL")
        );
        let off = super::distance::gateway(
            &client,
            GatewayConfig { subscriptions: false, ..GatewayConfig::default() },
        )
        .await;
        assert_eq!(ask(off.addr(), &query("POST", &all, "")).await.unwrap().status, 403);
        cluster.finish().await;
    });
}

#[test]
fn the_good_lines_of_a_datagram_are_stored() {
    real(async {
        let mut cluster = Cluster::real(1).await;
        let client = cluster.client().await;
        create_database(&client, "metrics", 1).await;
        // Nobody else uses this address, so its port stays free.
        let udp = UdpSocket::bind("127.0.0.51:0").await.unwrap().local_addr().ok();
        let config = GatewayConfig {
            udp: udp.map(Into::into),
            udp_database: Some("metrics".to_owned()),
            ..GatewayConfig::default()
        };
        let _gateway = gateway(&client, config).await;
        let sender = UdpSocket::bind("127.0.0.1:0").await.unwrap();
        sender
            .send_to(b"m v=1i 1000000000\n\xff garbage\nm v=2i 2000000000", udp.unwrap())
            .await
            .unwrap();
        wait_until("the points", async || ql(&client, "SELECT v FROM m").await == "1 1\n2 2").await;
        cluster.finish().await;
    });
}
