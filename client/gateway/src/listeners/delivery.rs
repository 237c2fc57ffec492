//! Parses the content of a listener's queue, and writes the points in batches.
//!
//! Invariants: one batch is written at a time, so the later of two equal points wins. A point that
//! the cluster refuses affects no other point, although many senders share a batch. The senders
//! never retry, so points that fail temporarily begin the next batch. Data that reaches a listener
//! is either stored, or counted as lost and reported to the nodes, even if the kernel drops it or
//! the gateway stops.

use std::{
    collections::HashSet,
    mem::replace,
    net::{IpAddr, SocketAddr},
    sync::Arc,
    time::Duration,
};

use hyper::StatusCode;
use quorate_client::{Batch, Point, error::RowId};
use quorate_protocol::{point::Value, shell};
use tokio::time::{Instant, sleep, timeout, timeout_at};
use tokio_util::sync::CancellationToken;

use super::{
    ListenerFormat,
    losses::{ListenerLossKind, ListenerLosses},
    queue::{InputChunk, InputQueueReceiver, reserve},
};
use crate::{
    access::{CallerIdentity, audit::RequestAuthor},
    http::refusal::HttpRefusal,
    shared::SharedGatewayState,
    store::{self, BatchWriteOutcome, RejectedPoints, UnsharedReason, WriteDestination},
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

impl ListenerDelivery {
    /// Runs until the sockets are closed and the queue is empty. Once `end` is cancelled, it counts
    /// the remaining points as lost.
    pub(super) async fn run(self, mut chunks: InputQueueReceiver, end: CancellationToken) {
        let working = async {
            let mut unwritten = None;
            end.run_until_cancelled(self.deliver(&mut chunks, &mut unwritten)).await;
            let why = "the cluster did not acknowledge the points within stop_timeout_ms";
            if let Some((sender, points)) = unwritten {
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

    /// Collects the queued data into batches, and writes them. It keeps `unwritten` up to date with
    /// a sender and the number of the points that are parsed, but neither stored nor counted as
    /// lost, so that the caller can count them if this future is cancelled.
    async fn deliver(
        &self,
        chunks: &mut InputQueueReceiver,
        unwritten: &mut Option<(IpAddr, usize)>,
    ) {
        // Each of Graphite's names may be a column in a measurement of its own.
        let max_columns = BatchLimits::within(&self.shared.memory_budget).points;
        let mut pending = PendingBatch::default();

        loop {
            // Points that have failed do not wait for a sender.
            let has_failed_points = pending.points > 0;
            let mut next = if has_failed_points {
                timeout(BATCHING_DELAY, chunks.receiver.recv()).await.ok().flatten()
            } else {
                let Some(first) = chunks.receiver.recv().await else { return };
                Some(first)
            };

            let due = Instant::now() + BATCHING_DELAY;
            while let Some(chunk) = next {
                let points = self.parse(&chunk);
                *unwritten = Some((chunk.sender, pending.points + points.len()));
                for point in points {
                    pending.push(&point, chunk.sender);
                    while pending.is_full(max_columns) {
                        self.write(&mut pending, chunks, unwritten).await;
                    }
                }
                drop(chunk);
                next = timeout_at(due, chunks.receiver.recv()).await.ok().flatten();
            }
            self.write(&mut pending, chunks, unwritten).await;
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

    /// Makes one attempt to write a batch. Only the points that may still succeed stay in it, and
    /// the others are counted as stored or lost.
    async fn write(
        &self,
        pending: &mut PendingBatch,
        chunks: &InputQueueReceiver,
        unwritten: &mut Option<(IpAddr, usize)>,
    ) {
        let Some((_, of_oldest)) = pending.oldest else { return };
        let points = pending.points;
        let share = reserve(&self.shared.memory_budget, store::memory(&pending.batch)).await;
        let mut written = BatchWriteOutcome::default();
        let failure = self.attempt(&pending.batch, &mut written).await.err();

        self.shared.senders.count(None, written.stored);
        // Find a sender to name in the report. If no single row has failed, then points have
        // expired or the whole batch has failed, and the oldest point is affected either way.
        let sender = written.failed_row.and_then(|row| pending.sender_of(row)).unwrap_or(of_oldest);
        self.count_rejected(&written.rejected, sender);

        // Points for shards that are down must not block the points for shards that are up.
        pending.has_stored_some |= written.stored > 0;
        let blocks_queue = pending.has_stored_some && chunks.is_crowded();
        let is_temporary = failure.as_ref().is_some_and(|refusal| refusal.retry_after().is_some());
        let left = points.saturating_sub(written.stored + written.rejected.points);
        if is_temporary && !blocks_queue {
            if left < points {
                pending.keep(written.failed_rows);
            }
        } else {
            *pending = PendingBatch::default();
            if let Some(failure) = failure {
                let loss =
                    if is_temporary { ListenerLossKind::Busy } else { ListenerLossKind::Refused };
                self.losses.count(loss, left as u64, sender, &self.explain(&failure));
            }
        }
        drop(share);

        if let Some((_, count)) = unwritten {
            *count -= points - pending.points;
        }
        unwritten.take_if(|(_, count)| *count == 0);
        if pending.points > 0 {
            sleep(RETRY_PAUSE).await;
        }
    }

    async fn attempt(
        &self,
        batch: &Batch,
        written: &mut BatchWriteOutcome,
    ) -> Result<(), HttpRefusal> {
        let SharedGatewayState { store, config, .. } = &*self.shared;
        let deadline = Instant::now() + config.timeout();
        let author = RequestAuthor { caller: CallerIdentity::Anybody, address: self.addr };
        let to = store.find(self.to.clone(), &author, deadline).await?;
        store.write_alone(&to, batch, UnsharedReason::OnPurpose(None), deadline, written).await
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
    /// Whether points were stored beside those that have failed, so that only some shards are down.
    has_stored_some: bool,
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
        let all = replace(self, Self { has_stored_some: self.has_stored_some, ..Self::default() });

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
