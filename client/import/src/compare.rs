//! Compares the count of a slice in the cluster with its count in InfluxDB.
//!
//! Invariants: InfluxDB's count was taken before the copy and the cluster's after it, so senders that keep writing cannot
//! make a complete copy look incomplete. The cluster is read at quorum.

use std::{collections::HashSet, sync::Arc};

use quorate_client::{Client, Query};

use crate::{
    copy::copy,
    error::Error,
    report::Counts,
    slices::{self, Slice},
    work::Sides,
};

/// Values that expire within this many nanoseconds are not expected, because the clocks of the nodes may be ahead.
const CLOCK_MARGIN: i64 = 60_000_000_000;

/// Counts a slice in the cluster.
pub(crate) async fn compare(sides: &Sides, slice: &Slice) -> Result<Counts, Error> {
    let quorate = sides.retry(|| count(&sides.client, slice)).await?;
    let (influx, missing) = (slice.values, slice.values.saturating_sub(quorate));
    Ok(Counts { influx, quorate, missing, ..Counts::default() })
}

/// Copies a slice that lacks values once more, and compares it again. Values that have expired or were deleted in InfluxDB
/// since it counted them are no longer expected.
pub(crate) async fn repair(sides: &Arc<Sides>, slice: &Slice) -> Result<Counts, Error> {
    let copied = copy(sides, slice, slice.values).await?;
    let mut counts = compare(sides, slice).await?;
    if counts.missing > 0 {
        let horizon = sides.options.horizon(slice.table.retention);
        let first = if slice.table.retention == 0 { horizon } else { horizon + CLOCK_MARGIN };
        let left = slices::count(sides, &slice.table, slice.span.clip(first, i64::MAX)).await?;
        counts.influx = counts.influx.min(slices::values(&left));
        counts.missing = counts.influx.saturating_sub(counts.quorate);
    }
    counts.add(copied);
    Ok(counts)
}

/// The values of a slice's fields in the cluster.
async fn count(client: &Client, slice: &Slice) -> Result<u64, Error> {
    let Slice { table, span, .. } = slice;
    let (target, map) = (&table.target, client.map());
    let database = map.database_named(&target.database);
    if database.and_then(|database| database.policy_named(Some(&target.policy))).is_none() {
        return Ok(0);
    }
    let mut names = HashSet::new();
    for field in &table.fields {
        names.extend(field.targets.iter().map(|target| target.1.as_bytes()));
    }
    let query = Query::builder(&target.database)
        .policy(&target.policy)
        .measurement(&target.measurement)
        .range(span.first..=span.last)
        .build()
        .map_err(quorate_client::Error::from)?;
    let (mut answer, mut values) = (client.aggregate(query, 0).await?, 0);
    while let Some(series) = answer.next().await {
        let fields = series?.fields;
        let copied = fields.iter().filter(|field| names.contains(&field.name[..]));
        values += copied.flat_map(|field| &field.windows).map(|(_, it)| it.count).sum::<u64>();
    }
    Ok(values)
}
