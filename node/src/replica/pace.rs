//! Throttles the transfer of shard files while clients write. A file travels in *pieces* of one
//! message each. Without throttling, a write could wait while a large piece is encrypted, and the
//! write's fsync could wait for that of the piece. So pieces are cut into small chunks, which are
//! spread over time.
//!
//! Invariants: while clients write to this node, all files that it sends or receives move at most
//! `transfer_bytes_per_s` together, in chunks of [`CHUNK_BYTES`]. While no client writes, no piece
//! is delayed or split.

use std::{
    sync::{Arc, Mutex},
    time::Duration,
};

use bytes::Bytes;
use quorate_memory::MutexExt;
use quorate_transport::rate_limit::RateLimiter;
use tokio::time::{Instant, sleep_until};

use super::hint_admission::HintAdmission;

/// The size of a chunk. It equals the default size of a fold's transaction, which is also kept
/// small so that it does not delay the journal.
const CHUNK_BYTES: usize = 256 << 10;

/// The rate limit that all file transfers of this node share.
pub(crate) struct TransferPacer {
    /// Knows whether clients are writing.
    hint_admission: Arc<HintAdmission>,
    /// 0 means no limit.
    bytes_per_s: u64,
    limiter: Mutex<RateLimiter>,
}

/// Yields one piece of a file in chunks, each at its scheduled time.
pub(crate) struct PacedChunks {
    unsent: Bytes,
    /// When the next chunk is due, and the interval between chunks. `None` if the piece is not
    /// throttled, and so is a single chunk.
    schedule: Option<(Instant, Duration)>,
}

impl TransferPacer {
    pub(crate) fn new(hint_admission: Arc<HintAdmission>, bytes_per_s: u64) -> Self {
        Self { hint_admission, bytes_per_s, limiter: Mutex::new(RateLimiter::new(Duration::ZERO)) }
    }

    /// Schedules the chunks of `piece` after those of all earlier pieces.
    pub(crate) fn chunks(&self, piece: Bytes) -> PacedChunks {
        let schedule = (self.bytes_per_s > 0 && self.hint_admission.is_live()).then(|| {
            let rate = self.bytes_per_s as f64;
            let mut limiter = self.limiter.locked();
            let first_at = limiter.reserve(piece.len(), rate, Instant::now());
            (first_at, Duration::from_secs_f64(CHUNK_BYTES as f64 / rate))
        });
        PacedChunks { unsent: piece, schedule }
    }
}

impl PacedChunks {
    pub(crate) const fn is_paced(&self) -> bool {
        self.schedule.is_some()
    }

    /// Waits until the next chunk is due. Returns the chunk, and whether it is the last one.
    pub(crate) async fn next(&mut self) -> (Bytes, bool) {
        let mut length = self.unsent.len();
        if let Some((due_at, interval)) = &mut self.schedule {
            sleep_until(*due_at).await;
            *due_at += *interval;
            length = length.min(CHUNK_BYTES);
        }
        (self.unsent.split_to(length), self.unsent.is_empty())
    }
}
