//! The points of one request on their way into the cluster, a batch at a time.
//!
//! Invariants: a batch has at most a few thousand rows and a few MiB, even if a request refers to a long name in one byte,
//! a million times. Other requests get to run between two batches. The deadline also ends a request that stores nothing.

use quorate_client::{Batch, Sent};
use tokio::{task::yield_now, time::Instant};

use crate::{
    refusal::Refusal,
    store::{Destination, Rejected, Store, passing},
    wire::Malformed,
};

/// Points of one batch.
const POINTS: usize = 5_000;
/// What one batch may cost, in bytes.
const COST: usize = 8 << 20;
/// What a series costs beside its name.
pub(crate) const SERIES: usize = 512;

/// What became of the points of a request so far.
#[derive(Debug, Default)]
pub(crate) struct Intake {
    /// The batch that is being filled.
    pub(crate) batch: Batch,
    /// Points that were read for this batch, whether they are in it or not.
    points: usize,
    /// What this batch cost, in bytes of memory or of work, roughly.
    cost: usize,
    /// Whether the last batch ended because it was full, so that another one may follow.
    was_full: bool,
    /// Points that have reached the level.
    pub(crate) stored: usize,
    /// Points without a number that could be stored.
    pub(crate) left_out: usize,
    /// Points that were refused for good, here or by the cluster.
    pub(crate) rejected: Rejected,
}

impl Intake {
    /// Begins with this batch, which has no rows.
    pub(crate) fn with(batch: Batch) -> Self {
        Self { batch, ..Self::default() }
    }

    pub(crate) const fn is_full(&self) -> bool {
        self.room() == 0
    }

    /// How many points may still be read for this batch.
    pub(crate) const fn room(&self) -> usize {
        if self.cost < COST { POINTS.saturating_sub(self.points) } else { 0 }
    }

    /// Notes how many points were read.
    pub(crate) const fn count(&mut self, points: usize) {
        self.points += points;
    }

    /// Notes what something cost, in bytes.
    pub(crate) const fn spend(&mut self, bytes: usize) {
        self.cost += bytes;
    }

    /// The batch as it is; the next one is empty.
    pub(crate) fn take(&mut self) -> Batch {
        self.was_full = self.is_full();
        (self.points, self.cost) = (0, 0);
        std::mem::take(&mut self.batch)
    }

    /// The last batch, if there is something in it.
    pub(crate) fn rest(&mut self) -> Option<Batch> {
        Some(self.take()).filter(|batch| !batch.is_empty())
    }

    /// The request is done.
    fn end(&self) {
        metrics::counter!("quorate_gateway_left_out_total").increment(self.left_out as u64);
    }
}

/// A request as the batches that it becomes.
pub(crate) trait Batches {
    /// The next batch, which may be empty; none at the end.
    fn next_batch(&mut self) -> Result<Option<Batch>, Malformed>;

    fn intake(&mut self) -> &mut Intake;

    /// Takes a batch back that has been written, for a request that can use it again.
    fn give_back(&mut self, _: Batch) {}
}

/// Writes everything that a request becomes. What was refused for good is no error.
pub(crate) async fn write(
    store: &Store,
    to: &Destination,
    request: &mut impl Batches,
    deadline: Instant,
) -> Result<(), Refusal> {
    loop {
        let batch = match request.next_batch() {
            Ok(Some(batch)) => batch,
            Ok(None) => break,
            Err(error) => {
                let stored = request.intake().stored;
                let told = format!("{error}; {stored} points before that place are stored");
                return Err(Refusal::invalid(told));
            }
        };
        if Instant::now() >= deadline {
            return Err(Refusal::passing(
                "the request took longer than timeout_ms; send less at once",
            ));
        }
        let rejected = store.write(to, &batch, deadline).await?;
        let intake = request.intake();
        intake.stored += batch.rows().saturating_sub(rejected.points);
        intake.rejected.join(rejected);
        request.give_back(batch);
        yield_now().await;
    }
    request.intake().end();
    Ok(())
}

/// The batches of a request that are on their way, and how many rows each has.
#[derive(Debug)]
pub(crate) struct UnderWay(Vec<(Sent, usize)>);

/// Sends everything that a request becomes, without waiting for the cluster. None if the request is malformed or late:
/// [`write()`] tells its sender.
pub(crate) async fn send(
    store: &Store,
    to: &Destination,
    request: &mut impl Batches,
    deadline: Instant,
) -> Option<UnderWay> {
    let mut sent = Vec::new();
    while let Some(batch) = request.next_batch().ok()? {
        if Instant::now() >= deadline {
            return None;
        }
        if !batch.is_empty() {
            sent.push((store.send(to, &batch, deadline).await, batch.rows()));
        }
        request.give_back(batch);
        if request.intake().was_full {
            yield_now().await;
        }
    }
    Some(UnderWay(sent))
}

impl UnderWay {
    /// Waits for the cluster. False if rows have failed and there is time to [`write()`] the request, which finds out which of
    /// them can be stored.
    pub(crate) async fn arrive(
        self,
        intake: &mut Intake,
        deadline: Instant,
    ) -> Result<bool, Refusal> {
        for (sent, rows) in self.0 {
            let dropped = match sent.outcome().await {
                Ok(receipt) => receipt.dropped,
                Err(error) if Instant::now() >= deadline => return passing(&error).map(|()| false),
                Err(_) => return Ok(false),
            };
            intake.stored += rows.saturating_sub(dropped.map_or(0, |dropped| dropped.points));
            intake.rejected.add_dropped(dropped);
        }
        intake.end();
        Ok(true)
    }
}
