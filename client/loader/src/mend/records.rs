//! Deletes exactly the given values, with few deletion records.
//!
//! Invariants: a record names its policy, and every tag key of its measurement, also those that its series lack. It is sent
//! only after a read with its own predicate has found nothing but saved values. A write that arrives between that read and
//! the record would be lost, so at the times of live senders a record covers one value, and no gap.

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
    points::{PIECE_BYTES, Points, Side, Timed, portions, scan},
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
    let names = Vec::from_iter(series.iter().map(|it| SeriesName::parse(it)));
    let own = names.iter().flat_map(|it| &it.tags).map(|it| &it.0);
    let test = |key: &Vec<u8>| {
        let values = BTreeSet::from_iter(names.iter().map(|it| it.tag(key).unwrap_or_default()));
        Condition::TagIn {
            key: key.clone().into(),
            values: values.into_iter().map(Bytes::copy_from_slice).collect(),
        }
    };
    Condition::All(BTreeSet::from_iter(own.chain(tag_keys)).into_iter().map(test).collect())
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
    /// The records that cover `doomed`, and nothing else of `stored`.
    pub(super) fn records(self, doomed: &Points, stored: &Points, is_recent: bool) -> Vec<Record> {
        let mut records = Vec::new();
        if is_recent {
            for (track, values) in &doomed.0 {
                let one = |it: &Timed| Record {
                    series: vec![track.series.clone()],
                    field: Some(track.field.clone()),
                    times: it.0..it.0 + 1,
                };
                records.extend(values.iter().map(one));
            }
            return records;
        }
        let (series, all) = (doomed.series(), doomed.times());
        let spared = stored.select(doomed, |own, doomed| doomed.is_none() && all.contains(&own.0));
        let field = self.field.map(|it| Bytes::from(it.to_owned()));
        let mut shared = BTreeMap::<_, Vec<Bytes>>::new();
        for key in &series {
            let mut add = |field: Option<&Bytes>, times: Range<i64>| {
                shared
                    .entry((field.cloned(), times.start, times.end))
                    .or_default()
                    .push(key.clone());
            };
            let [gone, kept] =
                [doomed, &spared].map(|it| times_of(it.tracks_of(key).flat_map(|it| it.1)));
            if kept.is_empty() && series.len() > FEW_SERIES {
                add(field.as_ref(), all.clone());
            } else if kept.iter().all(|time| gone.binary_search(time).is_err()) {
                runs(&gone, &kept).for_each(|times| add(field.as_ref(), times));
            } else {
                for (track, values) in doomed.tracks_of(key) {
                    let [gone, kept] =
                        [&values[..], spared.of(track)].map(|it| times_of(it.iter()));
                    runs(&gone, &kept).for_each(|times| add(Some(&track.field), times));
                }
            }
        }
        for ((field, from, to), series) in shared {
            let one = |series: &[Bytes]| Record {
                series: series.to_vec(),
                field: field.clone(),
                times: from..to,
            };
            records.extend(portions(&series).into_iter().map(one));
        }
        records
    }

    /// The tag keys that the measurement of a series has at these times.
    pub(super) async fn tag_keys(
        self,
        series: &[u8],
        times: &Range<i64>,
    ) -> Result<BTreeSet<Vec<u8>>> {
        let (mut names, mut keys) =
            (self.client.list(self.query(series, times), Listed::TagKeys).await?, BTreeSet::new());
        while let Some(name) = names.next().await.transpose()? {
            keys.extend(SeriesName::parse(&name).tags.into_iter().map(|it| it.0));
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
        let (tag_keys, mut count) = (self.tag_keys(&first.series[0], &doomed.times()).await?, 0);
        while let Some(Record { mut series, field, times }) = records.pop() {
            deleted(count);
            let condition = condition(&series, &tag_keys);
            let query = Query {
                fields: Vec::from_iter(field.clone()),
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
                    (deletion.measurement, deletion.field) = (query.measurement, field);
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

fn times_of<'a>(values: impl Iterator<Item = &'a Timed>) -> Vec<i64> {
    let mut times = Vec::from_iter(values.map(|it| it.0));
    times.sort();
    times
}

/// Joins the times of `gone` that have none of `kept` between them.
fn runs(mut gone: &[i64], kept: &[i64]) -> impl Iterator<Item = Range<i64>> {
    std::iter::from_fn(move || {
        let first = *gone.first()?;
        let end = kept.get(kept.partition_point(|it| *it <= first)).unwrap_or(&i64::MAX);
        let run = gone.split_off(..gone.partition_point(|it| it < end))?;
        Some(first..run.last()? + 1)
    })
}
