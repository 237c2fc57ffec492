//! Collects the metrics of the process, and serves `/metrics`, `/health` and `/ready` over HTTP/1.1
//! on the same machine. A gateway serves the same metrics to other machines.
//!
//! Invariants: only loopback addresses, because there is no TLS and no authentication. A foreign
//! web page learns no more than the status of the probes, by the same rule as in a gateway. Each
//! connection has one request, with limits for its size and time. At most
//! [`HttpConfig::max_connections`] are open; others wait in the kernel's queue. A request that is
//! not HTTP is closed and costs nothing else.

mod answer;
mod help;
mod process;
mod subject;
#[cfg(test)]
mod tests;

use std::{
    convert::Infallible,
    net::SocketAddr,
    sync::{Arc, OnceLock},
    time::Duration,
};

use arc_swap::ArcSwapOption;
use hyper::{server::conn::http1, service::service_fn};
use hyper_util::rt::{TokioIo, TokioTimer};
use metrics_exporter_prometheus::{PrometheusBuilder, PrometheusHandle};
use tokio::{
    net::{TcpListener, TcpStream},
    sync::{OwnedSemaphorePermit, Semaphore},
    task::{JoinHandle, JoinSet},
    time::{MissedTickBehavior, interval, sleep, timeout},
};

use quorate_cli_hot::transient::{Router, Transient};
use quorate_gateway::Gateway;
use quorate_node::config::HttpConfig;

use crate::fail::Fail;

pub(crate) use subject::HealthSubject;

/// Maximum bytes of a request's head. hyper accepts no smaller limit.
const MAX_HEAD: usize = 8 << 10;
/// Maximum number of headers in a request.
const MAX_HEADERS: usize = 64;
/// Pause after a connection that could not be accepted.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// Why HTTP is not served.
#[derive(Debug, thiserror::Error)]
pub(crate) enum MetricsServerError {
    #[error("cannot serve HTTP on {addr}: {source}")]
    Bind { addr: SocketAddr, source: std::io::Error },
    #[error("cannot collect metrics: {0}")]
    Recorder(String),
}

impl From<MetricsServerError> for Fail {
    fn from(error: MetricsServerError) -> Self {
        let fail = Self::failed(&error);
        match error {
            MetricsServerError::Bind { .. } => fail.help("choose another --http"),
            MetricsServerError::Recorder(_) => fail,
        }
    }
}

/// The metrics and the health that requests are answered from.
struct MonitoringSource {
    metrics: PrometheusHandle,
    transient: Transient,
    config: HttpConfig,
    /// The node or gateway whose health is reported. It changes at each start, and once that has
    /// finished.
    subject: ArcSwapOption<HealthSubject>,
    /// The gateway's setting of that name.
    allowed_hosts: OnceLock<Vec<String>>,
}

impl MonitoringSource {
    /// All metrics, as Prometheus reads them.
    fn page(&self) -> String {
        if let Some(subject) = self.subject.load_full() {
            subject.publish();
        }
        crate::memory::publish();
        self.run_metrics_upkeep();
        self.metrics.render() + &self.transient.page(help::meaning) + &process::page()
    }

    /// Bounds the memory of the metrics, also while nobody reads them.
    fn run_metrics_upkeep(&self) {
        self.metrics.run_upkeep();
        let subject = self.subject.load_full();
        self.transient.forget(&|label, value| {
            subject.as_ref().is_some_and(|subject| subject.is_gone(label, value))
        });
    }
}

/// Refuses addresses that other machines reach.
pub(crate) fn check(addr: SocketAddr) -> Result<(), Fail> {
    if addr.ip().is_loopback() {
        return Ok(());
    }
    Err(Fail::usage(format!(
        "--http {addr} would show this process to anyone who reaches that address, without TLS \
         and without authentication"
    ))
    .help(format!("use 127.0.0.1:{}", addr.port()))
    .help("let other machines read /metrics through a gateway, or a proxy with TLS"))
}

/// A server; it stops when this is dropped.
pub(crate) struct MetricsServer {
    /// None if only a gateway serves the metrics.
    addr: Option<SocketAddr>,
    source: Arc<MonitoringSource>,
    task: JoinHandle<()>,
}

impl MetricsServer {
    /// Starts to collect this process's metrics, and serves them if there is an address. `/health`
    /// fails until [`Self::watch`] is called.
    pub(crate) async fn start(
        addr: Option<SocketAddr>,
        config: HttpConfig,
    ) -> Result<Self, MetricsServerError> {
        let mut listener = None;
        if let Some(addr) = addr {
            let bound = TcpListener::bind(addr).await;
            listener = Some(bound.map_err(|source| MetricsServerError::Bind { addr, source })?);
        }
        let exporter = PrometheusBuilder::new().build_recorder();
        let transient = Transient::default();
        let metrics = exporter.handle();
        metrics::set_global_recorder(Router { transient: transient.clone(), exporter })
            .map_err(|error| MetricsServerError::Recorder(error.to_string()))?;
        help::describe();
        Ok(Self::serve(listener, metrics, transient, config))
    }

    fn serve(
        listener: Option<TcpListener>,
        metrics: PrometheusHandle,
        transient: Transient,
        config: HttpConfig,
    ) -> Self {
        let addr = listener.as_ref().and_then(|listener| listener.local_addr().ok());
        let source = Arc::new(MonitoringSource {
            metrics,
            transient,
            config,
            subject: ArcSwapOption::empty(),
            allowed_hosts: OnceLock::new(),
        });
        let task = tokio::spawn(accept_all(listener, Arc::clone(&source)));
        Self { addr, source, task }
    }

    /// The address on which the server listens.
    pub(crate) const fn addr(&self) -> Option<SocketAddr> {
        self.addr
    }

    /// Lets browsers use these names beside `localhost`. Calls after the first are ignored.
    pub(crate) fn allow_hosts(&self, names: &[String]) {
        let _ = self.source.allowed_hosts.set(names.to_vec());
    }

    /// Lets a gateway serve the metrics on its own port.
    pub(crate) fn share_with(&self, gateway: &Gateway) {
        let source = Arc::clone(&self.source);
        gateway.serve_metrics(move || source.page());
    }

    /// Sets the node or gateway whose health `/health` reports.
    pub(crate) fn watch(&self, subject: HealthSubject) {
        self.source.subject.store(Some(Arc::new(subject)));
    }
}

impl Drop for MetricsServer {
    fn drop(&mut self) {
        // The task owns the connections, so they end with it.
        self.task.abort();
    }
}

async fn accept_all(listener: Option<TcpListener>, source: Arc<MonitoringSource>) {
    let slots = Arc::new(Semaphore::new(source.config.max_connections.max(1) as usize));
    let mut connections = JoinSet::new();
    let mut upkeep = interval(source.config.upkeep());
    upkeep.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        tokio::select! {
            _ = upkeep.tick() => source.run_metrics_upkeep(),
            Some(_) = connections.join_next() => {}
            accepted = accept(listener.as_ref(), &slots) => if let Some((stream, slot)) = accepted {
                connections.spawn(serve_one(stream, slot, Arc::clone(&source)));
            }
        }
    }
}

/// The next connection, once there is a slot for it.
async fn accept(
    listener: Option<&TcpListener>,
    slots: &Arc<Semaphore>,
) -> Option<(TcpStream, OwnedSemaphorePermit)> {
    let Some(listener) = listener else { return std::future::pending().await };
    let slot = Arc::clone(slots).acquire_owned().await.ok()?;
    match listener.accept().await {
        Ok((stream, _)) => Some((stream, slot)),
        Err(error) => {
            // The pause prevents a busy loop, for example when the process is out of file
            // descriptors.
            tracing::warn!(%error, "cannot accept an HTTP connection");
            sleep(ACCEPT_PAUSE).await;
            None
        }
    }
}

async fn serve_one(stream: TcpStream, _slot: OwnedSemaphorePermit, source: Arc<MonitoringSource>) {
    let config = source.config.clone();
    let service = service_fn(|request| {
        let answer =
            answer::answer(&source, request.method(), request.uri().path(), request.headers());
        async { Ok::<_, Infallible>(answer) }
    });
    let served = http1::Builder::new()
        .timer(TokioTimer::new())
        .header_read_timeout(config.head_timeout())
        .keep_alive(false)
        .max_buf_size(MAX_HEAD)
        .max_headers(MAX_HEADERS)
        .serve_connection(TokioIo::new(stream), service);
    // A client that is too slow, gone, or speaks something else is no concern of the node.
    let _ = timeout(config.timeout(), served).await;
}
