//! Decides which values of the cluster an import of InfluxDB may replace. The import copies one
//! *portion* at a time, which is the values of one measurement in a range of time.
//!
//! A value that was written into Quorate wins over the import. A copy replaces only the values of
//! earlier imports, and the results that a copied query has computed before the senders switched to
//! Quorate. It recognises both by the low bits of their versions.
//!
//! Invariants: a copy takes its version before it reads the cluster, and raises it only above the
//! versions that it may replace. So a write that the read has missed wins by its own version.
//! Memory grows with the series of a portion, and not with its values.

use std::{
    collections::{BTreeSet, HashMap},
    sync::Arc,
};

use bytes::Bytes;
use futures_util::TryStreamExt;
use quorate_client::{Batch, Client, Point, Query};
use quorate_protocol::{
    hlc::MAX_CLOCK_SKEW_NS,
    id::Version,
    message::TagMatch,
    point::{Value, key::SeriesName},
};

use crate::{
    bundle::PortionBundle, error::Error, ids, plan::PlannedTable, portions::TablePortion,
    report::Counts, span::TimeSpan, tasks::ImportContext,
};

/// The versions of all imports leave the same remainder when divided by this number. A value from
/// another writer is mistaken for an imported value once in 16 million times.
const IMPORT_MARK_MODULUS: u64 = 1 << 24;
/// The remainder that marks an imported version. Its lowest bits are `101`, which neither a clock
/// that counts microseconds nor a continuous query produces.
const IMPORT_MARK: u64 = 0x9e_3775;
/// The maximum total size of the series keys whose values are read with one request.
const KEY_BYTES: usize = 32 << 10;

/// The version that one attempt to copy a portion writes with, and the values of the cluster that
/// it must not replace.
pub(crate) struct WritePrecedence {
    table: Arc<PlannedTable>,
    /// The version of all writes of the attempt.
    pub(crate) version: Version,
    /// For each series, the time range of its values that must not be replaced.
    protected_spans: HashMap<u64, TimeSpan>,
}

/// The values of InfluxDB, by series, time and field. The flag is `Some` if the cluster has a value
/// there that must stay, and says whether the two values are equal. A result that a copied query
/// has computed counts as equal.
type ContestedCells = HashMap<(Bytes, i64, Bytes), (Value, Option<bool>)>;

impl WritePrecedence {
    /// Reads the versions of the cluster's values in a portion, and chooses the version for the
    /// copy.
    ///
    /// The version usually lies in the past, so that it also loses against a write that is in
    /// flight or has a slow clock. It is the present time if `is_current` is set, to win against a
    /// recent deletion. It is also the present time where a query that was just dropped may still
    /// be running.
    pub(crate) async fn read(
        context: &ImportContext,
        portion: &TablePortion,
        is_current: bool,
    ) -> Result<Self, Error> {
        let TablePortion { table, span, .. } = portion;
        let mut lowest = lowest_version(context, is_current || portion.supersedes());
        let mut guarded = HashMap::<u64, TimeSpan>::new();
        if has_only_imported_values(context, table) {
            return Ok(Self {
                table: Arc::clone(table),
                version: version_from(lowest),
                protected_spans: guarded,
            });
        }

        let targets = table.fields.iter().flat_map(|field| &field.names);
        let fields: BTreeSet<_> = targets.map(|name| &name[..]).collect();
        let mut answer = context.client.query_versions(scan(table, *span)).await?;
        while let Some((key, rows)) = answer.try_next().await? {
            let series = ids::series(&key);
            let columns: Vec<_> =
                rows.columns.iter().filter(|column| fields.contains(&column.name[..])).collect();
            for (row, (&time, &version)) in rows.times.iter().zip(&rows.versions).enumerate() {
                if !columns.iter().any(|column| column.present.get(row)) {
                    continue;
                }
                if is_replaceable(table, time, version) {
                    lowest = lowest.max(version.0.saturating_add(1));
                } else {
                    let times =
                        guarded.entry(series).or_insert(TimeSpan { first: time, last: time });
                    *times = TimeSpan { first: times.first.min(time), last: times.last.max(time) };
                }
            }
        }
        Ok(Self {
            table: Arc::clone(table),
            version: version_from(lowest),
            protected_spans: guarded,
        })
    }

    /// Whether a time lies within the range in which a series has values that must stay.
    fn is_guarded(&self, key: &[u8], time: i64) -> bool {
        self.protected_spans
            .get(&ids::series(key))
            .is_some_and(|span| span.clip(time, time).is_some())
    }

    /// Removes the values that would replace a protected value of the cluster, and returns the
    /// remaining batch with the counts of the removed values. Returns `None` if no value of the
    /// batch can conflict.
    pub(crate) async fn remove_conflicts(
        &self,
        client: &Client,
        batch: &Batch,
    ) -> Result<Option<(Batch, Counts)>, Error> {
        let may_meet = !self.protected_spans.is_empty()
            && batch.measurements().iter().any(|all| {
                all.rows().any(|(_, series, time)| self.is_guarded(all.series_key(series), time))
            });
        if !may_meet {
            return Ok(None);
        }

        // Only the points within a guarded range are compared with the cluster, value by value.
        let (doubtful, free): (Vec<Point>, Vec<Point>) =
            batch.points().partition(|point| self.is_guarded(point.key(), point.time()));
        let mut sifted = Batch::new();
        let mut counts = Counts::default();
        let mut rest = &doubtful[..];
        for point in free {
            sifted.push(&point);
        }

        while !rest.is_empty() {
            let some;
            (some, rest) = rest.split_at(first_request(rest));
            let cells = self.compare(client, some).await?;
            for point in some {
                push_rest(&mut sifted, point, &cells, &mut counts)?;
            }
        }
        Ok(Some((sifted, counts)))
    }

    /// Finds the values of these points that would replace a protected value of the cluster.
    async fn compare(&self, client: &Client, points: &[Point]) -> Result<ContestedCells, Error> {
        let mut cells = ContestedCells::new();
        let mut times = TimeSpan { first: i64::MAX, last: i64::MIN };
        for point in points {
            let time = point.time();
            times = TimeSpan { first: times.first.min(time), last: times.last.max(time) };
            for (field, value) in point.fields() {
                cells.insert((point.key().clone(), time, field.clone()), (value.clone(), None));
            }
        }

        let tags = narrowest_tag(points).into_iter().collect();
        let mut answer = client.query_versions(Query { tags, ..scan(&self.table, times) }).await?;
        while let Some((key, rows)) = answer.try_next().await? {
            for (row, (&time, &version)) in rows.times.iter().zip(&rows.versions).enumerate() {
                if is_replaceable(&self.table, time, version) {
                    continue;
                }

                let is_result = self
                    .table
                    .superseded
                    .iter()
                    .any(|superseded| superseded.query.has_marked(version));
                for column in &rows.columns {
                    if let Some(stored) = column.get(row)
                        && let Some((value, is_equal)) =
                            cells.get_mut(&(key.clone(), time, column.name.clone()))
                    {
                        *is_equal = Some(is_result || value.as_ref() == stored);
                    }
                }
            }
        }
        Ok(cells)
    }
}

/// Like [`WritePrecedence::read`], for all portions of a bundle with one request. Returns their
/// common version, and for each portion whether the cluster may have values in it that must stay.
pub(crate) async fn read_bundle(
    context: &ImportContext,
    bundle: &PortionBundle,
) -> Result<(Version, Vec<bool>), Error> {
    let portions = bundle.portions();
    let mut lowest = lowest_version(context, portions.iter().any(TablePortion::supersedes));
    let mut guarded = vec![false; portions.len()];
    if portions.iter().all(|portion| has_only_imported_values(context, &portion.table)) {
        return Ok((version_from(lowest), guarded));
    }

    let mut router = bundle.router();
    let mut answer = context.client.query_versions(bundle.query()).await?;
    while let Some((key, rows)) = answer.try_next().await? {
        let mut others = rows.times.len() as u64;
        if let Some(position) = router.position_of(&key) {
            let TablePortion { table, span, .. } = &portions[position];
            let all = rows.times.iter().zip(&rows.versions);

            for (&time, &version) in all.filter(|(time, _)| span.clip(**time, **time).is_some()) {
                if is_replaceable(table, time, version) {
                    lowest = lowest.max(version.0.saturating_add(1));
                    others -= 1;
                } else {
                    guarded[position] = true;
                }
            }
        }

        if !router.allows(others) {
            guarded.fill(true);
            break;
        }
    }
    Ok((version_from(lowest), guarded))
}

fn lowest_version(context: &ImportContext, is_current: bool) -> u64 {
    let age = if is_current { 0 } else { MAX_CLOCK_SKEW_NS };
    context.version().0.saturating_sub(age)
}

/// At a first start, the cluster holds only the values that earlier runs of the same import have
/// written, and the results of the queries that they have created.
fn has_only_imported_values(context: &ImportContext, table: &PlannedTable) -> bool {
    context.options.is_first_start && table.superseded.is_empty()
}

/// Returns the earliest of these times at which the cluster has a value of a table that no import
/// has written.
pub(crate) async fn first_written(
    client: &Client,
    table: &PlannedTable,
    times: TimeSpan,
) -> Result<Option<i64>, Error> {
    let map = client.map();
    let target = &table.target;
    let database = map.database_named(&target.database);
    if database.and_then(|database| database.policy_named(Some(&target.policy))).is_none() {
        return Ok(None);
    }

    let mut first = None;
    let mut answer = client.query_versions(scan(table, times)).await?;
    while let Some((_, rows)) = answer.try_next().await? {
        let all = rows.times.iter().zip(&rows.versions);
        let written = all.filter(|(_, version)| !is_imported(**version)).map(|(time, _)| *time);
        first = written.chain(first).min();
    }
    Ok(first)
}

pub(crate) const fn is_imported(version: Version) -> bool {
    version.0 % IMPORT_MARK_MODULUS == IMPORT_MARK
}

/// Whether a copy may replace a value of the cluster.
fn is_replaceable(table: &PlannedTable, time: i64, version: Version) -> bool {
    is_imported(version)
        || table.superseded.iter().any(|superseded| {
            time < superseded.replace_before && superseded.query.has_marked(version)
        })
}

/// The lowest version of an import that is at least `lowest`.
const fn version_from(lowest: u64) -> Version {
    Version(lowest.saturating_add(IMPORT_MARK.wrapping_sub(lowest) % IMPORT_MARK_MODULUS))
}

fn scan(PlannedTable { target, measurement, .. }: &PlannedTable, times: TimeSpan) -> Query {
    Query {
        policy: Some(target.policy.clone()),
        measurement: Some(measurement.clone()),
        from: times.first,
        to: times.last.saturating_add(1),
        ..Query::all(&target.database)
    }
}

/// Returns how many of the first points have series whose keys fit into one request. It is at least
/// one.
fn first_request(points: &[Point]) -> usize {
    let mut count = 0;
    let mut bytes = 0;
    for series in points.chunk_by(|one, other| one.key() == other.key()) {
        bytes += series[0].key().len();
        if count > 0 && bytes > KEY_BYTES {
            break;
        }
        count += series.len();
    }
    count
}

/// Returns a condition that the series of all these points meet, and few others. It tests the tag
/// that has the most distinct values among them.
fn narrowest_tag(points: &[Point]) -> Option<TagMatch> {
    let series = points.chunk_by(|one, other| one.key() == other.key());
    let names: Vec<_> = series.map(|points| SeriesName::parse(points[0].key())).collect();
    let keys: BTreeSet<_> =
        names.iter().flat_map(|name| &name.tags).map(|(key, _)| &key[..]).collect();
    let tags = keys.into_iter().map(|key| {
        (key, names.iter().map(|name| name.tag(key).unwrap_or_default()).collect::<BTreeSet<_>>())
    });
    let (key, values) = tags.max_by_key(|(_, values)| values.len())?;
    let values = values.into_iter().map(Bytes::copy_from_slice).collect();
    Some(TagMatch { key: Bytes::copy_from_slice(key), values, pattern: None })
}

/// Adds the values of a point that may be written to a batch, and counts the others.
fn push_rest(
    batch: &mut Batch,
    point: &Point,
    cells: &ContestedCells,
    counts: &mut Counts,
) -> Result<(), Error> {
    let mut rest = Vec::new();
    for (field, value) in point.fields() {
        let cell = cells.get(&(point.key().clone(), point.time(), field.clone()));
        match cell.and_then(|(_, is_equal)| *is_equal) {
            Some(true) => counts.equal += 1,
            Some(false) => counts.kept += 1,
            None => rest.push((field, value.clone())),
        }
    }
    if !rest.is_empty() {
        let SeriesName { measurement, tags } = SeriesName::parse(point.key());
        let series = tags
            .iter()
            .fold(Point::builder(measurement), |point, (key, value)| point.tag(key, value));
        let all = rest.into_iter().fold(series, |point, (field, value)| point.field(field, value));
        // A valid point stays valid without some of its fields.
        batch.push(&all.at(point.time()).map_err(|_| Error::malformed())?);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_version_is_the_next_one_with_the_mark() {
        for lowest in [0, IMPORT_MARK, IMPORT_MARK + 1, 1_800_000_000_000_000_000] {
            let Version(version) = version_from(lowest);
            assert!(
                version % IMPORT_MARK_MODULUS == IMPORT_MARK
                    && (lowest..lowest + IMPORT_MARK_MODULUS).contains(&version)
            );
        }
    }
}
