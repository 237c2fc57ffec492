//! The HTTP server: it accepts connections, and serves them until the gateway stops.
//!
//! `tls` performs the TLS handshake, `connection` serves one connection, and `reject` sends an
//! error on a connection that cannot be served. `exchange` handles one request from its headers to
//! its response, and `route` picks the endpoint of the request. `grpc` recognises the senders that
//! speak only HTTP/2.
//!
//! Invariants:
//!
//! - The number of connections is bounded, including those that are still in their handshake.
//! - At the limit, a new connection replaces an idle one, or else gets a 503. So no connection
//!   waits long in the kernel's accept queue.
//! - The gateway serves other machines without TLS only if the settings allow that.
//! - Shutdown is graceful. The gateway stops accepting requests, finishes the requests in progress,
//!   and delivers the queued writes of subscriptions. Only then does it release the lease for
//!   running jobs (see `jobs`).

mod connection;
mod exchange;
mod grpc;
mod reject;
pub(crate) mod route;
mod tls;

use std::{
    net::SocketAddr,
    sync::{Arc, OnceLock},
    time::{Duration, SystemTime},
};

use futures_util::FutureExt;
use quorate_client::Client;
use quorate_influxql::Engine;
use quorate_protocol::boxed;
use tokio::{
    net::{TcpListener, TcpStream},
    sync::{Semaphore, oneshot, watch},
    task::JoinHandle,
    time::{Instant, timeout},
};
use tokio_util::{sync::CancellationToken, task::TaskTracker};

use self::{
    connection::{ConnectionSlots, HttpConnectionSlot, ServedConnection},
    reject::reject_connection,
    tls::{ReloadableKeyPair, TlsTerminator},
};
use crate::{
    access::{AccessControl, senders::SenderPointCounts},
    address::ListenAddress,
    config::GatewayConfig,
    error::GatewayError,
    http::{
        connection_memory::ConnectionMemory, memory_budget::MemoryBudget, refusal::HttpRefusal,
    },
    jobs,
    listeners::ConfiguredListener,
    shared::{SharedGatewayState, counters::RequestCounters, refusals::RefusedWriteLog},
    sockets::{accept, bind_all, listen},
    store::{
        ClusterStore, known_series::KnownSeries, series_cache_memory::CacheAllowance,
        spare_batches::SpareBatches,
    },
};

/// The maximum number of excess connections, beyond `max_connections`, that are being sent a 503 at
/// the same time. Any further connection is closed without a response.
const MAX_CONCURRENT_REJECTIONS: usize = 256;
/// The `Retry-After` header of the 503 for a rejected connection, in seconds.
const RETRY_AFTER_SECONDS: u32 = 2;
/// The timeout of the TLS handshake on a connection that will be rejected with a 503.
const REJECTION_HANDSHAKE_TIMEOUT: Duration = Duration::from_millis(500);
/// How long the UDP, Graphite and collectd listeners get to report their lost points after a
/// graceful shutdown has timed out. They no longer wait for writes by then, so only an overloaded
/// machine needs this long.
const LOSS_REPORT_TIMEOUT: Duration = Duration::from_secs(4);

/// A running gateway. Dropping it closes all connections at once; [`Self::stop`] lets requests
/// finish first.
pub struct Gateway {
    addr: SocketAddr,
    context: ServerContext,
    /// The tasks that a graceful shutdown waits for: connections, listeners and housekeeping.
    tasks: TaskTracker,
    /// The task that runs continuous queries and subscriptions, and the channel that sends it the
    /// deadline for shutting down. If the sender is dropped, the task stops at once.
    jobs: Option<(JoinHandle<()>, oneshot::Sender<Instant>)>,
}

impl Gateway {
    /// Listens on `address`, and writes incoming points through `client`. With `tls_cert` the
    /// gateway speaks HTTPS, otherwise HTTP. Must be called within a Tokio runtime.
    ///
    /// # Errors
    /// See [`GatewayError`].
    #[boxed]
    pub async fn start(
        client: Client,
        address: ListenAddress,
        config: GatewayConfig,
    ) -> Result<Self, GatewayError> {
        let addrs = address.resolve()?;
        let key_pair = load_certificate(&addrs, &config)?;
        let tls = key_pair.as_ref().map(TlsTerminator::new).transpose()?.map(Arc::new);
        let (listeners, addr) = bind_all(&addrs, |addr| listen(addr, config.max_connections))?;
        let [lines_allowance, prometheus_allowance] =
            CacheAllowance::pair(2 * config.known_series_bytes as usize);

        let other_listeners =
            ConfiguredListener::all(&config)?.into_iter().map(|listener| listener.bind(&config));
        let other_listeners = other_listeners.collect::<Result<Vec<_>, _>>()?;

        // Read the rules now, so that no query waits for their files.
        let release = quorate_influxql::Tz::release();
        tracing::debug!(release, "read the rules of time zones");

        let senders = Arc::<SenderPointCounts>::default();
        let counters = Arc::<RequestCounters>::default();
        let engine_senders = Arc::clone(&senders);
        let engine_counters = Arc::clone(&counters);
        let engine = Engine::new(client.clone(), config.query.clone())
            .open(config.open)
            .refusing_short_retentions();
        let shared = Arc::new(SharedGatewayState {
            access: AccessControl::start(&client, &config).await,
            engine: engine
                .with_statistics(move || vec![engine_counters.statistic(&engine_senders)]),
            refusals: RefusedWriteLog::new(client.clone()),
            store: ClusterStore::new(client, config.clone()),
            spare_batches: SpareBatches::new(lines_allowance),
            known_series: KnownSeries::new(prometheus_allowance, config.known_series_copies),
            connections: ConnectionMemory::new(&config),
            memory_budget: MemoryBudget::new(config.buffer_bytes),
            senders,
            counters,
            usages: Default::default(),
            started: (SystemTime::now(), Instant::now()),
            metrics: OnceLock::new(),
            host_trouble: OnceLock::new(),
            config,
        });

        let close_all = CancellationToken::new();
        let context =
            ServerContext { shared, tls, stop_accepting: close_all.child_token(), close_all };
        let (stop_jobs, jobs_deadline) = oneshot::channel();
        let jobs = jobs::run(Arc::clone(&context.shared), addr, jobs_deadline).boxed();
        let jobs = Some((tokio::spawn(jobs), stop_jobs));
        let gateway = Self { addr, context: context.clone(), tasks: TaskTracker::new(), jobs };

        if let (Some(tls), Some(key_pair)) = (context.tls.clone(), key_pair) {
            let poll_interval = context.shared.config.tls_poll();
            let stop = context.stop_accepting.clone();
            let reloading = async move { tls.follow(key_pair, poll_interval).await };
            let reloading = stop.run_until_cancelled_owned(reloading);
            gateway.tasks.spawn(reloading.map(drop).boxed());
        }

        let shared = Arc::clone(&context.shared);
        let stop = context.stop_accepting.clone();
        let freeing = stop.run_until_cancelled_owned(async move { shared.free_unused().await });
        gateway.tasks.spawn(freeing.map(drop).boxed());

        let shared = Arc::clone(&context.shared);
        let stop = context.stop_accepting.clone();
        let reporting = stop
            .run_until_cancelled_owned(async move { shared.refusals.log.keep_reporting().await });
        gateway.tasks.spawn(reporting.map(drop).boxed());

        for listener in other_listeners {
            listener.spawn(
                &context.shared,
                &gateway.tasks,
                &context.stop_accepting,
                &context.close_all,
            );
        }

        tracing::info!(%addr, tls = context.tls.is_some(), "serving HTTP");
        // `Gateway::stop` also waits for the accept loop, so the port is free when it returns.
        let accepting = accept_loop(listeners, context, gateway.tasks.clone());
        gateway.tasks.spawn(accepting.boxed());
        Ok(gateway)
    }

    /// Checks an address and settings without listening. A program can call this before it starts
    /// its other parts.
    ///
    /// # Errors
    /// See [`GatewayError`].
    pub fn check(address: &ListenAddress, config: &GatewayConfig) -> Result<(), GatewayError> {
        ConfiguredListener::all(config)?;
        load_certificate(&address.resolve()?, config).map(drop)
    }

    /// The address on which the gateway listens. If it listens on several addresses, this is the
    /// first.
    #[must_use]
    pub const fn addr(&self) -> SocketAddr {
        self.addr
    }

    /// Registers a health check of the node that hosts this gateway. `/health` fails while
    /// `trouble` returns a reason. Calls after the first are ignored.
    #[doc(hidden)]
    pub fn report_host(&self, trouble: impl Fn() -> Option<&'static str> + Send + Sync + 'static) {
        let _ = self.context.shared.host_trouble.set(Box::new(trouble));
    }

    /// With HTTPS, watches why the files of a renewed certificate cannot be loaded.
    #[doc(hidden)]
    #[must_use]
    pub fn renewal_error(&self) -> Option<watch::Receiver<Option<String>>> {
        self.context.tls.as_ref().map(|tls| tls.renewal_error.subscribe())
    }

    /// Enables `/metrics` for tokens that have the admin role or may read all databases. The
    /// calling program owns the metrics recorder, so it supplies `page`, which renders the metrics
    /// in Prometheus's text format. Calls after the first are ignored.
    pub fn serve_metrics(&self, page: impl Fn() -> String + Send + Sync + 'static) {
        let _ = self.context.shared.metrics.set(Box::new(page));
    }

    /// Checks now whether the client's certificate or the HTTPS certificate has been renewed,
    /// without waiting for the next periodic check.
    pub fn reload_certificates(&self) {
        self.context.shared.store.client().admin().reload_certificates();
        if let Some(tls) = &self.context.tls {
            tls.check_now();
        }
    }

    /// Shuts the gateway down gracefully. It stops accepting requests, and returns when the
    /// requests in progress are answered and the queued writes of subscriptions are delivered. If
    /// that takes too long, it returns soon after `stop_timeout_ms`. The client stays open.
    #[boxed]
    pub async fn stop(mut self) {
        self.context.stop_accepting.cancel();
        self.tasks.close();
        let limit = self.context.shared.config.stop_timeout();
        let started_at = Instant::now();

        if timeout(limit, self.tasks.wait()).await.is_err() {
            let left = self.tasks.len();
            tracing::warn!(
                left,
                "closing the connections whose requests have not ended within stop_timeout_ms"
            );
            self.context.close_all.cancel();
            let _ = timeout(LOSS_REPORT_TIMEOUT, self.tasks.wait()).await;
        }

        self.context.shared.refusals.log.report(Duration::ZERO).await;
        if let Some((jobs, stop_jobs)) = self.jobs.take() {
            // Subscriptions get at least a fifth of the timeout to deliver their last writes, even
            // if a slow request has used up the whole timeout.
            let remaining = limit.saturating_sub(started_at.elapsed()).max(limit / 5);
            let _ = stop_jobs.send(Instant::now() + remaining);
            let _ = jobs.await;
        }
    }

    /// Stops as [`Self::stop`] does, and then closes the client. Closing waits for acknowledged
    /// writes that are still on their way to their remaining replicas. Returns whether all of those
    /// writes arrived.
    #[boxed]
    pub async fn close(self) -> bool {
        let client = self.context.shared.store.client().clone();
        self.stop().await;
        client.close().await
    }
}

impl Drop for Gateway {
    fn drop(&mut self) {
        self.context.close_all.cancel();
    }
}

impl std::fmt::Debug for Gateway {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Gateway").field("addr", &self.addr).finish_non_exhaustive()
    }
}

/// Loads the configured TLS certificate and key. Returns `None` if no certificate is set and plain
/// HTTP is allowed, because `plain` is set or all of `addrs` are loopback addresses.
fn load_certificate(
    addrs: &[SocketAddr],
    config: &GatewayConfig,
) -> Result<Option<ReloadableKeyPair>, GatewayError> {
    match (&config.tls_cert, &config.tls_key) {
        (Some(_), _) if config.plain => {
            Err(GatewayError::Contradiction("plain = true and tls_cert cannot both be set"))
        }
        (Some(cert), key) => Ok(Some(ReloadableKeyPair::open(cert, key.as_deref())?)),
        (None, Some(_)) => {
            Err(GatewayError::Contradiction("tls_key needs tls_cert; set both, or neither"))
        }
        (None, None) if config.plain => Ok(None),
        (None, None) => {
            let exposed = addrs.iter().find(|addr| !addr.ip().to_canonical().is_loopback());
            exposed.map_or(Ok(None), |addr| Err(GatewayError::Unprotected(*addr)))
        }
    }
}

/// Accepts connections until the gateway stops, and spawns a task that serves or rejects each.
async fn accept_loop(mut listeners: Vec<TcpListener>, context: ServerContext, tasks: TaskTracker) {
    let max_connections = context.shared.config.max_connections.max(1) as usize;
    let mut places = ConnectionSlots::new(max_connections, context.stop_accepting.clone());
    let rejection_permits =
        Arc::new(Semaphore::new(MAX_CONCURRENT_REJECTIONS.min(max_connections.max(128) / 4)));
    let accepting = async {
        loop {
            let Some((stream, peer)) = accept(&mut listeners).await else { continue };

            let context = context.clone();
            let SharedGatewayState { connections: memory, memory_budget, .. } = &*context.shared;
            let slot = places.take().await;
            let slot = slot
                .ok_or_else(|| HttpRefusal::busy("too many connections at once (max_connections)"));
            let slot = match slot
                .and_then(|connection_slot| Ok((memory.open(memory_budget)?, connection_slot)))
            {
                Ok(slot) => slot,
                Err(refusal) => {
                    if let Ok(permit) = Arc::clone(&rejection_permits).try_acquire_owned() {
                        tasks.spawn(async move {
                            let rejecting = context.reject(stream, peer, &refusal);
                            context.stop_accepting.run_until_cancelled(rejecting).await;
                            drop(permit);
                        });
                    }
                    continue;
                }
            };

            tasks.spawn(async move {
                let open_connections = metrics::gauge!("quorate_gateway_connections");
                open_connections.increment(1.0);
                let (_memory, connection_slot) = &slot;
                context
                    .close_all
                    .run_until_cancelled(context.serve(stream, peer, connection_slot))
                    .await;
                open_connections.decrement(1.0);
                drop(slot);
            });
        }
    };
    context.stop_accepting.run_until_cancelled(accepting).await;
}

/// The state that the tasks of all connections share.
#[derive(Clone)]
struct ServerContext {
    shared: Arc<SharedGatewayState>,
    /// The TLS acceptor, or `None` if the gateway serves plain HTTP.
    tls: Option<Arc<TlsTerminator>>,
    /// Cancelled when the gateway stops accepting requests.
    stop_accepting: CancellationToken,
    /// Cancelled when all connections must close at once. This also cancels `stop_accepting`, which
    /// is its child token.
    close_all: CancellationToken,
}

impl ServerContext {
    /// Serves one connection, after a TLS handshake if the gateway uses TLS. The connection
    /// holds `connection_slot` under `max_connections`.
    async fn serve(
        &self,
        stream: TcpStream,
        peer: SocketAddr,
        connection_slot: &HttpConnectionSlot,
    ) {
        let HttpConnectionSlot { phase_tracker, stop, .. } = connection_slot;
        let connection = ServedConnection { shared: &self.shared, peer, phase_tracker, stop };
        // The large futures are boxed, so that the connection's task holds memory only for its
        // current phase.
        let Some(tls) = &self.tls else { return Box::pin(connection.serve(stream)).await };

        // Until its first byte arrives, the connection counts as idle, and may be closed to admit a
        // new one.
        let limit = self.shared.config.head_timeout();
        let started_at = Instant::now();
        let first_byte = Box::pin(async { timeout(limit, stream.peek(&mut [0])).await });
        if stop.run_until_cancelled(first_byte).await.is_none() {
            return;
        }

        let Ok(handshake_memory) = self.shared.connections.handshake(&self.shared.memory_budget)
        else {
            return;
        };
        if grpc::is_waiting(&stream).now_or_never() == Some(true) {
            self.shared.refusals.note_grpc(peer.ip());
        }
        let handshake =
            Box::pin(tls.accept(stream, peer, limit.saturating_sub(started_at.elapsed())));
        let handshake = phase_tracker.shake_hands(handshake);
        // No request can arrive before the handshake is over, so a shutdown may safely interrupt
        // the handshake.
        let Some(Some(stream)) = stop.run_until_cancelled(handshake).await else { return };
        drop(handshake_memory);
        Box::pin(connection.serve(Box::new(stream))).await;
    }

    /// Sends a 503 on a connection that exceeds the limit on connections or memory. I/O errors are
    /// ignored, because the client also retries after a broken connection.
    async fn reject(&self, stream: TcpStream, peer: SocketAddr, refusal: &HttpRefusal) {
        let Some(tls) = &self.tls else {
            let _ = reject_connection(stream, refusal, RETRY_AFTER_SECONDS).await;
            return;
        };
        if let Some(stream) = tls.accept(stream, peer, REJECTION_HANDSHAKE_TIMEOUT).await {
            let _ = reject_connection(stream, refusal, RETRY_AFTER_SECONDS).await;
        }
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use quorate_client::certs::{Authority, Config, Role, UnixTime};
    use tokio::{
        io::{AsyncReadExt, AsyncWriteExt},
        time::sleep,
    };

    use super::*;

    /// Starts a gateway whose cluster never responds. The returned socket stands in for that
    /// cluster.
    #[boxed]
    pub(crate) async fn start(config: GatewayConfig) -> (Gateway, std::net::UdpSocket) {
        let silent = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
        let now = UnixTime::now();
        let ca = Authority::ephemeral("test", Config::default(), now).unwrap();
        let credentials = ca.issue_client_in_memory("gateway", Role::Write.into(), now).unwrap();
        let client = Client::builder().seed(silent.local_addr().unwrap().to_string());
        let client = client.credentials(credentials).connect_lazy().unwrap();
        let gateway = Gateway::start(client, "127.0.0.1:0".parse().unwrap(), config).await.unwrap();
        (gateway, silent)
    }

    /// Sends `GET /ping`, and returns the status line and headers of the response.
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
        let head = "POST /write?db=a HTTP/1.1\r\nExpect: 100-continue\r\nContent-Length: 6\r\n\r\n";
        first.write_all(head.as_bytes()).await.unwrap();
        first.read_exact(&mut [0; 25]).await.unwrap();

        let mut second = TcpStream::connect(gateway.addr()).await.unwrap();
        let head = ping(&mut second).await;
        assert!(
            head.starts_with("HTTP/1.1 503 ") && head.contains("\r\nRetry-After: 2\r\n"),
            "{head}"
        );

        let mut body = String::new();
        second.read_to_string(&mut body).await.unwrap();
        assert!(body.contains("max_connections"), "{body}");
        let open = first.try_read(&mut [0]).unwrap_err();
        assert_eq!(open.kind(), std::io::ErrorKind::WouldBlock, "a request keeps its place");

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
        let mut interim_response = [0; 25];
        sender.read_exact(&mut interim_response).await.unwrap();
        assert_eq!(&interim_response, b"HTTP/1.1 100 Continue\r\n\r\n");

        let stopped = tokio::spawn(gateway.stop());
        while TcpStream::connect(addr).await.is_ok() {
            sleep(Duration::from_millis(10)).await;
        }
        sender.write_all(b"m f=1\n").await.unwrap();
        let mut answer = String::new();
        sender.read_to_string(&mut answer).await.unwrap();
        // The cluster never responds, so the gateway answers the pending write with a 503.
        assert!(answer.starts_with("HTTP/1.1 503 "), "{answer}");
        stopped.await.unwrap();
    }
}
