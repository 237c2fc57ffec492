//! The state of the continuous queries, as `quorate cq ls` and the web page show it.

use quorate_client::admin::{ClusterMap, Definitions};
use quorate_influxql::{
    Owner,
    continuous::{Query, REASONS, Relations, shown_statement},
};
use quorate_protocol::definition::SkipReason;
use serde_json::{Value, json};

/// The stored progress has one reason for both cases.
const FOREIGN_OR_OLD: &str = "the target has a value that this query has not written, or a result \
                              from other rules of its time zone";

/// Describes each continuous query as a JSON object, oldest first.
///
/// The keys are `database`, `name`, `query`, `owner`, `lag_s`, `error`, `backfill_percent`,
/// `runner` (the gateway that runs the queries) and `warnings`. `late_points` says whether the
/// query computes a window again after a late point, and if not, `why_no_late_points` has the
/// reason. `left_alone` counts the results that were not written although they differ from the
/// stored results, and `why_left_alone` is the last reason for that.
#[must_use]
pub fn continuous_queries(known: &Definitions, map: &ClusterMap) -> Vec<Value> {
    let runner = known.runs.turn_at(known.now_ns).map(|turn| &turn.name);
    let parsed: Vec<_> = known.queries().map(|query| Query::parse(&query.text).ok()).collect();
    let mut relations = Relations::of(&parsed.iter().flatten().collect::<Vec<_>>()).into_iter();

    let described = known.queries().zip(&parsed).filter_map(|(query, parsed)| {
        // `relations` has an entry only for each query that parses, so it advances only for those.
        let unrepeatable = parsed.as_ref().and_then(|_| relations.next()?.unrepeatable);
        let backfill = query
            .backfill
            .zip(known.runs.backfilled(query))
            .filter(|(asked, done)| *done < asked.to);
        let percent = backfill.map(|(asked, done)| {
            100 * u128::from(done.abs_diff(asked.from)) / u128::from(asked.to.abs_diff(asked.from))
        });
        let (owner, _) = Owner::split(&query.text);
        let left_alone =
            known.runs.of(query.id).map(|progress| progress.left_alone()).unwrap_or_default();
        let may_be_old = parsed.as_ref().is_some_and(Query::may_have_old_results);
        let why_left_alone = left_alone.last_reason.map(|reason| match reason {
            SkipReason::Foreign if may_be_old => FOREIGN_OR_OLD,
            _ => REASONS[reason as usize],
        });
        let warnings =
            parsed.iter().flat_map(|query| [query.warning(map), query.collision_warning(map)]);
        let warnings: Vec<_> = warnings.flatten().collect();

        Some(json!({
            "database": map.database(query.database)?.name,
            "name": query.name,
            "query": shown_statement(&query.text),
            "owner": owner.as_ref().map(Owner::name),
            "lag_s": known.lag(query).as_secs(),
            "error": known.runs.of(query.id).and_then(|progress| progress.error.as_ref()),
            "backfill_percent": percent.map(|percent| percent as u8),
            "runner": runner,
            "warnings": warnings,
            "late_points": unrepeatable.is_none(),
            "why_no_late_points": unrepeatable,
            "left_alone": left_alone.count,
            "why_left_alone": why_left_alone,
        }))
    });
    described.collect()
}
