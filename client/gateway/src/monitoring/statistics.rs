//! `/debug/vars`: the figures of `SHOW STATS` as JSON.
//!
//! Invariant: the answer needs the same rights as the metrics do.

use hyper::StatusCode;
use quorate_influxql::Statistic;
use serde_json::{Map, Value, json};

use crate::{
    access::CallerIdentity,
    http::{
        answer::{self, HttpAnswer},
        refusal::HttpRefusal,
    },
    shared::SharedGatewayState,
};

/// Answers `/debug/vars`, which Telegraf's input for InfluxDB reads.
pub(crate) async fn variables(
    shared: &SharedGatewayState,
    caller: &CallerIdentity,
) -> Result<HttpAnswer, HttpRefusal> {
    caller.may_monitor()?;
    let all = shared.engine.statistics().await.map_err(|error| HttpRefusal::of_query(&error))?;
    let (started, since) = shared.started;
    let [started, now] = [started, started + since.elapsed()]
        .map(|time| humantime::format_rfc3339_nanos(time).to_string());
    let system =
        json!({"currentTime": now, "started": started, "uptime": since.elapsed().as_secs()});
    let mut object = Map::from_iter([("system".to_owned(), system)]);
    for Statistic { name, tags, values } in all {
        let tag_values = tags.iter().map(|(_, value)| value.as_str());
        let key = [name].into_iter().chain(tag_values).collect::<Vec<_>>().join(":");
        let tags = Value::from_iter(tags);
        let values = Value::from_iter(values);
        object.insert(key, json!({"name": name, "tags": tags, "values": values}));
    }
    Ok(answer::json(StatusCode::OK, &object.into()))
}
