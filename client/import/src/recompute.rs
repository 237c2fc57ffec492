//! Computes the windows of the switch from the points of both sides.
//!
//! The gateway would find most of them by itself, as windows with late points. But it may not run yet, and looks back only for
//! a day. So the import does this work, and its exit code covers it.
//!
//! Invariants: a query is computed after those that feed it. It keeps to the rule for finished windows, so it replaces no
//! correction, and no result whose points have begun to expire.

use std::ops::Range;

use chrono::{DateTime, SecondsFormat};
use futures_util::StreamExt;
use quorate_influxql::continuous::{Outcome, Overwrite};
use quorate_protocol::name::shell_word;

use crate::{
    error::Error,
    options::{Event, Phase},
    queries::{self, Earlier, Query},
    switch::Switch,
    tasks::Sides,
};

/// Computes the windows of the queries that were created, and returns the failures.
pub(crate) async fn run(
    sides: &Sides,
    (queries, switches): (&[Query], &[Switch]),
    earlier: &Earlier,
    created: &[bool],
) -> Result<Vec<String>, Error> {
    let (mut due, mut failures) = (Vec::new(), Vec::new());
    for at in queries::in_order(queries) {
        if let (true, Some(windows), Some(start)) =
            (created[at], switches[at].windows.clone(), switches[at].start)
        {
            due.push((&queries[at], windows, start, earlier.starts[at]));
        }
    }
    if !due.is_empty() {
        sides.options.emit(Event::Began(Phase::Computing, due.len() as u64));
    }
    for (query, windows, start, ran_from) in due {
        // Before the switch, only an earlier run can have left a wrong result. The gateway makes up for missing ones.
        let first = if ran_from.is_some() { start } else { start.max(windows.start) };
        let has_history = ran_from.is_some() && !earlier.are_dropped;
        let outcome =
            sides.retry(|| compute(sides, query, first..windows.end, has_history)).await?;
        let (tally, failure) = match outcome {
            Ok(Outcome { tally, failures }) => (tally, failures.into_values().next()),
            Err(error) => (Default::default(), Some(error.to_string())),
        };
        failures.extend(failure.map(|why| {
            format!(
                "{query} fails at the switch: {why}; remove the cause, or drop the query on both \
                 sides, and run the import again"
            )
        }));
        if tally.incomplete > 0 || start > windows.start {
            let from = date(windows.start);
            sides.options.emit(Event::Warning(&format!(
                "{query} cannot compute the window of InfluxDB's last point again, because its \
                 source has lost points; if senders went on, its results from {from} on may lack some"
            )));
        }
        let has_run = ran_from.is_some_and(|from| from < start) || tally.unrepeatable > 0;
        if let Some(why) = query.relations.unrepeatable.filter(|_| has_run) {
            let times = ran_from.unwrap_or(start).min(start)..windows.end;
            sides.options.emit(Event::Warning(&unrepeatable(query, why, times)));
        }
        sides.options.emit(Event::Advanced(1));
    }
    Ok(failures)
}

/// The outer error may pass, and the inner one is final.
async fn compute(
    sides: &Sides,
    query: &Query,
    times: Range<i64>,
    has_history: bool,
) -> Result<Result<Outcome, quorate_influxql::Error>, Error> {
    let (client, mut history) = (&sides.client, None);
    let known = client.admin().definitions().await?;
    let Some(stored) = query.among(&known) else { return Ok(Ok(Outcome::default())) };
    if has_history {
        let answer = client.admin().checkpoints(client.options().timeout).next().await;
        history = answer.and_then(|(_, all)| Some(all.of(stored.id)?.history.clone()));
    }
    let history = history.unwrap_or_default();
    queries::sort_out(match Overwrite::by_the_rule(client, &known, stored, times, history) {
        Ok(work) => work.run(true, drop).await,
        Err(error) => Err(error),
    })
}

fn unrepeatable(query: &Query, why: &str, times: Range<i64>) -> String {
    let (from, to) = (date(times.start), date(times.end));
    let (database, name) = (&query.statement.database, &query.statement.name);
    format!(
        "{query} cannot be computed twice, because {why}. Its results from {from} to {to} may come \
         from a part of their points. After the last import, delete them, and run 'quorate cq \
         backfill {} {} --overwrite --from {from} --to {to}'",
        shell_word(database),
        shell_word(name)
    )
}

fn date(time: i64) -> String {
    DateTime::from_timestamp_nanos(time).to_rfc3339_opts(SecondsFormat::AutoSi, true)
}
