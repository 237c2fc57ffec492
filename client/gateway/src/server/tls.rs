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
    sync::Notify,
    task::spawn_blocking,
    time::{Instant, sleep, timeout},
};
use tokio_rustls::{TlsAcceptor, server::TlsStream};

pub(crate) use pair::Pair;

use super::reject::{PLAIN, reject_connection};
use crate::{error::TlsError, http::refusal::Refusal};

/// The least time between two looks at the files.
const LEAST_POLL: Duration = Duration::from_millis(100);
/// When to look again at files that somebody may be renewing.
const SETTLE: Duration = Duration::from_millis(500);
/// How often the log names a lasting fault.
const TELL_EVERY: Duration = Duration::from_secs(24 * 3600);
/// How often the log names a failed handshake; the metric counts all.
const TELL_FAILURES_EVERY: Duration = Duration::from_secs(600);
/// The first byte of a TLS connection. No HTTP method begins with it.
const HANDSHAKE: u8 = 22;
/// Seconds after which somebody may come again who sent without TLS: sooner, nobody has mended the URL.
const MENDED: u32 = 30;

/// The most encrypted bytes that wait for a slow reader.
const UNSENT_BYTES: usize = 32 << 10;

/// The certificate that new connections get.
#[derive(Debug)]
struct Presented(RwLock<Arc<CertifiedKey>>);

impl Presented {
    fn set(&self, new: Arc<CertifiedKey>) {
        *ignore_poison(self.0.write()) = new;
    }
}

impl ResolvesServerCert for Presented {
    fn resolve(&self, _: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        Some(Arc::clone(&*ignore_poison(self.0.read())))
    }
}

/// Accepts TLS connections.
pub(crate) struct Tls {
    acceptor: TlsAcceptor,
    presented: Arc<Presented>,
    look: Notify,
    /// When the log last named a failed handshake.
    told: Mutex<Option<Instant>>,
}

impl Tls {
    /// With the certificate that is there now; [`Self::follow`] takes later ones.
    pub(crate) fn new(pair: &Pair) -> Result<Self, TlsError> {
        if pair.is_nameless() {
            let file = pair.file().display();
            tracing::warn!(
                "the certificate {file} names no host, so most senders refuse it; make it with --san HOST"
            );
        }
        let presented = Arc::new(Presented(RwLock::new(pair.current())));
        let provider = Arc::new(aws_lc_rs::default_provider());
        let mut config = ServerConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .map_err(TlsError::Library)?
            .with_no_client_auth()
            .with_cert_resolver(Arc::<Presented>::clone(&presented));
        config.alpn_protocols = vec![b"http/1.1".to_vec(), b"http/1.0".to_vec()];
        let acceptor = TlsAcceptor::from(Arc::new(config));
        Ok(Self { acceptor, presented, look: Notify::new(), told: Mutex::default() })
    }

    /// Shakes hands, for at most `time_limit`.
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
        let mut told = self.told.locked();
        if told.is_none_or(|at| at.elapsed() >= TELL_FAILURES_EVERY) {
            *told = Some(Instant::now());
            tracing::warn!(%peer, "a sender could not connect by TLS: {why}");
        }
        None
    }

    /// None for a peer that only looked whether somebody listens, as load balancers do.
    async fn shake_hands(&self, stream: TcpStream) -> io::Result<Option<TlsStream<TcpStream>>> {
        let mut first = [0];
        if stream.peek(&mut first).await? == 0 {
            return Ok(None);
        }
        if first == [HANDSHAKE] {
            let limit = |tls: &mut ServerConnection| tls.set_buffer_limit(Some(UNSENT_BYTES));
            return self.acceptor.accept_with(stream, limit).await.map(Some);
        }
        reject_connection(stream, &Refusal::passing(PLAIN), MENDED).await?;
        Err(io::Error::other("it sent HTTP without TLS; its URL must begin with https://"))
    }

    /// Looks at the files now instead of at the end of `tls_poll_ms`.
    pub(crate) fn check_now(&self) {
        self.look.notify_one();
    }

    /// Looks at the files now and then, and takes what is new. Runs until it is dropped.
    pub(crate) async fn follow(&self, mut pair: Pair, every: Duration) {
        let mut warned = None;
        loop {
            watch_end(&pair, &mut warned);
            if pair.in_doubt() {
                sleep(SETTLE).await;
            } else {
                let _ = timeout(every.max(LEAST_POLL), self.look.notified()).await;
            }
            let looked = spawn_blocking(move || {
                let found = pair.changed();
                (pair, found)
            });
            // Only a panic in there ends it; the certificate in use stays.
            let Ok((held, found)) = looked.await else { return };
            pair = held;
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
                    tracing::warn!("{error}; the certificate in use stays");
                }
            }
        }
    }
}

fn count(outcome: &'static str) {
    metrics::counter!("quorate_gateway_tls_reloads_total", "outcome" => outcome).increment(1);
}

/// Publishes when the certificate ends, and warns once a day when less than a fifth of its time is left: whoever renews
/// certificates has done so by then.
fn watch_end(pair: &Pair, warned: &mut Option<Instant>) {
    let Some((begin, end)) = pair.validity() else { return };
    let since_1970 = end.duration_since(UNIX_EPOCH).unwrap_or_default();
    metrics::gauge!("quorate_gateway_tls_expiry_timestamp_seconds").set(since_1970.as_secs_f64());
    let left = end.duration_since(SystemTime::now()).unwrap_or_default();
    let is_late = left < end.duration_since(begin).unwrap_or_default() / 5;
    if is_late && warned.is_none_or(|at| at.elapsed() >= TELL_EVERY) {
        *warned = Some(Instant::now());
        let file = pair.file().display();
        let end = humantime::format_rfc3339_seconds(end);
        tracing::warn!(
            "the certificate {file} ends on {end}, and then senders refuse it; renew it"
        );
    }
}
