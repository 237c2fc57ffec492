//! Computes the checksum of a batch on the thread that appends it, so that the single committer
//! need not.
//!
//! Invariant: the checksum of a record continues from the seed of its segment. If it was computed
//! for an earlier segment, it is computed again. [`super::Journal`] computes the checksums, and
//! [`super::log`] sets the current seed.

use std::sync::atomic::{AtomicU32, Ordering};

use crate::segment::record;

/// The seed of the active segment. Callers compute checksums with it, because they run in parallel
/// and the committer does not.
#[derive(Debug, Default)]
pub(super) struct ChecksumSeed(AtomicU32);

/// A batch's checksum, and the seed it was continued from.
#[derive(Clone, Copy)]
pub(super) struct SeededChecksum {
    seed: u32,
    value: u32,
}

impl ChecksumSeed {
    pub(super) fn set(&self, seed: u32) {
        self.0.store(seed, Ordering::Relaxed);
    }

    pub(super) fn checksum(&self, bytes: &[u8]) -> SeededChecksum {
        let seed = self.0.load(Ordering::Relaxed);
        SeededChecksum { seed, value: record::checksum(seed, bytes) }
    }
}

impl SeededChecksum {
    /// The checksum under `seed`. It is computed again if the seed has changed.
    pub(super) fn under(self, seed: u32, bytes: &[u8]) -> u32 {
        if self.seed == seed { self.value } else { record::checksum(seed, bytes) }
    }
}
