//! Verifies an import: it compares the number of values of each series and field in the cluster
//! with that in InfluxDB. It works on one *portion* at a time, which is the values of one
//! measurement in a range of time. A *column* is one field of one series.
//!
//! Invariants: a surplus in one series or field never hides a deficit in another. The final
//! comparison uses InfluxDB's counts from before a copy and the cluster's counts from after it, so
//! senders that keep writing cannot make a complete copy look incomplete. The cluster is read at
//! quorum.

use std::collections::HashMap;

use quorate_client::{Client, Query};
use quorate_protocol::aggregate::{Partial, Sum};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::{
    bundle::PortionBundle,
    error::Error,
    ids,
    plan::{MeasurementName, PlannedTable},
    portions::{self, ColumnPartition, ColumnTally, PortionSource, TablePortion},
    report::Counts,
    span::TimeSpan,
    tasks::ImportContext,
};

/// Values that expire within this many nanoseconds are not expected, because the clocks of the
/// nodes may be ahead.
const CLOCK_MARGIN: i64 = 60_000_000_000;

/// The counts and hashes of the values that the cluster has in a portion's fields and times.
#[derive(Default)]
pub(crate) struct ClusterCounts {
    values: u64,
    /// A checksum of the counts of all columns; see [`TablePortion::census`].
    census: u64,
    /// A hash of the counts, sums and first and last times of all series. It changes if the
    /// cluster's values do.
    pub(crate) fingerprint: u64,
    /// The counts of the columns that were asked for.
    tally: ColumnTally,
}

impl ClusterCounts {
    fn add(&mut self, column: u64, partial: &Partial) {
        self.values += partial.count;
        self.census = self.census.wrapping_add(column.wrapping_mul(partial.count));
        self.fingerprint = self.fingerprint.wrapping_add(hash(partial, column));
    }

    /// Compares the count of each column with InfluxDB's count in `expected`.
    fn compare_with_source(&self, expected: &ColumnTally) -> Counts {
        let found = |column| self.tally.get(column).copied().unwrap_or(0);
        let lacks = expected.iter().map(|(column, count)| count.saturating_sub(found(column)));
        let influx = expected.values().sum();
        let missing = lacks.sum();
        Counts { influx, quorate: self.values, missing, ..Counts::default() }
    }
}

/// Counts the values that the cluster has in a portion.
pub(crate) async fn find(
    context: &ImportContext,
    portion: &TablePortion,
) -> Result<ClusterCounts, Error> {
    find_columns(context, portion, &ColumnTally::new()).await
}

/// Counts the values that the cluster has in each portion of a bundle, with one request as far as
/// that suffices.
pub(crate) async fn find_bundle(
    context: &ImportContext,
    bundle: &PortionBundle,
) -> Result<Vec<ClusterCounts>, Error> {
    let shared = match bundle.shared_files() {
        Some(_) => context.retry(|| find_shared(&context.client, bundle)).await?,
        None => Vec::new(),
    };

    let mut shared = shared.into_iter();
    let mut all = Vec::new();
    for portion in bundle.portions() {
        all.push(match shared.next().flatten() {
            Some(found) => found,
            None => find(context, portion).await?,
        });
    }
    Ok(all)
}

/// Counts the values that the cluster lacks. InfluxDB is asked again only if the two sides have
/// different series or counts.
pub(crate) async fn compare(
    context: &ImportContext,
    portion: &TablePortion,
    found: &ClusterCounts,
) -> Result<Counts, Error> {
    if found.census == portion.census || found.values == 0 {
        let influx = portion.values;
        let quorate = found.values;
        let missing = influx.saturating_sub(quorate);
        return Ok(Counts { influx, quorate, missing, ..Counts::default() });
    }

    let span = Some(portion.span);
    let counts = compare_columns(context, portion, span).await?;
    if counts.missing == 0 || !portion.may_repeat_points() {
        return Ok(counts);
    }

    // Overlapping shards make InfluxDB count a point twice, so count again without duplicates.
    let expected = portions::tally_distinct(context, portion, span).await?;
    Ok(find_columns(context, portion, &expected).await?.compare_with_source(&expected))
}

/// Compares the count of each column within a span of a portion.
async fn compare_columns(
    context: &ImportContext,
    portion: &TablePortion,
    span: Option<TimeSpan>,
) -> Result<Counts, Error> {
    let mut total = Counts::default();
    for partition in portion.shares() {
        let expected = portions::tally(context, portion, span, partition).await?;
        let counts =
            find_columns(context, portion, &expected).await?.compare_with_source(&expected);
        total.influx += counts.influx;
        total.missing += counts.missing;
        total.quorate = counts.quorate;
    }
    Ok(total)
}

/// Runs a copy of a portion, and compares its result. Values that expire or are deleted in InfluxDB
/// meanwhile are not expected.
pub(crate) async fn compare_after(
    context: &ImportContext,
    portion: &TablePortion,
    copy: impl Future<Output = Result<Counts, Error>>,
) -> Result<Counts, Error> {
    // Files do not change, so they can be counted afterwards, in bounded memory.
    if let PortionSource::Files(_) = portion.selection {
        let copied = copy.await?;
        let mut counts = compare(context, portion, &find(context, portion).await?).await?;
        if counts.missing > 0 && retained_span(context, portion) != Some(portion.span) {
            counts = compare_columns(context, portion, retained_span(context, portion)).await?;
        }
        counts.add(copied);
        return Ok(counts);
    }

    // A running InfluxDB is counted before the copy. If values then seem to be missing, it is
    // counted again, and the lower count of each column is expected.
    let mut expected =
        portions::tally(context, portion, Some(portion.span), ColumnPartition::ALL).await?;
    let copied = copy.await?;
    let found = find_columns(context, portion, &expected).await?;
    if found.compare_with_source(&expected).missing > 0 {
        let left =
            portions::tally_distinct(context, portion, retained_span(context, portion)).await?;
        for (column, count) in &mut expected {
            *count = left.get(column).map_or(0, |left| *left.min(count));
        }
    }

    let mut counts = found.compare_with_source(&expected);
    counts.add(copied);
    Ok(counts)
}

/// Returns the range within a portion's span whose values the cluster certainly still retains.
fn retained_span(
    context: &ImportContext,
    TablePortion { table, span, .. }: &TablePortion,
) -> Option<TimeSpan> {
    let horizon = context.earliest_retained_time(table.retention);
    let first = if table.retention == 0 { horizon } else { horizon + CLOCK_MARGIN };
    span.clip(first, i64::MAX)
}

/// Counts the cluster's values in a portion, with retries. Only the `wanted` columns get counts of
/// their own.
async fn find_columns(
    context: &ImportContext,
    portion: &TablePortion,
    wanted: &ColumnTally,
) -> Result<ClusterCounts, Error> {
    context.retry(|| find_once(&context.client, portion, wanted)).await
}

async fn find_once(
    client: &Client,
    portion: &TablePortion,
    wanted: &ColumnTally,
) -> Result<ClusterCounts, Error> {
    let TablePortion { table, span, .. } = portion;
    let target = &table.target;
    let mut found = ClusterCounts::default();
    if !has_policy(client, target) {
        return Ok(found);
    }

    let sources = source_names(table);
    let query = Query::builder(&target.database)
        .policy(&target.policy)
        .measurement(&table.measurement)
        .range(span.first..=span.last)
        .build()
        .map_err(quorate_client::Error::from)?;

    let mut answer = client.aggregate(query, 0).await?;
    while let Some(series) = answer.next().await {
        for field in series?.fields {
            let Some(source) = sources.get(&field.name[..]) else { continue };
            let column = ids::column(ids::series(&field.key), source);
            for (_, partial) in &field.windows {
                found.add(column, partial);
                if wanted.contains_key(&column) {
                    *found.tally.entry(column).or_default() += partial.count;
                }
            }
        }
    }
    Ok(found)
}

/// Reads all measurements within the times of a bundle. A portion gets no counts if the cluster has
/// values of its measurement outside its own times, and none gets any if the read costs too much.
async fn find_shared(
    client: &Client,
    bundle: &PortionBundle,
) -> Result<Vec<Option<ClusterCounts>>, Error> {
    let portions = bundle.portions();
    let mut all: Vec<_> = portions.iter().map(|_| Some(ClusterCounts::default())).collect();
    if !portions.iter().any(|portion| has_policy(client, &portion.table.target)) {
        return Ok(all);
    }

    let sources: Vec<_> = portions.iter().map(|portion| source_names(&portion.table)).collect();
    let mut router = bundle.router();
    let mut answer = client.aggregate(bundle.query(), 0).await?;
    while let Some(series) = answer.next().await {
        for field in series?.fields {
            let position = router.position_of(&field.key);
            let source = position.and_then(|position| sources[position].get(&field.name[..]));
            let Some((position, source)) = position.zip(source) else {
                if router.allows(field.windows.iter().map(|(_, partial)| partial.count).sum()) {
                    continue;
                }
                return Ok(Vec::new());
            };

            let span = portions[position].span;
            let column = ids::column(ids::series(&field.key), source);
            for (_, partial) in &field.windows {
                if partial.first.0 < span.first || partial.last.0 > span.last {
                    all[position] = None;
                } else if let Some(found) = &mut all[position] {
                    found.add(column, partial);
                }
            }
        }
    }
    Ok(all)
}

fn has_policy(client: &Client, target: &MeasurementName) -> bool {
    let map = client.map();
    let database = map.database_named(&target.database);
    database.and_then(|database| database.policy_named(Some(&target.policy))).is_some()
}

/// Maps the names of a table's fields in Quorate to those in InfluxDB, which identify the columns.
fn source_names(table: &PlannedTable) -> HashMap<&[u8], &[u8]> {
    let mut sources = HashMap::new();
    for field in &table.fields {
        sources.extend(field.names.iter().map(|name| (&name[..], &field.key[..])));
    }
    sources
}

fn hash(partial: &Partial, column: u64) -> u64 {
    let sum = match partial.sum {
        Sum::None => 0,
        Sum::Float { high, .. } => high.to_bits(),
        Sum::Integer(sum) => sum as u64,
    };
    let first = partial.first.0.cast_unsigned();
    let last = partial.last.0.cast_unsigned();
    let words = [partial.count, sum, first, last].map(u64::to_le_bytes);
    xxh3_64_with_seed(words.as_flattened(), column)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_surplus_of_one_column_hides_no_lack_of_another() {
        let found =
            ClusterCounts { values: 9, tally: [(1, 5), (2, 1)].into(), ..ClusterCounts::default() };
        let counts = found.compare_with_source(&[(1, 2), (2, 2), (3, 2)].into());
        assert_eq!((counts.influx, counts.quorate, counts.missing), (6, 9, 3));
    }
}
