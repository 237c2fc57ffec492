//! Asks the shards for the measurements, fields and tag keys that the planner needs to expand
//! patterns and wildcards.
//!
//! Invariant: an answer includes the names of all points that were acknowledged before the
//! statement began, as far as a read at the statement's consistency level sees those points.

use std::{collections::BTreeSet, sync::Arc};

use bytes::Bytes;
use futures_util::{StreamExt, TryStreamExt, stream};
use quorate_client::Query;
use quorate_protocol::{
    map::{ClusterMap, Measurement, Schema},
    point::key::{measurement_of, unescape_measurement, unescape_tag},
    select::{Grid, Listed},
};

use super::{piece::QueryExecution, read_ahead::schema_of};
use crate::{
    ast::Pattern,
    error::Error,
    plan::lookups::{FoundNames, LookupKind, PlannerLookup},
    source::Items,
};

/// The maximum number of concurrent lookups, or of concurrent lists within one lookup.
const MAX_CONCURRENT_LOOKUPS: usize = 8;
/// Listing this many names costs less than reading one measurement that has no points.
const LISTED_PER_MATCH: usize = 16;
/// How many matches from the map are collected before the shards are first asked for a list.
const FIRST_MATCHES: usize = 64;

/// Runs the lookups in `open`, and stores the names that each one finds.
pub(super) async fn answer(
    execution: &QueryExecution,
    map: &ClusterMap,
    mut open: Vec<&mut PlannerLookup>,
) -> Result<(), Error> {
    let mut names = BTreeSet::new();
    for lookup in &open {
        if let LookupKind::TagKeys(measurements) = &lookup.wanted {
            names.extend(measurements.iter().map(|measurement| measurement.name.clone()));
        }
    }
    execution.read_ahead.begin(names.iter()).await;
    // Run one lookup at a time if they cover many measurements, because shared reads go through
    // the measurements in order.
    let concurrency = if names.len() > open.len() { 1 } else { MAX_CONCURRENT_LOOKUPS };
    drop(names);
    if execution.descending {
        open.reverse();
    }

    let mut answers = Vec::new();
    for lookup in open {
        answers.push(answer_one(execution, map, lookup));
    }
    stream::iter(answers).buffer_unordered(concurrency).try_collect().await
}

async fn answer_one(
    execution: &QueryExecution,
    map: &ClusterMap,
    lookup: &mut PlannerLookup,
) -> Result<(), Error> {
    let PlannerLookup { query, wanted, is_open, found } = lookup;
    match &*wanted {
        LookupKind::Measurements(pattern) => {
            Box::pin(measurements(execution, query, schema_of(map, query)?, pattern, found)).await?
        }
        LookupKind::TagKeys(measurements) => {
            Box::pin(tag_keys(execution, query, measurements, found)).await?
        }
        LookupKind::Fields(measurement) => {
            Box::pin(fields(execution, of(query, measurement), found)).await?
        }
    }
    *is_open = false;
    Ok(())
}

/// Returns the query, restricted to one measurement.
fn of(query: &Query, measurement: &Bytes) -> Query {
    Query { measurement: Some(measurement.clone()), ..query.clone() }
}

/// Finds the measurements that match `pattern`, in the shards or in the map, whichever has fewer
/// names to go through. Neither number is known, so both are tried in turn with a growing limit.
async fn measurements(
    execution: &QueryExecution,
    query: &Query,
    schema: Schema<'_>,
    pattern: &Pattern,
    found: &mut FoundNames,
) -> Result<(), Error> {
    let mut candidates = pattern.candidates(schema.measurements).iter();
    let mut matching = Vec::new();
    let mut most = FIRST_MATCHES;
    let mut held = execution.budget.hold();

    while candidates.len() > 0 {
        held.reserve(2 * size_of::<&Bytes>() * most.min(schema.measurements.len())).await?;
        while matching.len() < most
            && let Some(candidate) = candidates.next()
        {
            if pattern.finds(&candidate.name) {
                matching.push(&candidate.name);
            }
            execution.budget.pause().await;
        }

        let limit = LISTED_PER_MATCH * matching.len();
        let mut count = 0;
        let limited = Query { limit: Some(limit), ..query.clone() };
        let mut names = execution.reader(&*execution.source).list(limited, Listed::Measurements);
        while let Some(name) = names.try_next().await? {
            let name = unescape_measurement(&name);
            if pattern.finds(&name) {
                found.add(&name).await?;
            }
            count += 1;
            execution.budget.pause().await;
        }

        // The list ended before its limit, so it was complete.
        if count < limit {
            return Ok(());
        }
        most *= LISTED_PER_MATCH;
    }

    // The map ran out of candidates first. Take all its matches, even those without points in these
    // shards.
    for name in matching {
        found.add(name).await?;
        execution.budget.pause().await;
    }
    Ok(())
}

/// Finds the tag keys of the given measurements.
async fn tag_keys(
    execution: &QueryExecution,
    query: &Query,
    measurements: &[Arc<Measurement>],
    found: &mut FoundNames,
) -> Result<(), Error> {
    // Shared reads expect the measurements in the order of the statement's answer.
    let mut measurements: Vec<_> =
        measurements.iter().map(|measurement| &measurement.name).collect();
    if execution.descending {
        measurements.reverse();
    }

    for some in measurements.chunks(MAX_CONCURRENT_LOOKUPS) {
        let mut lists = stream::SelectAll::<Items<Bytes>>::new();
        for measurement in some {
            lists.push(
                execution.reader(&*execution.source).list(of(query, measurement), Listed::TagKeys),
            );
        }
        while let Some(name) = lists.try_next().await? {
            // A listed name is the measurement, a comma, and the tag key.
            let key = name.get(measurement_of(&name).len() + 1..).unwrap_or_default();
            found.add(&unescape_tag(key)).await?;
            execution.budget.pause().await;
        }
        execution.budget.pause().await;
    }
    Ok(())
}

/// Finds the fields that have values in the query's time range, by aggregating each series into one
/// window.
async fn fields(
    execution: &QueryExecution,
    query: Query,
    found: &mut FoundNames,
) -> Result<(), Error> {
    let mut all = execution.reader(execution.read_ahead.alone()).windows(query, Grid::WHOLE);
    while let Some(series) = all.try_next().await? {
        for field in &series.fields {
            found.add(&field.name).await?;
        }
        execution.budget.pause().await;
    }
    Ok(())
}
