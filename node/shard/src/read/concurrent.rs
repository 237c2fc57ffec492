//! Spreads a read of many shards over threads once it has had to wait for the disk, so that the
//! waits of its shards overlap. Shards in the page cache are read faster in turn.
//!
//! Invariants: results come in the order of their shards. Each further thread has a lease for its
//! memory, is one of a fixed number for all reads, and is timed by the disk watchdog. A read that
//! gets no further thread reads its shards in turn, so it never waits for another read.

use std::convert::Infallible;

use crate::{StoreState, build::threads, disk_watch::Call, executor::Executor, lmdb::DiskWaits};

/// The most shards that one read works on at once.
const SHARDS_AT_ONCE: usize = 16;
/// The most further threads of all reads together.
pub(super) const MAX_THREADS: usize = 64;

/// Works on the shards of a read, for as long as that read stays on the calling thread.
pub(super) struct ConcurrentShards<'a> {
    store: &'a StoreState,
    /// The memory that the work on one shard takes.
    shard_bytes: usize,
    /// `None` once the read is known to wait for the disk.
    waits: Option<DiskWaits>,
}

impl<'a> ConcurrentShards<'a> {
    /// With `is_cold`, the read has waited for the disk before.
    pub(super) fn new(store: &'a StoreState, shard_bytes: usize, is_cold: bool) -> Self {
        Self { store, shard_bytes, waits: (!is_cold).then(DiskWaits::watch) }
    }

    /// Whether the read has waited for the disk. A simulation never has, because it must stay on
    /// one thread.
    pub(super) fn is_cold(&mut self) -> bool {
        self.waits.take_if(DiskWaits::has_waited);
        self.waits.is_none() && self.store.executor == Executor::Thread
    }

    /// Works on the next shard, or on the next few together. Returns nothing at the end. This call
    /// blocks.
    pub(super) fn next<T: Send, R: Send>(
        &mut self,
        shards: &mut impl Iterator<Item = T>,
        work: impl Fn(T) -> R + Sync,
    ) -> Vec<R> {
        let mut together: Vec<T> = shards.next().into_iter().collect();

        // The caller's own memory covers the first shard.
        let memory = self.store.reads();
        let mut lease = memory.lease();
        let mut permits = Vec::new();
        while self.is_cold()
            && together.len() < SHARDS_AT_ONCE
            && lease.cover(together.len() * self.shard_bytes)
            && let Ok(permit) = memory.cold_threads.try_acquire()
            && let Some(shard) = shards.next()
        {
            permits.push(permit);
            together.push(shard);
        }
        if permits.is_empty() {
            return together.into_iter().map(work).collect();
        }

        let mut results = Vec::with_capacity(together.len());
        let timed = |shard| self.store.disk.time(Call::Read, || work(shard));
        let Ok(()) = threads::in_order(together.len(), together.into_iter(), timed, |result| {
            results.push(result);
            Ok::<_, Infallible>(())
        });
        results
    }

    /// Works on all shards. This call blocks.
    pub(super) fn all<T: Send, R: Send>(
        mut self,
        shards: Vec<T>,
        work: impl Fn(T) -> R + Sync,
    ) -> Vec<R> {
        let mut results = Vec::with_capacity(shards.len());
        let mut shards = shards.into_iter();
        while shards.len() > 0 {
            results.append(&mut self.next(&mut shards, &work));
        }
        results
    }
}
