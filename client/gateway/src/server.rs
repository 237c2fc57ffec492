//! Accepts connections and serves them until it is stopped.
//!
//! Invariants: the number of connections is bounded, handshakes included; further ones are told to come again, and nobody
//! waits in the kernel. Nobody on another machine is served without TLS unless that was asked for. A stopping gateway takes
//! no new request and answers those that it has.

use std::{
    convert::Infallible,
    io,
    net::SocketAddr,
    sync::{Arc, OnceLock},
    time::{Duration, SystemTime},
};

use hyper::{server::conn::http1, service::service_fn};
use hyper_util::rt::TokioIo;
use quorate_client::Client;
use tokio::{
    io::{AsyncRead, AsyncWrite},
    net::{TcpListener, TcpSocket, TcpStream},
    sync::Semaphore,
    time::{Instant, sleep, timeout},
};
use tokio_util::{sync::CancellationToken, task::TaskTracker};

use crate::{
    access::Access,
    config::GatewayConfig,
    dismissal::{FULL, dismiss},
    exchange::{self, Shared},
    pace::Pace,
    prometheus::KnownSeries,
    room::Room,
    store::Store,
    tls::{Pair, Tls, TlsError},
};

/// Connections beyond `max_connections` that are told so at the same time. Still further ones are closed at once.
const DISMISSALS: usize = 256;
/// Seconds after which they may come again.
const COME_BACK: u32 = 2;
/// How long a TLS handshake may take that only leads to this.
const SHORT: Duration = Duration::from_millis(500);
/// Pause after a connection that could not be accepted.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);
/// The least that hyper takes for a head.
const LEAST_HEAD: usize = 8 << 10;

/// Why a gateway does not start.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum GatewayError {
    /// The address cannot be listened on.
    #[error("cannot listen on {addr}: {source}; choose another address")]
    Bind {
        /// The address.
        addr: SocketAddr,
        /// What the system says.
        source: io::Error,
    },
    /// Other machines would send without TLS.
    #[error(
        "other machines reach {0}, and without TLS everybody on the way could read data and tokens; set tls_cert and \
         tls_key, or plain = true to allow it"
    )]
    Unprotected(SocketAddr),
    /// Two settings do not go together.
    #[error("{0}")]
    Contradiction(&'static str),
    /// The certificate for HTTPS cannot be used.
    #[error(transparent)]
    Tls(#[from] TlsError),
}

/// A running gateway. It ends when this is dropped; [`Self::stop`] lets requests end first.
pub struct Gateway {
    addr: SocketAddr,
    service: Service,
    connections: TaskTracker,
}

impl Gateway {
    /// Listens on an address, and writes through this client what comes. With `tls_cert` it speaks HTTPS, otherwise HTTP.
    /// Must be called within a Tokio runtime.
    ///
    /// # Errors
    /// See [`GatewayError`].
    pub async fn start(
        client: Client,
        addr: SocketAddr,
        config: GatewayConfig,
    ) -> Result<Self, GatewayError> {
        let pair = protection(addr, &config)?;
        let tls = pair.as_ref().map(Tls::new).transpose()?.map(Arc::new);
        let failed = |source| GatewayError::Bind { addr, source };
        let listener = listen(addr, config.max_connections).map_err(failed)?;
        let addr = listener.local_addr().map_err(failed)?;
        let shared = Arc::new(Shared {
            access: Access::start(&client, &config).await,
            store: Store::new(client, config.clone()),
            known_series: KnownSeries::new(config.known_series_bytes, config.known_series_copies),
            room: Room::new(config.buffer_bytes),
            started: (SystemTime::now(), Instant::now()),
            metrics: OnceLock::new(),
            config,
        });
        let end = CancellationToken::new();
        let service = Service { shared, tls, stop: end.child_token(), end };
        let gateway = Self { addr, service: service.clone(), connections: TaskTracker::new() };
        if let (Some(tls), Some(pair)) = (service.tls.clone(), pair) {
            let (every, stop) = (service.shared.config.tls_poll(), service.stop.clone());
            gateway.connections.spawn(stop.run_until_cancelled_owned(async move {
                tls.follow(pair, every).await;
            }));
        }
        tracing::info!(%addr, tls = service.tls.is_some(), "serving HTTP");
        // `stop` waits for this too, so that the port is free afterwards.
        gateway.connections.spawn(accept_all(listener, service, gateway.connections.clone()));
        Ok(gateway)
    }

    /// Whether a gateway can be started with this, as far as that shows without listening: for programs that have other
    /// things to start first.
    ///
    /// # Errors
    /// See [`GatewayError`].
    pub fn check(addr: SocketAddr, config: &GatewayConfig) -> Result<(), GatewayError> {
        protection(addr, config).map(drop)
    }

    /// Where it listens.
    #[must_use]
    pub const fn addr(&self) -> SocketAddr {
        self.addr
    }

    /// Serves `/metrics` from now on, to tokens that are admin or may read all databases. `page` makes the text for
    /// Prometheus, because the recorder of metrics belongs to the program. Only the first call counts.
    pub fn serve_metrics(&self, page: impl Fn() -> String + Send + Sync + 'static) {
        let _ = self.service.shared.metrics.set(Box::new(page));
    }

    /// Looks now for new certificates, of the client and for HTTPS, instead of at the end of the time that is set.
    pub fn look_at_certificates(&self) {
        self.service.shared.store.client().look_at_certificates();
        if let Some(tls) = &self.service.tls {
            tls.look();
        }
    }

    /// Takes no more requests, and returns when those that it has are answered, or after `stop_timeout_ms`. The client
    /// stays open.
    pub async fn stop(self) {
        self.service.stop.cancel();
        self.connections.close();
        let patience = self.service.shared.config.stop_timeout();
        if timeout(patience, self.connections.wait()).await.is_err() {
            let left = self.connections.len();
            tracing::warn!(
                left,
                "connections are closed whose requests had not ended within stop_timeout_ms"
            );
        }
    }

    /// Stops as [`Self::stop`] does, and then closes the client: copies of answered writes that are still on their way
    /// arrive first. Returns whether all did.
    pub async fn close(self) -> bool {
        let client = self.service.shared.store.client().clone();
        self.stop().await;
        client.close().await
    }
}

impl Drop for Gateway {
    fn drop(&mut self) {
        self.service.end.cancel();
    }
}

impl std::fmt::Debug for Gateway {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Gateway").field("addr", &self.addr).finish_non_exhaustive()
    }
}

/// The certificate for an address; none if it is to be served without TLS, and may be.
fn protection(addr: SocketAddr, config: &GatewayConfig) -> Result<Option<Pair>, GatewayError> {
    match (&config.tls_cert, &config.tls_key) {
        (Some(_), _) if config.plain => {
            Err(GatewayError::Contradiction("plain = true and tls_cert exclude each other"))
        }
        (Some(cert), key) => Ok(Some(Pair::open(cert, key.as_deref())?)),
        (None, Some(_)) => Err(GatewayError::Contradiction("tls_key needs tls_cert beside it")),
        (None, None) if config.plain || addr.ip().to_canonical().is_loopback() => Ok(None),
        (None, None) => Err(GatewayError::Unprotected(addr)),
    }
}

/// Listens with room for as many who connect at the same moment as may be connected: else the kernel resets some of them.
fn listen(addr: SocketAddr, waiting: u32) -> io::Result<TcpListener> {
    let socket = if addr.is_ipv4() { TcpSocket::new_v4()? } else { TcpSocket::new_v6()? };
    // A gateway that is started again need not wait for old connections to be forgotten.
    socket.set_reuseaddr(true)?;
    socket.bind(addr)?;
    socket.listen(waiting.max(1))
}

async fn accept_all(listener: TcpListener, service: Service, connections: TaskTracker) {
    let slots = service.shared.config.max_connections.max(1) as usize;
    let (slots, dismissals) =
        (Arc::new(Semaphore::new(slots)), Arc::new(Semaphore::new(DISMISSALS)));
    let accepting = async {
        loop {
            let Some((stream, peer)) = accept(&listener).await else { continue };
            let service = service.clone();
            let Ok(slot) = Arc::clone(&slots).try_acquire_owned() else {
                metrics::counter!("quorate_gateway_full_total").increment(1);
                if let Ok(turn) = Arc::clone(&dismissals).try_acquire_owned() {
                    connections.spawn(async move {
                        service.stop.run_until_cancelled(service.dismiss(stream, peer)).await;
                        drop(turn);
                    });
                }
                continue;
            };
            connections.spawn(async move {
                let open = metrics::gauge!("quorate_gateway_connections");
                open.increment(1.0);
                service.end.run_until_cancelled(service.serve(stream, peer)).await;
                open.decrement(1.0);
                drop(slot);
            });
        }
    };
    service.stop.run_until_cancelled(accepting).await;
}

async fn accept(listener: &TcpListener) -> Option<(TcpStream, SocketAddr)> {
    match listener.accept().await {
        Ok((stream, peer)) => {
            // Answers are small, and senders wait for them.
            let _ = stream.set_nodelay(true);
            Some((stream, peer))
        }
        Err(error) => {
            // Out of file descriptors, for example: do not spin.
            tracing::warn!(%error, "cannot accept an HTTP connection");
            sleep(ACCEPT_PAUSE).await;
            None
        }
    }
}

/// What serves connections.
#[derive(Clone)]
struct Service {
    shared: Arc<Shared>,
    /// None for HTTP.
    tls: Option<Arc<Tls>>,
    /// Set when no new request is taken.
    stop: CancellationToken,
    /// Set when everything ends; its child `stop` is set with it.
    end: CancellationToken,
}

impl Service {
    async fn serve(&self, stream: TcpStream, peer: SocketAddr) {
        let Some(tls) = &self.tls else { return self.answer(stream, peer).await };
        let accepting = tls.accept(stream, peer, self.shared.config.head_timeout());
        // Nothing has been asked before the handshake is over, so a stop may interrupt it.
        if let Some(Some(stream)) = self.stop.run_until_cancelled(accepting).await {
            self.answer(stream, peer).await;
        }
    }

    /// Tells somebody to come again for whom there is no slot. If they hear nothing of it, they come again as well.
    async fn dismiss(&self, stream: TcpStream, peer: SocketAddr) {
        let Some(tls) = &self.tls else {
            let _ = dismiss(stream, FULL, COME_BACK).await;
            return;
        };
        if let Some(stream) = tls.accept(stream, peer, SHORT).await {
            let _ = dismiss(stream, FULL, COME_BACK).await;
        }
    }

    /// Answers the requests of one connection until either side ends it.
    async fn answer<S>(&self, stream: S, peer: SocketAddr)
    where
        S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
    {
        let (pace, config) = (Pace::new(), &self.shared.config);
        let service = service_fn(|request| {
            let (shared, pace) = (Arc::clone(&self.shared), pace.clone());
            async move {
                pace.begins();
                let answer = exchange::answer(shared, peer, request).await;
                pace.ends();
                Ok::<_, Infallible>(answer)
            }
        });
        let connection = http1::Builder::new()
            // `pace` does this, and lets idle connections stay.
            .header_read_timeout(None)
            // Some senders give up early and send nothing again: what they have sent is written all the same.
            .half_close(true)
            .max_buf_size((config.max_head_bytes as usize).max(LEAST_HEAD))
            .serve_connection(TokioIo::new(pace.clone().watch(stream)), service);
        let overdue = pace.overdue(config);
        tokio::pin!(connection, overdue);
        let mut stopping = false;
        loop {
            tokio::select! {
                // A sender that is gone, or speaks something else, is no concern of the gateway.
                _ = connection.as_mut() => return,
                () = overdue.as_mut() => return,
                () = self.stop.cancelled(), if !stopping => {
                    stopping = true;
                    connection.as_mut().graceful_shutdown();
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use quorate_client::{
        Role,
        certs::{Authority, Config, UnixTime},
    };
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;

    /// A gateway whose cluster never answers.
    async fn start(config: GatewayConfig) -> (Gateway, std::net::UdpSocket) {
        let silent = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
        let now = UnixTime::now();
        let ca = Authority::ephemeral("test", Config::default(), now).unwrap();
        let credentials = ca.issue_client_in_memory("gateway", Role::Write.into(), now).unwrap();
        let client = Client::builder().seed(silent.local_addr().unwrap().to_string());
        let client = client.credentials(credentials).connect_lazy().unwrap();
        let gateway = Gateway::start(client, "127.0.0.1:0".parse().unwrap(), config).await.unwrap();
        (gateway, silent)
    }

    /// Sends a request, and reads the head of its answer.
    async fn ping(sender: &mut TcpStream) -> String {
        sender.write_all(b"GET /ping HTTP/1.1\r\nHost: x\r\n\r\n").await.unwrap();
        let mut head = Vec::new();
        while !head.ends_with(b"\r\n\r\n") {
            head.push(sender.read_u8().await.unwrap());
        }
        String::from_utf8(head).unwrap()
    }

    #[tokio::test]
    async fn who_finds_no_place_is_told_to_come_again_at_once() {
        let config = GatewayConfig { max_connections: 1, open: true, ..GatewayConfig::default() };
        let (gateway, _silent) = start(config).await;
        let mut first = TcpStream::connect(gateway.addr()).await.unwrap();
        assert!(ping(&mut first).await.starts_with("HTTP/1.1 204 "));
        let mut second = TcpStream::connect(gateway.addr()).await.unwrap();
        let head = ping(&mut second).await;
        assert!(
            head.starts_with("HTTP/1.1 503 ") && head.contains("\r\nRetry-After: 2\r\n"),
            "{head}"
        );
        let mut body = String::new();
        second.read_to_string(&mut body).await.unwrap();
        assert!(body.contains("max_connections"), "{body}");
        assert!(ping(&mut first).await.starts_with("HTTP/1.1 204 "), "who has a place keeps it");

        drop(first);
        let served = async {
            let mut next = TcpStream::connect(gateway.addr()).await.unwrap();
            while !ping(&mut next).await.starts_with("HTTP/1.1 204 ") {
                next = TcpStream::connect(gateway.addr()).await.unwrap();
            }
        };
        timeout(Duration::from_secs(20), served).await.expect("a place that is free is given");
    }

    #[tokio::test]
    async fn a_stopping_gateway_answers_the_request_that_it_has_and_takes_no_more() {
        let config = GatewayConfig { timeout_ms: 50, open: true, ..GatewayConfig::default() };
        let (gateway, _silent) = start(config).await;
        let addr = gateway.addr();

        let mut sender = TcpStream::connect(addr).await.unwrap();
        let head = "POST /write?db=a HTTP/1.1\r\nHost: x\r\nExpect: 100-continue\r\nContent-Length: 6\r\n\r\n";
        sender.write_all(head.as_bytes()).await.unwrap();
        let mut go_on = [0; 25];
        sender.read_exact(&mut go_on).await.unwrap();
        assert_eq!(&go_on, b"HTTP/1.1 100 Continue\r\n\r\n");

        let stopped = tokio::spawn(gateway.stop());
        while TcpStream::connect(addr).await.is_ok() {
            sleep(Duration::from_millis(10)).await;
        }
        sender.write_all(b"m f=1\n").await.unwrap();
        let mut answer = String::new();
        sender.read_to_string(&mut answer).await.unwrap();
        // The cluster does not answer, but the gateway does.
        assert!(answer.starts_with("HTTP/1.1 503 "), "{answer}");
        stopped.await.unwrap();
    }
}
