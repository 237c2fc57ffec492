//! The URLs of subscriptions: their parameters, secrets, ports and certificates.
//!
//! Invariant: points are sent only to servers that the test has started.

use std::{
    net::SocketAddr,
    path::Path,
    sync::{Arc, Mutex},
};

use quorate_client::Client;
use quorate_influxql::admin::{DestinationUrl, without_login};
use quorate_protocol::definition::Edit;
use quorate_tests::harness::{
    limit::{real, simulated},
    observe::wait_until,
    ql::{notices, put, ql, try_ql},
};
use tokio::{
    io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt},
    net::TcpListener,
};
use tokio_rustls::{
    TlsAcceptor,
    rustls::{
        ServerConfig,
        crypto::aws_lc_rs,
        pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject},
    },
};

use super::{
    distance::one_node,
    http::ask,
    process::{GatewayProcess, start_cluster},
    queries::query,
};

/// A destination, and each request that it has got.
struct Server {
    addr: SocketAddr,
    requests: Arc<Mutex<Vec<String>>>,
}

impl Server {
    async fn start(status: u16, tls: Option<TlsAcceptor>) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let server = Self { addr: listener.local_addr().unwrap(), requests: Arc::default() };
        let requests = Arc::clone(&server.requests);
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                let request = match &tls {
                    Some(tls) => match tls.accept(stream).await {
                        Ok(stream) => answer(stream, status).await,
                        Err(_) => None,
                    },
                    None => answer(stream, status).await,
                };
                requests.lock().unwrap().extend(request);
            }
        });
        server
    }

    fn first_request(&self) -> Option<String> {
        self.requests.lock().unwrap().first()?.lines().next().map(str::to_owned)
    }
}

async fn answer(mut stream: impl AsyncRead + AsyncWrite + Unpin, status: u16) -> Option<String> {
    let mut request = Vec::new();
    while !request.ends_with(b"000\n") && stream.read_buf(&mut request).await.ok()? > 0 {}
    let answer = format!("HTTP/1.1 {status} -\r\nconnection: close\r\ncontent-length: 0\r\n\r\n");
    stream.write_all(answer.as_bytes()).await.ok()?;
    stream.shutdown().await.ok()?;
    String::from_utf8(request).ok()
}

fn create(name: &str, url: &str) -> String {
    format!("CREATE SUBSCRIPTION {name} ON metrics.autogen DESTINATIONS ALL '{url}'")
}

/// Writes until the condition holds, because a subscription begins a moment after its statement.
async fn write_until(client: &Client, what: &str, holds: impl AsyncFn() -> bool) {
    wait_until(what, async || {
        put(client, "autogen", "m v=1 1").await.unwrap();
        holds().await
    })
    .await;
}

#[test]
fn the_parameters_of_a_url_are_sent_and_its_password_is_hidden() {
    real(async {
        let cluster = start_cluster(1).await;
        let client = cluster.client().await;
        let server = Server::start(401, None).await;
        let gateway = GatewayProcess::start(&cluster, &[]).await;
        let parameters = "u=relay&db=other&p=hunter2@home&precision=s&extra_label=room=a b";
        let url = format!("http://me@{}/relay/?{parameters}", server.addr);
        let wrong = format!("http://{}99/?{parameters}", server.addr);
        for (url, is_refused) in [(url, false), (wrong, true)] {
            let said = ask(gateway.addr(), &query("POST", &create("s", &url), "")).await.unwrap();
            assert_eq!(said.text().contains("invalid subscription URL"), is_refused);
            assert!(!said.text().contains("hunter2"), "{}", said.text());
        }
        let notice = async || notices(&client, "subscription").await;
        write_until(&client, "a notice", async || notice().await.contains("401")).await;
        assert_eq!(
            server.first_request().unwrap(),
            "POST /relay/write?db=metrics&rp=autogen&precision=ns&u=relay&p=hunter2@home&extra_label=room=a%20b HTTP/1.1"
        );
        // This is `me:`, a user without a password.
        assert!(server.requests.lock().unwrap()[0].contains("authorization: Basic bWU6\r\n"));
        assert!(gateway.log().contains("p=[REDACTED]"), "{}", gateway.log());
        for text in [notice().await, gateway.log(), cluster.log(cluster.ids()[0])] {
            assert!(!text.contains("hunter2") && !text.contains("@home"), "{text}");
            assert!(!text.contains("/relay"), "{text}");
        }
    });
}

#[test]
fn a_url_is_divided_rightly_whatever_its_password_contains() {
    for (url, parts, shown) in [
        ("http://h", ("", "h", 80, ""), "http://h"),
        ("https://[::1]/a?rp=x#y", ("", "::1", 443, "rp=x"), "https://[::1]/[REDACTED]?rp=x"),
        ("http://h:2/hook/f00d#y", ("", "h", 2, ""), "http://h:2/[REDACTED]"),
        ("udp://[fe80::1%lo]:1", ("", "fe80::1%lo", 1, ""), "udp://[fe80::1%lo]:1"),
        ("http://me:1/a@b?#@h:2", ("me:1/a@b?#", "h", 2, ""), "http://[REDACTED]@h:2"),
        ("http://me:a?b=c@h:2", ("me:a?b=c", "h", 2, ""), "http://[REDACTED]@h:2"),
        ("http://h:2?p=a@b:3&c", ("", "h", 2, "p=a@b:3&c"), "http://h:2?p=[REDACTED]&[REDACTED]"),
        ("http://me:?@h/?%70=@", ("me:?", "h", 80, "%70=@"), "http://[REDACTED]@h/?%70=[REDACTED]"),
    ] {
        let read = DestinationUrl::parse(url).unwrap();
        assert_eq!((read.login, read.host, read.port, read.parameters), parts, "{url}");
        assert_eq!(without_login(url), shown);
    }
    for url in ["me:hunter2@h/?to=http://a", "http://me:hunter2?a=b@h", "h:0?token=hunter2"] {
        assert!(!without_login(url).contains("hunter2"), "{url}");
    }
}

#[test]
fn an_impossible_port_or_host_is_refused() {
    simulated(async {
        let (cluster, client) = one_node(6201).await;
        for (url, cause) in [
            ("http://me:hunter2@127.0.0.1:90922", "port"),
            ("http://127.0.0.1:90922/?p=hunter2@home", "port"),
            ("https://127.0.0.1:0", "port"),
            ("http://127.0.0.1:", "port"),
            ("http://127.0.0.1:+1", "port"),
            ("http://[::1]9092", "port"),
            ("http://::1:9092", "brackets"),
            ("udp://::1:9092", "brackets"),
            ("http://[::1:9092", "brackets"),
            ("http://:9092", "HOST:PORT"),
            ("udp://127.0.0.1", "HOST:PORT"),
        ] {
            let said = try_ql(&client, &create("s", url)).await.unwrap_err();
            assert!(said.contains(cause) && !said.contains("hunter2"), "{url}: {said}");
        }
        assert_eq!(ql(&client, "SHOW SUBSCRIPTIONS").await, "");
        cluster.finish().await;
    });
}

#[test]
fn an_impossible_port_that_an_earlier_version_has_stored_is_a_notice() {
    real(async {
        let cluster = start_cluster(1).await;
        let client = cluster.client().await;
        let _gateway = GatewayProcess::start(&cluster, &[]).await;
        let [database, policy, name] = ["metrics", "autogen", "s"].map(str::to_owned);
        // The host is no name that can be looked up, so even a gateway with this fault would reach
        // nobody.
        let destinations = vec![format!("http://me:hunter2@{}:90922", "a".repeat(64))];
        let edit = Edit::CreateSubscription { database, policy, name, to_all: true, destinations };
        client.admin().define(edit).await.unwrap();
        let notice = async || notices(&client, "subscription").await;
        write_until(&client, "a notice", async || notice().await.contains("the port must be"))
            .await;
        assert!(!notice().await.contains("hunter2"));
    });
}

/// Serves with the certificate of a CA. Like that of `openssl req -x509`, it is self-signed and
/// marked as a CA.
fn self_signed(pki: &Path) -> TlsAcceptor {
    let certificate = CertificateDer::from_pem_file(pki.join("ca.crt")).unwrap();
    let key = PrivateKeyDer::from_pem_file(pki.join("ca.key")).unwrap();
    let config = ServerConfig::builder_with_provider(Arc::new(aws_lc_rs::default_provider()));
    let config = config.with_safe_default_protocol_versions().unwrap().with_no_client_auth();
    Arc::new(config.with_single_cert(vec![certificate], key).unwrap()).into()
}

#[test]
fn a_self_signed_certificate_works_if_the_system_trusts_it() {
    real(async {
        let cluster = start_cluster(1).await;
        let client = cluster.client().await;
        let other = cluster.root().join("other");
        let made =
            cluster.run(&["certs".into(), "ca".into(), "--dir".into(), (&other).into()]).await;
        assert_eq!(made.code, Some(0), "{}", made.stderr);
        let trusted = Server::start(204, Some(self_signed(&cluster.pki()))).await;
        let unknown = Server::start(204, Some(self_signed(&other))).await;
        let _gateway = GatewayProcess::trusting(&cluster, &cluster.pki().join("ca.crt")).await;
        for (name, server) in [("trusted", &trusted), ("unknown", &unknown)] {
            ql(&client, &create(name, &format!("https://{}", server.addr))).await;
        }
        write_until(&client, "the lines", async || trusted.first_request().is_some()).await;
        let notice = async || notices(&client, "subscription").await;
        write_until(&client, "a notice", async || notice().await.contains("SSL_CERT_FILE")).await;
        assert_eq!(unknown.first_request(), None);
    });
}
