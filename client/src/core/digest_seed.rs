//! Provides the hash seed for read digests. A read compares the answers of a shard's owners by
//! these digests.
//!
//! Invariant: a seed is random and lasts at most an hour, so a hash collision between stored values
//! is never permanent. The seed does not change more often, because a node can reuse its cached
//! aggregates only for requests with the same seed.

use std::{sync::Mutex, time::Duration};

use quorate_memory::MutexExt;
use quorate_transport::env::Env;
use tokio::time::Instant;

const SEED_LIFETIME: Duration = Duration::from_hours(1);

/// The current seed, and when it was generated.
#[derive(Default)]
pub(crate) struct DigestSeed(Mutex<Option<(u64, Instant)>>);

impl DigestSeed {
    pub(crate) fn current(&self, env: &Env) -> u64 {
        let mut seed = self.0.locked();
        seed.take_if(|(_, drawn)| drawn.elapsed() >= SEED_LIFETIME);
        seed.get_or_insert_with(|| (env.entropy.next_u64(), Instant::now())).0
    }
}
