//! Records how hints end, such as by delivery or expiry, and removes the segment files that have no
//! pending hints left.
//!
//! Invariant: a segment file is removed only when all of its sequences have ended and the accounts
//! with these ends are synced. This code runs in the committer, after the appends of its group.

use std::io;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use quorate_protocol::id::{NodeId, Sequence, ShardId};

use super::HandoffError;
use super::accounts::EndedHintRange;
use super::log::{HandoffLog, QueueWriter};
use super::outcome::{QuarantineReason, Terminal};
use super::quarantine::{self, Quarantined};
use super::queue::{HintSegment, RecordLocation};
use crate::disk::{Disk, Open};
use crate::handoff_error::refused;
use crate::losses::Owner;
use crate::segment::{Found, Reader, header, trailer};

impl HandoffLog {
    pub(super) fn tail(&mut self, target: NodeId) -> Result<&mut QueueWriter, HandoffError> {
        self.tails.get_mut(&target).ok_or(HandoffError::NoQueue(target))
    }

    /// Records the ends of hints that were handed out. If one of them is not pending, the others
    /// still end, and the error names such a hint.
    pub(super) fn complete(
        &mut self,
        target: NodeId,
        ends: &[(Sequence, Terminal)],
    ) -> Result<(), HandoffError> {
        let disk = Arc::clone(&self.disk);
        let tail = self.tail(target)?;
        let mut entries: Vec<EndedHintRange> = Vec::new();

        // `aside` collects the hints for the quarantine, and `stranger` is a hint that is not
        // pending.
        let mut aside = Vec::new();
        let mut stranger = None;
        let mut places = Vec::new();

        {
            let state = tail.queue.state();
            let mut ends = ends.to_vec();
            ends.sort_by_key(|(sequence, _)| *sequence);
            ends.dedup_by_key(|(sequence, _)| *sequence);
            for (sequence, terminal) in ends {
                match state.place(sequence.0).filter(|_| state.accounts.is_pending(sequence.0)) {
                    Some(place) => places.push((sequence, terminal, place)),
                    None => stranger = Some(sequence),
                }
            }
        }

        for (sequence, terminal, place) in places {
            if matches!(terminal, Terminal::Quarantined(_)) {
                aside.push(tail.read_for_quarantine(&*disk, sequence, terminal, place)?);
            }
            add(&mut entries, sequence.0, terminal, place.shard);
        }

        tail.put_in_quarantine(&aside)?;
        tail.store_outcomes(&entries)?;
        self.collect(target)?;
        self.tail(target)?.note_position(&*disk);
        stranger.map_or(Ok(()), |sequence| Err(HandoffError::NotPending { target, sequence }))
    }

    /// Ends each of these hints that is pending, whether it was handed out or not. Returns how many
    /// have ended.
    pub(super) fn discard(
        &mut self,
        target: NodeId,
        hints: &[(Sequence, ShardId)],
        terminal: Terminal,
    ) -> Result<u64, HandoffError> {
        let disk = Arc::clone(&self.disk);
        let tail = self.tail(target)?;
        let mut entries = Vec::new();
        {
            let state = tail.queue.state();
            let pending = |(sequence, _): &&(Sequence, _)| state.accounts.is_pending(sequence.0);
            for (sequence, shard) in hints.iter().filter(pending) {
                add(&mut entries, sequence.0, terminal, shard.0);
            }
        }
        tail.store_outcomes(&entries)?;
        self.collect(target)?;
        self.tail(target)?.note_position(&*disk);
        Ok(entries.iter().map(|entry| entry.count).sum())
    }

    /// Quarantines the records that readers could not read.
    pub(super) fn quarantine_lost(&mut self, target: NodeId) -> Result<(), HandoffError> {
        let disk = Arc::clone(&self.disk);
        let losses = self.losses.clone();
        let tail = self.tail(target)?;
        let lost = tail.queue.state().lost.clone();
        if lost.is_empty() {
            return Ok(());
        }

        let reason = Terminal::Quarantined(QuarantineReason::Damaged);
        let mut entries = Vec::new();
        let mut aside = Vec::new();
        for one in &lost {
            let state = tail.queue.state();
            let pending = state.accounts.pending_in(one.sequences.clone());
            if !pending.is_empty() {
                let shard = Some(ShardId(one.shard)).filter(|shard| shard.0 > 0);
                losses.note(Owner::At(target), shard, None);
            }
            for range in pending {
                let Range { start: first, end } = range;
                let count = end - first;
                entries.push(EndedHintRange { first, count, terminal: reason, shard: one.shard });
            }

            // Copy the damaged bytes for the quarantine. If that fails, the whole segment will be
            // kept.
            let segment = state.segment(one.number).cloned();
            drop(state);
            if let Some(segment) = segment.filter(|_| !one.bytes.is_empty()) {
                let file = tail.queue.open(&*disk, &segment, Open::Existing);
                let bytes = file.and_then(|file| quarantine::raw(&*file, one.bytes.clone()));
                let bytes = bytes.unwrap_or_else(|_| {
                    if let Some(segment) = tail.queue.state().segment_mut(one.number) {
                        segment.suspect = true;
                    }
                    Bytes::new()
                });
                aside.push(Quarantined {
                    sequence: Sequence(one.sequences.start),
                    shard: ShardId(one.shard),
                    appended_at: 0,
                    any_ack: one.any_ack,
                    reason,
                    bytes,
                });
            }

            // Only the segment has the bytes of these hints, and it may stay in the queue beyond a
            // restart.
            if tail.queue.state().segment(one.number).is_some_and(|segment| segment.suspect) {
                quarantine::reserve(&*disk, &tail.queue.directory, one.number)?;
            }
        }

        tail.put_in_quarantine(&aside)?;
        let records: u64 = entries.iter().map(|entry| entry.count).sum();
        tracing::warn!(target_node = %target, records, "damaged hints were quarantined");
        tail.store_outcomes(&entries)?;
        tail.queue.state().lost.drain(..lost.len());

        self.collect(target)?;
        self.tail(target)?.note_position(&*disk);
        Ok(())
    }

    /// Removes the segments whose hints have all ended.
    pub(super) fn collect(&mut self, target: NodeId) -> Result<(), HandoffError> {
        let disk = Arc::clone(&self.disk);
        let tail = self.tail(target)?;
        let active = tail.writer.as_ref().map(|writer| writer.header().number);
        let ended: Vec<HintSegment> = {
            let state = tail.queue.state();
            let done = |index: &usize| {
                let Some(segment) = state.segments.get(*index) else {
                    return false;
                };
                let range = segment.header.first_sequence..state.sequences_end(*index);
                Some(segment.header.number) != active && state.accounts.pending_in(range).is_empty()
            };
            let indexes: Vec<usize> = (0..state.segments.len()).filter(done).collect();
            indexes.into_iter().filter_map(|index| state.segments.get(index).cloned()).collect()
        };
        if ended.is_empty() {
            return Ok(());
        }

        let accounts = tail.queue.state().accounts.clone();
        tail.ledger.sync(&accounts).map_err(refused)?;
        for segment in ended {
            let number = segment.header.number;
            let removed = tail.remove(&*disk, &segment);
            if let Err(error) = removed {
                // The next start finds the file again, with nothing pending in it.
                tracing::warn!(%error, target_node = %target, number, "cannot remove a finished hint segment; will retry when the node restarts");
            }
            let mut state = tail.queue.state();
            if let Some(index) = state.index(number) {
                state.segments.remove(index);
            }
        }
        Ok(())
    }

    /// Removes even the last segment of queues in which nothing is pending.
    pub(super) fn remove_drained_segments(&mut self) -> Result<(), HandoffError> {
        let targets: Vec<NodeId> = self.tails.keys().copied().collect();
        for target in targets {
            let tail = self.tail(target)?;
            let empty = {
                let state = tail.queue.state();
                let used = state.accounts.pending() > 0 || !tail.pushed.is_empty();
                !used && !state.segments.is_empty()
            };
            if empty {
                // The accounts have every hint that has ended, so they preserve the next sequence.
                tail.writer = None;
                self.collect(target)?;
            }
        }
        Ok(())
    }
}

/// Adds the end of one hint to `entries`. It extends the last entry if that is adjacent and has the
/// same outcome and shard. Deliveries have no shard.
fn add(entries: &mut Vec<EndedHintRange>, first: u64, terminal: Terminal, shard: u64) {
    let shard = if terminal == Terminal::Delivered { 0 } else { shard };
    if let Some(last) = entries.last_mut()
        && (last.first + last.count, last.terminal, last.shard) == (first, terminal, shard)
    {
        last.count += 1;
        return;
    }
    entries.push(EndedHintRange { first, count: 1, terminal, shard });
}

impl QueueWriter {
    /// Stores ends in the ledger, and then in memory. Deliveries need no sync of their own: if a
    /// power cut loses one, the hint is delivered again and counted once.
    fn store_outcomes(&mut self, entries: &[EndedHintRange]) -> Result<(), HandoffError> {
        if entries.is_empty() {
            return Ok(());
        }
        let accounts = self.queue.state().accounts.clone();
        let sync = entries.iter().any(|entry| entry.terminal != Terminal::Delivered);
        self.ledger.store(&accounts, entries, sync).map_err(refused)?;
        let mut state = self.queue.state();
        for entry in entries {
            state.accounts.end(entry);
            for sequence in entry.first..entry.first + entry.count {
                state.in_flight.remove(&sequence);
                state.take_again(sequence);
            }
        }
        Ok(())
    }

    fn put_in_quarantine(&mut self, hints: &[Quarantined]) -> Result<(), HandoffError> {
        if hints.is_empty() {
            return Ok(());
        }
        self.quarantine.keep(hints).map_err(refused)?;
        if let Some((number, count)) = self.quarantine.written() {
            self.queue.state().quarantine_counts.set(number, count);
        }
        Ok(())
    }

    fn read_for_quarantine(
        &self,
        disk: &dyn Disk,
        sequence: Sequence,
        reason: Terminal,
        place: RecordLocation,
    ) -> Result<Quarantined, HandoffError> {
        let segment = self.queue.state().segment(place.number).cloned();
        let Some(segment) = segment else {
            let target = self.queue.target;
            return Err(HandoffError::NotPending { target, sequence });
        };
        let file = self.queue.open(disk, &segment, Open::Existing)?;
        let end = place.offset + place.length;
        let mut reader = Reader::within(&*file, &segment.header, place.offset, end, sequence.0);
        let bytes = match reader.next_found()? {
            Found::Record(record) => record.payload,
            // The record was damaged after it was handed out, so its remains are kept.
            Found::Damaged(_) | Found::End { .. } => quarantine::raw(&*file, place.offset..end)?,
        };
        let shard = ShardId(place.shard);
        let appended_at = place.stamp;
        Ok(Quarantined { sequence, shard, appended_at, any_ack: place.any_ack, reason, bytes })
    }

    /// Removes a segment file, or moves it to the quarantine if reads of it have failed.
    fn remove(&self, disk: &dyn Disk, segment: &HintSegment) -> io::Result<()> {
        let number = segment.header.number;
        if segment.suspect {
            return quarantine::keep_unreadable(disk, &self.queue.directory, number);
        }
        disk.remove(&self.queue.path(number))?;
        disk.sync_directory(&self.queue.directory)
    }

    /// Notes in the segment how far it has been read. A failure only makes the next start slower.
    fn note_position(&self, disk: &dyn Disk) {
        let place = {
            let state = self.queue.state();
            let position = state.floor_position().filter(|(_, offset)| *offset > header::LENGTH);
            position.and_then(|(number, offset)| Some((state.segment(number)?.clone(), offset)))
        };
        if let Some((segment, offset)) = place
            && let Ok(file) = self.queue.open(disk, &segment, Open::Existing)
        {
            let _ = trailer::write(&*file, &segment.header, offset);
        }
    }
}
