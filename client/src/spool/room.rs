//! Decides how much disk space a spool may use. A spool is a directory in which a writer queues
//! points while the cluster does not accept them.
//!
//! Invariant: a spool never fills its disk, because emptying the spool can need free space. When
//! the cluster refuses queued points permanently, the spool first copies them to a file in
//! `refused/`, and only then removes them from the queue. On a full disk that copy would fail, and
//! the points could never be removed.
//!
//! This module does no I/O.

/// The size at which a new segment starts. Space is freed one segment at a time.
const SEGMENT_BYTES: u64 = 8 << 20;
/// A small spool is divided into at least this many segments.
const MIN_SEGMENTS: u64 = 16;
/// The disk space that a spool leaves free, in bytes. It leaves less on a small disk, or if
/// `max_bytes` is smaller.
const RESERVED_BYTES: u64 = 3 * SEGMENT_BYTES;
/// The minimum free disk space for a spool, in bytes, unless `max_bytes` is even smaller.
const MIN_FREE_BYTES: u64 = 256 << 10;

/// A snapshot of a spool's size, its size limit and the free space of its disk.
#[derive(Clone, Copy, Debug)]
pub(super) struct SpoolDiskSpace {
    pub(super) max_bytes: u64,
    /// Free bytes of the disk. Unknown free space counts as enough.
    pub(super) free: u64,
    /// Bytes of the spool's segments.
    pub(super) used: u64,
}

impl SpoolDiskSpace {
    /// On a small disk, the spool takes one half of the space and leaves the other free.
    const fn half(self) -> u64 {
        self.free.saturating_add(self.used) / 2
    }

    /// The length of the next segment, or `None` if the disk has too little space for it.
    pub(super) fn next_segment(self) -> Option<u64> {
        let segment = SEGMENT_BYTES.min(self.max_bytes.min(self.half()) / MIN_SEGMENTS);
        let left_free = RESERVED_BYTES.min(self.max_bytes).min(self.half() + segment);
        (self.free >= segment + left_free).then_some(segment)
    }

    /// The free bytes that even an empty spool needs.
    pub(super) fn least(self) -> u64 {
        MIN_FREE_BYTES.min(self.max_bytes)
    }
}
