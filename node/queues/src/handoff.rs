//! Hinted handoff: writes that this node keeps for nodes that are down. Such a write is a *hint*,
//! and the node that it is for is its *target*. Each target has a durable queue, whose *accounts*
//! record which hints are pending and how the others have ended. One *committer* writes all queues,
//! with group commit.
//!
//! Invariant: [`Handoff::append`] answers only when the hint is written, checksummed and synced.
//! Every accepted hint ends exactly once (see [`Terminal`]), and the accounts balance across
//! crashes. Sessions append hints. The delivery task takes them with [`Handoff::peek`] and reports
//! results with [`Handoff::complete`]. A timer calls [`Handoff::expire`].
//!
//! Where to start reading: `queue.rs` has the state that readers share, `reading.rs` and `pick.rs`
//! hand hints out, and `log.rs` appends them. `record_outcome.rs` records how hints end, in
//! `accounts.rs` and `undelivered.rs`, which `ledger.rs` stores. `open.rs` opens everything at the
//! start. `space.rs` has the limits, `shed.rs` gives space back, and `spare.rs` keeps the hints
//! that must not expire. The operator's commands are in `inspect.rs`, `tally.rs`, `census.rs`,
//! `verify.rs`, `retry.rs` and `discard.rs`, and in `stopped.rs` for a stopped node.

mod accounts;
mod census;
mod config;
mod discard;
pub mod drain;
mod expire;
mod inspect;
mod ledger;
mod log;
mod open;
mod outcome;
mod pick;
mod quarantine;
mod queue;
mod reading;
mod record_outcome;
mod remaining;
mod retry;
mod shed;
mod space;
mod spare;
mod stats;
mod stopped;
mod tally;
mod undelivered;
mod verify;
mod versions;

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    path::PathBuf,
    sync::Arc,
};

use bytes::Bytes;
use quorate_protocol::{
    boxed,
    id::{NodeId, Sequence, ShardId},
    message::Fate,
};
use tokio::sync::watch;

use self::{
    log::{HandoffLog, HandoffOutcome, HandoffRequest, SharedQueues},
    queue::HintQueue,
    reading::HandOutLimits,
};
use crate::{
    disk::Disk,
    executor::Executor,
    losses::Losses,
    segment::commit::{Committer, Limits, SubmitError, TrySubmitError},
};

/// Repair marks: which owner may lack points of which shard, in which range of time.
pub mod marks {
    pub use crate::marks::{FILE, Mark, MarkReason, Marks};
}

pub use crate::handoff_error::HandoffError;
#[doc(hidden)]
pub use census::InQuarantine;
pub use config::HandoffConfig;
pub use drain::DrainConfig;
pub use expire::Expiry;
pub use inspect::{Look, Seen};
pub use ledger::is_slot;
pub use marks::{Mark, MarkReason, Marks};
pub use open::OpenReport;
pub use outcome::{DiscardReason, QuarantineReason, Terminal};
pub use quarantine::Quarantined;
pub use queue::HintRecord;
pub use retry::{Choice, Taken};
pub use stats::{QueueStats, Reason};
pub use stopped::Stopped;

/// The hint queues of a node, one per target.
#[derive(Debug)]
pub struct Handoff {
    committer: Committer<HandoffLog>,
    shared: Arc<SharedQueues>,
    directory: PathBuf,
    disk: Arc<dyn Disk>,
    executor: Executor,
    config: HandoffConfig,
    /// Held while `stats_soon` reads the ages of hints, so that a hung disk blocks at most one
    /// thread.
    reading_ages: Arc<tokio::sync::Mutex<()>>,
}

impl Handoff {
    /// Opens all queues under `directory`. `salt` is a random number that is drawn at each start.
    /// The call blocks while it reads the headers and the ends of live segments. Unreadable hints
    /// are noted in `losses`, now and later.
    ///
    /// # Errors
    /// Only if the directory itself cannot be used. Problems inside it are in the report.
    pub fn open(
        config: HandoffConfig,
        directory: PathBuf,
        salt: u64,
        disk: Arc<dyn Disk>,
        executor: Executor,
        losses: Losses,
    ) -> Result<(Self, OpenReport), HandoffError> {
        let shared = Arc::new(SharedQueues::new());
        let limits = Limits { group_bytes: config.group_bytes, queue_bytes: config.queue_bytes };
        let mut log = HandoffLog {
            config: config.clone(),
            directory: directory.clone(),
            salt,
            disk: Arc::clone(&disk),
            shared: Arc::clone(&shared),
            tails: BTreeMap::new(),
            unopened_queues: BTreeSet::new(),
            losses,
        };

        let report = log.recover()?;
        let committer = Committer::start(log, executor, "handoff", limits)?;
        Ok((
            Self {
                committer,
                shared,
                directory,
                disk,
                executor,
                config,
                reading_ages: Arc::default(),
            },
            report,
        ))
    }

    /// Keeps a batch for `target`; answers when it is durable. `any_ack` says that the hint may be
    /// the only copy of a write at level `any`. Such a hint is quarantined instead of expiring.
    /// Dropping the future does not take the hint back.
    ///
    /// # Errors
    /// [`HandoffError`], each definite or not: see [`HandoffError::definite`].
    #[boxed]
    pub async fn append(
        &self,
        target: NodeId,
        shard: ShardId,
        batch: Bytes,
        any_ack: bool,
        now_ns: u64,
    ) -> Result<Sequence, HandoffError> {
        self.append_unless(target, shard, batch, any_ack, now_ns, std::future::pending()).await
    }

    /// As [`append`](Self::append), but stops waiting for room in the queue when `unwanted` ends.
    ///
    /// # Errors
    /// As [`append`](Self::append), and [`HandoffError::Unwanted`].
    #[doc(hidden)]
    pub async fn append_unless(
        &self,
        target: NodeId,
        shard: ShardId,
        batch: Bytes,
        any_ack: bool,
        now_ns: u64,
        unwanted: impl Future<Output = ()>,
    ) -> Result<Sequence, HandoffError> {
        let bytes = batch.len();
        let limit = self.config.max_record_bytes.min(crate::segment::record::MAX_PAYLOAD);
        if bytes > limit {
            return Err(HandoffError::TooLarge { bytes, limit });
        }
        let item =
            HandoffRequest::Append { target, shard, batch, any_ack, now_ns, is_moved: false };
        match self.committer.submit_unless(item, bytes, unwanted).await {
            Ok(output) => output.map(|outcome| outcome.sequence),
            Err(TrySubmitError::Full) => Err(HandoffError::Unwanted),
            Err(TrySubmitError::Submit(error)) => Err(unanswered(error)),
        }
    }

    /// Copies a hint of another queue into the queue for `target`, and keeps its age. A queue
    /// without pending hints accepts it even beyond the limits.
    ///
    /// # Errors
    /// As [`append`](Self::append).
    #[doc(hidden)]
    #[boxed]
    pub async fn append_moved(
        &self,
        target: NodeId,
        hint: &HintRecord,
    ) -> Result<(), HandoffError> {
        let item = HandoffRequest::Append {
            target,
            shard: hint.shard,
            batch: hint.bytes.clone(),
            any_ack: hint.any_ack,
            now_ns: hint.appended_at,
            is_moved: true,
        };
        self.submit(item, hint.bytes.len()).await.map(drop)
    }

    /// Hands out the next hints for `target` in order: up to `max_records` and `max_bytes`, at
    /// least one if there is one. They are in flight until [`complete`](Self::complete) or
    /// [`put_back`](Self::put_back); calling again gives the ones after them.
    ///
    /// # Errors
    /// I/O errors; damaged hints are no error but quarantined.
    #[boxed]
    pub async fn peek(
        &self,
        target: NodeId,
        max_records: usize,
        max_bytes: usize,
    ) -> Result<Vec<HintRecord>, HandoffError> {
        let Some(queue) = self.shared.queue(target) else {
            return Ok(Vec::new());
        };
        self.hand_out(queue, HandOutLimits { max_records, max_bytes, before: None }).await
    }

    /// Reads the next hints of a queue, and has the committer quarantine the unreadable ones that
    /// were found.
    async fn hand_out(
        &self,
        queue: Arc<HintQueue>,
        limits: HandOutLimits,
    ) -> Result<Vec<HintRecord>, HandoffError> {
        let disk = Arc::clone(&self.disk);
        let reader = Arc::clone(&queue);
        let records = self
            .executor
            .run(move || reader.hand_out(&*disk, limits))
            .await
            .map_err(io::Error::from)??;
        if !queue.state().lost.is_empty()
            && let Err(error) = self.submit(HandoffRequest::Lost { target: queue.target }, 0).await
        {
            // The lost hints stay noted, and the next call tries again.
            tracing::warn!(%error, target_node = %queue.target, "cannot quarantine damaged hints; will retry");
        }
        Ok(records)
    }

    /// Makes hints in flight available again; the next [`peek`](Self::peek) hands them out first.
    pub fn put_back(&self, target: NodeId, sequences: &[Sequence]) {
        if let Some(queue) = self.shared.queue(target) {
            queue.put_back(sequences.iter().map(|sequence| sequence.0));
            self.shared.notify();
        }
    }

    /// Sets hints in flight aside, so that the delivery can go on with others while their shard is
    /// busy. No answer is expected for them, so they can expire like any others.
    pub fn set_aside(&self, target: NodeId, sequences: &[Sequence]) {
        if let Some(queue) = self.shared.queue(target) {
            queue.set_aside(sequences.iter().map(|sequence| sequence.0));
        }
    }

    /// Makes those of these hints available again that are still set aside.
    pub fn resume(&self, target: NodeId, sequences: &[Sequence]) {
        if let Some(queue) = self.shared.queue(target) {
            queue.resume(sequences.iter().map(|sequence| sequence.0));
            self.shared.notify();
        }
    }

    /// Calls back with the number of hints that are set aside, and a test for whether a hint is
    /// among them.
    pub fn look_aside(&self, target: NodeId, look: impl FnOnce(usize, &dyn Fn(&Sequence) -> bool)) {
        if let Some(queue) = self.shared.queue(target) {
            let aside = &queue.state().aside;
            look(aside.len(), &|sequence| aside.contains_key(&sequence.0));
        }
    }

    /// Makes all hints in flight or set aside for `target` available again: its connection was
    /// lost.
    pub fn rewind(&self, target: NodeId) {
        if let Some(queue) = self.shared.queue(target) {
            queue.rewind();
            self.shared.notify();
        }
    }

    /// Records how a hint has ended. Hints may end in any order. After a failure the hint stays in
    /// flight.
    ///
    /// # Errors
    /// [`HandoffError::NotPending`] if the hint is neither in flight nor handed back, or an error
    /// of the disk.
    #[boxed]
    pub async fn complete(
        &self,
        target: NodeId,
        sequence: Sequence,
        terminal: Terminal,
    ) -> Result<(), HandoffError> {
        self.complete_all(target, vec![(sequence, terminal)]).await
    }

    /// Records the ends of several hints atomically. A hint that is not pending is left out and
    /// reported.
    ///
    /// # Errors
    /// As [`complete`](Self::complete).
    #[boxed]
    pub async fn complete_all(
        &self,
        target: NodeId,
        ends: Vec<(Sequence, Terminal)>,
    ) -> Result<(), HandoffError> {
        if ends.is_empty() {
            return Ok(());
        }
        self.submit(HandoffRequest::Complete { target, ends }, 0).await.map(drop)
    }

    async fn submit(
        &self,
        item: HandoffRequest,
        bytes: usize,
    ) -> Result<HandoffOutcome, HandoffError> {
        self.committer.submit(item, bytes).await.map_err(unanswered)?
    }

    /// The nodes that have, or had, hints here.
    #[must_use]
    pub fn targets(&self) -> Vec<NodeId> {
        self.shared.all().iter().map(|queue| queue.target).collect()
    }

    /// Whether [`peek`](Self::peek) would hand something out.
    #[must_use]
    pub fn ready(&self, target: NodeId) -> bool {
        self.shared.queue(target).is_some_and(|queue| queue.ready())
    }

    /// The state of a hint, as far as it is known.
    #[must_use]
    pub fn fate(&self, target: NodeId, sequence: Sequence) -> Fate {
        let queue = self.shared.queue(target);
        queue.map_or(Fate::Unknown, |queue| queue.state().accounts.fate(sequence.0))
    }

    /// The number of hints that have not ended, including those in flight.
    #[must_use]
    pub fn pending(&self, target: NodeId) -> u64 {
        self.shared.queue(target).map_or(0, |queue| queue.state().accounts.pending())
    }

    /// Each target, with the sequence that its next hint will get.
    #[doc(hidden)]
    #[must_use]
    pub fn next_sequences(&self) -> Vec<(NodeId, Sequence)> {
        let next = |queue: &Arc<HintQueue>| (queue.target, Sequence(queue.state().accounts.next()));
        self.shared.all().iter().map(next).collect()
    }

    /// The number of pending hints whose sequence is below `end`.
    #[doc(hidden)]
    #[must_use]
    pub fn pending_before(&self, target: NodeId, end: Sequence) -> u64 {
        let Some(queue) = self.shared.queue(target) else { return 0 };
        let ranges = queue.state().accounts.pending_in(0..end.0);
        ranges.iter().map(|range| range.end - range.start).sum()
    }

    /// The figures of every queue.
    #[must_use]
    pub fn stats(&self) -> BTreeMap<NodeId, QueueStats> {
        let queues = self.shared.all();
        queues.iter().map(|queue| (queue.target, queue.stats(&*self.disk))).collect()
    }

    /// The figures of all queues together.
    #[must_use]
    pub fn totals(&self) -> QueueStats {
        let mut totals = QueueStats::default();
        for stats in self.stats().values() {
            totals.add(stats);
        }
        totals
    }

    /// The hints in the quarantine of a queue. The call blocks on the disk.
    ///
    /// # Errors
    /// I/O errors.
    pub fn quarantined(&self, target: NodeId) -> Result<Vec<Quarantined>, HandoffError> {
        let mut found = Vec::new();
        if let Some(queue) = self.shared.queue(target) {
            quarantine::read(&*self.disk, &queue.directory, &mut |hint| found.push(hint))?;
        }
        Ok(found)
    }

    /// Changes whenever some queue may have something to hand out.
    #[must_use]
    pub fn changed(&self) -> watch::Receiver<u64> {
        self.shared.changed.subscribe()
    }

    /// Commits what was submitted and stops; later calls fail with [`HandoffError::Closed`].
    #[boxed]
    pub async fn close(&self) {
        self.committer.close().await;
    }
}

/// The error for a request that the committer has not answered.
fn unanswered(error: SubmitError) -> HandoffError {
    match error {
        SubmitError::Closed => HandoffError::Closed,
        SubmitError::Died => io::Error::other(error).into(),
    }
}

#[cfg(test)]
mod tests;
