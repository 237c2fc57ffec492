//! Proofs, which record the offset up to which a segment was synced.
//!
//! A disk stores the sectors of an unfinished write in any order, so only a proof shows that a
//! record was ever complete. Each record carries a proof in its upper flag bits. When no record
//! follows a sync, the writer appends a proof mark, which the next record overwrites.
//!
//! Invariant: a proof is written only after a sync has returned, and claims no more than that sync
//! covered.

use std::time::Duration;

use crate::header::Header;
use crate::record::{self, ALIGNMENT};

/// The length of a mark in bytes.
pub const MARK: u64 = 8;
/// The first four bytes of a mark.
pub const MAGIC: [u8; 4] = *b"QSYN";
/// How long a writer waits for the next record before it writes a mark.
pub const PAUSE: Duration = Duration::from_millis(10);

/// The upper half of the salt of a segment that has proofs.
const SALT_TAG: u64 = u32::from_le_bytes(MAGIC) as u64;
/// The flag bits below this one belong to the kind of the segment.
const PROOF_FLAG_SHIFT: u32 = 8;
/// The value of a record that is too far from the last sync to say where that was.
const TOO_FAR: u32 = u32::MAX >> PROOF_FLAG_SHIFT;

/// A salt that gives its segment proofs. It keeps 32 random bits, which is as many as the checksums
/// have.
#[must_use]
pub const fn salt(random: u64) -> u64 {
    (SALT_TAG << 32) | (random & u32::MAX as u64)
}

/// Whether a segment has proofs. Those of 0.1.5 and earlier have none.
#[must_use]
pub const fn is_in(header: &Header) -> bool {
    header.salt >> 32 == SALT_TAG
}

/// The flag bits of a record that has `unsynced` bytes between the last sync and its start.
pub(crate) fn flags(unsynced: u64) -> u32 {
    u32::try_from(unsynced / ALIGNMENT + 1).map_or(TOO_FAR, |value| value.min(TOO_FAR))
        << PROOF_FLAG_SHIFT
}

/// Splits the flags of a record at `offset` into the offset that they prove, and the flags of its
/// kind.
pub(crate) fn split(offset: u64, flags: u32) -> (u64, u32) {
    let proven = match flags >> PROOF_FLAG_SHIFT {
        // An earlier release has appended this record, so its rule holds: every fault is damage.
        0 => u64::MAX,
        TOO_FAR => 0,
        value => offset.saturating_sub(u64::from(value - 1) * ALIGNMENT),
    };
    (proven, flags & ((1 << PROOF_FLAG_SHIFT) - 1))
}

/// The mark that says that everything before `offset` is durable.
#[must_use]
pub fn mark(seed: u32, offset: u64) -> [u8; MARK as usize] {
    word(MAGIC, seed, offset)
}

/// A magic and the checksum of a number. The checksum is even, so that no reader takes it for an
/// end mark.
#[must_use]
pub fn word(magic: [u8; 4], seed: u32, number: u64) -> [u8; MARK as usize] {
    let checksum = record::checksum(seed, &number.to_le_bytes()) & !1;
    (u64::from(u32::from_le_bytes(magic)) | (u64::from(checksum) << 32)).to_le_bytes()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_record_proves_the_last_sync_or_nothing() {
        let offset = 1 << 40;
        let farthest = u64::from(TOO_FAR - 2) * ALIGNMENT;
        for unsynced in [0, 8, 4096, farthest] {
            assert_eq!(split(offset, flags(unsynced) | 0xff), (offset - unsynced, 0xff));
        }
        for unsynced in [farthest + 8, farthest + 16, offset] {
            assert_eq!(split(offset, flags(unsynced) | 1), (0, 1));
        }
    }
}
