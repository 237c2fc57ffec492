//! Terminates TLS for the gateway's clients.
//!
//! Invariants: a handshake ends within `head_timeout_ms`, and no other connection waits for it.
//! Clients need no certificate. A renewed certificate applies from the next handshake on, and open
//! connections stay open.

mod pair;
#[cfg(test)]
mod tests;

use std::{
    io,
    net::SocketAddr,
    sync::{Arc, Mutex, RwLock},
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use quorate_memory::{MutexExt, ignore_poison};
use rustls::{
    ServerConfig, ServerConnection,
    crypto::aws_lc_rs,
    server::{ClientHello, ResolvesServerCert},
    sign::CertifiedKey,
};
use tokio::{
    net::TcpStream,
    sync::{Notify, watch},
    task::spawn_blocking,
    time::{Instant, sleep, timeout},
};
use tokio_rustls::{TlsAcceptor, server::TlsStream};

pub(crate) use pair::ReloadableKeyPair;

use super::reject::{PLAIN, reject_connection};
use crate::{error::TlsError, http::refusal::HttpRefusal};

/// The minimum interval at which the certificate and key files are polled for changes.
const MIN_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How soon the certificate and key files are read again after they were found unusable. They may
/// be in the middle of a renewal.
const RENEWAL_RETRY_DELAY: Duration = Duration::from_millis(500);
/// How often the warning is repeated that the certificate expires soon.
const EXPIRY_WARNING_INTERVAL: Duration = Duration::from_hours(24);
/// The minimum time between two log messages about failed handshakes. The metric counts every
/// failure.
const FAILURE_LOG_INTERVAL: Duration = Duration::from_mins(10);
/// The first byte of a TLS connection. No HTTP method begins with it.
const TLS_HANDSHAKE_BYTE: u8 = 22;
/// The `Retry-After` value, in seconds, for a client that sent plain HTTP to the TLS port. An
/// earlier retry is pointless, because somebody must first change the client's URL to `https://`.
const PLAIN_RETRY_AFTER_SECONDS: u32 = 30;

/// The maximum number of encrypted bytes that are buffered for a client that reads slowly.
const UNSENT_BYTES: usize = 32 << 10;

/// The server certificate and key that the gateway presents to new connections.
#[derive(Debug)]
struct PresentedCertificate(RwLock<Arc<CertifiedKey>>);

impl PresentedCertificate {
    fn set(&self, new: Arc<CertifiedKey>) {
        *ignore_poison(self.0.write()) = new;
    }
}

impl ResolvesServerCert for PresentedCertificate {
    fn resolve(&self, _: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        Some(Arc::clone(&*ignore_poison(self.0.read())))
    }
}

/// Accepts TLS connections.
pub(crate) struct TlsTerminator {
    acceptor: TlsAcceptor,
    presented: Arc<PresentedCertificate>,
    check_requested: Notify,
    /// Why the files cannot be loaded, for as long as that is so.
    pub(crate) renewal_error: watch::Sender<Option<String>>,
    /// When a failed handshake was last logged.
    failure_logged_at: Mutex<Option<Instant>>,
}

impl TlsTerminator {
    /// Creates the acceptor with the current certificate of `pair`. [`Self::follow`] loads renewed
    /// certificates later.
    pub(crate) fn new(pair: &ReloadableKeyPair) -> Result<Self, TlsError> {
        if pair.is_nameless() {
            let file = pair.file().display();
            tracing::warn!(
                "the certificate {file} names no host, so most senders refuse it; make it with --san HOST"
            );
        }

        let presented = Arc::new(PresentedCertificate(RwLock::new(pair.current())));
        let provider = Arc::new(aws_lc_rs::default_provider());
        let mut config = ServerConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .map_err(TlsError::Library)?
            .with_no_client_auth()
            .with_cert_resolver(Arc::<PresentedCertificate>::clone(&presented));
        config.alpn_protocols = vec![b"http/1.1".to_vec(), b"http/1.0".to_vec()];
        let acceptor = TlsAcceptor::from(Arc::new(config));
        Ok(Self {
            acceptor,
            presented,
            check_requested: Notify::new(),
            renewal_error: watch::Sender::new(None),
            failure_logged_at: Mutex::default(),
        })
    }

    /// Performs the TLS handshake. Returns `None` if it fails or takes longer than `time_limit`, or
    /// if the peer sends nothing before it closes the connection.
    pub(crate) async fn accept(
        &self,
        stream: TcpStream,
        peer: SocketAddr,
        time_limit: Duration,
    ) -> Option<TlsStream<TcpStream>> {
        let (reason, why) = match timeout(time_limit, self.shake_hands(stream)).await {
            Ok(Ok(stream)) => return stream,
            Ok(Err(error)) => ("refused", error.to_string()),
            Err(_) => ("slow", "it took longer than head_timeout_ms".to_owned()),
        };

        metrics::counter!("quorate_gateway_tls_failures_total", "reason" => reason).increment(1);
        let mut failure_logged_at = self.failure_logged_at.locked();
        if failure_logged_at.is_none_or(|at| at.elapsed() >= FAILURE_LOG_INTERVAL) {
            *failure_logged_at = Some(Instant::now());
            tracing::warn!(%peer, "a sender could not connect by TLS: {why}");
        }
        None
    }

    /// Performs the TLS handshake. Returns `None` if the peer closes the connection without sending
    /// anything, as the health checks of load balancers do.
    async fn shake_hands(&self, stream: TcpStream) -> io::Result<Option<TlsStream<TcpStream>>> {
        let mut first = [0];
        if stream.peek(&mut first).await? == 0 {
            return Ok(None);
        }
        if first == [TLS_HANDSHAKE_BYTE] {
            let limit = |tls: &mut ServerConnection| tls.set_buffer_limit(Some(UNSENT_BYTES));
            return self.acceptor.accept_with(stream, limit).await.map(Some);
        }
        reject_connection(stream, &HttpRefusal::temporary(PLAIN), PLAIN_RETRY_AFTER_SECONDS)
            .await?;
        Err(io::Error::other("it sent HTTP without TLS; its URL must begin with https://"))
    }

    /// Triggers a check of the certificate and key files now, instead of at the end of the
    /// `tls_poll_ms` interval.
    pub(crate) fn check_now(&self) {
        self.check_requested.notify_one();
    }

    /// Polls the certificate and key files at the interval `every`, and loads them when they have
    /// changed. Runs until the future is dropped.
    pub(crate) async fn follow(&self, mut pair: ReloadableKeyPair, every: Duration) {
        let mut warned = None;
        loop {
            check_expiry(&pair, &mut warned);
            if pair.in_doubt() {
                sleep(RENEWAL_RETRY_DELAY).await;
            } else {
                let _ =
                    timeout(every.max(MIN_POLL_INTERVAL), self.check_requested.notified()).await;
            }

            let checked = spawn_blocking(move || {
                let found = pair.changed();
                (pair, found)
            });
            // This fails only if the blocking task has panicked. Polling then ends, and the current
            // certificate stays in use.
            let Ok((held, found)) = checked.await else { return };
            pair = held;
            if pair.is_current() {
                self.renewal_error.send_if_modified(|error| error.take().is_some());
            }

            match found {
                Ok(None) => {}
                Ok(Some(new)) => {
                    self.presented.set(new);
                    warned = None;
                    count("taken");
                    tracing::info!(
                        "new certificate for HTTPS taken from {}",
                        pair.file().display()
                    );
                }
                Err(error) => {
                    count("refused");
                    tracing::warn!("{error}; the gateway keeps its current certificate");
                    self.renewal_error.send_replace(Some(error.to_string()));
                }
            }
        }
    }
}

fn count(outcome: &'static str) {
    metrics::counter!("quorate_gateway_tls_reloads_total", "outcome" => outcome).increment(1);
}

/// Publishes the certificate's expiry time as a metric. Warns once a day when less than a fifth of
/// its lifetime is left, because a routine renewal would have happened by then.
fn check_expiry(pair: &ReloadableKeyPair, warned: &mut Option<Instant>) {
    let Some((begin, end)) = pair.validity() else { return };
    let since_1970 = end.duration_since(UNIX_EPOCH).unwrap_or_default();
    metrics::gauge!("quorate_gateway_tls_expiry_timestamp_seconds").set(since_1970.as_secs_f64());

    let left = end.duration_since(SystemTime::now()).unwrap_or_default();
    let is_late = left < end.duration_since(begin).unwrap_or_default() / 5;
    if is_late && warned.is_none_or(|at| at.elapsed() >= EXPIRY_WARNING_INTERVAL) {
        *warned = Some(Instant::now());
        let file = pair.file().display();
        let end = humantime::format_rfc3339_seconds(end);
        tracing::warn!(
            "the certificate {file} expires on {end}, and senders will then refuse it; renew it"
        );
    }
}
