//! Certificates that are renewed, and senders that do not shake hands as they should.

use std::{fs, net::UdpSocket, path::PathBuf};

use quorate_client::{
    Client,
    certs::{
        Authority, Config, Existing, Role, UnixTime,
        files::{CA_CERT, LEAF_CERT, LEAF_KEY},
        foreign,
    },
};
use rustls::{
    ClientConfig, RootCertStore,
    pki_types::{CertificateDer, PrivateKeyDer, ServerName, pem::PemObject},
};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpListener,
};
use tokio_rustls::{TlsConnector, client};

use super::*;
use crate::{Gateway, GatewayConfig, GatewayError};

/// A certificate of version 1 with its key, from `openssl x509 -req` of OpenSSL 3.0.
const VERSION_1: &str = "\
-----BEGIN CERTIFICATE-----
MIIBJDCBywIUaEn8ui9kmMTI4YTu4L0803pVYmQwCgYIKoZIzj0EAwIwFDESMBAG
A1UEAwwJbG9jYWxob3N0MCAXDTI3MDEwNDIwMjMyNloYDzIxMjYxMjExMjAyMzI2
WjAUMRIwEAYDVQQDDAlsb2NhbGhvc3QwWTATBgcqhkjOPQIBBggqhkjOPQMBBwNC
AARYl+uPr/c9aEDfwFzY5kDg3I9Oq0IGUC5+TFb9El0aoPgDCt3jiYaMA+o2uynr
iWGfRBDoMrkioWBlwZ3Y540kMAoGCCqGSM49BAMCA0gAMEUCIB0yvgcdamYbwPQb
3VTFr4ukCNziCIisZCKcDy6GB1ZeAiEAxec91O/iK4yeU7wHz69gmWeEB4GXB4//
N2b0uskz3VU=
-----END CERTIFICATE-----
-----BEGIN PRIVATE KEY-----
MIGHAgEAMBMGByqGSM49AgEGCCqGSM49AwEHBG0wawIBAQQgoOMTh3RnyooQtNK8
CA8LEYanXDoag0CwlyN2H2brXAWhRANCAARYl+uPr/c9aEDfwFzY5kDg3I9Oq0IG
UC5+TFb9El0aoPgDCt3jiYaMA+o2uynriWGfRBDoMrkioWBlwZ3Y540k
-----END PRIVATE KEY-----
";

/// A CA and a directory `h1` with a certificate for localhost.
struct Fixture {
    dir: tempfile::TempDir,
    ca: Authority,
}

impl Fixture {
    fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let config = Config::default();
        let now = UnixTime::now();
        let ca = Authority::create(dir.path(), "prod", config, now, Existing::Refuse).unwrap();
        let fixture = Self { dir, ca };
        fixture.renew();
        fixture
    }

    /// Another certificate, with another key.
    fn renew(&self) {
        let dir = self.dir.path();
        let now = UnixTime::now();
        let names = ["localhost".to_owned()];
        self.ca.issue_node(dir, "h1", &names, now, Existing::Replace).unwrap();
    }

    fn file(&self, name: &str) -> PathBuf {
        self.dir.path().join("h1").join(name)
    }

    fn pair(&self) -> ReloadableKeyPair {
        ReloadableKeyPair::open(&self.file(""), None).unwrap()
    }

    /// A client whose cluster never answers.
    fn client(&self) -> (Client, UdpSocket) {
        let silent = UdpSocket::bind("127.0.0.1:0").unwrap();
        let role = Role::Write.into();
        let credentials = self.ca.issue_client_in_memory("gateway", role, UnixTime::now()).unwrap();
        let client = Client::builder().seed(silent.local_addr().unwrap().to_string());
        (client.credentials(credentials).connect_lazy().unwrap(), silent)
    }

    /// A connection as senders make it that trust the CA.
    async fn connect(&self, addr: SocketAddr) -> client::TlsStream<TcpStream> {
        self.connect_with(addr, &[b"h2", b"http/1.1"]).await
    }

    async fn connect_with(
        &self,
        addr: SocketAddr,
        protocols: &[&[u8]],
    ) -> client::TlsStream<TcpStream> {
        let mut roots = RootCertStore::empty();
        roots.add(CertificateDer::from_pem_file(self.file(CA_CERT)).unwrap()).unwrap();
        let mut config =
            ClientConfig::builder_with_provider(Arc::new(aws_lc_rs::default_provider()))
                .with_safe_default_protocol_versions()
                .unwrap()
                .with_root_certificates(roots)
                .with_no_client_auth();
        config.alpn_protocols = protocols.iter().map(|protocol| protocol.to_vec()).collect();
        let stream = TcpStream::connect(addr).await.unwrap();
        let name = ServerName::try_from("localhost").unwrap();
        TlsConnector::from(Arc::new(config)).connect(name, stream).await.unwrap()
    }
}

fn presented(stream: &client::TlsStream<TcpStream>) -> Vec<u8> {
    stream.get_ref().1.peer_certificates().unwrap()[0].to_vec()
}

async fn ping(stream: &mut client::TlsStream<TcpStream>) {
    stream.write_all(b"GET /ping HTTP/1.1\r\nHost: localhost\r\n\r\n").await.unwrap();
    let mut answer = Vec::new();
    while !answer.ends_with(b"\r\n\r\n") {
        answer.push(stream.read_u8().await.unwrap());
    }
    assert!(answer.starts_with(b"HTTP/1.1 204 "), "{}", String::from_utf8_lossy(&answer));
}

#[test]
fn half_of_a_renewal_changes_nothing_and_is_told_once() {
    let fixture = Fixture::new();
    let mut pair = fixture.pair();
    let old = pair.current();
    let key = fs::read(fixture.file(LEAF_KEY)).unwrap();
    fixture.renew();
    let new_key = fs::read(fixture.file(LEAF_KEY)).unwrap();
    fs::write(fixture.file(LEAF_KEY), key).unwrap();

    assert!(pair.changed().unwrap().is_none());
    assert!(pair.in_doubt());
    let told = pair.changed().unwrap_err().to_string();
    assert!(told.contains("tls.key") && told.contains("key does not match"), "{told}");
    assert!(pair.changed().unwrap().is_none(), "told once");
    assert!(!pair.in_doubt());
    assert_eq!(pair.current().cert, old.cert);

    fs::write(fixture.file(LEAF_KEY), new_key).unwrap();
    let new = pair.changed().unwrap().expect("both are there");
    assert_ne!(new.cert, old.cert);
    assert!(pair.changed().unwrap().is_none(), "taken once");
}

#[test]
fn a_certificate_is_taken_from_a_directory_from_two_files_or_from_one() {
    let fixture = Fixture::new();
    let cert = fixture.file(LEAF_CERT);
    let key = fixture.file(LEAF_KEY);
    let in_directory = fixture.pair().current();
    assert_eq!(
        ReloadableKeyPair::open(&cert, Some(&key)).unwrap().current().cert,
        in_directory.cert
    );
    let alone = ReloadableKeyPair::open(&cert, None).unwrap_err().to_string();
    assert!(alone.contains("no unencrypted PEM private key"), "{alone}");
    let both = [fs::read(&cert).unwrap(), fs::read(&key).unwrap()].concat();
    fs::write(&cert, both).unwrap();
    assert_eq!(ReloadableKeyPair::open(&cert, None).unwrap().current().cert, in_directory.cert);

    let role = Role::Write.into();
    let dir = fixture.dir.path();
    let now = UnixTime::now();
    fixture.ca.issue_client(dir, "app", role, now, Existing::Refuse).unwrap();
    let client = ReloadableKeyPair::open(&dir.join("app"), None).unwrap_err().to_string();
    assert!(client.contains("'quorate certs node'"), "{client}");
}

#[test]
fn a_certificate_of_version_1_is_taken_only_with_its_own_key() {
    let fixture = Fixture::new();
    let mut pair = fixture.pair();
    let cert = fixture.file(LEAF_CERT);
    fs::write(&cert, VERSION_1).unwrap();

    let at_start = ReloadableKeyPair::open(&fixture.file(""), None).unwrap_err();
    assert!(pair.changed().unwrap().is_none());
    let at_renewal = pair.changed().unwrap_err();
    for error in [at_start, at_renewal] {
        assert!(error.to_string().contains("key does not match"), "{error}");
    }

    fs::write(fixture.file(LEAF_KEY), VERSION_1).unwrap();
    let expected = [CertificateDer::from_pem_file(&cert).unwrap()];
    assert_eq!(pair.changed().unwrap().expect("both are there").cert, expected);
    assert_eq!(fixture.pair().current().cert, expected);

    fs::write(&cert, "-----BEGIN CERTIFICATE-----\nAAAA\n-----END CERTIFICATE-----\n").unwrap();
    let malformed = ReloadableKeyPair::open(&fixture.file(""), None).unwrap_err().to_string();
    assert!(malformed.contains("not valid X.509"), "{malformed}");
}

/// Whether the client of imports and subscriptions, which trusts only `trusted`, accepts a server
/// that presents [`VERSION_1`] and signs with the key in the PEM text `key`.
async fn accepts_version_1(
    trusted: &[u8],
    key: &[u8],
    version: &'static rustls::SupportedProtocolVersion,
) -> bool {
    let chain = vec![CertificateDer::from_pem_slice(VERSION_1.as_bytes()).unwrap()];
    let key = PrivateKeyDer::from_pem_slice(key).unwrap();
    let key = aws_lc_rs::sign::any_supported_type(&key).unwrap();
    let presented = PresentedCertificate(RwLock::new(Arc::new(CertifiedKey::new(chain, key))));
    let server = ServerConfig::builder_with_provider(Arc::new(aws_lc_rs::default_provider()))
        .with_protocol_versions(&[version])
        .unwrap()
        .with_no_client_auth()
        .with_cert_resolver(Arc::new(presented));
    let client = foreign::client_config(vec![CertificateDer::from_pem_slice(trusted).unwrap()]);

    let (near, far) = tokio::io::duplex(1 << 16);
    let name = ServerName::try_from("localhost").unwrap();
    let connecting = TlsConnector::from(Arc::new(client.unwrap())).connect(name, near);
    let (connected, _) = tokio::join!(connecting, TlsAcceptor::from(Arc::new(server)).accept(far));
    connected.is_ok()
}

#[tokio::test]
async fn a_server_of_version_1_is_accepted_only_if_it_is_pinned_and_has_the_key() {
    let fixture = Fixture::new();
    let own = VERSION_1.as_bytes();
    let other_cert = fs::read(fixture.file(CA_CERT)).unwrap();
    let other_key = fs::read(fixture.file(LEAF_KEY)).unwrap();
    for version in [&rustls::version::TLS12, &rustls::version::TLS13] {
        assert!(accepts_version_1(own, own, version).await, "{version:?}");
        assert!(!accepts_version_1(&other_cert, own, version).await, "{version:?}");
        assert!(!accepts_version_1(own, &other_key, version).await, "{version:?}");
    }
}

#[tokio::test]
async fn the_error_of_a_renewal_lasts_until_the_files_are_usable() {
    let fixture = Fixture::new();
    let (client, _silent) = fixture.client();
    let config = GatewayConfig {
        tls_cert: Some(fixture.file("")),
        tls_poll_ms: 1,
        ..GatewayConfig::default()
    };
    let gateway = Gateway::start(client, "127.0.0.1:0".parse().unwrap(), config).await.unwrap();
    let mut errors = gateway.renewal_error().unwrap();
    let key = fs::read(fixture.file(LEAF_KEY)).unwrap();

    let limit = Duration::from_secs(60);
    for is_undone in [true, false] {
        fs::remove_file(fixture.file(LEAF_KEY)).unwrap();
        let names_key =
            |error: &Option<String>| error.as_ref().is_some_and(|why| why.contains(LEAF_KEY));
        timeout(limit, errors.wait_for(names_key)).await.unwrap().unwrap();

        if is_undone {
            fs::write(fixture.file(LEAF_KEY), &key).unwrap();
        } else {
            fixture.renew();
        }
        timeout(limit, errors.wait_for(Option::is_none)).await.unwrap().unwrap();
    }
}

#[tokio::test]
async fn a_silent_connection_gives_its_place_to_a_new_one() {
    let fixture = Fixture::new();
    let (client, _silent) = fixture.client();
    let config = GatewayConfig {
        tls_cert: Some(fixture.file("")),
        max_connections: 1,
        head_timeout_ms: 600_000,
        ..GatewayConfig::default()
    };
    let gateway = Gateway::start(client, "127.0.0.1:0".parse().unwrap(), config).await.unwrap();
    let mut first = TcpStream::connect(gateway.addr()).await.unwrap();
    let _second = TcpStream::connect(gateway.addr()).await.unwrap();
    let closed = timeout(Duration::from_secs(60), first.read(&mut [0])).await;
    assert_eq!(closed.unwrap().unwrap(), 0);
}

#[tokio::test]
async fn a_new_certificate_counts_for_new_connections_and_closes_none() {
    let fixture = Fixture::new();
    let (client, _silent) = fixture.client();
    let config = GatewayConfig { tls_cert: Some(fixture.file("")), ..GatewayConfig::default() };
    let gateway = Gateway::start(client, "127.0.0.1:0".parse().unwrap(), config).await.unwrap();
    let mut before = fixture.connect(gateway.addr()).await;
    assert_eq!(before.get_ref().1.alpn_protocol(), Some(&b"http/1.1"[..]));
    ping(&mut fixture.connect_with(gateway.addr(), &[b"http/1.0"]).await).await;
    ping(&mut before).await;

    fixture.renew();
    gateway.reload_certificates();
    let changed = async {
        while presented(&fixture.connect(gateway.addr()).await) == presented(&before) {
            sleep(Duration::from_millis(10)).await;
        }
    };
    timeout(Duration::from_secs(20), changed).await.expect("the new one is presented");
    ping(&mut before).await;
    gateway.stop().await;
    assert_eq!(
        before.read(&mut [0]).await.unwrap(),
        0,
        "a stopped gateway closes idle connections"
    );
}

#[tokio::test(start_paused = true)]
async fn a_sender_that_says_nothing_is_not_waited_for() {
    const TIME_LIMIT: Duration = Duration::from_secs(10);
    let tls = TlsTerminator::new(&Fixture::new().pair()).unwrap();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let _silent = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
    let (stream, peer) = listener.accept().await.unwrap();
    let begun = Instant::now();
    assert!(tls.accept(stream, peer, TIME_LIMIT).await.is_none());
    assert!((TIME_LIMIT..2 * TIME_LIMIT).contains(&begun.elapsed()), "{:?}", begun.elapsed());
}

#[tokio::test]
async fn a_request_without_tls_is_told_what_is_wrong_and_may_come_again() {
    let tls = TlsTerminator::new(&Fixture::new().pair()).unwrap();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let mut sender = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
    sender.write_all(b"POST /write?db=a HTTP/1.1\r\nContent-Length: 2\r\n\r\nm ").await.unwrap();
    let (stream, peer) = listener.accept().await.unwrap();
    let mut answer = String::new();
    let (accepted, read) = tokio::join!(
        tls.accept(stream, peer, Duration::from_secs(20)),
        sender.read_to_string(&mut answer)
    );
    read.unwrap();
    assert!(accepted.is_none());
    assert!(answer.starts_with("HTTP/1.1 503 ") && answer.contains("https://"), "{answer}");
    let (head, body) = answer.split_once("\r\n\r\n").unwrap();
    assert!(head.contains(&format!("Content-Length: {}\r\n", body.len())), "{answer}");
}

#[test]
fn other_machines_are_served_without_tls_only_if_that_was_asked_for() {
    let fixture = Fixture::new();
    let check = |addr: &str, config: &GatewayConfig| Gateway::check(&addr.parse().unwrap(), config);
    let secured = GatewayConfig { tls_cert: Some(fixture.file("")), ..GatewayConfig::default() };
    let plain = GatewayConfig { plain: true, ..GatewayConfig::default() };
    let default = GatewayConfig::default();
    for local in ["127.0.0.1:8086", "[::1]:8086", "[::ffff:127.0.0.1]:8086"] {
        check(local, &default).unwrap();
    }
    for open in ["0.0.0.0:8086", "[::]:8086", "10.0.0.1:8086"] {
        let refused = check(open, &default).unwrap_err();
        assert!(matches!(refused, GatewayError::Unprotected(_)), "{refused}");
        check(open, &secured).unwrap();
        check(open, &plain).unwrap();
    }
    let both = GatewayConfig { plain: true, ..secured };
    let key_alone = GatewayConfig { tls_key: Some(fixture.file(LEAF_KEY)), ..default };
    for config in [both, key_alone] {
        let refused = check("127.0.0.1:1", &config).unwrap_err();
        assert!(matches!(refused, GatewayError::Contradiction(_)), "{refused}");
    }
}
