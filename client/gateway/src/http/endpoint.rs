//! The endpoints of a gateway, as far as metrics, counters and error responses distinguish them.
//!
//! Invariant: the name of an endpoint contains no part of a request's URL, so it is safe in logs
//! and metrics.

use super::answer::InfluxDialect;

/// An endpoint of the gateway.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum HttpEndpoint {
    /// Reports that the gateway is running.
    Ping,
    /// Reports whether writes can succeed.
    Health,
    /// Reports since when the gateway has been running.
    Ready,
    /// The metrics of the process, for Prometheus to scrape.
    Metrics,
    /// Line protocol, from clients of InfluxDB 1, 2 or 3.
    Lines(InfluxDialect),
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
    /// The disk usage within a database, for the web page.
    Usage,
    /// The counters of `SHOW STATS`, as JSON.
    Variables,
}

impl HttpEndpoint {
    /// The name in metrics.
    pub(crate) const fn name(self) -> &'static str {
        match self {
            Self::Ping => "ping",
            Self::Health => "health",
            Self::Ready => "ready",
            Self::Metrics => "metrics",
            Self::Lines(InfluxDialect::V1) => "write",
            Self::Lines(InfluxDialect::V2) => "write_v2",
            Self::Lines(InfluxDialect::V3) => "write_v3",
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

    /// Whether the endpoint returns data or state of the cluster.
    pub(crate) const fn reads(self) -> bool {
        matches!(
            self,
            Self::Query | Self::RemoteRead | Self::Overview | Self::Usage | Self::Variables
        )
    }

    /// The dialect of the endpoint's error responses.
    pub(crate) const fn dialect(self) -> InfluxDialect {
        match self {
            Self::Lines(dialect) => dialect,
            _ => InfluxDialect::V1,
        }
    }
}
