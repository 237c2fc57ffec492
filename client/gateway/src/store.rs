//! Brings batches into the cluster, and says what became of their points.
//!
//! Invariants: a request is a success only when all its points have reached its level, or were refused for good and are
//! named. If any may still succeed, the whole request is 503: sending it again changes nothing that is there. Requests
//! with few points share batches through one [`Writer`] for each destination, and each still gets its own outcome.

use std::{
    borrow::Cow,
    collections::{HashMap, HashSet},
    pin::pin,
    sync::{Mutex, PoisonError},
    time::Duration,
};

use quorate_client::{
    Batch, Client, ClusterMap, Code, Error, Level, Point, Pushed, Receipt, Sent, WriteError,
    WriteOptions, Writer, WriterConfig, error::RowId,
};
use tokio::time::{Instant, sleep_until, timeout_at};

use crate::{config::GatewayConfig, refusal::Refusal};

mod reasons;

pub(crate) use reasons::{Rejected, quoted};

/// Memory of points that wait in one shared writer, in bytes.
const WRITER_BYTES: usize = 16 << 20;
/// Batches that take more memory are not shared, however few points they have: others would wait for their bytes.
const SHARED_BYTES: usize = 256 << 10;
/// The same for their rows as single points: many rows may share one long series key.
const POINT_BYTES: usize = 2 * SHARED_BYTES;
/// How often the rows of a batch are still divided when half of the time of its request is over. Dividing until the deadline
/// would end in 503, and the sender would come back with the same rows for ever.
const LATE_DIVISIONS: usize = 64;
/// What a measurement, a column and a field of a single point take in memory beside their names and values, in bytes.
const MEASUREMENT_BYTES: usize = 1 << 10;
const COLUMN_BYTES: usize = 256;
const FIELD_BYTES: usize = 72;
/// What clients of InfluxDB call the policy that a database begins with.
const FIRST_POLICY: &str = "autogen";

/// Where points go.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Destination {
    pub(crate) database: String,
    /// None for the default one.
    pub(crate) policy: Option<String>,
    pub(crate) level: Level,
}

impl Destination {
    /// For a write that may take so long.
    fn options(&self, time: Duration) -> WriteOptions {
        WriteOptions {
            timeout: time,
            retry_for: time,
            retention_policy: self.policy.clone(),
            ..WriteOptions::at(self.level)
        }
    }
}

/// What became of the points of a batch. A point that is in neither count may still succeed.
#[derive(Debug, Default)]
pub(crate) struct Written {
    /// Points that have reached the level.
    pub(crate) stored: usize,
    pub(crate) rejected: Rejected,
}

impl Written {
    /// Counts the stored and the expired rows of a write of so many rows.
    pub(crate) fn add(&mut self, rows: usize, outcome: &Result<Receipt, WriteError>) {
        let (dropped, failed) = match outcome {
            Ok(receipt) => (receipt.dropped, 0),
            Err(error) => {
                (error.receipt.dropped, error.failed.iter().map(|it| it.rows.len()).sum())
            }
        };
        self.stored += rows.saturating_sub(failed + dropped.map_or(0, |it| it.points));
        self.rejected.add_dropped(dropped);
    }
}

/// The cluster, as endpoints write into it.
pub(crate) struct Store {
    client: Client,
    config: GatewayConfig,
    /// What each is for, and when it was last used.
    writers: Mutex<HashMap<Destination, (Writer, Instant)>>,
}

impl Store {
    pub(crate) fn new(client: Client, config: GatewayConfig) -> Self {
        Self { client, config, writers: Mutex::default() }
    }

    pub(crate) const fn client(&self) -> &Client {
        &self.client
    }

    /// The destination as the cluster has it: its database is there, and its policy has a name that the cluster knows.
    pub(crate) async fn find(
        &self,
        to: Destination,
        deadline: Instant,
    ) -> Result<Destination, Refusal> {
        let mut found = find(&self.client.map(), &to);
        if found.is_err() {
            // Somebody may just have made it.
            let fresh = timeout_at(deadline, self.client.databases()).await;
            fresh.map_err(|_| late())?.map_err(|error| refused(&error))?;
            found = find(&self.client.map(), &to);
        }
        if found.is_err() {
            // An old map lacks it, too, and Telegraf throws a batch away if its database is missing and cannot be created.
            let patience = deadline.saturating_duration_since(Instant::now()) / 2;
            let map = timeout_at(deadline, self.client.current_map(patience)).await.ok();
            let map =
                map.and_then(Result::ok).ok_or_else(|| Refusal::passing(Code::NoLeader.text()))?;
            found = find(&map, &to);
            if self.config.create_databases && map.database_named(&to.database).is_none() {
                let made = timeout_at(deadline, self.client.create_database(&to.database)).await;
                made.map_err(|_| late())?.map_err(|error| refused(&error))?;
                found = find(&self.client.map(), &to);
            }
        }
        found
    }

    /// Writes a batch to where [`Self::find`] has found, with the points of other requests if it is small. Points that were
    /// refused for good are no error.
    pub(crate) async fn write(
        &self,
        to: &Destination,
        batch: &Batch,
        deadline: Instant,
        written: &mut Written,
    ) -> Result<(), Refusal> {
        if is_small(batch, self.config.shared_points)
            && let Some(writer) = self.writer(to)
        {
            return self.share(&writer, to, batch, deadline, written).await;
        }
        self.alone(to, batch, deadline, written).await
    }

    /// Begins to write a batch, which is free again at once. Nothing is tried twice.
    pub(crate) async fn send(&self, to: &Destination, batch: &Batch, deadline: Instant) -> Sent {
        let options = to.options(deadline.saturating_duration_since(Instant::now()));
        self.client.send(&to.database, batch, &options).await
    }

    /// Writes a batch that is nobody else's. Where one row costs its neighbours the place, the rows are divided until only
    /// those are left out that cannot be stored.
    pub(crate) async fn alone(
        &self,
        to: &Destination,
        batch: &Batch,
        deadline: Instant,
        written: &mut Written,
    ) -> Result<(), Refusal> {
        let (mut left, mut divisions) = (vec![Cow::Borrowed(batch)], LATE_DIVISIONS);
        // Halves keep the version of the first attempt, so that they replace nothing of the request's later batches.
        let mut version = None;
        while let Some(batch) = left.pop() {
            let time = deadline.saturating_duration_since(Instant::now());
            let options = WriteOptions { version, ..to.options(time) };
            let outcome = self.client.write(&to.database, &batch, &options).await;
            written.add(batch.rows(), &outcome);
            let Err(error) = outcome else { continue };
            passing(&error)?;
            version = Some(error.receipt.version);
            for failed in &error.failed {
                let divides = costs_neighbours(failed.code) && failed.shard.is_some();
                if divides
                    && divisions > 0
                    && let Some(halves) = halves(&batch, &failed.rows)
                {
                    divisions -= usize::from(Instant::now() + self.config.timeout() / 2 > deadline);
                    left.extend(halves.map(Cow::Owned));
                    continue;
                }
                // The others have one reason together.
                let named = if costs_neighbours(failed.code) { failed.rows.len() } else { 1 };
                for row in failed.rows.iter().take(named) {
                    written.rejected.refuse(1, || {
                        let point = batch.point(row.measurement as usize, row.row);
                        self.reason(to, failed.code, &failed.detail, point.as_ref())
                    });
                }
                written.rejected.points += failed.rows.len().saturating_sub(named);
            }
        }
        Ok(())
    }

    /// Sends points together with those of other requests.
    async fn share(
        &self,
        writer: &Writer,
        to: &Destination,
        batch: &Batch,
        deadline: Instant,
        written: &mut Written,
    ) -> Result<(), Refusal> {
        let points: Vec<Point> = batch.points().collect();
        let mut pending = Vec::with_capacity(points.len());
        let pushing = async {
            for point in &points {
                pending.push(writer.push(point).await);
            }
        };
        let mut result = timeout_at(deadline, pushing).await.map_err(|_| late());
        // Refused because of a point that shared their batch, perhaps of another sender.
        let mut again = Batch::new();
        let mut over = pin!(sleep_until(deadline));
        // One late point does not end this loop: the points behind it may be stored, and must be counted.
        for (point, pushed) in points.iter().zip(pending) {
            let outcome = tokio::select! {
                biased;
                outcome = async { pushed?.await } => Some(outcome),
                () = &mut over => None,
            };
            match outcome {
                Some(Ok(Pushed::Dropped)) => written.rejected.add_old(point.time()),
                Some(Ok(_)) => written.stored += 1,
                Some(Err(error)) if costs_neighbours(error.code) => again.push(point),
                Some(Err(error)) if crate::refusal::stays(error.code) => {
                    let reason = || self.reason(to, error.code, &error.detail, Some(point));
                    written.rejected.refuse(1, reason);
                }
                Some(Err(error)) => result = Err(Refusal::passing(error.to_string())),
                None => result = Err(late()),
            }
        }
        result?;
        if again.is_empty() { Ok(()) } else { self.alone(to, &again, deadline, written).await }
    }

    /// The shared writer of a destination; none if there are too many others, all of them busy, or if much waits in it:
    /// that may be for one slow shard, which others need not wait for.
    fn writer(&self, to: &Destination) -> Option<Writer> {
        let mut writers = self.writers.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some((writer, used)) = writers.get_mut(to) {
            *used = Instant::now();
            return Some(writer.clone()).filter(|it| it.waiting_bytes() < WRITER_BYTES / 2);
        }
        if writers.len() >= self.config.shared_writers as usize {
            let idle = writers.iter().filter(|(_, (writer, _))| writer.waiting_bytes() == 0);
            let oldest = idle.min_by_key(|(_, (_, used))| *used).map(|(to, _)| to.clone())?;
            writers.remove(&oldest);
        }
        let options = to.options(self.config.timeout());
        let config = WriterConfig { options, budget_bytes: WRITER_BYTES, ..Default::default() };
        let writer = self.client.writer(&to.database, config);
        writers.insert(to.clone(), (writer.clone(), Instant::now()));
        Some(writer)
    }

    /// Why a point was refused for good.
    fn reason(&self, to: &Destination, code: Code, detail: &str, point: Option<&Point>) -> String {
        let map = self.client.map();
        let known = map.database_named(&to.database);
        point.and_then(|point| reasons::of(code, point, known)).unwrap_or_else(|| match detail {
            "" => code.to_string(),
            detail => format!("{code}: {detail}"),
        })
    }
}

/// A destination as a map has it. Where no policy is called as InfluxDB calls its first one, that means the default one.
fn find(map: &ClusterMap, to: &Destination) -> Result<Destination, Refusal> {
    let database = map.database_named(&to.database);
    let database = database
        .ok_or_else(|| Refusal::missing(format!("database not found: {:?}", to.database)))?;
    match to.policy.as_deref() {
        Some(policy) if database.policy_named(Some(policy)).is_none() => {
            if policy != FIRST_POLICY {
                return Err(Refusal::missing(format!("retention policy not found: {policy}")));
            }
            Ok(Destination { policy: None, ..to.clone() })
        }
        _ => Ok(to.clone()),
    }
}

/// The memory of a batch while it is written, roughly, in bytes.
pub(crate) fn memory(batch: &Batch) -> usize {
    let measurements = batch.measurements();
    let columns: usize = measurements.iter().map(|it| it.columns().len()).sum();
    let values = batch.approximate_bytes();
    // A small batch is copied into single points.
    let copies = if values <= SHARED_BYTES { point_bytes(batch).unwrap_or(0) } else { 0 };
    values + MEASUREMENT_BYTES * measurements.len() + COLUMN_BYTES * columns + copies
}

/// The memory of the rows of a batch as single points, each with a key of its own; none if that is too much to share.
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

/// Whether the points of a batch travel with those of others.
fn is_small(batch: &Batch, points: u32) -> bool {
    batch.rows() <= points as usize
        && batch.approximate_bytes() <= SHARED_BYTES
        && point_bytes(batch).is_some()
}

fn refused(error: &Error) -> Refusal {
    Refusal::of(error.code(), error.to_string())
}

/// An error if any of the rows that failed may still succeed.
pub(crate) fn passing(error: &WriteError) -> Result<(), Refusal> {
    match error.failed.iter().find(|failed| !crate::refusal::stays(failed.code)) {
        Some(failed) if failed.detail.is_empty() => Err(Refusal::passing(failed.code.to_string())),
        Some(failed) => Err(Refusal::passing(format!("{}: {}", failed.code, failed.detail))),
        None => Ok(()),
    }
}

/// Whether nodes refuse all rows of a part because of one such row.
const fn costs_neighbours(code: Code) -> bool {
    matches!(code, Code::SeriesLimit | Code::FutureTime)
}

/// Some rows of a batch as two batches; none if they cannot be divided. Rows of one series and time stay together and in
/// their order, so that the later one wins.
fn halves(batch: &Batch, rows: &[RowId]) -> Option<[Batch; 2]> {
    let wanted: HashSet<_> = rows.iter().map(|it| (it.measurement as usize, it.row)).collect();
    let rows = batch.rows_iter().filter(|(at, row, ..)| wanted.contains(&(*at, *row)));
    let mut rows: Vec<_> = rows.map(|(at, row, series, time)| ((series, time), at, row)).collect();
    rows.sort_unstable();
    let distinct: Vec<_> = rows.chunk_by(|a, b| a.0 == b.0).collect();
    let (first, second) = distinct.split_at(distinct.len() / 2);
    (!first.is_empty()).then(|| {
        [first, second].map(|half| {
            let mut picked = Batch::new();
            let rows = half.iter().copied().flatten();
            rows.filter_map(|(_, at, row)| batch.point(*at, *row)).for_each(|it| picked.push(&it));
            picked
        })
    })
}

fn late() -> Refusal {
    Refusal::passing("the cluster took longer than timeout_ms; send it again")
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use quorate_client::{Database, DatabaseId, Policy};
    use quorate_protocol::id::PolicyId;

    use super::*;

    /// A map with the database `metrics` and these policies, of which the first is the default one.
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

    fn to(database: &str, policy: Option<&str>) -> Destination {
        let (database, policy) = (database.to_owned(), policy.map(str::to_owned));
        Destination { database, policy, level: Level::Quorum }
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
        let (mut batch, host) = (Batch::new(), "h".repeat(30_000));
        for time in 0..200 {
            batch.push(&Point::builder("m").tag("host", &host).field("v", 1.0).at(time).unwrap());
        }
        assert!(batch.approximate_bytes() < SHARED_BYTES && !is_small(&batch, 200));
    }

    #[test]
    fn rows_of_one_series_and_time_are_never_divided() {
        let mut batch = Batch::new();
        for (value, time) in [(1.0, 5), (2.0, 6), (3.0, 5), (4.0, 7)] {
            batch.push(&Point::builder("m").field("v", value).at(time).unwrap());
        }
        let lines = |rows: &[u32]| {
            let rows: Vec<_> = rows.iter().map(|row| RowId { measurement: 0, row: *row }).collect();
            let text = |it: Point| String::from_utf8_lossy(&it.to_line()).into_owned();
            let lines = |half: Batch| half.points().map(text).collect::<Vec<_>>().join(";");
            halves(&batch, &rows).map(|both| both.map(lines).join(" | "))
        };
        assert_eq!(lines(&[0, 1, 2]).as_deref(), Some("m v=1 5;m v=3 5 | m v=2 6"));
        assert_eq!((lines(&[0, 2]), lines(&[3])), (None, None));
    }

    /// What a map has, no node is asked for.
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
