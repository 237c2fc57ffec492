//! Records a gap in the journal's sequences. If the journal syncs at intervals, a power cut can
//! lose records that a shard has already folded, which means written to its own file.
//!
//! Invariant: the next segment begins after the folded sequence, so the journal has a gap that
//! looks like a lost file. The segments before the gap get a note that names its end, and later
//! starts accept exactly that gap. The note is durable before the next segment exists.

use std::io;
use std::path::PathBuf;

use crate::disk::{Disk, Open};
use crate::segment::proof;

const GAP_RECORD_MAGIC: [u8; 4] = *b"QGAP";

/// The end of the records of a segment.
#[derive(Clone, Debug)]
pub(super) struct SegmentEnd {
    pub(super) path: PathBuf,
    /// The seed of the segment's checksums.
    pub(super) seed: u32,
    /// The offset after the last record. The note lies after the proof mark that may be there.
    pub(super) offset: u64,
}

impl SegmentEnd {
    /// Notes durably that the journal continues with the sequence `next`.
    pub(super) fn record_gap_until(&self, disk: &dyn Disk, next: u64) -> io::Result<()> {
        let file = disk.open(&self.path, Open::Existing)?;
        file.write_at(self.offset + proof::MARK, &proof::word(GAP_RECORD_MAGIC, self.seed, next))?;
        file.sync_data()
    }

    /// Whether the segment has a note that the journal continues with the sequence `next`.
    pub(super) fn has_gap_until(&self, disk: &dyn Disk, next: u64) -> io::Result<bool> {
        let mut found = [0; proof::MARK as usize];
        disk.open(&self.path, Open::Read)?.read_at(self.offset + proof::MARK, &mut found)?;
        Ok(found == proof::word(GAP_RECORD_MAGIC, self.seed, next))
    }
}
