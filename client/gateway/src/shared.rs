//! The state of a gateway that its endpoints, listeners and jobs use.
//!
//! `counters` counts requests, and `usages` keeps the measured sizes of databases. `loss_log`
//! reports data that was not stored, for the listeners and for the `refusals` of writes over HTTP.
//!
//! Invariant: a gateway has one such value, which lives until its last request has ended.

pub(crate) mod counters;
pub(crate) mod loss_log;
pub(crate) mod refusals;
mod usages;

use std::{
    sync::{Arc, OnceLock},
    time::SystemTime,
};

use quorate_influxql::Engine;
use tokio::time::{Instant, sleep};

use self::{counters::RequestCounters, refusals::RefusedWriteLog, usages::DiskUsageCache};
use crate::{
    access::{AccessControl, senders::SenderPointCounts},
    config::GatewayConfig,
    http::{connection_memory::ConnectionMemory, memory_budget::MemoryBudget},
    store::{
        ClusterStore, known_series::KnownSeries, series_cache_memory::UNUSED_FOR,
        spare_batches::SpareBatches,
    },
};

/// The state that all requests of a gateway share.
pub(crate) struct SharedGatewayState {
    pub(crate) config: GatewayConfig,
    pub(crate) store: ClusterStore,
    pub(crate) access: AccessControl,
    /// The memory budget of the connections.
    pub(crate) connections: ConnectionMemory,
    /// The memory budget of the requests.
    pub(crate) memory_budget: MemoryBudget,
    /// Runs InfluxQL, and enforces the limits of queries.
    pub(crate) engine: Engine,
    /// The cache of series for Prometheus remote write.
    pub(crate) known_series: KnownSeries,
    /// The cache of series for line protocol.
    pub(crate) spare_batches: SpareBatches,
    /// Counts the stored points of each token.
    pub(crate) senders: Arc<SenderPointCounts>,
    pub(crate) counters: Arc<RequestCounters>,
    /// Reports refused writes to the operator.
    pub(crate) refusals: RefusedWriteLog,
    /// The cached disk usage of databases.
    pub(crate) usages: DiskUsageCache,
    pub(crate) started: (SystemTime, Instant),
    /// Renders the page of `/metrics`, if the program provides one.
    pub(crate) metrics: OnceLock<Box<dyn Fn() -> String + Send + Sync>>,
    /// If the gateway runs inside a node, returns why that node is out of service, or `None` while
    /// it works.
    pub(crate) host_trouble: OnceLock<Box<dyn Fn() -> Option<&'static str> + Send + Sync>>,
}

impl SharedGatewayState {
    /// Frees the caches that no request has used for a while. Runs until it is dropped.
    pub(crate) async fn free_unused(&self) {
        loop {
            sleep(UNUSED_FOR / 4).await;
            self.known_series.free_unused();
            self.spare_batches.free_unused();
        }
    }

    /// Extends a deadline after work that grows with the body. Without some time left, a large body
    /// would never be stored.
    pub(crate) fn with_time_left(&self, deadline: Instant) -> Instant {
        deadline.max(Instant::now() + self.config.timeout() / 4)
    }
}
