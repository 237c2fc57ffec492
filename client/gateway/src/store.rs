//! Writes batches to the cluster, and reports the results of their points.
//!
//! `known_series` and `spare_batches` cache batches with their series for later requests.
//! `series_cache_memory` divides the memory between these two caches, and `active_series` finds the
//! batches whose series are no longer written. `history` plans long shard groups for past points.
//!
//! Invariants: a request succeeds only when each of its points has reached the consistency level,
//! or was refused permanently and is named in the response. If any point may still succeed, the
//! whole request gets 503, and sending it again does not change stored points. A database is
//! reported as missing only after the map was confirmed to be current.

use std::time::Duration;

use quorate_client::{
    Batch, Client, Error, Level, Point, WriteOptions,
    admin::ClusterMap,
    error::{Code, Explanation, RowId, WriteError, WriteErrorKind},
    write::{MAX_CALL_BYTES, MAX_CALL_ROWS, Receipt, Sent, Version},
};
use tokio::time::{Instant, timeout_at};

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
pub(crate) mod spare_batches;

pub(crate) use reasons::{
    FieldTypeConflict, NumberedLine, ProvisionalFieldTypes, RejectedPoints, TargetPolicy, quoted,
};

/// The most points of a batch for which the response names each refused point.
const MAX_NAMED_POINTS: usize = 200;
/// The memory in bytes of a measurement and of a column, apart from names and values.
const MEASUREMENT_BYTES: usize = 3 << 9;
const COLUMN_BYTES: usize = 256;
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
    /// The row that caused the failure of [`ClusterStore::write`], or else the row of its
    /// first reason.
    pub(crate) failed_row: Option<RowId>,
    /// All rows that [`ClusterStore::write`] has failed to write.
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

/// Which refused points of a batch the response names.
#[derive(Clone, Copy, PartialEq, Eq)]
enum NamedPoints {
    All,
    FirstOfEachReason,
}

/// The endpoints' access to the cluster. Writes take a destination from [`Self::find`], and points
/// that are refused permanently are not an error.
pub(crate) struct ClusterStore {
    client: Client,
    config: GatewayConfig,
}

impl ClusterStore {
    pub(crate) const fn new(client: Client, config: GatewayConfig) -> Self {
        Self { client, config }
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

    /// Writes the last batch of a request. If it is small, the response names each refused point.
    pub(crate) async fn write_last(
        &self,
        to: &WriteDestination,
        batch: &Batch,
        deadline: Instant,
        written: &mut BatchWriteOutcome,
    ) -> Result<(), HttpRefusal> {
        let is_small = batch.rows() <= MAX_NAMED_POINTS;
        let named = if is_small { NamedPoints::All } else { NamedPoints::FirstOfEachReason };
        self.write_and_report(to, batch, None, named, deadline, written).await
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

    /// Writes a batch. One that has been sent before comes with its version.
    pub(crate) async fn write(
        &self,
        to: &WriteDestination,
        batch: &Batch,
        version: Option<Version>,
        deadline: Instant,
        written: &mut BatchWriteOutcome,
    ) -> Result<(), HttpRefusal> {
        let named = NamedPoints::FirstOfEachReason;
        self.write_and_report(to, batch, version, named, deadline, written).await
    }

    async fn write_and_report(
        &self,
        to: &WriteDestination,
        batch: &Batch,
        version: Option<Version>,
        named: NamedPoints,
        deadline: Instant,
        written: &mut BatchWriteOutcome,
    ) -> Result<(), HttpRefusal> {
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
        let names_all = named == NamedPoints::All;
        let mut named = Vec::new();
        for failed in error.failed.iter().filter(|failed| is_permanent(failed.code)) {
            // With any other code all rows have the same reason, so only the first row is named.
            if names_all || matches!(failed.code, Code::SeriesLimit | Code::FutureTime) {
                named.extend(failed.rows.iter().map(|row| (row, 1, failed)));
            } else {
                named.extend(failed.rows.first().map(|row| (row, failed.rows.len(), failed)));
            }
        }
        if names_all {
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
    // The client may copy a small batch into a write that it shares with others.
    let copy =
        if batch.rows() <= MAX_CALL_ROWS { batch.row_bytes().min(MAX_CALL_BYTES) } else { 0 };
    // Tables that grow by doubling have spare capacity.
    values + values / 4 + MEASUREMENT_BYTES * measurements.len() + COLUMN_BYTES * columns + copy
}

fn refused(error: &Error) -> HttpRefusal {
    HttpRefusal::of_client(error)
}

/// Returns an error if any of the failed rows may still succeed.
pub(crate) fn check_permanent(error: &WriteError) -> Result<(), HttpRefusal> {
    let Some(failed) = error.failed.iter().find(|failed| !is_permanent(failed.code)) else {
        return Ok(());
    };
    let mut text = explain(failed, &failed.advice());
    if error.kind() != WriteErrorKind::Definite {
        text.push_str("; points of this request may be stored all the same");
    }
    Err(HttpRefusal::temporary(text))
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
