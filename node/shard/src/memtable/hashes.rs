//! The set of a shard's fresh series, for the limit on the number of series.
//!
//! Invariant: after [`FreshHashes::update`], the set has every series of the batches that were
//! fresh when the call began.

use std::{
    collections::HashSet,
    hash::{BuildHasherDefault, DefaultHasher},
    sync::Mutex,
};

use quorate_memory::MutexExt;
use quorate_protocol::id::Sequence;

use super::Memtable;

/// The hashes of the series in a shard's fresh batches, for the records after `applied` up to
/// `through`. Two keys with the same hash count as one series, so a collision lets the shard exceed
/// the limit by one.
#[derive(Debug, Default)]
pub(crate) struct FreshHashes {
    applied: Sequence,
    through: Sequence,
    hashes: HashSet<u64, BuildHasherDefault<DefaultHasher>>,
}

impl FreshHashes {
    /// Adds the series of the batches that are new in the memtable, and decodes those without its
    /// lock. After a fold the hashes are collected again from the start.
    pub(crate) fn update(&mut self, memtable: &Mutex<Memtable>) {
        let entries = {
            let fresh = memtable.locked();
            if fresh.applied() != self.applied {
                *self = Self { applied: fresh.applied(), ..Self::default() };
            }
            fresh.behind(self.through)
        };

        for entry in entries {
            self.through = entry.sequence;
            // An invalid batch will go into quarantine, so it adds no series.
            let Ok(batch) = entry.batch.decode() else { continue };
            let series = batch.measurements.iter().flat_map(|measurement| &measurement.series);
            self.hashes.extend(series.map(|series| series.hash));
        }
    }

    pub(crate) fn contains(&self, hash: u64) -> bool {
        self.hashes.contains(&hash)
    }
}
