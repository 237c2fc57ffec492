//! Tracks the shards whose folds fail or hang. The node reports them, and refuses writes that would
//! wait for a fold that cannot happen.
//!
//! Invariants: a shard is stalled from a failed fold until the next one succeeds, whatever the
//! cause, and while the watchdog finds that its work hangs. A stalled shard takes writes while
//! fresh data stays below `slow_fresh_percent`, so a brief failure costs no write. The memory above
//! that is left to the other shards. The journal keeps every acknowledged batch meanwhile.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex},
};

use quorate_memory::MutexExt;
use quorate_protocol::id::ShardId;

use crate::{
    ShardStore, StoreState,
    error::{AdmitError, ShardError},
    memtable::share,
};

/// Why a shard cannot be folded.
#[derive(Clone, Debug)]
pub struct Stall {
    pub shard: ShardId,
    pub cause: Arc<str>,
    /// The disk is full, or the shard has reached `max_map_bytes`.
    is_full: bool,
    /// Whether the watchdog has reported the stall. The watchdog then also ends it.
    is_hung: bool,
}

impl Stall {
    const fn refusal(&self) -> AdmitError {
        AdmitError::Stalled { shard: self.shard, is_full: self.is_full }
    }
}

/// The stalls of a store.
#[derive(Debug, Default)]
pub(crate) struct FoldStalls(Mutex<BTreeMap<ShardId, Stall>>);

impl FoldStalls {
    /// Whether the folds of a shard fail or hang.
    pub(crate) fn has(&self, shard: ShardId) -> bool {
        self.0.locked().contains_key(&shard)
    }

    /// Replaces the set of shards that are stalled by a job that hangs. A shard whose last fold
    /// failed keeps that cause.
    pub(crate) fn set_hung(&self, shards: &[ShardId], cause: &str) {
        let mut stalls = self.0.locked();
        let cause = Arc::<str>::from(cause);
        stalls.retain(|_, stall| !stall.is_hung);
        for &shard in shards {
            let cause = Arc::clone(&cause);
            stalls.entry(shard).or_insert(Stall { shard, cause, is_full: false, is_hung: true });
        }
    }

    /// Runs a fold, and notes whether it failed. A panic counts as a failure.
    pub(crate) fn watch<T>(
        &self,
        shard: ShardId,
        fold: impl FnOnce() -> Result<T, ShardError>,
    ) -> Result<T, ShardError> {
        let _panic = OnPanic { stalls: self, shard };
        let done = fold();
        match &done {
            Ok(_) | Err(ShardError::Gone(_) | ShardError::Poisoned { .. }) => {
                drop(self.0.locked().remove(&shard))
            }
            Err(ShardError::Closed) => {}
            Err(error) => {
                let is_full = error.is_full();
                self.0.locked().insert(
                    shard,
                    Stall { shard, cause: error.to_string().into(), is_full, is_hung: false },
                );
            }
        }
        done
    }
}

/// A guard that marks the shard as stalled if its fold panics.
struct OnPanic<'a> {
    stalls: &'a FoldStalls,
    shard: ShardId,
}

impl Drop for OnPanic<'_> {
    fn drop(&mut self) {
        if std::thread::panicking() {
            let shard = self.shard;
            let cause = "a flush panicked; help: restart the node".into();
            self.stalls
                .0
                .locked()
                .insert(shard, Stall { shard, cause, is_full: false, is_hung: false });
        }
    }
}

impl StoreState {
    /// The stalled shards, ascending, with the memory of their fresh batches. Poisoned shards have
    /// a notice and an error of their own.
    fn stalled(&self) -> Vec<(Stall, u64)> {
        let stalls: Vec<Stall> = self.stalls.0.locked().values().cloned().collect();
        let with_bytes = |stall: Stall| {
            let slot = self.slot(stall.shard).filter(|slot| slot.health.poisoned().is_none())?;
            let bytes = slot.fresh().memory();
            Some((stall, bytes))
        };
        stalls.into_iter().filter_map(with_bytes).collect()
    }

    /// Whether a write of this size would have to wait for folds. With `slow_fresh_percent` at 100,
    /// the operator has asked that writes wait for a whole fold, however long it takes.
    fn is_memory_short(&self, bytes: u64) -> bool {
        let percent = self.config.slow_fresh_percent;
        let budget = &self.budget;
        percent < 100 && budget.used().saturating_add(bytes) > share(budget.limit(), percent)
    }

    /// Refuses a write to a stalled shard once memory is short.
    pub(crate) fn check_stall(&self, shard: ShardId, bytes: u64) -> Result<(), AdmitError> {
        if !self.is_memory_short(bytes) {
            return Ok(());
        }
        self.stalls.0.locked().get(&shard).map_or(Ok(()), |stall| Err(stall.refusal()))
    }

    /// The error for a write that does not fit into memory. Waiting does not help if stalled shards
    /// hold most of it.
    pub(crate) fn out_of_memory_error(&self, bytes: u64) -> AdmitError {
        let stalled = self.stalled();
        let held: u64 = stalled.iter().map(|(_, bytes)| bytes).sum();
        match stalled.first() {
            Some((stall, _)) if self.is_memory_short(bytes) && held > self.budget.limit() / 2 => {
                stall.refusal()
            }
            _ => AdmitError::Busy { retry_after_ms: self.config.busy_retry_ms },
        }
    }
}

impl ShardStore {
    /// Whether a write of this size is refused because its shard is stalled.
    pub fn refuses(&self, shard: ShardId, bytes: u64) -> bool {
        self.inner.check_stall(shard, bytes).is_err()
    }

    /// The stalled shards, ascending.
    pub fn stalled(&self) -> Vec<Stall> {
        self.inner.stalled().into_iter().map(|(stall, _)| stall).collect()
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;
    use crate::{Config, tests::support::*};

    const OTHER: ShardId = ShardId(8);

    #[test]
    fn a_shard_that_cannot_be_folded_is_reported_and_refuses_writes_before_memory_is_full() {
        let dir = scratch();
        let store = open(Config { fresh_bytes: 8_000, ..tiny() }, dir.path());
        let mut journal = Journal::default();
        let mut write =
            |time| journal.append(&store, SHARD, batch(SHARD, 1, &[cell(2, time, 0, 1)]));
        write(0);
        // A directory in the place of the marker's draft makes the first fold fail.
        let obstacle = dir.path().join(SHARD.to_string()).join("format.new");
        fs::create_dir_all(&obstacle).unwrap();
        fold(&store, SHARD).unwrap_err();
        assert!(store.stalled()[0].cause.contains("format.new"), "{:?}", store.stalled());

        let mut time = 0;
        while store.admit(SHARD, 200).is_ok() {
            time += 1;
            write(time);
        }
        assert!((5_800..6_200).contains(&store.stats().fresh_bytes));
        let stalled = AdmitError::Stalled { shard: SHARD, is_full: false };
        assert_eq!(store.admit(SHARD, 200).unwrap_err(), stalled);
        assert!(store.admit(OTHER, 200).is_ok(), "other shards have the rest of the memory");
        assert_eq!(store.admit(OTHER, 3_000).unwrap_err(), stalled, "waiting would not help");

        fs::remove_dir(obstacle).unwrap();
        fold(&store, SHARD).unwrap();
        assert!(store.stalled().is_empty() && store.admit(SHARD, 200).is_ok());
        assert_content(&scan(&store, SHARD), &journal.content(SHARD));
    }
}
