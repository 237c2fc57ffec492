//! Reads records from a queue in order, and skips damaged ranges.
//!
//! Invariant: a record is registered as in flight in the same step that moves the cursor over it.
//! Unreadable records are noted as lost, and do not stop the reading. Reading runs on a blocking
//! thread, or inline in simulations. Each queue has one reader at a time.

use quorate_protocol::id::{Sequence, ShardId};

use super::HandoffError;
use super::queue::{
    ANY_ACK, Cursor, HintQueue, HintRecord, HintSegment, RecordLocation, UnreadableHints,
};
use crate::disk::{Disk, Open};
use crate::segment::header;
use crate::segment::{Damage, Found, Reader, Record, record};

/// After this many failed reads at one position, the rest of the segment is given up.
const READ_ATTEMPTS: u32 = 3;

/// How much to hand out.
#[derive(Clone, Copy, Debug)]
pub(super) struct HandOutLimits {
    pub(super) max_records: usize,
    /// At least one record is handed out, however large.
    pub(super) max_bytes: usize,
    /// Only records appended before this time; the first younger one ends the answer.
    pub(super) before: Option<u64>,
}

/// The records that one call of `hand_out` has collected, and its limits.
struct CollectedHints {
    limits: HandOutLimits,
    records: Vec<HintRecord>,
    bytes: usize,
}

impl CollectedHints {
    /// Whether the limits allow one more record of this length, which was appended at `stamp`.
    fn takes(&self, length: usize, stamp: u64) -> bool {
        let room = self.records.len() < self.limits.max_records.max(1)
            && (self.records.is_empty()
                || self.bytes.saturating_add(length) <= self.limits.max_bytes);
        room && self.limits.before.is_none_or(|before| stamp < before)
    }

    fn add(&mut self, record: Record) {
        self.bytes += record.payload.len();
        self.records.push(hint_of(record));
    }
}

/// The hint of a record.
pub(super) fn hint_of(record: Record) -> HintRecord {
    HintRecord {
        sequence: Sequence(record.meta.sequence),
        shard: ShardId(record.meta.shard),
        appended_at: record.meta.stamp,
        any_ack: record.meta.flags & ANY_ACK != 0,
        bytes: record.payload,
    }
}

/// Whether to read on.
#[derive(PartialEq)]
enum ReadFlow {
    On,
    Stop,
}

impl HintQueue {
    /// Hands out the next records: those handed back first, then from the cursor on.
    pub(super) fn hand_out(
        &self,
        disk: &dyn Disk,
        limits: HandOutLimits,
    ) -> Result<Vec<HintRecord>, HandoffError> {
        let _reading = self.reading();
        let mut collected = CollectedHints { limits, records: Vec::new(), bytes: 0 };
        let outcome = self.hand_back(disk, &mut collected).and_then(|step| match step {
            ReadFlow::On => self.hand_on(disk, &mut collected),
            ReadFlow::Stop => Ok(()),
        });
        match outcome {
            // The records that were read before the failure are in flight, and must reach the
            // caller.
            Err(error) if collected.records.is_empty() => Err(error),
            _ => Ok(collected.records),
        }
    }

    /// Collects the records that are due again, such as those that were handed back.
    fn hand_back(
        &self,
        disk: &dyn Disk,
        collected: &mut CollectedHints,
    ) -> Result<ReadFlow, HandoffError> {
        loop {
            let (sequence, place) = {
                let Some(next) = self.state().next_redelivery(collected.limits.before) else {
                    return Ok(ReadFlow::On);
                };
                next
            };
            let length = place.length.saturating_sub(record::SMALLEST);
            if !collected.takes(usize::try_from(length).unwrap_or(usize::MAX), place.stamp) {
                return Ok(ReadFlow::Stop);
            }

            let found = self.reread(disk, sequence, &place)?;
            let mut state = self.state();
            // The hint may have ended meanwhile.
            let Some(place) = state.take_again(sequence) else {
                continue;
            };
            if let Some(record) = found {
                state.in_flight.insert(sequence, place);
                collected.add(record);
            } else {
                state.lost.push(UnreadableHints {
                    number: place.number,
                    bytes: place.offset..place.offset + place.length,
                    sequences: sequence..sequence + 1,
                    shard: place.shard,
                    any_ack: place.any_ack,
                });
            }
        }
    }

    /// Reads a record again that was handed out before. Returns `None` if it is unreadable now.
    pub(super) fn reread(
        &self,
        disk: &dyn Disk,
        sequence: u64,
        place: &RecordLocation,
    ) -> Result<Option<Record>, HandoffError> {
        let Some(segment) = self.state().segment(place.number).cloned() else {
            return Ok(None);
        };
        let file = match self.open(disk, &segment, Open::Existing) {
            // The hint was dropped meanwhile, with its whole segment.
            Err(error) if self.is_gone(place.number, &error) => return Ok(None),
            other => other?,
        };
        let start = place.offset;
        let end = place.offset + place.length;
        match Reader::within(&*file, &segment.header, start, end, sequence).next_found()? {
            Found::Record(record) => Ok(Some(record)),
            Found::Damaged(_) | Found::End { .. } => Ok(None),
        }
    }

    /// Collects records from the cursor on, until the limits or the end of the queue are reached.
    fn hand_on(&self, disk: &dyn Disk, collected: &mut CollectedHints) -> Result<(), HandoffError> {
        while let Some((segment, sequences_end, last)) = self.at_cursor() {
            let at = self.state().cursor;
            if at.sequence >= sequences_end {
                self.leave(&segment, sequences_end, at.offset, last);
                continue;
            }

            let file = match self.open(disk, &segment, Open::Existing) {
                Err(error) if self.is_gone(segment.header.number, &error) => continue,
                other => other?,
            };
            let cursor = {
                let mut state = self.state();
                if let Some(segment) = state.segment_mut(segment.header.number) {
                    segment.file = Some(std::sync::Arc::clone(&file));
                }
                state.cursor
            };

            let Cursor { offset, sequence, .. } = cursor;
            let mut reader = Reader::within(&*file, &segment.header, offset, segment.end, sequence);
            loop {
                match reader.next_found() {
                    Ok(Found::Record(record)) if record.meta.sequence < sequences_end => {
                        if self.take(record, reader.position(), collected) == ReadFlow::Stop {
                            return Ok(());
                        }
                    }
                    Ok(Found::Damaged(damage)) if damage.first_sequence < sequences_end => {
                        self.skip_damaged_range(&segment, damage, sequences_end, &reader);
                    }
                    // This is the end of the segment, or the remains of a failed append after it.
                    Ok(Found::Record(_) | Found::Damaged(_) | Found::End { .. }) => break,
                    Err(error) => {
                        if !self.give_up(&segment) {
                            return Err(error.into());
                        }
                        break;
                    }
                }
            }

            self.leave(&segment, sequences_end, reader.position(), last);
            if last {
                return Ok(());
            }
        }
        Ok(())
    }

    /// Moves the cursor past removed segments. Returns its segment, the end of that segment's
    /// sequences, and whether it is the last one. Returns `None` if everything was handed out.
    fn at_cursor(&self) -> Option<(HintSegment, u64, bool)> {
        let mut state = self.state();
        let at = state.cursor;
        let index = state.segments.partition_point(|segment| segment.header.number < at.number);
        let Some(segment) = state.segments.get(index).cloned() else {
            let missing = at.sequence..state.accounts.next();
            if !missing.is_empty() {
                state.lose_missing(at.number, missing);
                state.cursor.sequence = state.accounts.next();
            }
            return None;
        };
        let header = segment.header;
        if header.number > at.number {
            state.lose_missing(at.number, at.sequence..header.first_sequence);
            state.cursor = Cursor {
                number: header.number,
                offset: header::LENGTH,
                sequence: header.first_sequence,
            };
        }
        let end = state.sequences_end(index);
        let last = index + 1 == state.segments.len();
        // All records of the last segment were handed out, so no file needs to be opened.
        if last && state.cursor.sequence >= end {
            return None;
        }
        Some((segment, end, last))
    }

    /// Hands out one record, or skips it if it has ended already.
    fn take(&self, record: Record, position: u64, collected: &mut CollectedHints) -> ReadFlow {
        let mut state = self.state();
        let sequence = record.meta.sequence;
        // A record that was picked earlier is in flight already.
        if state.accounts.is_pending(sequence) && state.place(sequence).is_none() {
            if !collected.takes(record.payload.len(), record.meta.stamp) {
                return ReadFlow::Stop;
            }
            let place = RecordLocation {
                number: state.cursor.number,
                offset: record.offset,
                length: position - record.offset,
                shard: record.meta.shard,
                stamp: record.meta.stamp,
                any_ack: record.meta.flags & ANY_ACK != 0,
            };
            state.in_flight.insert(sequence, place);
            collected.add(record);
        }
        state.cursor.offset = position;
        state.cursor.sequence = sequence + 1;
        state.read_failures = 0;
        ReadFlow::On
    }

    /// Notes a damaged range as lost, and moves the cursor past it.
    fn skip_damaged_range(
        &self,
        segment: &HintSegment,
        damage: Damage,
        sequences_end: u64,
        reader: &Reader<'_>,
    ) {
        let mut state = self.state();
        let sequences =
            damage.first_sequence..sequences_end.min(damage.first_sequence + damage.records);
        state.cursor.offset = reader.position();
        state.cursor.sequence = sequences.end;
        state.lost.push(UnreadableHints {
            number: segment.header.number,
            bytes: damage.range,
            sequences,
            shard: damage.header.map_or(0, |header| header.meta.shard),
            any_ack: damage.header.is_some_and(|header| header.meta.flags & ANY_ACK != 0),
        });
    }

    /// Counts a failed read. Returns true, and marks the segment as suspect, if the rest of the
    /// segment should be skipped.
    fn give_up(&self, segment: &HintSegment) -> bool {
        let mut state = self.state();
        state.read_failures += 1;
        if state.read_failures < READ_ATTEMPTS {
            return false;
        }
        state.read_failures = 0;
        if let Some(segment) = state.segment_mut(segment.header.number) {
            segment.suspect = true;
        }
        true
    }

    /// Handles the end of a segment: notes the records that are missing, and moves to the next.
    fn leave(&self, segment: &HintSegment, sequences_end: u64, position: u64, last: bool) {
        let mut state = self.state();
        let missing = state.cursor.sequence..sequences_end;
        if !missing.is_empty() {
            state.lose_missing(segment.header.number, missing);
            state.cursor.sequence = sequences_end;
        }
        if last {
            state.cursor.offset = segment.end;
        } else {
            if let Some(segment) = state.segment_mut(segment.header.number) {
                segment.end = position;
                segment.file = None;
            }
            state.cursor.number = segment.header.number + 1;
            state.cursor.offset = header::LENGTH;
        }
    }
}
