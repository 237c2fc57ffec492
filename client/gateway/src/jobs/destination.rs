//! Sends line protocol to one destination of a subscription, over HTTP, HTTPS or UDP.
//!
//! Invariants: a redirect is not followed, and HTTPS trusts only the system's roots. Every wait has a deadline. No failure
//! repeats the password of a URL, or the body of an answer.

use std::{
    error::Error,
    net::{Ipv4Addr, Ipv6Addr, SocketAddr},
    sync::{Arc, LazyLock},
    time::Duration,
};

use base64::{Engine as _, prelude::BASE64_STANDARD};
use bytes::Bytes;
use http_body_util::{BodyExt, Full, Limited};
use hyper::{
    Request, StatusCode, Uri,
    client::conn::http1::{SendRequest, handshake},
    header::{AUTHORIZATION, HOST, USER_AGENT},
};
use hyper_util::rt::TokioIo;
use percent_encoding::percent_decode_str;
use rustls::{ClientConfig, RootCertStore, crypto::aws_lc_rs, pki_types::ServerName};
use tokio::{
    io::{AsyncRead, AsyncWrite},
    net::{TcpStream, UdpSocket, lookup_host},
    time::timeout,
};
use tokio_rustls::TlsConnector;
use tokio_util::task::AbortOnDropHandle;

use super::query::Place;

const TIMEOUT: Duration = Duration::from_secs(30);
/// Lines are joined into datagrams of up to this size, which pass an Ethernet whole.
const DATAGRAM_BYTES: usize = 1_400;
const MAX_DATAGRAM_BYTES: usize = 65_507;
/// The most that is read of an answer.
const ANSWER_BYTES: usize = 64 << 10;

type Outcome<T> = Result<T, Box<dyn Error + Send + Sync>>;
/// A connection, and the task that drives it.
type Connection = (SendRequest<Full<Bytes>>, AbortOnDropHandle<hyper::Result<()>>);

/// Why some lines have not arrived.
pub(super) struct Failure {
    pub(super) why: String,
    pub(super) may_pass: bool,
}

pub(super) struct Destination {
    pub(super) url: String,
    /// The parameters of a write.
    query: String,
    connection: Option<Connection>,
}

impl Destination {
    pub(super) fn new(url: &str, (database, policy): &Place) -> Self {
        let pairs = [("db", database.as_str()), ("rp", policy.as_str()), ("precision", "ns")];
        let query = form_urlencoded::Serializer::new(String::new()).extend_pairs(pairs).finish();
        Self { url: url.to_owned(), query, connection: None }
    }

    pub(super) async fn send(&mut self, lines: Bytes) -> Result<(), Failure> {
        let passing = |why| Failure { why, may_pass: true };
        let sent = timeout(TIMEOUT, self.attempt(lines))
            .await
            .map_err(|_| passing("it does not answer".to_owned()))?;
        match sent.map_err(|error| passing(error.to_string()))? {
            status if status.is_success() => Ok(()),
            status => {
                let may_pass = status.is_server_error()
                    || matches!(
                        status,
                        StatusCode::TOO_MANY_REQUESTS | StatusCode::REQUEST_TIMEOUT
                    );
                let note =
                    if status.is_redirection() { ", and redirects are not followed" } else { "" };
                Err(Failure { why: format!("it answers {status}{note}"), may_pass })
            }
        }
    }

    async fn attempt(&mut self, lines: Bytes) -> Outcome<StatusCode> {
        let (scheme, rest) = self.url.split_once("://").ok_or("this is no URL")?;
        // A password may have any character, so it is removed before the rest is parsed.
        let (login, rest) = rest.rsplit_once('@').unwrap_or(("", rest));
        let uri: Uri = format!("http://{rest}").parse()?;
        let authority = uri.authority().ok_or("the URL has no host")?;
        let port = uri.port_u16().unwrap_or(if scheme == "https" { 443 } else { 80 });
        let address = (authority.host().trim_matches(['[', ']']), port);
        if scheme == "udp" {
            return send_datagrams(address, &lines).await;
        }
        let mut request =
            Request::post(format!("{}/write?{}", uri.path().trim_end_matches('/'), self.query))
                .header(HOST, authority.as_str())
                .header(USER_AGENT, concat!("quorate/", env!("CARGO_PKG_VERSION")));
        if !login.is_empty() {
            let login = BASE64_STANDARD.encode(Vec::from_iter(percent_decode_str(login)));
            request = request.header(AUTHORIZATION, format!("Basic {login}"));
        }
        let mut connection = match self.connection.take().filter(|(sender, _)| !sender.is_closed())
        {
            Some(open) => open,
            None => connect(address, scheme == "https").await?,
        };
        connection.0.ready().await?;
        let (head, body) =
            connection.0.send_request(request.body(Full::new(lines))?).await?.into_parts();
        if Limited::new(body, ANSWER_BYTES).collect().await.is_ok() {
            self.connection = Some(connection);
        }
        Ok(head.status)
    }
}

async fn connect(address: (&str, u16), is_https: bool) -> Outcome<Connection> {
    static ROOTS: LazyLock<Arc<RootCertStore>> = LazyLock::new(|| {
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
        Arc::new(roots)
    });
    let stream = TcpStream::connect(address).await?;
    stream.set_nodelay(true)?;
    if !is_https {
        return speak_http(Box::new(stream)).await;
    }
    let config = ClientConfig::builder_with_provider(Arc::new(aws_lc_rs::default_provider()));
    let config =
        config.with_safe_default_protocol_versions()?.with_root_certificates(Arc::clone(&ROOTS));
    let connector = TlsConnector::from(Arc::new(config.with_no_client_auth()));
    speak_http(Box::new(
        connector.connect(ServerName::try_from(address.0.to_owned())?, stream).await?,
    ))
    .await
}

/// A stream behind a pointer, so that hyper's client is compiled once.
trait Stream: AsyncRead + AsyncWrite + Unpin + Send {}

impl<T: AsyncRead + AsyncWrite + Unpin + Send> Stream for T {}

async fn speak_http(stream: Box<dyn Stream>) -> Outcome<Connection> {
    let (sender, driver) = handshake(TokioIo::new(stream)).await?;
    Ok((sender, AbortOnDropHandle::new(tokio::spawn(driver))))
}

async fn send_datagrams(address: (&str, u16), mut lines: &[u8]) -> Outcome<StatusCode> {
    let to = lookup_host(address).await?.next().ok_or("the name has no address")?;
    let any =
        if to.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    let socket = UdpSocket::bind(SocketAddr::new(any, 0)).await?;
    let mut status = StatusCode::NO_CONTENT;
    while !lines.is_empty() {
        let (first, rest) = datagram(lines);
        // A line that no datagram can hold would fail for ever.
        if first.len() > MAX_DATAGRAM_BYTES {
            status = StatusCode::PAYLOAD_TOO_LARGE;
        } else {
            socket.send_to(first, to).await?;
        }
        lines = rest;
    }
    Ok(status)
}

/// Splits off the whole lines that fit into a datagram, or else one line. A newline in a string ends no line.
fn datagram(lines: &[u8]) -> (&[u8], &[u8]) {
    let (mut end, mut is_escaped, mut has_fields, mut is_quoted) = (0, false, false, false);
    for (at, byte) in lines.iter().enumerate() {
        if at >= DATAGRAM_BYTES && end > 0 {
            return lines.split_at(end);
        }
        match byte {
            _ if std::mem::take(&mut is_escaped) => {}
            b'\\' => is_escaped = true,
            b' ' => has_fields = true,
            b'"' if has_fields && (is_quoted || lines[at - 1] == b'=') => is_quoted = !is_quoted,
            b'\n' if !is_quoted => (end, has_fields) = (at + 1, false),
            _ => {}
        }
    }
    (lines, &[])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_datagram_has_whole_lines() {
        let long = format!("m,t=\"x s=\"{}\" 1\n", "a\\\"\n".repeat(DATAGRAM_BYTES));
        let lines = format!("m v=1 1\nm v=2 2\n{long}m v=3 3\n");
        let (first, rest) = datagram(lines.as_bytes());
        let (second, rest) = datagram(rest);
        assert_eq!([first, second], ["m v=1 1\nm v=2 2\n".as_bytes(), long.as_bytes()]);
        assert_eq!(datagram(rest), ("m v=3 3\n".as_bytes(), &[][..]));
    }
}
