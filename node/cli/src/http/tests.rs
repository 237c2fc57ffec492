//! The HTTP server against requests of all kinds, over loopback.

use std::time::Duration;

use quorate_certs::{Authority, Config, Role, UnixTime};
use quorate_client::Client;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpListener,
    time::timeout,
};

use super::*;

/// A server with metrics of its own: the process has only one recorder.
async fn server() -> (MetricsServer, metrics_exporter_prometheus::PrometheusRecorder) {
    server_with(HttpConfig::default()).await
}

async fn server_with(
    config: HttpConfig,
) -> (MetricsServer, metrics_exporter_prometheus::PrometheusRecorder) {
    let recorder = PrometheusBuilder::new().build_recorder();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    (MetricsServer::serve(Some(listener), recorder.handle(), Default::default(), config), recorder)
}

/// What comes back for these bytes until the server closes.
async fn send(addr: SocketAddr, request: &[u8]) -> String {
    let mut stream = TcpStream::connect(addr).await.unwrap();
    // It may close before it has read everything.
    let _ = stream.write_all(request).await;
    let mut answer = Vec::new();
    let read = timeout(Duration::from_secs(20), stream.read_to_end(&mut answer));
    let _ = read.await.expect("the server closes");
    String::from_utf8(answer).unwrap()
}

#[tokio::test]
async fn answers_what_it_knows() {
    let (http, recorder) = server().await;
    metrics::with_local_recorder(&recorder, || {
        metrics::counter!("quorate_test_total").increment(3);
    });
    let answer = send(http.addr().unwrap(), b"GET /metrics?x=1 HTTP/1.1\r\nHost: x\r\n\r\n").await;
    assert!(answer.starts_with("HTTP/1.1 200 OK\r\n"), "{answer}");
    assert!(answer.contains("\nquorate_test_total 3\n"), "{answer}");
    let answer = send(http.addr().unwrap(), b"HEAD /metrics HTTP/1.1\r\nHost: x\r\n\r\n").await;
    assert!(answer.starts_with("HTTP/1.1 200") && answer.ends_with("\r\n\r\n"), "{answer}");
    for (request, status) in [
        ("GET / HTTP/1.1\r\nHost: x\r\n\r\n", "404"),
        ("POST /metrics HTTP/1.1\r\nHost: x\r\nContent-Length: 5\r\n\r\nhello", "405"),
        ("GET /health HTTP/1.0\r\n\r\n", "503"),
        ("GET /ready HTTP/1.0\r\n\r\n", "503"),
    ] {
        let answer = send(http.addr().unwrap(), request.as_bytes()).await;
        assert_eq!(answer.split(' ').nth(1), Some(status), "{request}: {answer}");
    }
    assert!(send(http.addr().unwrap(), b"GET /health HTTP/1.0\r\n\r\n").await.contains("starting"));
}

#[tokio::test]
async fn a_foreign_page_learns_only_the_status_and_programs_may_use_any_name() {
    let (http, _recorder) = server().await;
    http.allow_hosts(&["proxy.example".to_owned()]);
    let browser = "User-Agent: Mozilla/5.0\r\nAccept-Language: en";
    for (host, headers, is_foreign) in [
        ("page.example", browser, true),
        ("127.0.0.1:7180", "Sec-Fetch-Site: cross-site", true),
        ("localhost:7180", browser, false),
        ("proxy.example", browser, false),
        ("node.example", "User-Agent: Prometheus/3.5.0", false),
        ("10.0.0.7:7180", "User-Agent: kube-probe/1.31", false),
    ] {
        let get = async |path: &str| {
            let request = format!("GET {path} HTTP/1.1\r\nHost: {host}\r\n{headers}\r\n\r\n");
            send(http.addr().unwrap(), request.as_bytes()).await
        };
        let status = if is_foreign { "403" } else { "200" };
        assert_eq!(get("/metrics").await.split(' ').nth(1), Some(status), "{host}");
        for path in ["/health", "/ready"] {
            let answer = get(path).await;
            assert!(answer.starts_with("HTTP/1.1 503"), "{answer}");
            assert_eq!(answer.contains("starting"), !is_foreign, "{host}: {answer}");
        }
    }
}

#[tokio::test]
async fn a_gateway_without_a_node_is_as_well_as_its_client() {
    let (http, _recorder) = server().await;
    // Takes packets and answers none.
    let silent = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
    let now = UnixTime::now();
    let ca = Authority::ephemeral("test", Config::default(), now).unwrap();
    let credentials = ca.issue_client_in_memory("gateway", Role::Write.into(), now).unwrap();
    let client = Client::builder().seed(silent.local_addr().unwrap().to_string());
    let client = client.credentials(credentials).connect_lazy().unwrap();
    http.watch(HealthSubject::Gateway(client.clone(), quorate_client::Level::Quorum));
    let answer = send(http.addr().unwrap(), b"GET /health HTTP/1.0\r\n\r\n").await;
    assert!(answer.contains(" 503 ") && answer.contains("\"reason\":\"no_node\""), "{answer}");
    client.close().await;
}

#[tokio::test]
async fn what_is_too_large_too_slow_or_no_http_is_closed() {
    let (http, _recorder) = server().await;
    let long = format!("GET /metrics HTTP/1.1\r\nX: {}\r\n\r\n", "x".repeat(4 * MAX_HEAD));
    let many = format!("GET /metrics HTTP/1.1\r\n{}\r\n", "A: b\r\n".repeat(2 * MAX_HEADERS));
    for request in
        [long.as_bytes(), many.as_bytes(), b"\x16\x03\x01\x02\0 hello\r\n\r\n", b"\0\r\n\r\n"]
    {
        let answer = send(http.addr().unwrap(), request).await;
        assert!(!answer.contains(" 200 "), "{answer}");
    }
    assert!(
        !send(http.addr().unwrap(), b"GET /metr").await.contains(" 200 "),
        "an unfinished head"
    );
}

#[tokio::test]
async fn idle_connections_make_room_again_in_the_time_that_is_set() {
    // Two at once, so that the others wait for their places.
    let config = HttpConfig { max_connections: 2, head_timeout_ms: 300, ..HttpConfig::default() };
    let (http, _recorder) = server_with(config).await;
    let begun = std::time::Instant::now();
    let mut idle = Vec::new();
    for _ in 0..4 {
        idle.push(TcpStream::connect(http.addr().unwrap()).await.unwrap());
    }
    let answer = send(http.addr().unwrap(), b"GET /health HTTP/1.0\r\n\r\n").await;
    assert!(answer.contains("503"), "{answer}");
    let took = begun.elapsed();
    assert!(took >= Duration::from_millis(500), "it did not wait for a place: {took:?}");
    assert!(took < Duration::from_millis(1_900), "places came free late: {took:?}");
}
