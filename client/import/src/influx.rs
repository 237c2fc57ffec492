//! Sends statements to InfluxDB, and streams the responses.
//!
//! Responses are requested as MessagePack, because JSON does not distinguish `1.0` from `1`, and
//! replaces bytes that are not UTF-8. They are chunked, so InfluxDB neither buffers them nor
//! truncates them at its `max-row-limit`.
//!
//! Invariants: every wait has a deadline. A connection is reused only after its response was read
//! to the end.

pub(crate) mod address;
mod answer;
mod msgpack;

use std::{
    fmt,
    path::Path,
    sync::{Arc, Mutex},
    time::Duration,
};

use bytes::Bytes;
use futures_util::{
    StreamExt, TryStreamExt,
    stream::{self, BoxStream},
};
use http_body_util::{BodyExt, Full};
use hyper::{
    Request, Response, StatusCode,
    body::Incoming,
    header::{ACCEPT, AUTHORIZATION, CONTENT_TYPE, HOST, HeaderValue, LOCATION, USER_AGENT},
};
use quorate_client::http::{HttpConnection, Trust, basic};
use quorate_memory::MutexExt;
use rustls::pki_types::{CertificateDer, ServerName, pem::PemObject};
use tokio::time::timeout;

use self::address::InfluxAddress;
pub(crate) use self::{
    answer::{AnswerRow, InfluxAnswer},
    msgpack::MsgpackToken,
};
use crate::error::Error;

const MSGPACK_MEDIA_TYPE: &str = "application/x-msgpack";
const JSON_MEDIA_TYPE: &str = "application/json";
/// The maximum size of an answer in JSON, in bytes.
const MAX_JSON: usize = 16 << 20;
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// How long InfluxDB may be silent. It sends nothing while it counts a large shard.
const RESPONSE_IDLE_TIMEOUT: Duration = Duration::from_secs(1_800);

/// The address of an InfluxDB server, with the credentials for it. `{}` prints the address, and
/// `{:?}` no more than that.
pub struct Influx {
    address: InfluxAddress,
    trust: Option<Trust>,
    /// The idle connections. There are at most as many as there have been concurrent statements.
    idle_connections: Arc<Mutex<Vec<HttpConnection>>>,
}

impl Influx {
    /// The server at a URL of the form `http[s]://[USER:PASSWORD@]HOST[:PORT][/PATH]`. Nothing is
    /// dialled yet.
    ///
    /// HTTPS trusts the system's roots, or else the certificates in the PEM file `authority`. That
    /// file may also hold the server's own self-signed certificate.
    ///
    /// # Errors
    /// [`Error::Options`] if the URL is invalid, or there is no certificate to trust.
    pub fn new(url: &str, authority: Option<&Path>) -> Result<Self, Error> {
        let address = InfluxAddress::parse(url).map_err(Error::Options)?;
        if authority.is_some() && !address.is_https {
            return Err(Error::Options("--ca needs a URL that begins with https://".to_owned()));
        }
        let trust = address.is_https.then(|| trust(&address.host, authority));
        let trust = trust.transpose().map_err(Error::Options)?;
        Ok(Self { address, trust, idle_connections: Arc::default() })
    }

    /// Logs in as this user, unless the URL names one. A URL that has a user without a password
    /// gets this password.
    #[must_use]
    pub fn credentials(mut self, user: Option<String>, password: Option<String>) -> Self {
        self.address.user = self.address.user.or(user);
        self.address.password = self.address.password.or(password);
        self
    }

    /// Sends one statement.
    pub(crate) async fn query(
        &self,
        database: &str,
        statement: &str,
    ) -> Result<InfluxAnswer, Error> {
        Ok(InfluxAnswer::new(
            self.send(self.request(database, statement)?, MSGPACK_MEDIA_TYPE).await?,
        ))
    }

    /// Sends a statement that has a short answer, and reads that as JSON.
    pub(crate) async fn query_json(&self, statement: &str) -> Result<serde_json::Value, Error> {
        let mut pieces = self.send(self.request("", statement)?, JSON_MEDIA_TYPE).await?;
        let mut text = Vec::new();
        while let Some(piece) = pieces.try_next().await? {
            text.extend_from_slice(&piece);
            if text.len() > MAX_JSON {
                return Err(Error::malformed());
            }
        }
        // Each chunk is a document of its own.
        let mut results = Vec::new();
        for chunk in serde_json::Deserializer::from_slice(&text).into_iter::<serde_json::Value>() {
            let chunk = chunk.map_err(|_| Error::malformed())?;
            results.extend_from_slice(chunk["results"].as_array().ok_or_else(Error::malformed)?);
        }
        let answer = serde_json::json!({ "results": results });
        match answer["results"][0]["error"].as_str() {
            Some(message) => Err(Error::Statement(message.to_owned())),
            None => Ok(answer),
        }
    }

    /// Sends a request for an answer in this format, and returns the pieces of its body.
    async fn send(
        &self,
        mut request: Request<Full<Bytes>>,
        format: &'static str,
    ) -> Result<BoxStream<'static, Result<Bytes, Error>>, Error> {
        request.headers_mut().insert(ACCEPT, HeaderValue::from_static(format));
        let mut connection = self.connection().await?;
        let response =
            within(RESPONSE_IDLE_TIMEOUT, connection.sender.send_request(request)).await?;
        check(&response, format)?;

        // The stream owns the connection, and returns it to the idle list at the end of the body.
        let state = (response.into_body(), connection, Arc::clone(&self.idle_connections));
        let pieces = stream::try_unfold(state, |(mut body, connection, idle)| async move {
            let Some(frame) =
                within(RESPONSE_IDLE_TIMEOUT, async { body.frame().await.transpose() }).await?
            else {
                idle.locked().push(connection);
                return Ok::<_, Error>(None);
            };
            Ok(Some((frame.into_data().unwrap_or_default(), (body, connection, idle))))
        });
        Ok(pieces.boxed())
    }

    fn request(&self, database: &str, statement: &str) -> Result<Request<Full<Bytes>>, Error> {
        let form = form_urlencoded::Serializer::new(String::new())
            .extend_pairs([("db", database), ("q", statement), ("epoch", "ns")])
            .extend_pairs([("chunked", "true"), ("chunk_size", "1000")])
            .finish();
        let InfluxAddress { authority, path, user, password, .. } = &self.address;
        let mut request = Request::post(format!("{path}/query"))
            .header(HOST, authority)
            .header(USER_AGENT, concat!("quorate-import/", env!("CARGO_PKG_VERSION")))
            .header(CONTENT_TYPE, "application/x-www-form-urlencoded");
        if let Some(user) = user {
            let password = password.as_deref().unwrap_or_default();
            request = request.header(AUTHORIZATION, basic(user.as_bytes(), password.as_bytes()));
        }
        request.body(Full::from(form)).map_err(|error| Error::Options(error.to_string()))
    }

    /// Returns an idle connection that is still usable, or else opens a new one.
    async fn connection(&self) -> Result<HttpConnection, Error> {
        let take_idle = || self.idle_connections.locked().pop();
        while let Some(mut connection) = take_idle() {
            if within(CONNECT_TIMEOUT, connection.sender.ready()).await.is_ok() {
                return Ok(connection);
            }
        }
        let opening =
            HttpConnection::open(&self.address.host, self.address.port, self.trust.as_ref());
        let opened =
            timeout(CONNECT_TIMEOUT, opening).await.unwrap_or_else(|_| Err("timed out".into()));
        opened.map_err(|why| Error::Connection(format!("cannot connect to {self}: {why}")))
    }
}

impl fmt::Display for Influx {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let InfluxAddress { is_https, authority, path, .. } = &self.address;
        write!(f, "{}://{authority}{path}", if *is_https { "https" } else { "http" })
    }
}

impl fmt::Debug for Influx {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Influx({self})")
    }
}

/// Trusts the certificates in the file `authority`, or else the system's roots.
fn trust(host: &str, authority: Option<&Path>) -> Result<Trust, String> {
    ServerName::try_from(host).map_err(|error| format!("{host}: {error}"))?;
    let read = |path: &Path| {
        let certificates = CertificateDer::pem_file_iter(path).and_then(Iterator::collect);
        certificates.map_err(|error| format!("cannot read --ca {}: {error}", path.display()))
    };
    let advice = "--ca FILE names the certificate of the server or of its CA";
    Trust::new(authority.map(read).transpose()?, advice)
        .ok_or_else(|| "no certificate to trust was found; name a PEM file with --ca".to_owned())
}

async fn within<T>(
    limit: Duration,
    wait: impl Future<Output = hyper::Result<T>>,
) -> Result<T, Error> {
    match timeout(limit, wait).await {
        Ok(ended) => ended.map_err(|error| Error::Connection(error_with_cause(&error))),
        Err(_) => {
            Err(Error::Connection(format!("timed out after {} s without data", limit.as_secs())))
        }
    }
}

/// The error with its cause, which hyper does not print.
fn error_with_cause(error: &hyper::Error) -> String {
    match std::error::Error::source(error) {
        Some(cause) => format!("{error}: {cause}"),
        None => error.to_string(),
    }
}

/// Checks the status and the type of an answer.
fn check(response: &Response<Incoming>, format: &str) -> Result<(), Error> {
    let header = |name: &str| {
        response.headers().get(name).map(|value| String::from_utf8_lossy(value.as_bytes()))
    };
    let status = response.status();
    let message = header("x-influxdb-error").map(|message| message.into_owned());

    Err(match (status, message) {
        (StatusCode::OK, _)
            if header(CONTENT_TYPE.as_str()).is_some_and(|content_type| content_type == format) =>
        {
            return Ok(());
        }
        (StatusCode::OK, _) if format == JSON_MEDIA_TYPE => Error::malformed(),
        (StatusCode::OK, _) => Error::Unexpected("the server does not send MessagePack".to_owned()),
        (StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN, message) => {
            Error::Denied(message.unwrap_or_else(|| status.to_string()))
        }
        (_, message) if status.is_server_error() || status == StatusCode::TOO_MANY_REQUESTS => {
            Error::Connection(message.unwrap_or_else(|| status.to_string()))
        }
        (_, Some(message)) => Error::Statement(message),
        (StatusCode::BAD_REQUEST, None) => {
            Error::Unexpected(format!("the server answers {status}, and may expect https://"))
        }
        (_, None) => Error::Unexpected(match header(LOCATION.as_str()) {
            Some(location) => format!("the server redirects to {location}"),
            None => format!("the server answers {status}"),
        }),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_password_goes_only_into_the_request() {
        let influx = Influx::new("http://me:p%40ss@db:8086/in/", None).unwrap();
        let influx = influx.credentials(Some("other".to_owned()), Some("other".to_owned()));
        assert_eq!(format!("{influx:?}"), "Influx(http://db:8086/in)");
        let request = influx.request("db", "SHOW DATABASES").unwrap();
        assert_eq!(request.uri(), "/in/query");
        assert_eq!(request.headers()[AUTHORIZATION], "Basic bWU6cEBzcw==");
    }
}
