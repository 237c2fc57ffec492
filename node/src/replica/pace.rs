//! Throttles the transfer of shard files while clients write. Otherwise a write could wait while a
//! piece of a file is encrypted, and the write's sync would wait for the piece's sync.
//!
//! Invariants: while clients write to this node, all files that leave or enter it move at most
//! `transfer_bytes_per_s` together, one [`CHUNK_BYTES`] at a time. While no client writes, no piece
//! is delayed or split.

use std::{
    sync::{Arc, Mutex},
    time::Duration,
};

use bytes::Bytes;
use quorate_memory::MutexExt;
use quorate_transport::rate_limit::RateLimiter;
use tokio::time::{Instant, sleep_until};

use super::hint_admission::Intake;

/// As much as one transaction of a fold writes by default, which has to keep out of the way of the journal too.
const CHUNK_BYTES: usize = 256 << 10;

pub(crate) struct Pace {
    intake: Arc<Intake>,
    /// 0 means no limit.
    bytes_per_s: u64,
    limiter: Mutex<RateLimiter>,
}

/// A piece that is being handed out.
pub(crate) struct Portions {
    rest: Bytes,
    /// When the next portion is due, and the time between two. `None` if the piece need not yield to writes.
    due: Option<(Instant, Duration)>,
}

impl Pace {
    pub(crate) fn new(intake: Arc<Intake>, bytes_per_s: u64) -> Self {
        Self { intake, bytes_per_s, limiter: Mutex::new(RateLimiter::new(Duration::ZERO)) }
    }

    /// Gives a piece its turn behind the earlier ones.
    pub(crate) fn portions(&self, piece: Bytes) -> Portions {
        let due = (self.bytes_per_s > 0 && self.intake.is_live()).then(|| {
            let rate = self.bytes_per_s as f64;
            let mut limiter = self.limiter.locked();
            let begins = limiter.reserve(piece.len(), rate, Instant::now());
            (begins, Duration::from_secs_f64(CHUNK_BYTES as f64 / rate))
        });
        Portions { rest: piece, due }
    }
}

impl Portions {
    pub(crate) const fn is_paced(&self) -> bool {
        self.due.is_some()
    }

    /// Waits until the next portion is due. Returns it, and whether it is the last.
    pub(crate) async fn next(&mut self) -> (Bytes, bool) {
        let mut length = self.rest.len();
        if let Some((due, step)) = &mut self.due {
            sleep_until(*due).await;
            *due += *step;
            length = length.min(CHUNK_BYTES);
        }
        (self.rest.split_to(length), self.rest.is_empty())
    }
}
