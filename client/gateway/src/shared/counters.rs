//! The gateway's counters under InfluxDB's names, for `SHOW STATS` and `/debug/vars`.
//!
//! Invariant: a counter has InfluxDB's name only if it has the same meaning, and no value is
//! invented.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use hyper::StatusCode;
use quorate_influxql::Statistic;

use crate::{access::senders::SenderPointCounts, http::endpoint::HttpEndpoint};

/// The counters of requests, by name.
const COUNTER_NAMES: [&str; 7] =
    ["authFail", "clientError", "pingReq", "queryReq", "req", "serverError", "writeReq"];

/// The requests since the gateway started.
#[derive(Default)]
pub(crate) struct RequestCounters([AtomicU64; COUNTER_NAMES.len()]);

impl RequestCounters {
    pub(crate) fn count(&self, endpoint: HttpEndpoint, status: StatusCode) {
        // These conditions are in the order of `COUNTER_NAMES`.
        let counts = [
            status == StatusCode::UNAUTHORIZED,
            status.is_client_error(),
            endpoint == HttpEndpoint::Ping,
            endpoint == HttpEndpoint::Query,
            true,
            status.is_server_error(),
            matches!(endpoint, HttpEndpoint::Lines(_) | HttpEndpoint::Prometheus),
        ];
        for (counter, _) in self.0.iter().zip(counts).filter(|(_, counts)| *counts) {
            counter.fetch_add(1, Relaxed);
        }
    }

    pub(crate) fn statistic(&self, senders: &SenderPointCounts) -> Statistic {
        let mut values: Vec<_> = COUNTER_NAMES
            .into_iter()
            .zip(self.0.iter().map(|counter| counter.load(Relaxed)))
            .collect();
        values.push(("pointsWrittenOK", senders.points().iter().map(|(_, points)| points).sum()));
        values.sort_unstable();
        Statistic { name: "httpd", tags: Vec::new(), values }
    }
}
