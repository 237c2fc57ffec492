//! Deletes an exact set of values, for `quorate rewrite` and `quorate delete --where`. The cluster
//! deletes by *deletion records*, each of which has a predicate on series, field and time. It has
//! room for a limited number of records, so this module covers the values with few of them.
//!
//! Invariants:
//!
//! - A record names its retention policy and every tag key of its measurement, including the keys
//!   that its series lack.
//! - A record is sent only after a read with the same predicate has found only values that are to
//!   be deleted. Those values were saved to a file before.
//! - A write that arrives between that read and the record would be deleted too. So in the time
//!   range that running applications may still write to, a record covers a single value and no time
//!   between values.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Range,
};

use quorate_client::{Bytes, Query, admin::DeleteQuery};
use quorate_protocol::{
    deletion::{Deletion, DeletionRequest, Predicate},
    id::{DatabaseId, DeletionId, GroupId, MetaIndex, Version},
    point::key::SeriesName,
    select::{Condition, Listed},
};

use super::{
    Error, Result,
    points::{PointSet, TimedValue},
    side::{PIECE_BYTES, StorageLocation, scan, split_into_requests},
};

/// With up to this many series, the time range of each deletion record ends with the last value to
/// delete in its own series. With more, series share records that cover their combined time range.
const FEW_SERIES: usize = 16;

/// A planned deletion record. It covers some series within a time range, either in one field or in
/// all fields.
pub(super) struct PlannedDeletion {
    series: Vec<Bytes>,
    field: Option<Bytes>,
    times: Range<i64>,
}

impl PlannedDeletion {
    pub(super) fn record_bytes(&self, tag_keys: &BTreeSet<Vec<u8>>) -> usize {
        record_bytes(
            SeriesName::parse(&self.series[0]).measurement.into(),
            self.field.clone(),
            condition(&self.series, tag_keys),
        )
    }
}

/// Builds a condition that matches `series`, by listing the values that they have for each tag.
/// Such a condition is short, and nodes can use their index for it. But it may also match series
/// with other combinations of those values.
fn condition(series: &[Bytes], tag_keys: &BTreeSet<Vec<u8>>) -> Condition {
    let names: Vec<SeriesName> = series.iter().map(|key| SeriesName::parse(key)).collect();
    let own = names.iter().flat_map(|name| &name.tags).map(|(key, _)| key);
    let keys: BTreeSet<&Vec<u8>> = own.chain(tag_keys).collect();
    let test = |key: &Vec<u8>| {
        let values: BTreeSet<&[u8]> =
            names.iter().map(|name| name.tag(key).unwrap_or_default()).collect();
        Condition::TagIn {
            key: key.clone().into(),
            values: values.into_iter().map(Bytes::copy_from_slice).collect(),
        }
    };
    Condition::All(keys.into_iter().map(test).collect())
}

/// Returns the size of a deletion record, as it counts against the cluster's limit on the total
/// size of such records.
pub(super) fn record_bytes(measurement: Bytes, field: Option<Bytes>, tags: Condition) -> usize {
    let predicate =
        Predicate { measurement: Some(measurement), field, tags, ..Predicate::default() };
    let deletion = Deletion {
        id: DeletionId::default(),
        request: DeletionRequest {
            nonce: 0,
            database: DatabaseId::default(),
            predicate,
            drops: false,
        },
        version: Version::default(),
        retired: Vec::new(),
        index: MetaIndex::default(),
        at_ns: 0,
        next_group: GroupId::default(),
    };
    deletion.weight()
}

impl StorageLocation<'_> {
    /// Plans deletion records that cover the values in `to_delete`, and no other value in `stored`.
    /// [`Self::delete`] sends them in reverse order.
    pub(super) fn records(
        self,
        to_delete: &PointSet,
        stored: &PointSet,
        is_recent: bool,
    ) -> Vec<PlannedDeletion> {
        let mut records = match self.field {
            _ if is_recent => single_records(to_delete),
            None => shared_records(to_delete, stored, None),
            Some(_) => {
                let fields = to_delete.fields();
                fields
                    .iter()
                    .flat_map(|field| shared_records(to_delete, stored, Some(field)))
                    .collect()
            }
        };
        // Delete the values of the selected field first, and only then the fields that describe
        // them, such as the start time of an OTLP metric. Without those fields, the values would
        // mean something else. The last record is sent first.
        records.sort_by_key(|record| record.field.as_deref() == self.field.map(str::as_bytes));
        records
    }

    /// Returns the tag keys that occur within `times` in the measurement of `series`.
    pub(super) async fn tag_keys(
        self,
        series: &[u8],
        times: &Range<i64>,
    ) -> Result<BTreeSet<Vec<u8>>> {
        let mut names = self.client.list(self.query(series, times), Listed::TagKeys).await?;
        let mut keys = BTreeSet::new();
        while let Some(name) = names.next().await.transpose()? {
            keys.extend(SeriesName::parse(&name).tags.into_iter().map(|(key, _)| key));
        }
        Ok(keys)
    }

    /// Sends the deletion records to the cluster, after checking that each covers only values in
    /// `to_delete`. The callback `deleted` receives the number of values that were deleted so far.
    /// The records also name `marker`, as a tag that their series lack.
    pub(super) async fn delete(
        self,
        mut records: Vec<PlannedDeletion>,
        to_delete: &PointSet,
        marker: Option<&[u8]>,
        deleted: &(dyn Fn(u64) + Sync),
    ) -> Result<()> {
        let Some(first) = records.first() else { return Ok(()) };
        let mut tag_keys = self.tag_keys(&first.series[0], &to_delete.times()).await?;
        tag_keys.extend(marker.map(<[u8]>::to_vec));

        let mut count = 0;
        while let Some(PlannedDeletion { mut series, field, times }) = records.pop() {
            deleted(count);
            let condition = condition(&series, &tag_keys);
            let query = Query {
                fields: field.iter().cloned().collect(),
                condition: Some(condition.clone()),
                ..self.query(&series[0], &times)
            };

            // Read all values that this record would delete.
            let mut covered = PointSet::default();
            let limit = if series.len() > 1 { 2 * PIECE_BYTES } else { usize::MAX };
            let is_whole =
                scan(self.client, &query, &[], limit, &mut |key, rows| covered.add_rows(key, rows))
                    .await?;

            match covered.missing_in(to_delete).example() {
                None if is_whole => {
                    let mut deletion = DeleteQuery::all(self.database)
                        .policy(self.policy)
                        .condition(condition)
                        .range(times);
                    deletion.measurement = query.measurement;
                    deletion.field = field;
                    self.client.admin().delete(&deletion).await?;
                    count += covered.count();
                }
                Some(line) if series.len() == 1 => {
                    return Err(Error::new(format!("a sender has just written {line}"))
                        .help("stop the clients that write points with old timestamps"));
                }
                _ => {
                    // The condition also matches other values, or too many to check. Try each half
                    // of the series separately.
                    let halves = [series.split_off(series.len() / 2), series];
                    records.extend(halves.map(|series| PlannedDeletion {
                        series,
                        field: field.clone(),
                        times: times.clone(),
                    }));
                }
            }
        }
        Ok(())
    }
}

/// Plans a separate deletion record for each value in `to_delete`.
fn single_records(to_delete: &PointSet) -> Vec<PlannedDeletion> {
    let mut records = Vec::new();
    for (track, values) in &to_delete.tracks {
        records.extend(values.iter().map(|timed| PlannedDeletion {
            series: vec![track.series.clone()],
            field: Some(track.field.clone()),
            times: timed.time..timed.time + 1,
        }));
    }
    records
}

/// The field and the time range of a deletion record. Series with the same extent can share one
/// record.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct DeletedFieldRange {
    field: Option<Bytes>,
    from: i64,
    to: i64,
}

/// Plans a small number of deletion records that cover the values in `to_delete`, but no other
/// value in `stored`. A record may cover many series and times. With `field`, the records delete
/// only that field, and otherwise whole points.
fn shared_records(
    to_delete: &PointSet,
    stored: &PointSet,
    field: Option<&Bytes>,
) -> Vec<PlannedDeletion> {
    let series = to_delete.series();
    let all = to_delete.times();
    let spared =
        stored.select(to_delete, |own, to_delete| to_delete.is_none() && all.contains(&own.time));

    let mut shared = BTreeMap::<DeletedFieldRange, Vec<Bytes>>::new();
    for key in &series {
        let mut add = |field: Option<&Bytes>, times: Range<i64>| {
            let extent =
                DeletedFieldRange { field: field.cloned(), from: times.start, to: times.end };
            shared.entry(extent).or_default().push(key.clone());
        };

        let times_in = |points: &PointSet| {
            let own = points
                .tracks_of(key)
                .filter(|(track, _)| field.is_none_or(|field| track.field == *field));
            times_of(own.flat_map(|(_, values)| values))
        };
        let gone = times_in(to_delete);
        let kept = times_in(&spared);

        // If the series keeps nothing, it can share the whole time range. If no time has both a
        // deleted and a kept value, one set of ranges serves all fields. Otherwise each field needs
        // its own ranges.
        if !gone.is_empty() && kept.is_empty() && series.len() > FEW_SERIES {
            add(field, all.clone());
        } else if kept.iter().all(|time| gone.binary_search(time).is_err()) {
            for times in runs(&gone, &kept) {
                add(field, times);
            }
        } else {
            for (track, values) in to_delete.tracks_of(key) {
                let gone = times_of(values.iter());
                let kept = times_of(spared.of(track).iter());
                for times in runs(&gone, &kept) {
                    add(Some(&track.field), times);
                }
            }
        }
    }

    let mut records = Vec::new();
    for (DeletedFieldRange { field, from, to }, series) in shared {
        records.extend(split_into_requests(&series).into_iter().map(|series| PlannedDeletion {
            series: series.to_vec(),
            field: field.clone(),
            times: from..to,
        }));
    }
    records
}

fn times_of<'a>(values: impl Iterator<Item = &'a TimedValue>) -> Vec<i64> {
    let mut times: Vec<i64> = values.map(|timed| timed.time).collect();
    times.sort_unstable();
    times
}

/// Groups the sorted timestamps in `gone` into ranges. A range ends where a timestamp of `kept`
/// lies between two of `gone`.
fn runs(mut gone: &[i64], kept: &[i64]) -> impl Iterator<Item = Range<i64>> {
    std::iter::from_fn(move || {
        let first = *gone.first()?;
        let end = kept.get(kept.partition_point(|time| *time <= first)).unwrap_or(&i64::MAX);
        let run = gone.split_off(..gone.partition_point(|time| time < end))?;
        Some(first..run.last()? + 1)
    })
}
