//! Settings of the node's HTTP server for `/metrics` and `/health`.

use std::time::Duration;

use documented::{Documented, DocumentedFields};
use serde::{Deserialize, Serialize};

/// Limits of `/metrics` and `/health`. A request's head may have 8 KiB and 64 lines at most.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Documented, DocumentedFields)]
#[serde(default, deny_unknown_fields)]
pub struct HttpConfig {
    /// Connections served at the same time. Default 64. Further ones wait.
    pub max_connections: u32,
    /// Time for a request's head to arrive, in milliseconds. Default 2,000. Less drops a silent
    /// client sooner.
    pub head_timeout_ms: u64,
    /// Time for a request and its answer, in milliseconds. Default 5,000. Keep it shorter than a
    /// monitor waits.
    pub timeout_ms: u64,
    /// How often the node sums up samples of metrics, in milliseconds. Default 5,000. Bounds their
    /// memory while nobody reads them.
    pub upkeep_ms: u64,
}

impl Default for HttpConfig {
    fn default() -> Self {
        Self { max_connections: 64, head_timeout_ms: 2_000, timeout_ms: 5_000, upkeep_ms: 5_000 }
    }
}

#[doc(hidden)]
impl HttpConfig {
    /// The timeout for receiving the request line and the headers of a request.
    #[must_use]
    pub const fn head_timeout(&self) -> Duration {
        Duration::from_millis(self.head_timeout_ms)
    }

    /// The timeout for receiving a request and sending its answer.
    #[must_use]
    pub const fn timeout(&self) -> Duration {
        Duration::from_millis(self.timeout_ms)
    }

    /// The interval at which the node aggregates the buffered samples of its metrics, so that they
    /// do not pile up in memory. It is `upkeep_ms`, but at least 1 ms.
    #[must_use]
    pub fn upkeep(&self) -> Duration {
        Duration::from_millis(self.upkeep_ms.max(1))
    }
}
