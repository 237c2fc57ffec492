//! The state of the continuous queries, as `quorate cq ls` and the web page show it.

use quorate_client::admin::{ClusterMap, Definitions};
use serde_json::{Value, json};

/// One object for each query, oldest first: `database`, `name`, `query`, `lag_s`, `error`, `backfill_percent` and `runner`.
#[must_use]
pub fn continuous_queries(known: &Definitions, map: &ClusterMap) -> Vec<Value> {
    let runner = known.runs.turn_at(known.now_ns).map(|turn| &turn.name);
    let described = known.queries().filter_map(|query| {
        let backfill = query
            .backfill
            .zip(known.runs.backfilled(query))
            .filter(|(asked, done)| *done < asked.to);
        let percent = backfill.map(|(asked, done)| {
            100 * u128::from(done.abs_diff(asked.from)) / u128::from(asked.to.abs_diff(asked.from))
        });
        Some(json!({
            "database": map.database(query.database)?.name,
            "name": query.name,
            "query": query.text,
            "lag_s": known.lag(query).as_secs(),
            "error": known.runs.of(query.id).and_then(|progress| progress.error.as_ref()),
            "backfill_percent": percent.map(|it| it as u8),
            "runner": runner,
        }))
    });
    described.collect()
}
