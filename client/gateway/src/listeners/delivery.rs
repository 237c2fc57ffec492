//! Parses what is in a listener's queue, and writes the points in batches.
//!
//! Invariants: one batch is written at a time, so the later of two equal points wins. A point that the cluster refuses
//! affects no other, although many senders share a batch. The senders never repeat anything, so a batch is retried here.

use std::{
    mem::{replace, take},
    net::SocketAddr,
    sync::Arc,
    time::Duration,
};

use quorate_client::{Batch, Point};
use quorate_protocol::point::Value;
use tokio::time::{Instant, sleep, timeout_at};
use tokio_util::sync::CancellationToken;

use super::{
    Format,
    losses::{Loss, Losses},
    queue::{Parcel, Parcels, reserve},
};
use crate::{
    access::Caller,
    audit::Author,
    lines::{names_time, without_time},
    refusal::Refusal,
    shared::Shared,
    store::{self, Destination, Rejected, Written},
};

/// How long a batch waits for more points.
const LINGER: Duration = Duration::from_millis(50);
/// A batch ends at any of these sizes. Each of Graphite's names may be a column of its own.
const BATCH_POINTS: usize = 5_000;
const BATCH_COLUMNS: usize = 500;
const BATCH_BYTES: usize = 1 << 20;
/// How long a batch is retried, which outlasts an election or the restart of a node, and the pause between attempts.
const RETRY_FOR: Duration = Duration::from_secs(30);
const RETRY_PAUSE: Duration = Duration::from_millis(250);

pub(super) struct Delivery {
    pub(super) shared: Arc<Shared>,
    pub(super) addr: SocketAddr,
    pub(super) format: Format,
    pub(super) to: Destination,
    pub(super) losses: Arc<Losses>,
}

impl Delivery {
    /// Runs until the sockets are closed and the queue is empty. At `end`, it counts what is left as lost.
    pub(super) async fn run(self, mut parcels: Parcels, end: CancellationToken) {
        let mut unwritten = 0;
        if end.run_until_cancelled(self.deliver(&mut parcels, &mut unwritten)).await.is_none() {
            while let Ok(parcel) = parcels.receiver.try_recv() {
                unwritten += self.parse(&parcel).len();
            }
            let why = "the cluster has not confirmed them within stop_timeout_ms";
            self.losses.count(Loss::Busy, unwritten as u64, why);
        }
    }

    /// Keeps the number of points that are parsed, but neither stored nor counted as lost, in `unwritten`.
    async fn deliver(&self, parcels: &mut Parcels, unwritten: &mut usize) {
        while let Some(first) = parcels.receiver.recv().await {
            let (mut batch, mut size) = (Batch::new(), Size::default());
            let (mut next, due) = (Some(first), Instant::now() + LINGER);
            while let Some(parcel) = next {
                let points = self.parse(&parcel);
                *unwritten += points.len();
                for point in points {
                    size.push(&mut batch, &point);
                    if size.is_full() {
                        self.write(take(&mut batch), parcels).await;
                        *unwritten -= take(&mut size).points;
                    }
                }
                drop(parcel);
                next = timeout_at(due, parcels.receiver.recv()).await.ok().flatten();
            }
            self.write(batch, parcels).await;
            *unwritten -= size.points;
        }
    }

    fn parse(&self, parcel: &Parcel) -> Vec<Point> {
        let mut points = Vec::new();
        self.format.parse(&parcel.bytes, parcel.arrived, &mut |parsed| match parsed {
            Ok(point) => points.push(point),
            Err(dropped) => self.losses.count(dropped.loss, 1, &dropped.why),
        });
        points
    }

    async fn write(&self, mut batch: Batch, parcels: &Parcels) {
        if names_time(&batch) {
            let mut rejected = Rejected::default();
            batch = without_time(&batch, &mut rejected);
            self.count_rejected(&rejected);
        }
        if batch.is_empty() {
            return;
        }
        let _share = reserve(&self.shared.memory_budget, store::memory(&batch)).await;
        let give_up = Instant::now() + RETRY_FOR;
        loop {
            let mut written = Written::default();
            let failure = self.attempt(&batch, &mut written).await.err();
            let is_temporary = failure.as_ref().is_some_and(|it| it.retry_after().is_some());
            // Shards that are down must not crowd out the points of those that are up.
            let is_in_the_way = written.stored > 0 && parcels.is_crowded();
            if is_temporary && !is_in_the_way && Instant::now() < give_up {
                sleep(RETRY_PAUSE).await;
                continue;
            }
            self.shared.senders.count(None, written.stored);
            self.count_rejected(&written.rejected);
            if let Some(failure) = failure {
                let left = batch.rows().saturating_sub(written.stored + written.rejected.points);
                let loss = if is_temporary { Loss::Busy } else { Loss::Refused };
                self.losses.count(loss, left as u64, &failure.text);
            }
            return;
        }
    }

    async fn attempt(&self, batch: &Batch, written: &mut Written) -> Result<(), Refusal> {
        let Shared { store, config, .. } = &*self.shared;
        let deadline = Instant::now() + config.timeout();
        let author = Author { caller: Caller::Anybody, address: self.addr };
        let to = store.find(self.to.clone(), &author, deadline).await?;
        store.alone(&to, batch, None, deadline, written).await
    }

    fn count_rejected(&self, rejected: &Rejected) {
        if !rejected.is_empty() {
            self.losses.count(Loss::Refused, rejected.points as u64, &rejected.reasons());
        }
    }
}

/// The size of a batch, which would take long to compute after each point.
#[derive(Default)]
struct Size {
    points: usize,
    /// The number of columns of each measurement, and their sum.
    columns: (Vec<usize>, usize),
    bytes: usize,
}

impl Size {
    fn push(&mut self, batch: &mut Batch, point: &Point) {
        let (at, _) = batch.push_row(point);
        let (each, sum) = &mut self.columns;
        each.resize(batch.measurements().len(), 0);
        let columns = batch.measurements()[at].columns().len();
        *sum += columns - replace(&mut each[at], columns);
        let text = |value: &Value| if let Value::String(text) = value { text.len() } else { 0 };
        let fields = point.fields().iter().map(|(name, value)| name.len() + text(value));
        self.bytes += point.key().len() + fields.sum::<usize>();
        self.points += 1;
    }

    const fn is_full(&self) -> bool {
        self.points >= BATCH_POINTS || self.columns.1 >= BATCH_COLUMNS || self.bytes >= BATCH_BYTES
    }
}
