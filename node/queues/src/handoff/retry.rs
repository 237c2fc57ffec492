//! Takes hints out of quarantine, either to queue them again or to drop them.
//!
//! Invariant: a hint leaves its quarantine file only when its new record is synced, or when an
//! operator drops it. The accounts keep the old sequence as quarantined and accept the new one like
//! any other, so they always balance. A crash in between leaves the hint in both places. The next
//! retry then finds it at the end of the queue and does not append it again. The writing part of a
//! retry runs in the committer, one file at a time between its groups.

use std::collections::HashMap;
use std::io;
use std::sync::Arc;

use bytes::Bytes;
use quorate_protocol::id::{NodeId, Sequence, ShardId};
use quorate_protocol::{batch::EncodedBatch, boxed};

use super::census::InQuarantine;
use super::log::{HandoffLog, HandoffOutcome, HandoffRequest, HandoffResult, answer};
use super::outcome::{QuarantineReason, Terminal};
use super::quarantine::{self, QuarantineCursor, QuarantineItem, Quarantined};
use super::queue::{ANY_ACK, HintSegment};
use super::{Handoff, HandoffError};
use crate::disk::Open;
use crate::handoff_error::refused;
use crate::segment::{Found, Reader, RecordMeta, header};

/// Selects hints of a queue.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Choice {
    /// Only hints of this shard.
    pub shard: Option<ShardId>,
    /// Whether a drop includes the hints that may be the only copy of a write at level `any`.
    pub force_any: bool,
}

impl Choice {
    pub(super) fn takes(&self, shard: ShardId) -> bool {
        self.shard.is_none_or(|only| only == shard)
    }
}

/// What happened to the selected hints.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Taken {
    /// The hints that are pending again, or dropped, durably.
    pub done: u64,
    /// The hints that were kept, because each may be the only copy of a write at level `any`.
    pub any: u64,
    /// The hints that were kept, because they cannot be read.
    pub damaged: u64,
}

impl Taken {
    fn add(&mut self, other: Self) {
        self.done += other.done;
        self.any += other.any;
        self.damaged += other.damaged;
    }
}

/// What happens to a hint that is taken out of quarantine.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum QuarantineAction {
    /// The hint becomes pending, as if it was appended at this time.
    Retry { now_ns: u64 },
    /// The hint is deleted.
    Drop,
}

/// A quarantine file, split into the selected hints and the rest. Hints keep their positions in the
/// file.
#[derive(Debug, Default)]
struct SplitQuarantineFile {
    chosen: Vec<(usize, Quarantined)>,
    rest: Vec<Quarantined>,
    /// The number of selected items that are too damaged to be hints.
    damaged_items: u64,
    /// Whether the file has an item of a later version, so that it must stay as it is.
    has_newer_format: bool,
    taken: Taken,
}

impl Handoff {
    /// Makes the selected quarantined hints for `target` pending again. Damaged hints stay in
    /// quarantine.
    ///
    /// # Errors
    /// The first failure, such as a full queue. The hints that were retried before it stay retried.
    #[boxed]
    pub async fn retry(
        &self,
        target: NodeId,
        choice: Choice,
        now_ns: u64,
    ) -> Result<Taken, HandoffError> {
        self.take(target, choice, QuarantineAction::Retry { now_ns }).await
    }

    /// Removes the quarantined hints for `target` that are chosen.
    ///
    /// # Errors
    /// The first failure. The hints that were removed before it stay removed.
    #[boxed]
    pub async fn discard_quarantined(
        &self,
        target: NodeId,
        choice: Choice,
    ) -> Result<Taken, HandoffError> {
        self.take(target, choice, QuarantineAction::Drop).await
    }

    /// Retries or drops the selected hints, one quarantine file at a time.
    async fn take(
        &self,
        target: NodeId,
        choice: Choice,
        action: QuarantineAction,
    ) -> Result<Taken, HandoffError> {
        let mut taken = Taken::default();
        let Some(queue) = self.shared.queue(target) else {
            return Ok(taken);
        };
        let disk = Arc::clone(&self.disk);
        let numbers = move || quarantine::numbers(&*disk, &queue.directory);
        // Hints that are quarantined from now on are not in these files, or are not read.
        for number in self.executor.run(numbers).await.map_err(io::Error::from)?? {
            let outcome =
                self.submit(HandoffRequest::Take { target, number, choice, action }, 0).await?;
            taken.add(outcome.taken);
        }
        taken.add(self.take_unreadable(target, choice, action).await?);
        self.count_quarantines().await;
        Ok(taken)
    }

    /// Keeps the segments that could not be read at all, or drops them with the rest. Their shards
    /// and numbers of hints are unknown, so each counts as one hint.
    async fn take_unreadable(
        &self,
        target: NodeId,
        choice: Choice,
        action: QuarantineAction,
    ) -> Result<Taken, HandoffError> {
        let Some(queue) = self.shared.queue(target).filter(|_| choice.shard.is_none()) else {
            return Ok(Taken::default());
        };
        let disk = Arc::clone(&self.disk);
        let work = move || -> io::Result<u64> {
            let files = quarantine::unreadable(&*disk, &queue.directory)?;
            if action == QuarantineAction::Drop {
                quarantine::remove(&*disk, &queue.directory, &files)?;
            }
            Ok(files.len() as u64)
        };
        let count = self.executor.run(work).await.map_err(io::Error::from)??;
        Ok(match action {
            QuarantineAction::Drop => Taken { done: count, ..Taken::default() },
            QuarantineAction::Retry { .. } => Taken { damaged: count, ..Taken::default() },
        })
    }
}

impl HandoffLog {
    /// Takes the selected hints out of one quarantine file.
    pub(super) fn take(
        &mut self,
        target: NodeId,
        number: u64,
        choice: Choice,
        action: QuarantineAction,
    ) -> Result<Taken, HandoffError> {
        let disk = Arc::clone(&self.disk);
        let tail = self.tail(target)?;
        tail.quarantine.leave(number);

        let mut split = SplitQuarantineFile::default();
        let directory = &tail.queue.directory;
        quarantine::read_file(
            &*disk,
            directory,
            number,
            &mut QuarantineCursor::default(),
            &mut |kept| {
                split.add(kept, choice, action);
                true
            },
        )?;

        let SplitQuarantineFile {
            chosen,
            rest,
            damaged_items: rubble,
            has_newer_format: newer,
            mut taken,
        } = split;
        if newer {
            taken.damaged += chosen.len() as u64 + rubble;
            return Ok(taken);
        }
        if chosen.is_empty() && rubble == 0 {
            return Ok(taken);
        }

        if let QuarantineAction::Retry { now_ns } = action {
            self.append_again(target, number, &chosen, now_ns)?;
        }
        let tail = self.tail(target)?;
        tail.quarantine.replace(number, &rest).map_err(refused)?;
        tail.queue.state().quarantine_counts.set(number, InQuarantine::of(&rest));
        tail.retried.retain(|(file, _)| *file != number);
        taken.done += chosen.len() as u64 + rubble;
        Ok(taken)
    }

    /// Appends hints to their queue as if they had just arrived. It returns an error unless all
    /// were appended.
    fn append_again(
        &mut self,
        target: NodeId,
        number: u64,
        hints: &[(usize, Quarantined)],
        now_ns: u64,
    ) -> Result<(), HandoffError> {
        // Skip the hints that an interrupted retry has appended, in an earlier process or in this
        // one.
        let mut done = self.appended_before(target, hints)?;
        let tail = self.tail(target)?;
        for ((place, _), is_done) in hints.iter().zip(&mut done) {
            *is_done |= tail.retried.contains(&(number, *place));
        }

        let mut answers: Vec<HandoffResult> = Vec::new();
        answers.resize_with(hints.len(), || Err(HandoffError::Closed));
        let mut failure = None;
        for (index, ((_, hint), is_done)) in hints.iter().zip(done).enumerate() {
            if is_done {
                answer(&mut answers, index, Ok(HandoffOutcome::default()));
                continue;
            }
            let flags = if hint.any_ack { ANY_ACK } else { 0 };
            let meta = RecordMeta { sequence: 0, shard: hint.shard.0, stamp: now_ns, flags };
            if let Err(error) = self.push(target, meta, &hint.bytes, index, &mut answers) {
                failure = Some(error);
                break;
            }
        }

        let tail = self.tail(target)?;
        tail.flush(&mut answers);
        for ((place, _), output) in hints.iter().zip(&answers) {
            if output.is_ok() {
                tail.retried.insert((number, *place));
            }
        }
        self.shared.notify();

        match failure.or_else(|| answers.into_iter().find_map(Result::err)) {
            Some(error) => Err(error),
            None => Ok(()),
        }
    }

    /// Finds the hints that an interrupted retry has appended already. They are the last records
    /// that an earlier process wrote to this queue. Only a pending batch counts, so that no hint
    /// can be lost by this.
    fn appended_before(
        &self,
        target: NodeId,
        hints: &[(usize, Quarantined)],
    ) -> io::Result<Vec<bool>> {
        let mut found = vec![false; hints.len()];
        let Some(tail) = self.tails.get(&target) else {
            return Ok(found);
        };

        let from = tail.opened_at.saturating_sub(hints.len() as u64);
        let segments: Vec<HintSegment> = {
            let state = tail.queue.state();
            let old = state.segments.iter().enumerate().filter(|(index, segment)| {
                state.sequences_end(*index) > from && segment.header.first_sequence < tail.opened_at
            });
            old.map(|(_, segment)| segment.clone()).collect()
        };

        let mut wanted: HashMap<(u64, Bytes), Vec<usize>> = HashMap::new();
        for (index, (_, hint)) in hints.iter().enumerate() {
            wanted.entry((hint.shard.0, hint.bytes.clone())).or_default().push(index);
        }

        for segment in segments {
            let file = tail.queue.open(&*self.disk, &segment, Open::Read)?;
            let first = segment.header.first_sequence;
            let start = header::LENGTH;
            let mut reader = Reader::within(&*file, &segment.header, start, segment.end, first);
            loop {
                let record = match reader.next_found()? {
                    Found::Record(record) if record.meta.sequence < tail.opened_at => record,
                    Found::Damaged(_) => continue,
                    Found::Record(_) | Found::End { .. } => break,
                };
                let sequence = record.meta.sequence;
                if sequence < from || !tail.queue.state().accounts.is_pending(sequence) {
                    continue;
                }
                let same = wanted.get_mut(&(record.meta.shard, record.payload));
                if let Some(place) = same.and_then(Vec::pop).and_then(|at| found.get_mut(at)) {
                    *place = true;
                }
            }
        }
        Ok(found)
    }
}

impl SplitQuarantineFile {
    /// Sorts the next item of the file into the selected hints or the rest.
    fn add(&mut self, kept: QuarantineItem, choice: Choice, action: QuarantineAction) {
        let hint = match kept {
            QuarantineItem::Hint(hint) => hint,
            QuarantineItem::Newer => {
                self.has_newer_format = true;
                return;
            }
            QuarantineItem::Damaged { records, bytes } => {
                // The shard of a damaged item is unknown.
                if action == QuarantineAction::Drop && choice.shard.is_none() {
                    self.damaged_items += records;
                    return;
                }
                self.taken.damaged += if choice.shard.is_none() { records } else { 0 };
                self.rest.push(Quarantined {
                    sequence: Sequence(0),
                    shard: ShardId(0),
                    appended_at: 0,
                    any_ack: false,
                    reason: Terminal::Quarantined(QuarantineReason::Damaged),
                    bytes,
                });
                return;
            }
        };

        let place = self.chosen.len() + self.rest.len();
        if !choice.takes(hint.shard) {
            self.rest.push(hint);
        } else if action == QuarantineAction::Drop {
            if hint.any_ack && !choice.force_any {
                self.taken.any += 1;
                self.rest.push(hint);
            } else {
                self.chosen.push((place, hint));
            }
        } else if EncodedBatch::parse(hint.bytes.clone()).is_ok() {
            self.chosen.push((place, hint));
        } else {
            self.taken.damaged += 1;
            self.rest.push(hint);
        }
    }
}
