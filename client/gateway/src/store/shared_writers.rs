//! Coalesces the points of small requests into shared batches, with one [`Writer`] for each
//! destination.
//!
//! Invariant: each request gets the outcomes of its own points.

use std::{collections::HashMap, pin::pin, sync::Mutex, time::Duration};

use quorate_client::{
    Batch, Client, Point, Writer,
    error::Certainty,
    writer::{Pushed, WriterConfig},
};
use quorate_memory::MutexExt;
use tokio::time::{Instant, sleep_until, timeout_at};

use super::{
    BatchWriteOutcome, WriteDestination, reason, series_cache_memory::UNUSED_FOR, timed_out,
    unavailable,
};
use crate::{
    config::GatewayConfig,
    http::{
        advice::explain,
        causes::RefusalCause,
        refusal::{HttpRefusal, is_permanent},
    },
};

/// The most memory of points that wait in one shared writer, in bytes.
const WRITER_BYTES: usize = 16 << 20;
/// How long a request waits beyond its deadline. The writer's time began a moment later, and only
/// its error has the reason.
const REASON_GRACE: Duration = Duration::from_millis(250);

/// The writer of each destination, and when it was last used.
#[derive(Default)]
pub(super) struct SharedWriters(Mutex<HashMap<WriteDestination, (Writer, Instant)>>);

impl SharedWriters {
    /// The shared writer of a destination. Returns `None` if the maximum number of writers is busy,
    /// or if this writer has a large backlog. That backlog may be for one slow shard, for which
    /// other requests need not wait.
    pub(super) fn get(
        &self,
        client: &Client,
        config: &GatewayConfig,
        to: &WriteDestination,
    ) -> Option<Writer> {
        let budget_bytes = WRITER_BYTES.min(config.buffer_bytes as usize / 4);
        let mut writers = self.0.locked();
        if let Some((writer, used)) = writers.get_mut(to) {
            *used = Instant::now();
            return Some(writer.clone()).filter(|writer| writer.waiting_bytes() < budget_bytes / 2);
        }

        if writers.len() >= config.shared_writers as usize {
            let idle = writers.iter().filter(|(_, (writer, _))| writer.waiting_bytes() == 0);
            let oldest = idle.min_by_key(|(_, (_, used))| *used).map(|(to, _)| to.clone())?;
            writers.remove(&oldest);
        }

        let options = to.options(config.timeout());
        let config = WriterConfig { options, budget_bytes, ..Default::default() };
        let writer = client.writer(&to.database, config);
        writers.insert(to.clone(), (writer.clone(), Instant::now()));
        Some(writer)
    }

    /// Drops the shared writers that no request has used for a while.
    pub(super) fn free_unused(&self) {
        let mut writers = self.0.locked();
        writers
            .retain(|_, (writer, used)| used.elapsed() < UNUSED_FOR || writer.waiting_bytes() > 0);
    }
}

/// Sends points together with those of other requests.
pub(super) async fn push(
    client: &Client,
    writer: &Writer,
    to: &WriteDestination,
    batch: &Batch,
    deadline: Instant,
    written: &mut BatchWriteOutcome,
) -> Result<(), HttpRefusal> {
    let points: Vec<Point> = batch.points().collect();
    let pending =
        timeout_at(deadline, writer.push_together(&points)).await.map_err(|_| timed_out())?;
    let pending =
        pending.map_err(|error| HttpRefusal::temporary(explain(&error, &error.advice())))?;

    let mut result = Ok(());
    let mut over = pin!(sleep_until(deadline + REASON_GRACE));
    let mut is_in_doubt = false;
    // One late point does not end this loop: later points may be stored, and must be counted.
    for (point, pushed) in points.iter().zip(pending) {
        let outcome = tokio::select! {
            biased;
            outcome = pushed => Some(outcome),
            () = &mut over => None,
        };
        match outcome {
            Some(Ok(Pushed::Dropped)) => written.rejected.add_old(point.time()),
            Some(Ok(_)) => written.stored += 1,
            Some(Err(error)) if is_permanent(error.code) => {
                let reason = || reason(client, to, error.code, error.explanation(), Some(point));
                written.rejected.note_certainty(error.code, error.certainty);
                written.rejected.refuse(RefusalCause::of_code(error.code), 1, reason);
            }
            Some(Err(error)) => {
                is_in_doubt |= error.certainty != Certainty::Definite;
                result = Err(unavailable(explain(&error, &error.advice()), is_in_doubt));
            }
            None => result = Err(timed_out()),
        }
    }
    result
}
