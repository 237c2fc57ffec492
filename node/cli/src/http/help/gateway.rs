//! The metrics of the gateway.
//!
//! Invariant: the table is sorted by name.

use super::{
    ExportedMetricKind::{Counter, Gauge, Histogram},
    MetricDescription,
};

pub(super) const METRICS: &[MetricDescription] = &[
    (
        "quorate_gateway_connections",
        Gauge,
        "Open connections of senders to the gateway, TLS handshakes included.",
    ),
    (
        "quorate_gateway_connections_displaced_total",
        Counter,
        "Idle connections that the gateway closed to make room for new ones, at max_connections.",
    ),
    (
        "quorate_gateway_continuous_query_failing",
        Gauge,
        "1 while a continuous query that this gateway runs has an error, by database and name.",
    ),
    (
        "quorate_gateway_continuous_query_lag_seconds",
        Gauge,
        "How long the oldest unfinished run of a continuous query is overdue, by database and \
         name.",
    ),
    (
        "quorate_gateway_continuous_runs_failed_total",
        Counter,
        "Runs of continuous queries that failed.",
    ),
    (
        "quorate_gateway_continuous_runs_total",
        Counter,
        "Continuous query runs started, including runs for late points and backfills.",
    ),
    (
        "quorate_gateway_full_total",
        Counter,
        "Requests that the gateway asked to retry later because it had reached its limit on \
         in-flight bytes or connections.",
    ),
    (
        "quorate_gateway_left_out_total",
        Counter,
        "Data points of OTLP without a value, which the gateway left out.",
    ),
    (
        "quorate_gateway_logins_limited_total",
        Counter,
        "Logins that were throttled because their source address had sent too many wrong \
         passwords.",
    ),
    (
        "quorate_gateway_open_queries",
        Gauge,
        "Queries that the gateway is running, or that wait in its queue.",
    ),
    (
        "quorate_gateway_password_checks_total",
        Counter,
        "Passwords that the gateway asked a node to check, because the result was not cached.",
    ),
    (
        "quorate_gateway_points_total",
        Counter,
        "Points that senders have stored through the gateway, by the name of their token.",
    ),
    (
        "quorate_gateway_queries_total",
        Counter,
        "Queries by endpoint and outcome: done, invalid, limited, unavailable, or abandoned by the client.",
    ),
    (
        "quorate_gateway_query_limits_total",
        Counter,
        "Queries that reached a limit, by the name of its setting.",
    ),
    (
        "quorate_gateway_query_seconds",
        Histogram,
        "Time from the beginning of a query to its last row, by endpoint.",
    ),
    (
        "quorate_gateway_refused_points_total",
        Counter,
        "Points that the gateway or the cluster refused permanently, by reason. Includes \
         unparsable lines, and points rejected from OTLP requests that got status 200.",
    ),
    (
        "quorate_gateway_request_seconds",
        Histogram,
        "Time from the arrival of a request's headers to the gateway's response, by endpoint.",
    ),
    (
        "quorate_gateway_requests_total",
        Counter,
        "Requests to the gateway, by endpoint and HTTP status.",
    ),
    (
        "quorate_gateway_series_cache_total",
        Counter,
        "Series in remote write and OTLP, by outcome: a cache hit, learned, or bypassed because the cache was full, busy or off.",
    ),
    (
        "quorate_gateway_subscription_dropped_total",
        Counter,
        "Batches that subscriptions have not forwarded.",
    ),
    (
        "quorate_gateway_subscription_gap_seconds_total",
        Counter,
        "Seconds that subscription forwarding was paused before this gateway took it over.",
    ),
    (
        "quorate_gateway_subscription_gaps_total",
        Counter,
        "Interruptions of a retention policy's write stream, during which subscriptions may have \
         missed writes.",
    ),
    (
        "quorate_gateway_tls_expiry_timestamp_seconds",
        Gauge,
        "When the gateway's certificate for HTTPS expires, in seconds since 1970.",
    ),
    (
        "quorate_gateway_tls_failures_total",
        Counter,
        "Connections to the gateway whose TLS handshake was refused by one side or took too long, by reason.",
    ),
    (
        "quorate_gateway_tls_reloads_total",
        Counter,
        "Reloads of the gateway's HTTPS certificate, by whether the new certificate was accepted.",
    ),
    (
        "quorate_gateway_udp_dropped_total",
        Counter,
        "Points, lines, datagrams and connections that the listeners for UDP, Graphite and collectd have not stored, by reason.",
    ),
];
