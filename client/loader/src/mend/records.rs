//! Deletes exactly the given values, with few deletion records.
//!
//! Invariants: a record names its policy and every tag key of its measurement, including the keys
//! that its series lack. It is sent only after a read with the same predicate has found nothing but
//! saved values. A write that arrives between that read and the record would be lost. So at times
//! that live senders may still write, a record covers a single value and no gap.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Range,
};

use quorate_client::{Bytes, Query, admin::DeleteQuery};
use quorate_protocol::{
    deletion::{Deletion, DeletionRequest, Predicate},
    point::key::SeriesName,
    select::{Condition, Listed},
};

use super::{
    Result,
    points::{Points, Timed},
    side::{PIECE_BYTES, Side, portions, scan},
    stop,
};

/// Up to this many series, each record ends with the last value of its own series. More series share their records.
const FEW_SERIES: usize = 16;

/// The values of some series within some times.
pub(super) struct Record {
    series: Vec<Bytes>,
    field: Option<Bytes>,
    times: Range<i64>,
}

impl Record {
    pub(super) fn weight(&self, tag_keys: &BTreeSet<Vec<u8>>) -> usize {
        weight(
            SeriesName::parse(&self.series[0]).measurement.into(),
            self.field.clone(),
            condition(&self.series, tag_keys),
        )
    }
}

/// Lists the values that the series have for each tag. This is short, and nodes can index it, but it may also hold for other
/// combinations of those values.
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

/// What a record counts against the room for records.
pub(super) fn weight(measurement: Bytes, field: Option<Bytes>, tags: Condition) -> usize {
    let predicate =
        Predicate { measurement: Some(measurement), field, tags, ..Predicate::default() };
    let (id, database, version, retired, index, next_group) = Default::default();
    let request = DeletionRequest { nonce: 0, database, predicate, drops: false };
    Deletion { id, request, version, retired, index, at_ns: 0, next_group }.weight()
}

impl Side<'_> {
    /// The records that cover `doomed`, and nothing else of `stored`. [`Self::delete`] sends the last one first.
    pub(super) fn records(self, doomed: &Points, stored: &Points, is_recent: bool) -> Vec<Record> {
        let mut records = match self.field {
            _ if is_recent => single_records(doomed),
            None => shared_records(doomed, stored, None),
            Some(_) => {
                let fields = doomed.fields();
                fields
                    .iter()
                    .flat_map(|field| shared_records(doomed, stored, Some(field)))
                    .collect()
            }
        };
        // The values go before their companions, without which they would mean something else.
        records.sort_by_key(|record| record.field.as_deref() == self.field.map(str::as_bytes));
        records
    }

    /// The tag keys that the measurement of a series has at these times.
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

    /// Sends records that may cover only values of `doomed`. `deleted` is told how many values have gone so far.
    pub(super) async fn delete(
        self,
        mut records: Vec<Record>,
        doomed: &Points,
        deleted: &(dyn Fn(u64) + Sync),
    ) -> Result<()> {
        let Some(first) = records.first() else { return Ok(()) };
        let tag_keys = self.tag_keys(&first.series[0], &doomed.times()).await?;
        let mut count = 0;
        while let Some(Record { mut series, field, times }) = records.pop() {
            deleted(count);
            let condition = condition(&series, &tag_keys);
            let query = Query {
                fields: field.iter().cloned().collect(),
                condition: Some(condition.clone()),
                ..self.query(&series[0], &times)
            };
            let mut covered = Points::default();
            let limit = if series.len() > 1 { 2 * PIECE_BYTES } else { usize::MAX };
            let is_whole =
                scan(self.client, &query, &[], limit, &mut |key, rows| covered.add_rows(key, rows))
                    .await?;
            match covered.missing_in(doomed).example() {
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
                    stop!("a sender has just written {line}; stop the senders of old times")
                }
                _ => {
                    let halves = [series.split_off(series.len() / 2), series];
                    records.extend(halves.map(|series| Record {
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

/// One record for each value.
fn single_records(doomed: &Points) -> Vec<Record> {
    let mut records = Vec::new();
    for (track, values) in &doomed.tracks {
        records.extend(values.iter().map(|timed| Record {
            series: vec![track.series.clone()],
            field: Some(track.field.clone()),
            times: timed.time..timed.time + 1,
        }));
    }
    records
}

/// What the series of one record have in common.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Extent {
    field: Option<Bytes>,
    from: i64,
    to: i64,
}

/// Few records for the values of one field, or for whole points.
fn shared_records(doomed: &Points, stored: &Points, field: Option<&Bytes>) -> Vec<Record> {
    let series = doomed.series();
    let all = doomed.times();
    let spared = stored.select(doomed, |own, doomed| doomed.is_none() && all.contains(&own.time));
    let mut shared = BTreeMap::<Extent, Vec<Bytes>>::new();
    for key in &series {
        let mut add = |field: Option<&Bytes>, times: Range<i64>| {
            let extent = Extent { field: field.cloned(), from: times.start, to: times.end };
            shared.entry(extent).or_default().push(key.clone());
        };
        let times_in = |points: &Points| {
            let own = points
                .tracks_of(key)
                .filter(|(track, _)| field.is_none_or(|field| track.field == *field));
            times_of(own.flat_map(|(_, values)| values))
        };
        let gone = times_in(doomed);
        let kept = times_in(&spared);
        if !gone.is_empty() && kept.is_empty() && series.len() > FEW_SERIES {
            add(field, all.clone());
        } else if kept.iter().all(|time| gone.binary_search(time).is_err()) {
            runs(&gone, &kept).for_each(|times| add(field, times));
        } else {
            for (track, values) in doomed.tracks_of(key) {
                let gone = times_of(values.iter());
                let kept = times_of(spared.of(track).iter());
                runs(&gone, &kept).for_each(|times| add(Some(&track.field), times));
            }
        }
    }
    let mut records = Vec::new();
    for (Extent { field, from, to }, series) in shared {
        records.extend(portions(&series).into_iter().map(|series| Record {
            series: series.to_vec(),
            field: field.clone(),
            times: from..to,
        }));
    }
    records
}

fn times_of<'a>(values: impl Iterator<Item = &'a Timed>) -> Vec<i64> {
    let mut times: Vec<i64> = values.map(|timed| timed.time).collect();
    times.sort_unstable();
    times
}

/// Joins the times of `gone` that have none of `kept` between them.
fn runs(mut gone: &[i64], kept: &[i64]) -> impl Iterator<Item = Range<i64>> {
    std::iter::from_fn(move || {
        let first = *gone.first()?;
        let end = kept.get(kept.partition_point(|time| *time <= first)).unwrap_or(&i64::MAX);
        let run = gone.split_off(..gone.partition_point(|time| time < end))?;
        Some(first..run.last()? + 1)
    })
}
