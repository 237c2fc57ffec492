//! The gateway's counters under InfluxDB's names, for `SHOW STATS` and `/debug/vars`.
//!
//! Invariant: a figure has InfluxDB's name only if it means the same, and none is made up.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use hyper::StatusCode;
use quorate_influxql::Statistic;
use serde_json::{Map, Value, json};

use crate::{
    access::Caller,
    answer::{self, Answer},
    refusal::Refusal,
    route::Endpoint,
    senders::Senders,
    shared::Shared,
};

/// The counters of requests, by name.
const NAMES: [&str; 7] =
    ["authFail", "clientError", "pingReq", "queryReq", "req", "serverError", "writeReq"];

/// The requests since the gateway started.
#[derive(Default)]
pub(crate) struct Counters([AtomicU64; NAMES.len()]);

impl Counters {
    pub(crate) fn count(&self, endpoint: Endpoint, status: StatusCode) {
        let counts = [
            status == StatusCode::UNAUTHORIZED,
            status.is_client_error(),
            endpoint == Endpoint::Ping,
            endpoint == Endpoint::Query,
            true,
            status.is_server_error(),
            matches!(endpoint, Endpoint::Lines(_) | Endpoint::Prometheus),
        ];
        for (counter, _) in self.0.iter().zip(counts).filter(|(_, counts)| *counts) {
            counter.fetch_add(1, Relaxed);
        }
    }

    pub(crate) fn statistic(&self, senders: &Senders) -> Statistic {
        let mut values =
            Vec::from_iter(NAMES.into_iter().zip(self.0.iter().map(|it| it.load(Relaxed))));
        values.push(("pointsWrittenOK", senders.points().iter().map(|(_, points)| points).sum()));
        values.sort_unstable();
        Statistic { name: "httpd", tags: Vec::new(), values }
    }
}

/// Answers `/debug/vars`, which Telegraf's input for InfluxDB reads.
pub(crate) async fn variables(shared: &Shared, caller: &Caller) -> Result<Answer, Refusal> {
    caller.may_monitor()?;
    let all = shared.engine.statistics().await.map_err(|error| Refusal::of_query(&error))?;
    let (started, since) = shared.started;
    let [started, now] = [started, started + since.elapsed()]
        .map(|it| humantime::format_rfc3339_nanos(it).to_string());
    let system =
        json!({"currentTime": now, "started": started, "uptime": since.elapsed().as_secs()});
    let mut object = Map::from_iter([("system".to_owned(), system)]);
    for Statistic { name, tags, values } in all {
        let key =
            Vec::from_iter([name].into_iter().chain(tags.iter().map(|(_, value)| value.as_str())))
                .join(":");
        object.insert(key, json!({"name": name, "tags": Value::from_iter(tags), "values": Value::from_iter(values)}));
    }
    Ok(answer::json(StatusCode::OK, &object.into()))
}
