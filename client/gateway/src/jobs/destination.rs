//! Sends line protocol to one destination of a subscription, over HTTP, HTTPS or UDP.
//!
//! Invariants: a redirect is not followed, and HTTPS trusts only the system's certificates. Nothing
//! is sent for a URL that is not valid. Every wait has a deadline. No failure repeats the password
//! of a URL, or the body of an answer.

use std::{sync::LazyLock, time::Duration};

use bytes::Bytes;
use http_body_util::{BodyExt, Full, Limited};
use hyper::{
    Request, StatusCode,
    header::{AUTHORIZATION, HOST, USER_AGENT},
};
use percent_encoding::{AsciiSet, CONTROLS, percent_decode_str, utf8_percent_encode};
use quorate_client::http::{HttpConnection, HttpError, Trust, basic};
use quorate_influxql::admin::DestinationUrl;
use tokio::{net::lookup_host, time::timeout};

use super::Place;
use crate::address::DatagramSender;

const SEND_TIMEOUT: Duration = Duration::from_secs(30);
/// Lines are joined into datagrams of up to this size, which cross an Ethernet without
/// fragmentation.
const DATAGRAM_BYTES: usize = 1_400;
/// The largest payload of a UDP datagram over IPv4.
const MAX_DATAGRAM_BYTES: usize = 65_507;
/// The most bytes that are read of a response.
const MAX_RESPONSE_BYTES: usize = 64 << 10;
/// The characters that a user may write in a URL, but that a request cannot carry.
const URL_ESCAPE_SET: &AsciiSet = &CONTROLS.add(b' ').add(b'"').add(b'<').add(b'>').add(b'`');

type HttpSendResult<T> = Result<T, HttpError>;

/// The reason why some lines were not delivered.
pub(super) struct ForwardingFailure {
    pub(super) why: String,
    /// Whether the failure is temporary, so that the same lines may be accepted later.
    pub(super) may_pass: bool,
    /// The status of the answer, if there was one.
    pub(super) status: Option<StatusCode>,
}

/// One URL of a subscription, with the connection or socket that is reused between requests.
pub(super) struct DestinationClient {
    pub(super) url: String,
    /// The path and the parameters of a write.
    target: String,
    connection: Option<HttpConnection>,
    udp: DatagramSender,
}

impl DestinationClient {
    pub(super) fn new(url: &str, policy_name: &Place) -> Self {
        let target =
            DestinationUrl::parse(url).map(|url| target(&url, policy_name)).unwrap_or_default();
        Self { url: url.to_owned(), target, connection: None, udp: DatagramSender::default() }
    }

    pub(super) async fn send(&mut self, lines: Bytes) -> Result<(), ForwardingFailure> {
        // Earlier versions have stored URLs that are refused now.
        let url = DestinationUrl::parse(&self.url).map_err(|error| ForwardingFailure {
            why: format!("{error}; drop the subscription and create it again"),
            may_pass: false,
            status: None,
        })?;

        let temporary = |why| ForwardingFailure { why, may_pass: true, status: None };
        let sending = attempt(url, &self.target, &mut self.connection, &mut self.udp, lines);
        let sent = timeout(SEND_TIMEOUT, sending)
            .await
            .map_err(|_| temporary("it does not answer".to_owned()))?;

        match sent.map_err(|error| temporary(error.to_string()))? {
            status if status.is_success() => Ok(()),
            status => {
                let may_pass = status.is_server_error()
                    || matches!(
                        status,
                        StatusCode::TOO_MANY_REQUESTS | StatusCode::REQUEST_TIMEOUT
                    );
                let note =
                    if status.is_redirection() { ", and redirects are not followed" } else { "" };
                Err(ForwardingFailure {
                    why: format!("it answers {status}{note}"),
                    may_pass,
                    status: Some(status),
                })
            }
        }
    }
}

/// The path and the parameters of a write. As in InfluxDB, the URL cannot override those that
/// describe the lines.
fn target(url: &DestinationUrl<'_>, policy_name: &Place) -> String {
    let (database, policy) = policy_name;
    let own = [("db", database.as_str()), ("rp", policy.as_str()), ("precision", "ns")];
    let query = form_urlencoded::Serializer::new(String::new()).extend_pairs(own).finish();
    let mut target = format!("{}/write?{query}", url.path.trim_end_matches('/'));
    for parameter in url.parameters.split('&') {
        let name = form_urlencoded::parse(parameter.as_bytes()).next().map(|(name, _)| name);
        if name.is_some_and(|name| own.iter().all(|(taken, _)| name != *taken)) {
            target.extend(["&", parameter]);
        }
    }
    utf8_percent_encode(&target, URL_ESCAPE_SET).to_string()
}

/// Sends lines once. `kept` holds the connection from one attempt to the next.
async fn attempt(
    url: DestinationUrl<'_>,
    target: &str,
    kept: &mut Option<HttpConnection>,
    udp: &mut DatagramSender,
    lines: Bytes,
) -> HttpSendResult<StatusCode> {
    if url.scheme == "udp" {
        return send_datagrams(udp, url.host, url.port, &lines).await;
    }

    let mut request = Request::post(target)
        .header(HOST, url.authority)
        .header(USER_AGENT, concat!("quorate/", env!("CARGO_PKG_VERSION")));
    if !url.login.is_empty() {
        let (user, password) = url.login.split_once(':').unwrap_or((url.login, ""));
        let user: Vec<u8> = percent_decode_str(user).collect();
        let password: Vec<u8> = percent_decode_str(password).collect();
        request = request.header(AUTHORIZATION, basic(&user, &password));
    }

    let mut connection = match kept.take().filter(|connection| !connection.sender.is_closed()) {
        Some(open) => open,
        None => {
            let trust = (url.scheme == "https").then(system_trust).transpose()?;
            HttpConnection::open(url.host, url.port, trust).await?
        }
    };

    connection.sender.ready().await?;
    let (head, body) =
        connection.sender.send_request(request.body(Full::new(lines))?).await?.into_parts();
    // The connection can be reused only if the response has been read to its end.
    if Limited::new(body, MAX_RESPONSE_BYTES).collect().await.is_ok() {
        *kept = Some(connection);
    }
    Ok(head.status)
}

/// The system's root certificates, which are loaded once.
fn system_trust() -> Result<&'static Trust, String> {
    const CERTIFICATE_ADVICE: &str =
        "start the gateway with SSL_CERT_FILE naming its certificate or CA";
    static TRUST: LazyLock<Option<Trust>> = LazyLock::new(|| Trust::new(None, CERTIFICATE_ADVICE));
    TRUST.as_ref().ok_or_else(|| format!("the system trusts no certificate; {CERTIFICATE_ADVICE}"))
}

/// Sends lines over UDP. UDP has no response, so this returns the HTTP status that describes the
/// outcome.
async fn send_datagrams(
    udp: &mut DatagramSender,
    host: &str,
    port: u16,
    mut lines: &[u8],
) -> HttpSendResult<StatusCode> {
    let addresses: Vec<_> = lookup_host((host, port)).await?.collect();
    let mut status = StatusCode::NO_CONTENT;
    while !lines.is_empty() {
        let (first, rest) = split_datagram(lines);
        // A line that no datagram can hold would fail for ever.
        if first.len() > MAX_DATAGRAM_BYTES {
            status = StatusCode::PAYLOAD_TOO_LARGE;
        } else {
            udp.send(&addresses, first).await?;
        }
        lines = rest;
    }
    Ok(status)
}

/// Splits off the whole lines that fit into a datagram, or else one line. A newline inside a string
/// does not end a line.
fn split_datagram(lines: &[u8]) -> (&[u8], &[u8]) {
    let mut end = 0;
    let mut is_escaped = false;
    let mut has_fields = false;
    let mut is_quoted = false;
    for (at, byte) in lines.iter().enumerate() {
        if at >= DATAGRAM_BYTES && end > 0 {
            return lines.split_at(end);
        }
        match byte {
            _ if std::mem::take(&mut is_escaped) => {}
            b'\\' => is_escaped = true,
            b' ' => has_fields = true,
            // A quote opens a string only at the start of a field's value.
            b'"' if has_fields && (is_quoted || lines[at - 1] == b'=') => is_quoted = !is_quoted,
            b'\n' if !is_quoted => {
                end = at + 1;
                has_fields = false;
            }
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
        let (first, rest) = split_datagram(lines.as_bytes());
        let (second, rest) = split_datagram(rest);
        assert_eq!([first, second], ["m v=1 1\nm v=2 2\n".as_bytes(), long.as_bytes()]);
        assert_eq!(split_datagram(rest), ("m v=3 3\n".as_bytes(), &[][..]));
    }
}
