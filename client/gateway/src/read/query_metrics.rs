//! The metrics of queries.
//!
//! Invariant: every query that begins is counted once when it ends, even if it ends because its
//! client has disconnected.

use futures_util::{StreamExt, stream, stream::BoxStream};
use quorate_influxql::Error;
use tokio::time::Instant;

/// Measures one query, from its start until this is dropped.
struct QueryTimer {
    endpoint: &'static str,
    started_at: Instant,
    /// The label for the metric. It is "abandoned" until the stream ends or fails.
    outcome: &'static str,
}

/// Counts a query, given as the stream of its results.
pub(crate) fn metered<T: 'static>(
    endpoint: &'static str,
    items: BoxStream<'static, Result<T, Error>>,
) -> BoxStream<'static, Result<T, Error>> {
    metrics::gauge!("quorate_gateway_open_queries").increment(1.0);
    let mut timer = QueryTimer { endpoint, started_at: Instant::now(), outcome: "abandoned" };
    let mut items = items.fuse();
    let counted = stream::poll_fn(move |context| {
        items.poll_next_unpin(context).map(|item| {
            timer.record_outcome(item.as_ref());
            item
        })
    });
    counted.boxed()
}

impl QueryTimer {
    fn record_outcome<T>(&mut self, item: Option<&Result<T, Error>>) {
        self.outcome = match item.map(|result| result.as_ref().map_err(Error::reason)) {
            None if self.outcome == "abandoned" => "done",
            None | Some(Ok(_)) => return,
            Some(Err(Error::Limit { limit, .. })) => {
                let setting = limit.setting();
                metrics::counter!("quorate_gateway_query_limits_total", "limit" => setting)
                    .increment(1);
                "limited"
            }
            Some(Err(error)) if error.may_pass() => "unavailable",
            Some(Err(_)) => "invalid",
        };
    }
}

impl Drop for QueryTimer {
    fn drop(&mut self) {
        let Self { endpoint, started_at, outcome } = *self;
        metrics::gauge!("quorate_gateway_open_queries").decrement(1.0);
        metrics::counter!("quorate_gateway_queries_total", "endpoint" => endpoint, "outcome" => outcome)
            .increment(1);
        metrics::histogram!("quorate_gateway_query_seconds", "endpoint" => endpoint)
            .record(started_at.elapsed().as_secs_f64());
    }
}
