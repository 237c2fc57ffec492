//! Which endpoint a request is for.

use hyper::Method;

use crate::{answer::Dialect, page};

/// What the gateway serves.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Endpoint {
    /// Whether somebody is there.
    Ping,
    /// Whether writes can succeed.
    Health,
    /// Since when it has been running.
    Ready,
    /// The metrics of the process, for Prometheus to scrape.
    Metrics,
    /// Line protocol, from clients of InfluxDB 1, 2 or 3.
    Lines(Dialect),
    /// Statements in InfluxQL.
    Query,
    /// Prometheus remote write.
    Prometheus,
    /// OpenTelemetry metrics.
    Otlp,
    /// Prometheus remote read.
    RemoteRead,
    /// The web page, or one of its files.
    Page,
    /// The state of the cluster, for the web page.
    Overview,
    /// What takes the space in a database, for the web page.
    Usage,
    /// The counters of `SHOW STATS`, as JSON.
    Variables,
}

/// Why there is no endpoint.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum NoEndpoint {
    /// The path is unknown.
    Path,
    /// The path takes these methods alone.
    Method(&'static str),
}

/// The endpoint of a path, for a method. A slash at the end changes nothing.
pub(crate) fn endpoint(method: &Method, path: &str) -> Result<Endpoint, NoEndpoint> {
    let found = match path.trim_end_matches('/') {
        "/ping" => Endpoint::Ping,
        "/health" => Endpoint::Health,
        "/ready" => Endpoint::Ready,
        "/metrics" => Endpoint::Metrics,
        "/write" => Endpoint::Lines(Dialect::V1),
        "/api/v2/write" => Endpoint::Lines(Dialect::V2),
        "/api/v3/write_lp" => Endpoint::Lines(Dialect::V3),
        "/query" => Endpoint::Query,
        "/api/v1/write" | "/api/v1/prom/write" => Endpoint::Prometheus,
        "/v1/metrics" => Endpoint::Otlp,
        "/api/v1/read" | "/api/v1/prom/read" => Endpoint::RemoteRead,
        "/api/cluster" => Endpoint::Overview,
        "/debug/vars" => Endpoint::Variables,
        "/api/usage" => Endpoint::Usage,
        _ if page::asset(path).is_some() => Endpoint::Page,
        _ => return Err(NoEndpoint::Path),
    };
    let (reads, writes) =
        (*method == Method::GET || *method == Method::HEAD, *method == Method::POST);
    let (is_allowed, allowed) = match found {
        Endpoint::Query => (reads || writes, "GET, POST"),
        Endpoint::Lines(_) | Endpoint::Prometheus | Endpoint::Otlp | Endpoint::RemoteRead => {
            (writes, "POST")
        }
        _ => (reads, "GET, HEAD"),
    };
    if is_allowed { Ok(found) } else { Err(NoEndpoint::Method(allowed)) }
}

impl Endpoint {
    /// The name in metrics.
    pub(crate) const fn name(self) -> &'static str {
        match self {
            Self::Ping => "ping",
            Self::Health => "health",
            Self::Ready => "ready",
            Self::Metrics => "metrics",
            Self::Lines(Dialect::V1) => "write",
            Self::Lines(Dialect::V2) => "write_v2",
            Self::Lines(Dialect::V3) => "write_v3",
            Self::Query => "query",
            Self::Prometheus => "prometheus",
            Self::Otlp => "otlp",
            Self::RemoteRead => "remote_read",
            Self::Page => "page",
            Self::Overview => "overview",
            Self::Usage => "usage",
            Self::Variables => "debug_vars",
        }
    }

    /// Whether it answers with what the cluster holds.
    pub(crate) const fn reads(self) -> bool {
        matches!(
            self,
            Self::Query | Self::RemoteRead | Self::Overview | Self::Usage | Self::Variables
        )
    }

    /// Who reads its errors.
    pub(crate) const fn dialect(self) -> Dialect {
        match self {
            Self::Lines(dialect) => dialect,
            _ => Dialect::V1,
        }
    }
}
