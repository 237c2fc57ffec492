//! Decompresses an entry of a WAL. A large entry comes in pieces, because one write can have
//! hundreds of megabytes of keys.
//!
//! The Snappy library only decompresses whole blocks, so the pieces need a decoder of their own. It
//! keeps the last 64 KiB of its output, which is as far as InfluxDB's encoder refers back.

use std::ops::Range;

use crate::{
    Error,
    input::{self, BAD_SNAPPY, ByteInput, MalformedBytes},
    store::{ByteLocation, FileStore, ReadAheadWindow},
};

/// An entry up to this size is decompressed at once.
const MAX_WHOLE_BYTES: u64 = 2 << 20;
const PIECE_BYTES: usize = 256 << 10;
const HISTORY_BYTES: usize = 64 << 10;

/// The longest header of a Snappy element.
const MAX_ELEMENT_BYTES: usize = 5;

/// The decompressed bytes of one entry that are not consumed yet.
#[derive(Default)]
pub(super) struct WalEntryContent {
    bytes: Vec<u8>,
    consumed: usize,
    /// The Snappy elements of the entry, and those that are not decoded yet.
    elements: Range<u64>,
    unread: Range<u64>,
    /// The size that the entry announces, and how much of it is still to come.
    size: u64,
    missing: u64,
    /// How many bytes of a literal begin `unread`.
    literal_bytes: u64,
}

impl WalEntryContent {
    /// Begins with the Snappy block at `block`. The inner error means that the block is invalid.
    pub(super) fn begin(
        &mut self,
        window: &mut ReadAheadWindow,
        store: &FileStore,
        place: &ByteLocation,
        block: Range<u64>,
    ) -> Result<Result<(), MalformedBytes>, Error> {
        let length = block.end - block.start;
        let header = window.get(store, place, block.start, length.min(10) as usize)?;

        // The length must suit the size with which the block begins, before that much is read.
        let mut input = ByteInput(header);
        let Ok(size) = input.varint() else { return Ok(Err(BAD_SNAPPY)) };
        if size > u64::from(u32::MAX) || length > size + size / 6 + 32 {
            return Ok(Err(BAD_SNAPPY));
        }

        self.size = size;
        self.elements = block.start + (header.len() - input.0.len()) as u64..block.end;
        self.rewind();
        if size > MAX_WHOLE_BYTES {
            return Ok(Ok(()));
        }

        let compressed = window.get(store, place, block.start, length as usize)?;
        Ok(input::decompress(compressed, &mut self.bytes))
    }

    /// Goes back to the first byte of the entry.
    pub(super) fn rewind(&mut self) {
        self.consumed = 0;
        self.literal_bytes = 0;

        if self.size > MAX_WHOLE_BYTES {
            self.bytes.clear();
            self.unread = self.elements.clone();
            self.missing = self.size;
        } else {
            self.unread = 0..0;
            self.missing = 0;
        }
    }

    pub(super) fn available(&self) -> &[u8] {
        &self.bytes[self.consumed..]
    }

    pub(super) fn consume(&mut self, length: usize) {
        self.consumed += length;
    }

    /// Whether the available bytes are the last ones.
    pub(super) fn is_complete(&self) -> bool {
        self.missing == 0
    }

    /// Makes the next piece available. The inner error means that the block is invalid.
    pub(super) fn extend(
        &mut self,
        window: &mut ReadAheadWindow,
        store: &FileStore,
        place: &ByteLocation,
    ) -> Result<Result<(), MalformedBytes>, Error> {
        let obsolete = self.consumed.min(self.bytes.len().saturating_sub(HISTORY_BYTES));
        self.bytes.drain(..obsolete);
        self.consumed -= obsolete;

        let length = (self.unread.end - self.unread.start).min(HISTORY_BYTES as u64);
        let compressed = window.get(store, place, self.unread.start, length as usize)?;
        Ok(self.decode_piece(compressed))
    }

    fn decode_piece(&mut self, compressed: &[u8]) -> Result<(), MalformedBytes> {
        let is_last_input = self.unread.start + compressed.len() as u64 == self.unread.end;
        let start = self.bytes.len();
        let mut input = ByteInput(compressed);

        while !input.is_empty() && self.bytes.len() - start < PIECE_BYTES {
            if self.literal_bytes > 0 {
                let literal = input.bytes(self.literal_bytes.min(input.0.len() as u64))?;
                self.bytes.extend_from_slice(literal);
                self.literal_bytes -= literal.len() as u64;
            } else if is_last_input || input.0.len() >= MAX_ELEMENT_BYTES {
                self.decode_element(&mut input)?;
            } else {
                break;
            }
        }

        self.unread.start += (compressed.len() - input.0.len()) as u64;
        self.missing =
            self.missing.checked_sub((self.bytes.len() - start) as u64).ok_or(BAD_SNAPPY)?;

        let has_ended = self.unread.is_empty();
        if has_ended != self.is_complete() || (has_ended && self.literal_bytes > 0) {
            return Err(BAD_SNAPPY);
        }
        Ok(())
    }

    /// The low two bits of a tag tell a literal from the three forms of a copy.
    fn decode_element(&mut self, input: &mut ByteInput<'_>) -> Result<(), MalformedBytes> {
        let tag = input.u8()?;
        let upper = u64::from(tag >> 2);

        let (length, distance) = match tag & 3 {
            0 => {
                self.literal_bytes =
                    1 + if upper < 60 { upper } else { little_endian(input, upper - 59)? };
                return Ok(());
            }
            1 => ((upper & 7) + 4, (upper >> 3) << 8 | little_endian(input, 1)?),
            2 => (upper + 1, little_endian(input, 2)?),
            _ => (upper + 1, little_endian(input, 4)?),
        };

        let from = self
            .bytes
            .len()
            .checked_sub(distance as usize)
            .filter(|_| distance > 0)
            .ok_or(BAD_SNAPPY)?;

        // A copy may be longer than its distance, and then repeats its own output.
        let end = self.bytes.len() + length as usize;
        while self.bytes.len() < end {
            let count = (end - self.bytes.len()).min(self.bytes.len() - from);
            self.bytes.extend_from_within(from..from + count);
        }
        Ok(())
    }
}

fn little_endian(input: &mut ByteInput<'_>, length: u64) -> Result<u64, MalformedBytes> {
    Ok(input.bytes(length)?.iter().rfold(0, |number, &byte| number << 8 | u64::from(byte)))
}
