//! Writes batches to the cluster, and reports the results of their points.
//!
//! `known_series` and `spare_batches` cache batches with their series for later requests.
//! `series_cache_memory` divides the memory between these two caches, and `active_series` finds the
//! batches whose series are no longer written. `history` plans long shard groups for past points.
//!
//! Invariants: a request succeeds only when each of its points has reached the consistency level,
//! or was refused permanently and is named in the response. If any point may still succeed, the
//! whole request gets 503, and sending it again does not change stored points. A small request
//! shares a batch through `shared_writers`, but only while another small request is in progress.
//! Either way, each request gets its own outcome, with the same reasons. A database is reported as
//! missing only after the map was confirmed to be current.

use std::time::Duration;

use quorate_client::{
    Batch, Client, Error, Level, Point, WriteOptions,
    admin::ClusterMap,
    error::{Code, Explanation, RowId, WriteError, WriteErrorKind},
    write::{Receipt, Sent, Version},
};
use tokio::time::{Instant, timeout_at};

use self::{shared_writers::SharedWriters, small_writes::SmallWrites};
use crate::{
    access::audit::RequestAuthor,
    config::GatewayConfig,
    http::{
        advice::explain,
        causes::RefusalCause,
        refusal::{HttpRefusal, is_permanent},
    },
};

mod active_series;
pub(crate) mod history;
pub(crate) mod known_series;
mod reasons;
pub(crate) mod series_cache_memory;
pub(crate) mod series_index;
mod shared_writers;
mod small_writes;
pub(crate) mod spare_batches;

pub(crate) use reasons::{
    FieldTypeConflict, NumberedLine, ProvisionalFieldTypes, RejectedPoints, TargetPolicy, quoted,
};

/// The most bytes of a batch that is combined with other requests, however few points it has. Those
/// requests would otherwise wait for its bytes.
const SHARED_BYTES: usize = 256 << 10;
/// The same limit for a batch's rows as single points, each of which has its own copy of the series
/// key.
const POINT_BYTES: usize = 2 * SHARED_BYTES;
/// The default of `shared_points`, for estimates.
const SHARED_ROWS: usize = 200;
/// The memory in bytes of a measurement, a column, and a field of a single point, apart from names
/// and values.
const MEASUREMENT_BYTES: usize = 3 << 9;
const COLUMN_BYTES: usize = 256;
const FIELD_BYTES: usize = 72;
/// The memory of a single point while it waits for its result, apart from its key and its fields.
const PUSH_BYTES: usize = 384;
/// InfluxDB's name for the policy that a new database has.
pub(crate) const FIRST_POLICY: &str = "autogen";

/// Where points go, and how they are written.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct WriteDestination {
    pub(crate) database: String,
    /// None for the default policy.
    pub(crate) policy: Option<String>,
    pub(crate) level: Level,
    /// Whether a write that has reached its level also waits for the other replicas that are up.
    pub(crate) awaits_live_replicas: bool,
    /// Whether a field accepts the integers that its type holds exactly, as it does for line
    /// protocol.
    pub(crate) convert_integers: bool,
}

impl WriteDestination {
    /// The options for a write that may take `time`, including retries.
    pub(crate) fn options(&self, time: Duration) -> WriteOptions {
        WriteOptions {
            timeout: time,
            retry_for: time,
            retention_policy: self.policy.clone(),
            convert_integers: self.convert_integers,
            ..WriteOptions::at(self.level)
        }
    }
}

/// The results of a batch's points. A point that is in neither count may still succeed.
#[derive(Debug, Default)]
pub(crate) struct BatchWriteOutcome {
    /// Points that have reached the level.
    pub(crate) stored: usize,
    pub(crate) rejected: RejectedPoints,
    /// The row that caused the failure of [`ClusterStore::write_alone`], or else the row of its
    /// first reason.
    pub(crate) failed_row: Option<RowId>,
    /// All rows that [`ClusterStore::write_alone`] has failed to write.
    pub(crate) failed_rows: Vec<RowId>,
}

impl BatchWriteOutcome {
    /// Counts the stored and the expired rows of a write of `rows` rows.
    pub(crate) fn add(&mut self, rows: usize, outcome: &Result<Receipt, WriteError>) {
        let (dropped, failed) = match outcome {
            Ok(receipt) => (receipt.dropped, 0),
            Err(error) => {
                (error.receipt.dropped, error.failed.iter().map(|failed| failed.rows.len()).sum())
            }
        };
        self.stored += rows.saturating_sub(failed + dropped.map_or(0, |dropped| dropped.points));
        self.rejected.add_dropped(dropped);
    }
}

/// Why a batch is not shared with other requests.
#[derive(Clone, Copy)]
pub(crate) enum UnsharedReason {
    /// The batch is small, but no other small write is in progress. Its refused points are reported
    /// as if it were shared, so that the response does not depend on other senders.
    ByChance,
    /// The batch is large, or its order matters. A batch that has been sent before comes with its
    /// version.
    OnPurpose(Option<Version>),
}

/// The endpoints' access to the cluster. Writes take a destination from [`Self::find`], and points
/// that are refused permanently are not an error.
pub(crate) struct ClusterStore {
    client: Client,
    config: GatewayConfig,
    writers: SharedWriters,
    small_writes: SmallWrites,
}

impl ClusterStore {
    pub(crate) fn new(client: Client, config: GatewayConfig) -> Self {
        Self {
            client,
            config,
            writers: SharedWriters::default(),
            small_writes: SmallWrites::default(),
        }
    }

    pub(crate) const fn client(&self) -> &Client {
        &self.client
    }

    /// Resolves a destination, so that its database exists and the cluster knows the name of its
    /// policy.
    pub(crate) async fn find(
        &self,
        to: WriteDestination,
        author: &RequestAuthor,
        deadline: Instant,
    ) -> Result<WriteDestination, HttpRefusal> {
        let mut found = find(&self.client.map(), &to);
        if found.is_err() {
            // Another client may just have created the database or the policy.
            let fresh = timeout_at(deadline, self.client.admin().databases()).await;
            fresh.map_err(|_| timed_out())?.map_err(|error| refused(&error))?;
            found = find(&self.client.map(), &to);
        }

        if found.is_err() {
            // The map may be out of date, and a wrong 404 loses data: Telegraf discards a batch if
            // it cannot create the database.
            let timeout = deadline.saturating_duration_since(Instant::now()) / 2;
            let map = timeout_at(deadline, self.client.current_map(timeout)).await.ok();
            let map = map
                .and_then(Result::ok)
                .ok_or_else(|| HttpRefusal::temporary(Code::NoLeader.text()))?;
            found = find(&map, &to);

            if self.config.create_databases && map.database_named(&to.database).is_none() {
                let entry = author.begin(format!("create database {} for a write", to.database));
                let made =
                    timeout_at(deadline, self.client.admin().create_database(&to.database)).await;
                let made = made.map_or_else(
                    |_| Err(timed_out()),
                    |result| result.map_err(|error| refused(&error)),
                );
                entry.end(made.as_ref().err().map(|refusal| &refusal.text));
                made?;
                found = find(&self.client.map(), &to);
            }
        }
        found
    }

    /// Writes the last batch of a request. A small batch is combined with the points of concurrent
    /// requests. No batch may follow it, because a shared writer assigns versions only when it
    /// sends the points.
    pub(crate) async fn write_last(
        &self,
        to: &WriteDestination,
        batch: &Batch,
        deadline: Instant,
        written: &mut BatchWriteOutcome,
    ) -> Result<(), HttpRefusal> {
        let may_share = !to.awaits_live_replicas && is_small(batch, self.config.shared_points);
        if may_share && !has_mixed_fields(batch) {
            let write = self.small_writes.begin(to);
            if write.is_lone {
                return self
                    .write_alone(to, batch, UnsharedReason::ByChance, deadline, written)
                    .await;
            }
            if let Some(writer) = self.writers.get(&self.client, &self.config, to) {
                return shared_writers::push(&self.client, &writer, to, batch, deadline, written)
                    .await;
            }
        }
        self.write_alone(to, batch, UnsharedReason::OnPurpose(None), deadline, written).await
    }

    /// Starts to write a batch that the caller wants to reuse at once. Failed rows are not retried.
    pub(crate) async fn send_before_reuse(
        &self,
        to: &WriteDestination,
        batch: &Batch,
        deadline: Instant,
    ) -> Sent {
        let options = to.options(deadline.saturating_duration_since(Instant::now()));
        self.client.send(&to.database, batch, &options).await
    }

    /// Writes a batch that is not shared with other requests.
    pub(crate) async fn write_alone(
        &self,
        to: &WriteDestination,
        batch: &Batch,
        unshared: UnsharedReason,
        deadline: Instant,
        written: &mut BatchWriteOutcome,
    ) -> Result<(), HttpRefusal> {
        let (version, as_if_shared) = match unshared {
            UnsharedReason::ByChance => (None, true),
            UnsharedReason::OnPurpose(version) => (version, false),
        };

        let time = deadline.saturating_duration_since(Instant::now());
        let options = WriteOptions { version, ..to.options(time) };
        let outcome = self.client.write(&to.database, batch, &options).await;
        written.add(batch.rows(), &outcome);
        if to.awaits_live_replicas {
            // The points have their quorum, so a late replica must not make the request fail.
            let receipt = outcome.as_ref().unwrap_or_else(|error| &error.receipt);
            let time_left = deadline.saturating_duration_since(Instant::now());
            self.client.await_live_replicas(receipt, time_left / 2).await;
        }
        let Err(error) = outcome else { return Ok(()) };
        written.failed_rows = error.rows().collect();

        // Prefer a row that may still succeed, because such a row fails the whole request.
        let first = error.failed.iter().min_by_key(|failed| is_permanent(failed.code));
        written.failed_row = first.and_then(|failed| failed.rows.first().copied());

        // Each entry is a row to name in the response, the number of points that it stands for, and
        // its failure.
        let mut named = Vec::new();
        for failed in error.failed.iter().filter(|failed| is_permanent(failed.code)) {
            // With any other code all rows have the same reason, so only the first row is named.
            if as_if_shared || matches!(failed.code, Code::SeriesLimit | Code::FutureTime) {
                named.extend(failed.rows.iter().map(|row| (row, 1, failed)));
            } else {
                named.extend(failed.rows.first().map(|row| (row, failed.rows.len(), failed)));
            }
        }
        if as_if_shared {
            named.sort_by_key(|(row, ..)| (row.measurement, row.row));
        } else {
            check_permanent(&error)?;
        }

        for (row, points, failed) in named {
            written.rejected.note_certainty(failed.code, failed.certainty);
            written.rejected.refuse(RefusalCause::of_code(failed.code), points, || {
                let point = batch.point(row.measurement as usize, row.row);
                reason(&self.client, to, failed.code, failed.explanation(), point.as_ref())
            });
        }
        check_permanent(&error)
    }

    /// Drops the shared writers that no request has used for a while.
    pub(crate) fn free_unused(&self) {
        self.writers.free_unused();
    }
}

/// The reason why a point was refused permanently.
fn reason(
    client: &Client,
    to: &WriteDestination,
    code: Code,
    why: Explanation,
    point: Option<&Point>,
) -> reasons::RejectionReason {
    let map = client.map();
    let own = point.and_then(|point| reasons::of(code, point, TargetPolicy { map: &map, to }));
    own.unwrap_or_else(|| reasons::RejectionReason::of_cluster(code, why))
}

/// Looks up a destination in a map. `autogen` means the default policy, unless a policy has that
/// name.
fn find(map: &ClusterMap, to: &WriteDestination) -> Result<WriteDestination, HttpRefusal> {
    let database = map.database_named(&to.database);
    let database = database
        .ok_or_else(|| HttpRefusal::missing(format!("database not found: {:?}", to.database)))?;
    match to.policy.as_deref() {
        Some(policy) if database.policy_named(Some(policy)).is_none() => {
            if policy != FIRST_POLICY {
                return Err(HttpRefusal::missing(format!("retention policy not found: {policy}")));
            }
            Ok(WriteDestination { policy: None, ..to.clone() })
        }
        _ => Ok(to.clone()),
    }
}

/// The memory of a batch while it is written, roughly, in bytes.
pub(crate) fn memory(batch: &Batch) -> usize {
    let measurements = batch.measurements();
    let columns: usize = measurements.iter().map(|measurement| measurement.columns().len()).sum();
    let values = batch.approximate_bytes();
    // A small batch is copied into single points, and those into a shared batch.
    let points = (values <= SHARED_BYTES).then(|| point_bytes(batch)).flatten();
    let copies =
        points.map_or(0, |bytes| bytes + values + PUSH_BYTES * batch.rows().min(SHARED_ROWS));
    // Tables that grow by doubling have spare capacity.
    values + values / 4 + MEASUREMENT_BYTES * measurements.len() + COLUMN_BYTES * columns + copies
}

/// The memory of a batch's rows as single points, each with its own key. Returns `None` if that is
/// too much to share.
fn point_bytes(batch: &Batch) -> Option<usize> {
    let mut bytes = 0;
    for measurement in batch.measurements() {
        let values: usize = measurement.columns().iter().map(|column| column.len()).sum();
        bytes += FIELD_BYTES * values;
        for (_, series, _) in measurement.rows() {
            bytes += measurement.series_key(series).len();
            if bytes > POINT_BYTES {
                return None;
            }
        }
    }
    Some(bytes)
}

/// Whether a batch has two types for a field. The earlier line must then fix the type, and a writer
/// keeps no order between the points of different shards.
fn has_mixed_fields(batch: &Batch) -> bool {
    batch.measurements().iter().any(|measurement| measurement.has_mixed_fields())
}

/// Whether a batch is small enough to share a writer with other requests.
fn is_small(batch: &Batch, points: u32) -> bool {
    batch.rows() <= points as usize
        && batch.approximate_bytes() <= SHARED_BYTES
        && point_bytes(batch).is_some()
}

fn refused(error: &Error) -> HttpRefusal {
    HttpRefusal::of_client(error)
}

/// Returns an error if any of the failed rows may still succeed.
pub(crate) fn check_permanent(error: &WriteError) -> Result<(), HttpRefusal> {
    let Some(failed) = error.failed.iter().find(|failed| !is_permanent(failed.code)) else {
        return Ok(());
    };
    let text = explain(failed, &failed.advice());
    Err(unavailable(text, error.kind() != WriteErrorKind::Definite))
}

/// The refusal of points that may still succeed.
fn unavailable(mut text: String, may_be_stored: bool) -> HttpRefusal {
    if may_be_stored {
        text.push_str("; points of this request may be stored all the same");
    }
    HttpRefusal::temporary(text)
}

fn timed_out() -> HttpRefusal {
    HttpRefusal::temporary("the cluster took longer than timeout_ms; retry the request")
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use quorate_client::admin::{Database, DatabaseId, Policy};
    use quorate_protocol::id::PolicyId;

    use super::*;

    /// A map with the database `metrics` and these policies, of which the first is the default.
    fn map(policies: &[&str]) -> ClusterMap {
        let policy = |(id, name): (u32, &&str)| {
            Arc::new(Policy {
                id: PolicyId(id),
                name: (*name).to_owned(),
                duration: 0,
                group_duration: 1,
                replication: 1,
                groups: Vec::new(),
                deleted: Vec::new(),
            })
        };
        let database = Database {
            id: DatabaseId(1),
            name: "metrics".to_owned(),
            default_policy: PolicyId(0),
            policies: (0..).zip(policies).map(policy).collect(),
            measurements: Vec::new(),
        };
        ClusterMap { databases: vec![Arc::new(database)], ..ClusterMap::default() }
    }

    fn to(database: &str, policy: Option<&str>) -> WriteDestination {
        let database = database.to_owned();
        let policy = policy.map(str::to_owned);
        WriteDestination {
            database,
            policy,
            level: Level::Quorum,
            awaits_live_replicas: false,
            convert_integers: true,
        }
    }

    #[test]
    fn few_long_points_are_a_batch_of_their_own() {
        let batch = |points: i64, bytes: usize| {
            let mut batch = Batch::new();
            for time in 0..points {
                let point = Point::builder("log").tag("host", format!("h{time}"));
                batch.push(&point.field("text", "x".repeat(bytes)).at(time).unwrap());
            }
            batch
        };
        assert!(is_small(&batch(200, 100), 200));
        assert!(!is_small(&batch(201, 100), 200));
        assert!(!is_small(&batch(100, 12_000), 200));
    }

    #[test]
    fn many_points_of_one_long_series_are_not_copied_for_sharing() {
        let mut batch = Batch::new();
        let host = "h".repeat(30_000);
        for time in 0..200 {
            batch.push(&Point::builder("m").tag("host", &host).field("v", 1.0).at(time).unwrap());
        }
        assert!(batch.approximate_bytes() < SHARED_BYTES && !is_small(&batch, 200));
    }

    /// The lookup succeeds without asking a node.
    #[test]
    fn autogen_is_found_in_every_map() {
        let found = |policies: &[&str], policy| find(&map(policies), &to("metrics", policy));
        assert_eq!(found(&["default"], Some("autogen")), Ok(to("metrics", None)));
        for own in [None, Some("year"), Some("autogen")] {
            assert_eq!(found(&["default", "year", "autogen"], own), Ok(to("metrics", own)));
        }
        let missing = found(&["default"], Some("year")).unwrap_err();
        assert_eq!(
            (missing.status.as_u16(), &missing.text[..]),
            (404, "retention policy not found: year")
        );
        let missing = find(&map(&["default"]), &to("none", None)).unwrap_err();
        assert_eq!(
            (missing.status.as_u16(), &missing.text[..]),
            (404, "database not found: \"none\"")
        );
    }
}
