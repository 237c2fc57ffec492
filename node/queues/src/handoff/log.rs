//! The group commit of all hint queues: it appends hints, rotates segments, and syncs each queue
//! once for each group of appends.
//!
//! Invariants: a hint is answered only after its record is synced, and only then do readers see it.
//! A queue whose file has failed continues in a new file, so that no later hint depends on pages
//! that the kernel may have dropped. A hint that moves to a new owner may open one segment beyond
//! the limits, so that full queues cannot block themselves. `record_outcome.rs` records how hints
//! end.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::AtomicU64;
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Instant;

use bytes::Bytes;
use quorate_memory::MutexExt;
use quorate_protocol::id::{NodeId, Sequence, ShardId};
use tokio::sync::watch;

use super::accounts::HintAccounts;
use super::census::QuarantineCounts;
use super::ledger::HintLedger;
use super::outcome::Terminal;
use super::quarantine::QuarantineWriter;
use super::queue::{ANY_ACK, HintQueue, HintRecord, HintSegment, QueueState};
use super::retry::{Choice, QuarantineAction, Taken};
use super::{HandoffConfig, HandoffError};
use crate::disk::{Disk, is_full};
use crate::handoff_error::refused;
use crate::losses::Losses;
use crate::segment::commit::Log;
use crate::segment::header::{self, Header, Kind};
use crate::segment::record::RecordMeta;
use crate::segment::writer::{FlushError, capacity_for};
use crate::segment::{Writer, name, proof};

/// A small share of the disk is divided into at least this many segments, so that several queues
/// can use it.
const SEGMENTS_IN_SHARE: u64 = 4;

/// A request to the committer.
pub(super) enum HandoffRequest {
    Append {
        target: NodeId,
        shard: ShardId,
        batch: Bytes,
        any_ack: bool,
        now_ns: u64,
        /// Whether the hint comes from another queue of this node.
        is_moved: bool,
    },
    Complete {
        target: NodeId,
        ends: Vec<(Sequence, Terminal)>,
    },
    /// Quarantine the records that readers could not read.
    Lost {
        target: NodeId,
    },
    /// End hints, whether they were handed out or not.
    Discard {
        target: NodeId,
        hints: Vec<(Sequence, ShardId)>,
        terminal: Terminal,
    },
    /// Move pending hints to the end of their queue.
    Requeue {
        target: NodeId,
        hints: Vec<HintRecord>,
    },
    /// Take hints out of a quarantine file.
    Take {
        target: NodeId,
        number: u64,
        choice: Choice,
        action: QuarantineAction,
    },
    /// Remove the files of queues that are empty.
    Tidy,
}

/// The result of an item.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct HandoffOutcome {
    /// The sequence of an appended hint.
    pub(super) sequence: Sequence,
    /// The counts of hints that were discarded or taken out of quarantine.
    pub(super) taken: Taken,
}

pub(super) type HandoffResult = Result<HandoffOutcome, HandoffError>;

/// The queues, which `Handoff` and the committer share.
#[derive(Debug)]
pub(super) struct SharedQueues {
    pub(super) queues: Mutex<BTreeMap<NodeId, Arc<HintQueue>>>,
    /// Counts up whenever something can be handed out.
    pub(super) changed: watch::Sender<u64>,
    /// The bytes that the queues may take of the disk; see `space.rs`.
    pub(super) share: AtomicU64,
    /// The bytes that the node wants to keep free. Without them, there is no share.
    pub(super) low_space_bytes: OnceLock<u64>,
    /// How often hints were requeued; see `spare.rs`.
    pub(super) requeue_count: AtomicU64,
}

impl SharedQueues {
    pub(super) fn new() -> Self {
        Self {
            queues: Mutex::default(),
            changed: watch::Sender::new(0),
            share: AtomicU64::new(u64::MAX),
            low_space_bytes: OnceLock::new(),
            requeue_count: AtomicU64::new(0),
        }
    }

    pub(super) fn queue(&self, target: NodeId) -> Option<Arc<HintQueue>> {
        self.queues.locked().get(&target).cloned()
    }

    pub(super) fn all(&self) -> Vec<Arc<HintQueue>> {
        self.queues.locked().values().cloned().collect()
    }

    pub(super) fn notify(&self) {
        self.changed.send_modify(|count| *count += 1);
    }
}

/// The writing end of one queue.
pub(super) struct QueueWriter {
    pub(super) queue: Arc<HintQueue>,
    /// The files that store the queue's accounts.
    pub(super) ledger: HintLedger,
    pub(super) quarantine: QuarantineWriter,
    /// The segment that takes appends. If it is `None`, the next hint opens a new one.
    pub(super) writer: Option<Writer>,
    pub(super) next_sequence: u64,
    /// The number of the next segment file.
    pub(super) next_number: u64,
    /// The positions in the group of the records that were pushed but not flushed.
    pub(super) pushed: Vec<usize>,
    /// The first sequence of this process. Lower ones are from earlier processes.
    pub(super) opened_at: u64,
    /// The hints that were appended again but are still in quarantine, by file and position.
    pub(super) retried: BTreeSet<(u64, usize)>,
}

/// The committer's state: the writing ends of all queues.
pub(super) struct HandoffLog {
    pub(super) config: HandoffConfig,
    pub(super) directory: PathBuf,
    /// A random number of this process, which is mixed into the checksums of new files.
    pub(super) salt: u64,
    pub(super) disk: Arc<dyn Disk>,
    pub(super) shared: Arc<SharedQueues>,
    pub(super) tails: BTreeMap<NodeId, QueueWriter>,
    /// Queues that could not be opened; left alone until a restart.
    pub(super) unopened_queues: BTreeSet<NodeId>,
    /// Collects the hints that are unreadable or missing.
    pub(super) losses: Losses,
}

impl Log for HandoffLog {
    type Item = HandoffRequest;
    type Output = HandoffResult;

    fn commit(&mut self, group: Vec<HandoffRequest>) -> Vec<HandoffResult> {
        // The appends come first, so that they share the syncs of their queues. All other items
        // follow.
        let mut outputs: Vec<HandoffResult> = Vec::new();
        outputs.resize_with(group.len(), || Err(HandoffError::Closed));
        let mut touched = BTreeSet::new();
        let mut later = Vec::new();
        for (index, item) in group.into_iter().enumerate() {
            match item {
                HandoffRequest::Append { target, shard, batch, any_ack, now_ns, is_moved } => {
                    let flags = if any_ack { ANY_ACK } else { 0 };
                    let meta = RecordMeta { sequence: 0, shard: shard.0, stamp: now_ns, flags };
                    let pushed = if is_moved {
                        self.push_moved(target, meta, &batch, index, &mut outputs)
                    } else {
                        self.push(target, meta, &batch, index, &mut outputs)
                    };
                    match pushed {
                        Ok(()) => drop(touched.insert(target)),
                        Err(error) => answer(&mut outputs, index, Err(error)),
                    }
                }
                other => later.push((index, other)),
            }
        }

        for target in &touched {
            if let Some(tail) = self.tails.get_mut(target) {
                tail.flush(&mut outputs);
            }
        }
        if !touched.is_empty() {
            self.shared.notify();
        }

        for (index, item) in later {
            let output = match item {
                HandoffRequest::Complete { target, ends } => {
                    touched.insert(target);
                    self.complete(target, &ends).map(|()| Taken::default())
                }
                HandoffRequest::Lost { target } => {
                    touched.insert(target);
                    self.quarantine_lost(target).map(|()| Taken::default())
                }
                HandoffRequest::Discard { target, hints, terminal } => {
                    touched.insert(target);
                    let done = self.discard(target, &hints, terminal);
                    done.map(|done| Taken { done, ..Taken::default() })
                }
                HandoffRequest::Requeue { target, hints } => {
                    touched.insert(target);
                    self.requeue(target, hints).map(|()| Taken::default())
                }
                HandoffRequest::Take { target, number, choice, action } => {
                    touched.insert(target);
                    self.take(target, number, choice, action)
                }
                HandoffRequest::Tidy => self.remove_drained_segments().map(|()| Taken::default()),
                HandoffRequest::Append { .. } => continue,
            };
            let output = output.map(|taken| HandoffOutcome { taken, ..HandoffOutcome::default() });
            answer(&mut outputs, index, output);
        }

        for target in touched {
            if let Some(tail) = self.tails.get(&target) {
                tail.queue.figures().publish(target);
            }
        }
        outputs
    }

    fn proof_due(&self) -> Option<Instant> {
        self.tails.values().filter_map(|tail| tail.writer.as_ref()?.proof_due()).min()
    }

    fn prove(&mut self) {
        self.tails.values_mut().filter_map(|tail| tail.writer.as_mut()).for_each(Writer::prove);
    }

    fn close(&mut self) {
        for tail in self.tails.values_mut() {
            if let Some(writer) = &mut tail.writer {
                writer.close();
            }
            let accounts = tail.queue.state().accounts.clone();
            let mut stored = tail.ledger.sync(&accounts);

            // Only a snapshot records the sequence of the newest hint. With it, the next start
            // notices if the last pending hints are missing from the disk.
            if accounts.pending() > 0 {
                stored = tail.ledger.switch_slot(&accounts);
            }
            if let Err(FlushError::Failed(error)) = stored {
                tracing::warn!(
                    %error,
                    target_node = %tail.queue.target,
                    help = "check the disk",
                    "cannot sync the delivery statistics of a hint queue to disk"
                );
            }
        }
    }
}

pub(super) fn answer(outputs: &mut [HandoffResult], index: usize, output: HandoffResult) {
    if let Some(place) = outputs.get_mut(index) {
        *place = output;
    }
}

impl HandoffLog {
    /// Adds a hint to the next flush of its queue, within the limits. `index` is the hint's
    /// position in the group, at which the flush puts its answer into `outputs`.
    pub(super) fn push(
        &mut self,
        target: NodeId,
        meta: RecordMeta,
        batch: &[u8],
        index: usize,
        outputs: &mut [HandoffResult],
    ) -> Result<(), HandoffError> {
        self.create(target)?;
        let is_only_copy = meta.flags & ANY_ACK != 0;

        let tail = self.tail(target)?;
        if tail.fits(batch.len()) {
            self.admit(target, 0, is_only_copy)?;
        } else {
            tail.flush(outputs);
            self.shared.measure_share(&*self.disk, &self.directory);
            let capacity = self.segment_bytes_for(batch.len(), is_only_copy);
            self.admit(target, capacity, is_only_copy)?;
            self.open_segment(target, capacity)?;
        }

        self.tail(target)?.push(meta, batch, index);
        Ok(())
    }

    /// As [`Self::push`], for a hint that moves here. An empty queue takes it whatever the limits
    /// say. Otherwise, if the hints that have to move were the ones that fill the total limit, they
    /// could never leave their old queue.
    fn push_moved(
        &mut self,
        target: NodeId,
        meta: RecordMeta,
        batch: &[u8],
        index: usize,
        outputs: &mut [HandoffResult],
    ) -> Result<(), HandoffError> {
        self.create(target)?;
        let tail = self.tail(target)?;
        if tail.fits(batch.len()) {
            tail.push(meta, batch, index);
            return Ok(());
        }

        let is_empty = tail.pushed.is_empty() && tail.queue.state().accounts.pending() == 0;
        if !is_empty {
            return self.push(target, meta, batch, index, outputs);
        }

        self.open_segment(target, self.segment_bytes_for(batch.len(), false))?;
        self.tail(target)?.push(meta, batch, index);
        Ok(())
    }

    /// Makes the directory and the accounts of a queue that is not there yet.
    fn create(&mut self, target: NodeId) -> Result<(), HandoffError> {
        if self.tails.contains_key(&target) {
            return Ok(());
        }
        if self.unopened_queues.contains(&target) {
            let reason = "the hint queue could not be opened when the node started";
            return Err(HandoffError::Io(Arc::new(io::Error::other(reason))));
        }
        let directory = self.directory.join(target.to_string());
        self.disk.create_directory(&directory)?;
        self.disk.sync_directory(&self.directory)?;
        let (mut ledger, _) =
            HintLedger::open(Arc::clone(&self.disk), &directory, target.0, self.salt)?;
        ledger.create()?;
        let accounts = HintAccounts::default();
        ledger.switch_slot(&accounts).map_err(refused)?;
        let mut state = QueueState::new(accounts);
        state.quarantine_counts = QuarantineCounts::of_new_queue();
        let queue = HintQueue::new(target, directory.clone(), state);
        self.adopt(queue, ledger, None, 1);
        Ok(())
    }

    /// Takes a queue into service.
    pub(super) fn adopt(
        &mut self,
        queue: HintQueue,
        ledger: HintLedger,
        writer: Option<Writer>,
        next_number: u64,
    ) {
        let target = queue.target;
        let queue = Arc::new(queue);
        let next_sequence = queue.state().accounts.next();
        // The metrics show the queue from the start.
        queue.figures().publish(target);

        let quarantine = QuarantineWriter::new(
            Arc::clone(&self.disk),
            &queue.directory,
            target.0,
            self.salt,
            self.config.segment_bytes,
        );

        let mut queues = self.shared.queues.locked();
        queues.insert(target, Arc::clone(&queue));
        drop(queues);

        let tail = QueueWriter {
            queue,
            ledger,
            quarantine,
            writer,
            next_sequence,
            next_number,
            pushed: Vec::new(),
            opened_at: next_sequence,
            retried: BTreeSet::new(),
        };
        self.tails.insert(target, tail);
    }

    /// The size of a new segment for a hint of this length.
    pub(super) fn segment_bytes_for(&self, length: usize, is_only_copy: bool) -> u64 {
        let config = &self.config;
        let mut usual = config.segment_bytes.min(config.max_bytes).min(config.max_total_bytes);
        if !is_only_copy {
            usual = usual.min(self.shared.share() / SEGMENTS_IN_SHARE);
        }
        capacity_for(usual, length)
    }

    /// Checks the limits for a hint that needs a new segment of `segment_bytes`, or none if that
    /// is 0.
    fn admit(
        &mut self,
        target: NodeId,
        segment_bytes: u64,
        is_only_copy: bool,
    ) -> Result<(), HandoffError> {
        let check =
            |log: &Self| log.shared.check_space(&log.config, target, segment_bytes, is_only_copy);
        let mut space = check(self);
        if space.is_err() {
            // Queues without pending hints free their space before a hint is refused. That may
            // close the segment into which this hint would fit, so the check is repeated only for a
            // hint that opens a new segment anyway.
            self.remove_drained_segments()?;
            if segment_bytes > 0 {
                space = check(self);
            }
        }

        // Remember a refusal for `full_queues`. Only an admitted new segment clears it.
        if space.is_err() || segment_bytes > 0 {
            let refused = space.is_err().then_some(segment_bytes);
            self.tail(target)?.queue.state().refused_segment = refused;
        }
        space
    }

    pub(super) fn open_segment(
        &mut self,
        target: NodeId,
        capacity: u64,
    ) -> Result<(), HandoffError> {
        let disk = Arc::clone(&self.disk);
        let salt = self.salt;
        let result = self.tail(target)?.open_segment(&*disk, capacity, salt);
        match result {
            Ok(()) => self.collect(target),
            Err(error) if is_full(&error) => Err(HandoffError::DiskFull),
            Err(error) => Err(HandoffError::Io(Arc::new(error))),
        }
    }
}

impl QueueWriter {
    /// Whether the open segment has room for a hint of this length.
    pub(super) fn fits(&self, length: usize) -> bool {
        self.writer.as_ref().is_some_and(|writer| writer.fits(length))
    }

    /// Adds a hint to the next flush. `index` is its position in the group.
    pub(super) fn push(&mut self, mut meta: RecordMeta, batch: &[u8], index: usize) {
        let Some(writer) = self.writer.as_mut() else { return };
        meta.sequence = self.next_sequence;
        self.next_sequence += 1;
        writer.push(&meta, batch);
        self.pushed.push(index);
        self.queue.state().last_hints.note(ShardId(meta.shard), meta.sequence);
    }

    fn open_segment(&mut self, disk: &dyn Disk, capacity: u64, salt: u64) -> io::Result<()> {
        // A number is used up even if the attempt fails, because the file that it left must not be
        // reused.
        let number = self.next_number;
        self.next_number += 1;
        let header = Header {
            kind: Kind::Hints,
            owner: self.queue.target.0,
            number,
            first_sequence: self.next_sequence,
            capacity,
            salt: proof::salt(salt),
        };

        let directory: &Path = &self.queue.directory;
        let writer = Writer::create(disk, &directory.join(name::of(number)), header)?;
        disk.sync_directory(directory)?;

        let mut state = self.queue.state();
        if let Some(old) = state.segments.back_mut() {
            old.file = None;
        }
        state.segments.push_back(HintSegment {
            header,
            end: header::LENGTH,
            bytes: capacity,
            file: Some(Arc::clone(writer.file())),
            suspect: false,
        });
        drop(state);
        self.writer = Some(writer);
        Ok(())
    }

    /// Writes and syncs what was pushed, shows it to readers and answers its callers.
    pub(super) fn flush(&mut self, outputs: &mut [HandoffResult]) {
        let Some(writer) = self.writer.as_mut().filter(|_| !self.pushed.is_empty()) else {
            return;
        };

        let count = self.pushed.len() as u64;
        let first = self.next_sequence - count;
        let failure = match writer.flush() {
            Ok(()) => {
                let mut state = self.queue.state();
                state.accounts.accept(self.next_sequence);
                if let Some(segment) = state.segment_mut(writer.header().number) {
                    segment.end = writer.position();
                }
                drop(state);
                for (index, sequence) in self.pushed.drain(..).zip(first..) {
                    let sequence = Sequence(sequence);
                    answer(
                        outputs,
                        index,
                        Ok(HandoffOutcome { sequence, ..HandoffOutcome::default() }),
                    );
                }
                return;
            }
            Err(FlushError::Full) => HandoffError::DiskFull,
            Err(FlushError::Failed(error)) => {
                tracing::error!(
                    %error,
                    target_node = %self.queue.target,
                    help = "check the disk",
                    "cannot write hints to a segment file"
                );
                self.writer = None;
                HandoffError::Io(Arc::new(error))
            }
        };

        // Nothing was accepted, so the sequences are used again, in a new file if this one has
        // failed.
        self.next_sequence = first;
        for index in self.pushed.drain(..) {
            answer(outputs, index, Err(failure.clone()));
        }
    }
}
