//! Parses the content of a listener's queue, and writes the points in batches.
//!
//! Invariants: one new batch is written at a time, and a batch that is retried keeps a version from
//! before the next one. So the later of two equal points wins. A point that the cluster refuses
//! affects no other point, although many senders share a batch. The senders never retry, so points
//! that fail temporarily are retried here, beside the new batches. Data that reaches a listener is
//! either stored, or counted as lost and reported to the nodes, even if the kernel drops it or the
//! gateway stops.

use std::{
    collections::HashSet,
    mem::{replace, take},
    net::{IpAddr, SocketAddr},
    sync::{Arc, Mutex},
    time::Duration,
};

use futures_util::future::join;
use hyper::StatusCode;
use quorate_client::{Batch, Point, error::RowId, write::Version};
use quorate_memory::MutexExt;
use quorate_protocol::{point::Value, shell};
use tokio::{
    sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel},
    time::{Instant, sleep, timeout_at},
};
use tokio_util::sync::CancellationToken;

use super::{
    ListenerFormat,
    backlog::{BacklogCapacity, BacklogPlace},
    losses::{ListenerLossKind, ListenerLosses},
    queue::{InputChunk, InputQueueReceiver, reserve},
};
use crate::{
    access::{CallerIdentity, audit::RequestAuthor},
    http::refusal::HttpRefusal,
    shared::SharedGatewayState,
    store::{self, BatchWriteOutcome, RejectedPoints, WriteDestination},
    write::{batching::BatchLimits, lines::point_without_time},
};

/// How long a batch waits for more points. No sender waits for it, and each batch costs the nodes a
/// sync.
const BATCHING_DELAY: Duration = Duration::from_secs(1);
/// A batch ends at either of these sizes, or when it has too many columns.
const BATCH_POINTS: usize = 5_000;
const BATCH_BYTES: usize = 1 << 20;
/// The pause after a temporary failure.
const RETRY_PAUSE: Duration = Duration::from_millis(250);

/// The task that empties the queue of one listener into the cluster.
pub(super) struct ListenerDelivery {
    pub(super) shared: Arc<SharedGatewayState>,
    pub(super) addr: SocketAddr,
    pub(super) format: ListenerFormat,
    pub(super) to: WriteDestination,
    pub(super) losses: Arc<ListenerLosses>,
}

/// The points of a batch that may still succeed.
struct FailedBatch {
    pending: PendingBatch,
    version: Version,
    _place: BacklogPlace,
}

/// The points that are parsed, but neither stored nor counted as lost, with one of their senders.
#[derive(Default)]
struct UnwrittenPoints(Mutex<Option<(IpAddr, usize)>>);

impl UnwrittenPoints {
    fn add(&self, sender: IpAddr, points: usize) {
        let mut unwritten = self.0.locked();
        let earlier = unwritten.map_or(0, |(_, count)| count);
        *unwritten = Some((sender, earlier + points));
    }

    fn remove(&self, points: usize) {
        if let Some((_, count)) = &mut *self.0.locked() {
            *count -= points;
        }
    }
}

impl ListenerDelivery {
    /// Runs until the sockets are closed and the queue is empty. Once `end` is cancelled, it counts
    /// the remaining points as lost.
    pub(super) async fn run(self, mut chunks: InputQueueReceiver, end: CancellationToken) {
        let working = async {
            let unwritten = UnwrittenPoints::default();
            let (failed, backlog) = unbounded_channel();
            let new = self.deliver(&mut chunks, failed, &unwritten);
            end.run_until_cancelled(join(new, self.retry(backlog, &unwritten))).await;

            let why = "the cluster did not acknowledge the points within stop_timeout_ms";
            let left = unwritten.0.locked().filter(|(_, points)| *points > 0);
            if let Some((sender, points)) = left {
                self.losses.count(ListenerLossKind::Busy, points as u64, sender, why);
            }
            while let Some(chunk) = chunks.receiver.recv().await {
                self.losses.count(
                    ListenerLossKind::Busy,
                    self.parse(&chunk).len() as u64,
                    chunk.sender,
                    why,
                );
            }
        };
        tokio::select! {
            () = working => {}
            () = self.losses.log.keep_reporting() => {}
        }
        self.losses.log.report(Duration::ZERO).await;
    }

    /// Collects the queued data into batches, and writes them. It hands the points that may still
    /// succeed to `failed`.
    async fn deliver(
        &self,
        chunks: &mut InputQueueReceiver,
        failed: UnboundedSender<FailedBatch>,
        unwritten: &UnwrittenPoints,
    ) {
        // Each of Graphite's names may be a column in a measurement of its own.
        let max_columns = BatchLimits::within(&self.shared.memory_budget).points;
        let backlog = BacklogCapacity::new(&self.shared.memory_budget);

        while let Some(first) = chunks.receiver.recv().await {
            let mut pending = PendingBatch::default();
            let mut next = Some(first);
            let due = Instant::now() + BATCHING_DELAY;
            while let Some(chunk) = next {
                let points = self.parse(&chunk);
                unwritten.add(chunk.sender, points.len());
                for point in points {
                    pending.push(&point, chunk.sender);
                    if pending.is_full(max_columns) {
                        self.write_new(take(&mut pending), &backlog, &failed, unwritten).await;
                    }
                }
                drop(chunk);
                next = timeout_at(due, chunks.receiver.recv()).await.ok().flatten();
            }
            self.write_new(pending, &backlog, &failed, unwritten).await;
        }
    }

    /// Makes the first attempt to write a batch, and puts what may still succeed into the backlog.
    async fn write_new(
        &self,
        mut pending: PendingBatch,
        backlog: &BacklogCapacity,
        failed: &UnboundedSender<FailedBatch>,
        unwritten: &UnwrittenPoints,
    ) {
        let Some((_, sender)) = pending.oldest else { return };
        let points = pending.points;
        let share = reserve(&self.shared.memory_budget, store::memory(&pending.batch)).await;

        // An attempt that waits for a connection would overtake the backlog.
        let client = self.shared.store.client();
        let failure = if !backlog.is_empty() && client.admin().connected_nodes().is_empty() {
            Some(HttpRefusal::temporary("no node of the cluster answers"))
        } else {
            backlog.give_head_start().await;
            self.write(&mut pending, None, unwritten).await
        };
        if pending.points < points {
            backlog.note_stored();
        }
        let Some(failure) = failure else { return };

        let version = client.new_version();
        match backlog.admit(store::memory(&pending.batch), share).await {
            // The other end runs for as long as this one.
            Some(place) => drop(failed.send(FailedBatch { pending, version, _place: place })),
            None => {
                let why = self.explain(&failure);
                self.losses.count(ListenerLossKind::Busy, pending.points as u64, sender, &why);
                unwritten.remove(pending.points);
            }
        }
    }

    /// Writes the batches of the backlog in their order, each for as long as it may succeed.
    async fn retry(
        &self,
        mut backlog: UnboundedReceiver<FailedBatch>,
        unwritten: &UnwrittenPoints,
    ) {
        while let Some(mut failed) = backlog.recv().await {
            while self.write(&mut failed.pending, Some(failed.version), unwritten).await.is_some() {
                sleep(RETRY_PAUSE).await;
            }
        }
    }

    fn parse(&self, chunk: &InputChunk) -> Vec<Point> {
        let mut points = Vec::new();
        let mut rejected = RejectedPoints::default();
        self.format.parse(&chunk.bytes, chunk.arrived, &mut |parsed| match parsed {
            Ok(point) => points.extend(point_without_time(point, &mut rejected)),
            Err(dropped) => self.losses.count(dropped.loss, 1, chunk.sender, &dropped.why),
        });
        self.count_rejected(&rejected, chunk.sender);
        points
    }

    /// Makes one attempt to write a batch. If some points may still succeed, only those stay in it,
    /// and their failure is returned. The others are counted as stored or lost.
    async fn write(
        &self,
        pending: &mut PendingBatch,
        version: Option<Version>,
        unwritten: &UnwrittenPoints,
    ) -> Option<HttpRefusal> {
        let (_, of_oldest) = pending.oldest?;
        let points = pending.points;
        let mut written = BatchWriteOutcome::default();
        let failure = self.attempt(&pending.batch, version, &mut written).await.err();

        self.shared.senders.count(None, written.stored);
        // Find a sender to name in the report. If no single row has failed, then points have
        // expired or the whole batch has failed, and the oldest point is affected either way.
        let sender = written.failed_row.and_then(|row| pending.sender_of(row)).unwrap_or(of_oldest);
        self.count_rejected(&written.rejected, sender);

        let left = points.saturating_sub(written.stored + written.rejected.points);
        let temporary = match failure {
            Some(failure) if failure.retry_after().is_none() => {
                let why = self.explain(&failure);
                self.losses.count(ListenerLossKind::Refused, left as u64, sender, &why);
                None
            }
            temporary => temporary,
        };

        if temporary.is_none() {
            *pending = PendingBatch::default();
        } else if left < points {
            pending.keep(written.failed_rows);
        }
        unwritten.remove(points - pending.points);
        temporary
    }

    async fn attempt(
        &self,
        batch: &Batch,
        version: Option<Version>,
        written: &mut BatchWriteOutcome,
    ) -> Result<(), HttpRefusal> {
        let SharedGatewayState { store, config, .. } = &*self.shared;
        let deadline = Instant::now() + config.timeout();
        let author = RequestAuthor { caller: CallerIdentity::Anybody, address: self.addr };
        let to = store.find(self.to.clone(), &author, deadline).await?;
        store.write(&to, batch, version, deadline, written).await
    }

    /// The cause of a failure, and the command that fixes it. A listener creates its database only
    /// with `create_databases`, because a stray packet must not get in the way of a restore.
    fn explain(&self, failure: &HttpRefusal) -> String {
        let WriteDestination { database, policy, .. } = &self.to;
        let has_database = self.shared.store.client().map().database_named(database).is_some();
        let why = &failure.text;
        match policy {
            _ if failure.status != StatusCode::NOT_FOUND => why.clone(),
            Some(policy) if has_database => {
                format!(
                    "{why}; create it with: quorate rp create {}",
                    shell::arguments(&[database, policy], "")
                )
            }
            _ => format!("{why}; create it with: quorate db create {}", shell::operand(database)),
        }
    }

    /// Counts rejected points as a loss. `sender` is the sender of the point that has the first
    /// reason.
    fn count_rejected(&self, rejected: &RejectedPoints, sender: IpAddr) {
        if !rejected.is_empty() {
            let reasons = rejected.reasons();
            let why = format!("{}{}", reasons.lines().next().unwrap_or_default(), rejected.hint());
            self.losses.count(ListenerLossKind::Refused, rejected.points as u64, sender, &why);
        }
    }
}

/// A batch with the senders of its points. It tracks its own size, which would be slow to compute
/// after each point.
#[derive(Default)]
struct PendingBatch {
    batch: Batch,
    /// For each point, the index of its measurement and its sender.
    senders: Vec<(usize, IpAddr)>,
    /// The time and the sender of the oldest point.
    oldest: Option<(i64, IpAddr)>,
    points: usize,
    /// The number of columns of each measurement, and their sum.
    columns: (Vec<usize>, usize),
    bytes: usize,
}

impl PendingBatch {
    fn push(&mut self, point: &Point, sender: IpAddr) {
        let (at, _) = self.batch.push_row(point);
        let measurements = self.batch.measurements();
        self.senders.push((at, sender));
        self.oldest = self.oldest.into_iter().chain([(point.time(), sender)]).min();
        let (each, sum) = &mut self.columns;
        each.resize(measurements.len(), 0);
        let columns = measurements[at].columns().len();
        *sum += columns - replace(&mut each[at], columns);
        let text = |value: &Value| if let Value::String(text) = value { text.len() } else { 0 };
        let fields = point.fields().iter().map(|(name, value)| name.len() + text(value));
        self.bytes += point.key().len() + fields.sum::<usize>();
        self.points += 1;
    }

    /// Removes all points but these, which keep their order.
    fn keep(&mut self, rows: Vec<RowId>) {
        let rows: HashSet<RowId> = rows.into_iter().collect();
        let all = take(self);

        let mut next_rows = vec![0; all.batch.measurements().len()];
        for (at, sender) in all.senders {
            let row = RowId { measurement: at as u32, row: next_rows[at] };
            next_rows[at] += 1;
            if rows.contains(&row)
                && let Some(point) = all.batch.point(at, row.row)
            {
                self.push(&point, sender);
            }
        }
    }

    fn sender_of(&self, row: RowId) -> Option<IpAddr> {
        let mut own = self.senders.iter().filter(|(at, _)| *at == row.measurement as usize);
        own.nth(row.row as usize).map(|(_, sender)| *sender)
    }

    const fn is_full(&self, max_columns: usize) -> bool {
        self.points >= BATCH_POINTS || self.columns.1 >= max_columns || self.bytes >= BATCH_BYTES
    }
}
