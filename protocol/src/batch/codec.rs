//! The compact binary encodings of one column of numbers, times or field values. They are used in
//! encoded parts, in the rows that scans return, and in the blocks that a shard stores.
//!
//! Invariant: each encoding has one decoder. Before it allocates, the decoder checks every count in
//! the input against the remaining bytes. The decoder's callers also check the counts against
//! [`super::MAX_CELLS`].

pub(crate) mod column;
pub mod floats;
pub mod packed;
mod reader;
pub mod times;

pub use reader::Reader;

/// Appends an unsigned LEB128 number.
pub fn put_varint(out: &mut Vec<u8>, mut value: u64) {
    while value >= 0x80 {
        out.push(value as u8 | 0x80);
        value >>= 7;
    }
    out.push(value as u8);
}

/// Appends a length and the bytes.
pub fn put_bytes(out: &mut Vec<u8>, bytes: &[u8]) {
    put_varint(out, bytes.len() as u64);
    out.extend_from_slice(bytes);
}

/// ZigZag encoding: moves the sign into the lowest bit, so that small magnitudes become small
/// numbers.
#[must_use]
pub const fn zigzag(value: i64) -> u64 {
    (value.cast_unsigned() << 1) ^ (value >> 63).cast_unsigned()
}

/// Undoes [`zigzag`].
#[must_use]
pub(crate) const fn unzigzag(value: u64) -> i64 {
    (value >> 1).cast_signed() ^ -((value & 1).cast_signed())
}
