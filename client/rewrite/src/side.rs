//! Reads stored values for `quorate rewrite` and `quorate delete --where`. A `StorageLocation` is
//! either the source, where the values are, or the target, to which they move. The command handles
//! its values in chunks, called *pieces*.
//!
//! Invariant: every read is at quorum, and the series keys in one request are bounded.

use std::{collections::BTreeSet, ops::Range};

use quorate_client::{Bytes, Client, Query, read::ReadOptions};
use quorate_protocol::{
    point::key::{measurement_of, unescape_measurement},
    rows::Rows,
};

use super::{
    MINUTE, Mend, Result,
    points::{PointSet, TimedValue},
};

/// The maximum total size of the series keys in one request, in bytes.
pub(super) const KEY_BYTES: usize = 24 << 10;
/// The maximum memory for the values of a piece together with their lines, in bytes.
pub(super) const PIECE_BYTES: usize = 32 << 20;
/// The least memory budget that a read gets, in bytes.
const READ_BYTES: usize = 32 << 20;

/// Splits keys into lists that each fit into one request.
pub(super) fn split_into_requests(keys: &[Bytes]) -> Vec<&[Bytes]> {
    let mut bytes = 0;

    // A list ends with the key that passes the limit, and `take` resets the count for the next.
    let is_full = |key: &Bytes| {
        bytes += key.len() + 2;
        bytes > KEY_BYTES && std::mem::take(&mut bytes) > 0
    };
    keys.split_inclusive(is_full).collect()
}

/// Reads a query for these ascending series, or for all if none is given. Returns false once the
/// values exceed `limit` bytes.
pub(super) async fn scan(
    client: &Client,
    query: &Query,
    series: &[Bytes],
    limit: usize,
    each: &mut (dyn FnMut(&Bytes, &Rows) + Send),
) -> Result<bool> {
    let memory = ReadOptions::within(READ_BYTES.max(*client.read_bytes(query).start()));
    let mut bytes = 0;
    for keys in if series.is_empty() { vec![series] } else { split_into_requests(series) } {
        let options = ReadOptions { series: keys.to_vec(), ..memory.clone() };
        let mut stream = client.query_with(query.clone(), options).await?;
        while let Some((key, rows)) = stream.next().await.transpose()? {
            bytes += rows.approximate_bytes() + rows.len() * key.len();
            for column in &rows.columns {
                bytes += column.present.count() * (size_of::<TimedValue>() + column.name.len());
            }
            if bytes > limit {
                return Ok(false);
            }
            each(&key, &rows);
        }
    }
    Ok(true)
}

/// The source or the target of a piece.
#[derive(Clone, Copy)]
pub(super) struct StorageLocation<'a> {
    pub(super) client: &'a Client,
    pub(super) database: &'a str,
    pub(super) policy: &'a str,
    /// `None` stands for whole points.
    pub(super) field: Option<&'a str>,
}

impl Mend<'_> {
    pub(super) fn source<'s>(&'s self, policy: &'s str) -> StorageLocation<'s> {
        let job = self.job();
        StorageLocation {
            client: self.client,
            database: &job.database,
            policy,
            field: job.field.as_deref(),
        }
    }

    /// Returns the target of the values that come from this policy.
    pub(super) fn target<'s>(&'s self, policy: &'s str) -> StorageLocation<'s> {
        let job = self.job();
        StorageLocation {
            policy: job.target_policy(policy),
            field: job.target_field(),
            ..self.source(policy)
        }
    }
}

impl StorageLocation<'_> {
    /// The query for the measurement of a series.
    pub(super) fn query(self, series: &[u8], times: &Range<i64>) -> Query {
        Query {
            policy: Some(self.policy.to_owned()),
            measurement: Some(unescape_measurement(measurement_of(series)).into()),
            fields: self.field.iter().map(|field| Bytes::from((*field).to_owned())).collect(),
            from: times.start,
            to: times.end,
            ..Query::all(self.database)
        }
    }

    /// Reads all values that the cluster has now in the series and the time range of `points`. The
    /// read needs no limit, because the survey has bounded the size of a piece.
    pub(super) async fn read_stored(self, points: &PointSet) -> Result<PointSet> {
        let mut found = PointSet::default();
        let series = points.series();
        let Some(first) = series.first() else { return Ok(found) };
        let mut query = self.query(first, &points.times());
        if self.field.is_some() {
            // The annotations of a metric move together with its field.
            let fields: BTreeSet<Bytes> = query.fields.into_iter().chain(points.fields()).collect();
            query.fields = fields.into_iter().collect();
        }
        scan(self.client, &query, &series, usize::MAX, &mut |key, rows| found.add_rows(key, rows))
            .await?;
        Ok(found)
    }

    /// Whether the cluster has all of these values now.
    pub(super) async fn has_all(self, points: &PointSet) -> Result<bool> {
        Ok(points.missing_in(&self.read_stored(points).await?).is_empty())
    }

    /// The first time that the policy will still accept in a minute.
    pub(super) fn earliest_accepted_time(self) -> i64 {
        let map = self.client.map();
        let now = self.client.env().clock.wall_ns().cast_signed();
        let database = map.database_named(self.database);
        match database.and_then(|database| database.policy_named(Some(self.policy))) {
            Some(policy) if policy.duration > 0 => {
                now.saturating_sub_unsigned(policy.duration) + MINUTE
            }
            _ => i64::MIN,
        }
    }
}
