//! Accepts connections and serves them until it is stopped.
//!
//! `tls` protects a connection, `connection` serves it, and `reject` answers one that is not served. `exchange` takes a
//! request from its headers to its answer, and `route` picks its endpoint.
//!
//! Invariants: the number of connections is bounded, handshakes included. A further sender gets the place of an idle
//! one, or else a 503, so no connection waits in the kernel for long. Other machines are served without TLS only if the
//! settings allow it. A stopping gateway accepts no new requests, answers the requests in progress, delivers the queues of
//! subscriptions, and only then hands its turn over.

mod connection;
mod exchange;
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
    sync::{Semaphore, oneshot},
    task::JoinHandle,
    time::{Instant, timeout},
};
use tokio_util::{sync::CancellationToken, task::TaskTracker};

use self::{
    connection::{Connection, Place, Places},
    reject::dismiss,
    tls::{Pair, Tls},
};
use crate::{
    access::{Access, senders::Senders},
    address::ListenAddress,
    config::GatewayConfig,
    error::GatewayError,
    http::{connection_memory::Connections, memory_budget::MemoryBudget, refusal::Refusal},
    jobs,
    listeners::Listener,
    shared::{Shared, counters::Counters, refusals::Refusals},
    sockets::{accept, bind_all, listen},
    store::{
        Store, known_series::KnownSeries, series_cache_memory::Allowance,
        spare_batches::SpareBatches,
    },
};

/// Maximum number of connections beyond `max_connections` that are being answered with 503. Further ones are closed at
/// once.
const MAX_DISMISSALS: usize = 256;
/// The value of `Retry-After` in that answer, in seconds.
const RETRY_AFTER_SECONDS: u32 = 2;
/// The timeout of the TLS handshake before that answer.
const DISMISSAL_HANDSHAKE_TIMEOUT: Duration = Duration::from_millis(500);
/// How long the listeners may take to count and report their losses, after a stop has run out of time. They wait for
/// no write then, so they need it only on an overloaded machine.
const LAST_COUNT: Duration = Duration::from_secs(4);

/// A running gateway. Dropping it closes all connections at once; [`Self::stop`] lets requests finish first.
pub struct Gateway {
    addr: SocketAddr,
    service: Service,
    connections: TaskTracker,
    /// The task of continuous queries and subscriptions, and where it gets its deadline. Without one it stops at once.
    jobs: Option<(JoinHandle<()>, oneshot::Sender<Instant>)>,
}

impl Gateway {
    /// Listens on `addr`, and writes incoming points through `client`. With `tls_cert` the gateway speaks HTTPS,
    /// otherwise HTTP. Must be called within a Tokio runtime.
    ///
    /// # Errors
    /// See [`GatewayError`].
    #[boxed]
    pub async fn start(
        client: Client,
        addr: SocketAddr,
        config: GatewayConfig,
    ) -> Result<Self, GatewayError> {
        Self::start_at(client, &addr.into(), config).await
    }

    /// Like [`Self::start`], for an address that may be a name.
    ///
    /// # Errors
    /// See [`GatewayError`].
    #[boxed]
    pub async fn start_at(
        client: Client,
        address: &ListenAddress,
        config: GatewayConfig,
    ) -> Result<Self, GatewayError> {
        let addrs = address.resolve()?;
        let pair = protection(&addrs, &config)?;
        let tls = pair.as_ref().map(Tls::new).transpose()?.map(Arc::new);
        let (listeners, addr) = bind_all(&addrs, |addr| listen(addr, config.max_connections))?;
        let [lines, prometheus] = Allowance::pair(2 * config.known_series_bytes as usize);
        let others = Listener::all(&config)?.into_iter().map(|other| other.bind(&config));
        let others = others.collect::<Result<Vec<_>, _>>()?;
        let senders = Arc::<Senders>::default();
        let counters = Arc::<Counters>::default();
        let counted = (Arc::clone(&senders), Arc::clone(&counters));
        let engine = Engine::new(client.clone(), config.query.clone()).open(config.open);
        let shared = Arc::new(Shared {
            access: Access::start(&client, &config).await,
            engine: engine.with_statistics(move || vec![counted.1.statistic(&counted.0)]),
            refusals: Refusals::new(client.clone()),
            store: Store::new(client, config.clone()),
            spare_batches: SpareBatches::new(lines),
            known_series: KnownSeries::new(prometheus, config.known_series_copies),
            connections: Connections::new(&config),
            memory_budget: MemoryBudget::new(config.buffer_bytes),
            senders,
            counters,
            usages: Default::default(),
            started: (SystemTime::now(), Instant::now()),
            metrics: OnceLock::new(),
            host_trouble: OnceLock::new(),
            config,
        });
        let end = CancellationToken::new();
        let service = Service { shared, tls, stop: end.child_token(), end };
        let (finish, deadline) = oneshot::channel();
        let jobs = jobs::run(Arc::clone(&service.shared), addr, deadline).boxed();
        let jobs = Some((tokio::spawn(jobs), finish));
        let gateway =
            Self { addr, service: service.clone(), connections: TaskTracker::new(), jobs };
        if let (Some(tls), Some(pair)) = (service.tls.clone(), pair) {
            let every = service.shared.config.tls_poll();
            let stop = service.stop.clone();
            let following =
                stop.run_until_cancelled_owned(async move { tls.follow(pair, every).await });
            gateway.connections.spawn(following.map(drop).boxed());
        }
        let shared = Arc::clone(&service.shared);
        let stop = service.stop.clone();
        let freeing = stop.run_until_cancelled_owned(async move { shared.free_unused().await });
        gateway.connections.spawn(freeing.map(drop).boxed());
        let shared = Arc::clone(&service.shared);
        let stop = service.stop.clone();
        let reporting = stop
            .run_until_cancelled_owned(async move { shared.refusals.log.keep_reporting().await });
        gateway.connections.spawn(reporting.map(drop).boxed());
        for other in others {
            other.spawn(&service.shared, &gateway.connections, &service.stop, &service.end);
        }
        tracing::info!(%addr, tls = service.tls.is_some(), "serving HTTP");
        // `stop` waits for this too, so that the port is free afterwards.
        let accepting = accept_all(listeners, service, gateway.connections.clone());
        gateway.connections.spawn(accepting.boxed());
        Ok(gateway)
    }

    /// Checks an address and settings without listening. A program can call this before it starts its other parts.
    ///
    /// # Errors
    /// See [`GatewayError`].
    pub fn check(addr: SocketAddr, config: &GatewayConfig) -> Result<(), GatewayError> {
        Self::check_at(&addr.into(), config)
    }

    /// Like [`Self::check`], for an address that may be a name.
    ///
    /// # Errors
    /// See [`GatewayError`].
    pub fn check_at(address: &ListenAddress, config: &GatewayConfig) -> Result<(), GatewayError> {
        Listener::all(config)?;
        protection(&address.resolve()?, config).map(drop)
    }

    /// The address on which the gateway listens, or the first of several.
    #[must_use]
    pub const fn addr(&self) -> SocketAddr {
        self.addr
    }

    /// Lets `/health` fail while `trouble` names a cause; for the node that hosts this gateway. Only the first call counts.
    #[doc(hidden)]
    pub fn report_host(&self, trouble: impl Fn() -> Option<&'static str> + Send + Sync + 'static) {
        let _ = self.service.shared.host_trouble.set(Box::new(trouble));
    }

    /// Serves `/metrics` from now on, to tokens that are admin or may read all databases. `page` makes the text for
    /// Prometheus, because the recorder of metrics belongs to the program. Only the first call counts.
    pub fn serve_metrics(&self, page: impl Fn() -> String + Send + Sync + 'static) {
        let _ = self.service.shared.metrics.set(Box::new(page));
    }

    /// Checks at once for renewed certificates, of the client and for HTTPS, without waiting for the next periodic
    /// check.
    pub fn look_at_certificates(&self) {
        self.service.shared.store.client().admin().reload_certificates();
        if let Some(tls) = &self.service.tls {
            tls.look();
        }
    }

    /// Stops accepting requests, and returns when the requests in progress are answered and the queues of subscriptions
    /// are delivered, or soon after `stop_timeout_ms`. The client stays open.
    #[boxed]
    pub async fn stop(mut self) {
        self.service.stop.cancel();
        self.connections.close();
        let limit = self.service.shared.config.stop_timeout();
        let begun = Instant::now();
        if timeout(limit, self.connections.wait()).await.is_err() {
            let left = self.connections.len();
            tracing::warn!(
                left,
                "connections are closed whose requests had not ended within stop_timeout_ms"
            );
            self.service.end.cancel();
            let _ = timeout(LAST_COUNT, self.connections.wait()).await;
        }
        self.service.shared.refusals.log.report(Duration::ZERO).await;
        if let Some((jobs, finish)) = self.jobs.take() {
            // The last writes get some time even if a request has taken all of it.
            let left = limit.saturating_sub(begun.elapsed()).max(limit / 5);
            let _ = finish.send(Instant::now() + left);
            let _ = jobs.await;
        }
    }

    /// Stops as [`Self::stop`] does, and then closes the client, which waits for the outstanding copies of answered
    /// writes. Returns whether all of those copies arrived.
    #[boxed]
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

/// The certificate for an address; none if the address may be served without TLS and no certificate is set.
fn protection(addrs: &[SocketAddr], config: &GatewayConfig) -> Result<Option<Pair>, GatewayError> {
    match (&config.tls_cert, &config.tls_key) {
        (Some(_), _) if config.plain => {
            Err(GatewayError::Contradiction("plain = true and tls_cert exclude each other"))
        }
        (Some(cert), key) => Ok(Some(Pair::open(cert, key.as_deref())?)),
        (None, Some(_)) => Err(GatewayError::Contradiction("tls_key needs tls_cert beside it")),
        (None, None) if config.plain => Ok(None),
        (None, None) => {
            let reached = addrs.iter().find(|addr| !addr.ip().to_canonical().is_loopback());
            reached.map_or(Ok(None), |addr| Err(GatewayError::Unprotected(*addr)))
        }
    }
}

async fn accept_all(mut listeners: Vec<TcpListener>, service: Service, connections: TaskTracker) {
    let slots = service.shared.config.max_connections.max(1) as usize;
    let mut places = Places::new(slots, service.stop.clone());
    let dismissals = Arc::new(Semaphore::new(MAX_DISMISSALS.min(slots.max(128) / 4)));
    let accepting = async {
        loop {
            let Some((stream, peer)) = accept(&mut listeners).await else { continue };
            let service = service.clone();
            let Shared { connections: memory, memory_budget, .. } = &*service.shared;
            let slot = places.take().await;
            let slot =
                slot.ok_or_else(|| Refusal::busy("too many connections at once (max_connections)"));
            let slot = match slot.and_then(|place| Ok((memory.open(memory_budget)?, place))) {
                Ok(slot) => slot,
                Err(refusal) => {
                    if let Ok(permit) = Arc::clone(&dismissals).try_acquire_owned() {
                        connections.spawn(async move {
                            let dismissing = service.dismiss(stream, peer, &refusal);
                            service.stop.run_until_cancelled(dismissing).await;
                            drop(permit);
                        });
                    }
                    continue;
                }
            };
            connections.spawn(async move {
                let open = metrics::gauge!("quorate_gateway_connections");
                open.increment(1.0);
                service.end.run_until_cancelled(service.serve(stream, peer, &slot.1)).await;
                open.decrement(1.0);
                drop(slot);
            });
        }
    };
    service.stop.run_until_cancelled(accepting).await;
}

/// The state that the tasks of all connections share.
#[derive(Clone)]
struct Service {
    shared: Arc<Shared>,
    /// None for HTTP.
    tls: Option<Arc<Tls>>,
    /// Cancelled when the gateway stops accepting requests.
    stop: CancellationToken,
    /// Cancelled when all connections must close. That also cancels its child `stop`.
    end: CancellationToken,
}

impl Service {
    async fn serve(&self, stream: TcpStream, peer: SocketAddr, Place { pace, stop, .. }: &Place) {
        let connection = Connection { shared: &self.shared, peer, pace, stop };
        // The boxes keep a task from taking the memory of all its states.
        let Some(tls) = &self.tls else { return Box::pin(connection.serve(stream)).await };
        // A connection is idle until its first byte.
        let limit = self.shared.config.head_timeout();
        let begun = Instant::now();
        let first_byte = Box::pin(async { timeout(limit, stream.peek(&mut [0])).await });
        if stop.run_until_cancelled(first_byte).await.is_none() {
            return;
        }
        let Ok(share) = self.shared.connections.handshake(&self.shared.memory_budget) else {
            return;
        };
        let accepting = Box::pin(tls.accept(stream, peer, limit.saturating_sub(begun.elapsed())));
        let accepting = pace.shake_hands(accepting);
        // No request can arrive before the handshake is over, so a stop may interrupt the handshake.
        let Some(Some(stream)) = stop.run_until_cancelled(accepting).await else { return };
        drop(share);
        Box::pin(connection.serve(Box::new(stream))).await;
    }

    /// Answers 503 on a connection for which there is no slot. Errors are ignored, because the sender retries after
    /// them too.
    async fn dismiss(&self, stream: TcpStream, peer: SocketAddr, refusal: &Refusal) {
        let Some(tls) = &self.tls else {
            let _ = dismiss(stream, refusal, RETRY_AFTER_SECONDS).await;
            return;
        };
        if let Some(stream) = tls.accept(stream, peer, DISMISSAL_HANDSHAKE_TIMEOUT).await {
            let _ = dismiss(stream, refusal, RETRY_AFTER_SECONDS).await;
        }
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use quorate_client::{
        Role,
        certs::{Authority, Config, UnixTime},
    };
    use tokio::{
        io::{AsyncReadExt, AsyncWriteExt},
        time::sleep,
    };

    use super::*;

    /// A gateway whose cluster never answers.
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
