//! Turns the operations of a shard's WAL into a table with the values that InfluxDB's cache would
//! hold.
//!
//! Writes and deletions are sorted by key and time, a deletion by its first time. A sweep then
//! keeps the last write of each time, unless a later deletion covers it. "Later" is told by the
//! epoch of an operation, which rises with each deletion.

use std::{collections::BinaryHeap, sync::atomic::AtomicBool};

use super::entry::WalOperation;
use crate::{
    Block, Error, Values,
    block::TsmValueType,
    input::{ByteInput, MalformedBytes, put_counted_bytes, put_varint},
    scratch::ScratchFile,
    sort::{KeyTimeSorter, SortLimits, SortedItemSink},
    table::{BlockIndexEntry, IndexTable, TableContentKind, writer::TableWriter},
};

/// A payload begins with the number of its value's type, or with one of these tags. Its epoch
/// follows.
const DELETION_TAG: u8 = 0xFF;
const LONG_STRING: u8 = 0xFE;

/// A longer string goes into the temporary file at once, and only its position is sorted.
const MAX_SORTED_STRING_BYTES: usize = 4 << 10;

const BLOCK_VALUES: usize = 1000;
const BLOCK_BYTES: usize = 32 << 10;

pub(crate) struct WalReplay {
    sorter: KeyTimeSorter,
    epoch: u64,
    payload: Vec<u8>,
}

impl WalReplay {
    pub(crate) fn new(limits: SortLimits) -> Self {
        Self { sorter: KeyTimeSorter::new(limits), epoch: 0, payload: Vec::new() }
    }

    pub(super) fn apply(
        &mut self,
        scratch: &mut ScratchFile,
        operation: WalOperation<'_>,
    ) -> Result<(), Error> {
        match operation {
            WalOperation::Write { key, time, value, .. }
                if value.len() > MAX_SORTED_STRING_BYTES =>
            {
                let stored = scratch.append(value)?;

                self.begin_payload(LONG_STRING);
                put_varint(&mut self.payload, stored.start);
                put_varint(&mut self.payload, value.len() as u64);
                self.sorter.push(scratch, key, time, &self.payload)
            }
            WalOperation::Write { key, time, value_type, value } => {
                self.begin_payload(value_type as u8);
                self.payload.extend_from_slice(value);
                self.sorter.push(scratch, key, time, &self.payload)
            }
            // No write can have so long a key.
            WalOperation::Delete { key, .. } if key.len() > usize::from(u16::MAX) => Ok(()),
            WalOperation::Delete { key, first, last } => {
                self.epoch += 1;

                self.begin_payload(DELETION_TAG);
                self.payload.extend_from_slice(&last.to_be_bytes());
                self.sorter.push(scratch, key, first, &self.payload)
            }
        }
    }

    pub(crate) fn finish(
        self,
        scratch: &mut ScratchFile,
        name: String,
        stop: &AtomicBool,
    ) -> Result<IndexTable, Error> {
        let mut sweep = ReplaySweep::default();
        self.sorter.finish(scratch, &mut sweep, stop)?;
        sweep.end_key(scratch)?;

        sweep.table.finish(scratch, name, TableContentKind::Wal)
    }

    fn begin_payload(&mut self, tag: u8) {
        self.payload.clear();
        self.payload.push(tag);
        put_varint(&mut self.payload, self.epoch);
    }
}

#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct ActiveDeletion {
    epoch: u64,
    last: i64,
}

/// The latest write of a time. It waits for the next time, because a write or deletion may still
/// follow.
struct CandidateWrite {
    time: i64,
    tag: u8,
    epoch: u64,
}

#[derive(Default)]
struct ReplaySweep {
    table: TableWriter,
    /// The deletions that have begun, with the latest on top.
    deletions: BinaryHeap<ActiveDeletion>,
    candidate: Option<CandidateWrite>,
    candidate_value: Vec<u8>,
    /// The block that is being written, its number of values, their type and their times.
    block: Vec<u8>,
    count: usize,
    type_number: u8,
    entry: BlockIndexEntry,
}

impl SortedItemSink for ReplaySweep {
    fn begin_key(&mut self, scratch: &mut ScratchFile, key: &[u8]) -> Result<(), Error> {
        self.end_key(scratch)?;
        self.table.begin_key(scratch, key)
    }

    fn item(&mut self, scratch: &mut ScratchFile, time: i64, payload: &[u8]) -> Result<(), Error> {
        if self.candidate.as_ref().is_some_and(|candidate| candidate.time < time) {
            self.settle_candidate(scratch)?;
        }

        self.take_item(time, ByteInput(payload)).map_err(|_| scratch.corruption_error())
    }
}

impl ReplaySweep {
    fn take_item(&mut self, time: i64, mut payload: ByteInput<'_>) -> Result<(), MalformedBytes> {
        let tag = payload.u8()?;
        let epoch = payload.varint()?;

        if tag == DELETION_TAG {
            self.deletions.push(ActiveDeletion { epoch, last: payload.i64()? });
        } else {
            self.candidate = Some(CandidateWrite { time, tag, epoch });
            payload.0.clone_into(&mut self.candidate_value);
        }
        Ok(())
    }

    /// Writes the candidate, unless it is deleted.
    fn settle_candidate(&mut self, scratch: &mut ScratchFile) -> Result<(), Error> {
        let Some(CandidateWrite { time, tag, epoch }) = self.candidate.take() else {
            return Ok(());
        };

        while self.deletions.peek().is_some_and(|deletion| deletion.last < time) {
            self.deletions.pop();
        }
        if self.deletions.peek().is_some_and(|deletion| deletion.epoch > epoch) {
            return Ok(());
        }

        if tag == LONG_STRING {
            self.fetch_long_string(scratch)?;
            self.write_value(scratch, time, TsmValueType::String as u8)
        } else {
            self.write_value(scratch, time, tag)
        }
    }

    fn fetch_long_string(&mut self, scratch: &ScratchFile) -> Result<(), Error> {
        let mut input = ByteInput(&self.candidate_value);
        let offset = input.varint().map_err(|_| scratch.corruption_error())?;
        let length = input.varint().map_err(|_| scratch.corruption_error())?;
        if length > scratch.len() {
            return Err(scratch.corruption_error());
        }

        self.candidate_value.resize(length as usize, 0);
        scratch.read_at(offset, &mut self.candidate_value)
    }

    fn write_value(
        &mut self,
        scratch: &mut ScratchFile,
        time: i64,
        type_number: u8,
    ) -> Result<(), Error> {
        if type_number != self.type_number
            || self.count == BLOCK_VALUES
            || self.block.len() >= BLOCK_BYTES
        {
            self.end_block(scratch)?;
        }
        if self.count == 0 {
            self.type_number = type_number;
            self.entry = BlockIndexEntry { first: time, last: time, offset: 0, size: 0 };
        }

        put_varint(&mut self.block, time.abs_diff(self.entry.last));
        put_counted_bytes(&mut self.block, &self.candidate_value);
        self.entry.last = time;
        self.count += 1;
        Ok(())
    }

    fn end_block(&mut self, scratch: &mut ScratchFile) -> Result<(), Error> {
        if self.count == 0 {
            return Ok(());
        }

        self.entry.offset = scratch.append(&self.block)?.start;
        self.entry.size = self.block.len() as u32;
        self.block.clear();
        self.count = 0;

        self.table.add(scratch, self.type_number, self.entry)
    }

    fn end_key(&mut self, scratch: &mut ScratchFile) -> Result<(), Error> {
        self.settle_candidate(scratch)?;
        self.deletions.clear();
        self.end_block(scratch)
    }
}

/// Replaces `block` with a block of a replayed WAL. Each value there has the step from the previous
/// time, a length, and its bytes.
pub(crate) fn decode_block(
    bytes: &[u8],
    value_type: TsmValueType,
    first: i64,
    block: &mut Block,
) -> Result<(), MalformedBytes> {
    let mut input = ByteInput(bytes);
    let mut time = first;
    block.reset(value_type);

    while !input.is_empty() {
        time = time.wrapping_add_unsigned(input.varint()?);
        block.times.push(time);

        let mut value = ByteInput(input.counted_bytes()?);
        match &mut block.values {
            Values::Float(values) => values.push(f64::from_bits(value.u64()?)),
            Values::Integer(values) => values.push(value.i64()?),
            Values::Unsigned(values) => values.push(value.u64()?),
            Values::Boolean(values) => values.push(value.u8()? == 1),
            Values::String(values) => values.push(value.0),
        }
    }

    Ok(())
}
