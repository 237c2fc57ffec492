//! A small HTTP client. The import from InfluxDB uses it, and so does the gateway when it forwards
//! points to other servers. It is not part of the public API.
//!
//! Invariants: a server behind HTTPS is always verified, by the rules of [`foreign`]. Nothing here
//! follows a redirect, tries again or has a deadline, because each caller has its own rules for
//! that.

use std::{error::Error, sync::Arc};

use base64::{Engine as _, prelude::BASE64_STANDARD};
use bytes::Bytes;
use http_body_util::Full;
use hyper::client::conn::http1::{SendRequest, handshake};
use hyper_util::rt::TokioIo;
use quorate_certs::foreign;
use quorate_protocol::boxed;
use rustls_pki_types::{CertificateDer, ServerName};
use tokio::{
    io::{AsyncRead, AsyncWrite},
    net::TcpStream,
};
use tokio_rustls::TlsConnector;
use tokio_util::task::AbortOnDropHandle;

/// Why a server could not be reached, as a message for the user.
pub type HttpError = Box<dyn Error + Send + Sync>;

/// The certificates that HTTPS trusts.
pub struct Trust {
    connector: TlsConnector,
    advice: &'static str,
}

impl Trust {
    /// Creates the TLS settings that trust the certificates in `only`, or the system's certificates
    /// if `only` is `None`. Returns `None` if no certificate can be read. `advice` is the text that
    /// tells the user how to trust another certificate.
    pub fn new(only: Option<Vec<CertificateDer<'static>>>, advice: &'static str) -> Option<Self> {
        let trusted = only.unwrap_or_else(|| rustls_native_certs::load_native_certs().certs);
        Some(Self { connector: Arc::new(foreign::client_config(trusted)?).into(), advice })
    }

    async fn secure(
        &self,
        host: &str,
        stream: TcpStream,
    ) -> Result<Box<dyn TcpOrTlsStream>, HttpError> {
        let secured = self.connector.connect(ServerName::try_from(host.to_owned())?, stream).await;
        Ok(Box::new(secured.map_err(|error| {
            match error.get_ref().and_then(|inner| inner.downcast_ref()) {
                Some(rustls::Error::InvalidCertificate(_)) => format!("{error}; {}", self.advice),
                Some(rustls::Error::InvalidMessage(_)) => {
                    format!("{error}; the server may expect http://")
                }
                _ => error.to_string(),
            }
        })?))
    }
}

/// A TCP or TLS stream as a trait object, so that hyper's client is compiled only once.
trait TcpOrTlsStream: AsyncRead + AsyncWrite + Unpin + Send {}

impl<T: AsyncRead + AsyncWrite + Unpin + Send> TcpOrTlsStream for T {}

/// An HTTP/1.1 connection. Dropping it closes the connection, so it must outlive the bodies of its
/// responses.
pub struct HttpConnection {
    /// Sends one request at a time.
    pub sender: SendRequest<Full<Bytes>>,
    _driver: AbortOnDropHandle<hyper::Result<()>>,
}

impl HttpConnection {
    /// Connects to a server, with HTTPS if there is a `trust`.
    ///
    /// # Cancel safety
    /// Cancel safe. No request has been sent yet.
    #[boxed]
    pub async fn open(host: &str, port: u16, trust: Option<&Trust>) -> Result<Self, HttpError> {
        let stream = TcpStream::connect((host, port)).await?;
        stream.set_nodelay(true)?;
        let stream = match trust {
            Some(trust) => trust.secure(host, stream).await?,
            None => Box::new(stream),
        };
        let (sender, driver) = handshake(TokioIo::new(stream)).await?;
        Ok(Self { sender, _driver: AbortOnDropHandle::new(tokio::spawn(driver)) })
    }
}

/// Builds the `Authorization` header value for HTTP basic authentication.
pub fn basic(user: &[u8], password: &[u8]) -> String {
    format!("Basic {}", BASE64_STANDARD.encode([user, b":", password].concat()))
}
