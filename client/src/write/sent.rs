//! Implements `Client::send`, a write in two steps. The first step encodes and sends the rows,
//! after which the caller may reuse the batch. The second step waits for the cluster's answer.
//!
//! Invariant: the write is attempted only once, because a retry would need the batch, which the
//! caller may have refilled.

use std::{fmt, sync::Arc};

use quorate_protocol::{
    batch::Batch,
    boxed,
    consistency::Level,
    id::{MetaIndex, Version},
};
use tracing::Instrument;

use super::{WhenBudgetFull, WriteCoordinator, outcomes::WriteOutcomes, report::WriteTelemetry};
use crate::{
    config::WriteOptions,
    core::{ClientCore, versions::WriteOrderTicket},
    error::{PendingRows, WriteError},
    history::HistoryRecorder,
    receipt::Receipt,
};

/// A write that is on its way; see [`Client::send`](crate::Client::send). Dropping it does not stop
/// the write.
#[must_use = "await the outcome to learn whether the rows are stored"]
pub struct Sent {
    version: Version,
    ticket: Option<Arc<WriteOrderTicket>>,
    pending: PendingRows,
    meta_index: MetaIndex,
    level: Level,
    recorder: HistoryRecorder,
    outcomes: WriteOutcomes,
    telemetry: WriteTelemetry,
}

/// Starts a write, and returns as soon as its rows are on their way.
pub(crate) async fn send(
    core: &Arc<ClientCore>,
    database: &str,
    batch: &Batch,
    options: &WriteOptions,
) -> Sent {
    let level = options.consistency;
    let telemetry = WriteTelemetry::begin(database, batch.rows(), level);
    let pending = PendingRows::all(options.version);
    let mut coordinator =
        WriteCoordinator::new(core, database, batch, pending, options, WhenBudgetFull::Wait);
    let start = coordinator.start(database, options.retention_policy.as_deref(), None);
    let started = start.instrument(telemetry.span.clone()).await;
    let meta_index = started.map_or_else(|| core.topology.map(), |(map, ..)| map).index;
    let WriteCoordinator { version, ticket, pending, recorder, outcomes, .. } = coordinator;
    Sent { version, ticket, pending, meta_index, level, recorder, outcomes, telemetry }
}

impl Sent {
    /// The version with which the rows were sent. If you rebuild the batch to send these rows
    /// again, pass this version in [`WriteOptions::version`].
    #[must_use]
    pub const fn version(&self) -> Version {
        self.version
    }

    /// Waits until every shard that the batch touched has reached the level.
    ///
    /// # Errors
    /// As [`Client::write`](crate::Client::write). The error identifies rows by their positions in
    /// the batch, so [`Client::resend`](crate::Client::resend) needs a batch that was filled in the
    /// same way.
    ///
    /// # Cancel safety
    /// Cancelling the call loses the outcome, but does not stop the write.
    #[boxed]
    pub async fn outcome(mut self) -> Result<Receipt, WriteError> {
        let (moved, _) = self.outcomes.collect().await;
        self.outcomes.give_up(moved);
        for part in std::mem::take(&mut self.outcomes.covered) {
            self.outcomes.doubt(part, self.ticket.as_deref());
        }

        let ticket = self.ticket.as_deref();
        let result = self.outcomes.finish(
            self.version,
            ticket,
            self.pending,
            self.meta_index,
            self.level,
            &self.recorder,
        );
        self.telemetry.end(&result);
        result
    }
}

impl fmt::Debug for Sent {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let parts = self.outcomes.started.len();
        f.debug_struct("Sent").field("version", &self.version).field("parts", &parts).finish()
    }
}
