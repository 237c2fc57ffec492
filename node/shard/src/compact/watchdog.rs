//! Detects folds and compactions that hang, as they do when a disk stops answering.
//!
//! Invariants: a job counts as hung once it has run for [`HANG_TIMEOUT`] without progress. The time
//! before it began does not count. While a job hangs, the other shards whose fresh data has waited
//! that long are stalled too, because they may need its thread. The watchdog touches no file and
//! takes no lock that is held during I/O. It counts its own checks instead of reading a clock, so a
//! process that was suspended reports nothing.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use quorate_protocol::id::ShardId;

use crate::StoreState;

/// The time between two checks.
pub(super) const CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// How long a job may make no progress. A healthy job makes progress many times a second, so this
/// allows for a busy disk and a starved thread.
const HANG_TIMEOUT: Duration = Duration::from_secs(60);

/// Follows the progress of the shards that have work to do.
#[derive(Default)]
pub(super) struct Watchdog {
    seen: BTreeMap<ShardId, ShardProgress>,
}

/// The state of a shard at the last check.
#[derive(Clone, Copy)]
struct ShardProgress {
    /// The shard's progress counter.
    progress: u64,
    /// For how long the counter has had this value.
    unchanged_for: Duration,
    /// For how much of that time a job has been running, or `None` if none is.
    job_running_for: Option<Duration>,
}

impl ShardProgress {
    /// The state of a shard one check after `before`.
    fn after(before: Option<&Self>, progress: u64, is_running: bool) -> Self {
        let unchanged = before.filter(|before| before.progress == progress);
        let waited =
            unchanged.map_or(Duration::ZERO, |before| before.unchanged_for + CHECK_INTERVAL);
        let ran = unchanged
            .and_then(|before| before.job_running_for)
            .map_or(Duration::ZERO, |ran| ran + CHECK_INTERVAL);
        Self { progress, unchanged_for: waited, job_running_for: is_running.then_some(ran) }
    }
}

impl Watchdog {
    /// Updates the stalls of the store. `running` has the shards for which a job is running.
    pub(super) fn check(&mut self, store: &StoreState, running: &BTreeSet<ShardId>) {
        let before = std::mem::take(&mut self.seen);
        if !running.is_empty() {
            for slot in store.slots_snapshot().iter() {
                let is_running = running.contains(&slot.id);
                if is_running || slot.fresh().first().is_some() {
                    let seen =
                        ShardProgress::after(before.get(&slot.id), slot.progress(), is_running);
                    self.seen.insert(slot.id, seen);
                }
            }
        }

        // Without a hung job, no shard is stalled. With one, every shard that has waited too long
        // is.
        let Some((hung, _)) =
            self.seen.iter().find(|(_, seen)| seen.job_running_for >= Some(HANG_TIMEOUT))
        else {
            return store.stalls.set_hung(&[], "");
        };
        let overdue = self.seen.iter().filter(|(_, seen)| seen.unchanged_for >= HANG_TIMEOUT);
        let overdue: Vec<ShardId> = overdue.map(|(shard, _)| *shard).collect();
        let cause = format!(
            "writing {} has made no progress for over {} s; check whether the disk is responding",
            store.open.path(*hung).display(),
            HANG_TIMEOUT.as_secs()
        );
        store.stalls.set_hung(&overdue, &cause);
    }
}

#[cfg(test)]
mod tests {
    use std::sync::{Arc, Mutex, mpsc};

    use tokio::time::sleep;

    use super::*;
    use crate::{
        AdmitError, Config, ShardStore,
        executor::Executor,
        fault::{Fault, Probe, Step},
        tests::support::*,
    };

    const OTHER: ShardId = ShardId(8);

    /// A disk on which every commit blocks until the sender of the channel is dropped.
    struct SilentDisk(Mutex<mpsc::Receiver<()>>);

    impl Probe for SilentDisk {
        fn at(&self, step: Step) -> Result<(), Fault> {
            if step == Step::Flip {
                self.0.lock().unwrap().recv().unwrap_err();
            }
            Ok(())
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_fold_that_hangs_is_reported_and_refuses_writes_until_the_disk_answers() {
        let dir = scratch();
        let (silence, receiver) = mpsc::channel();
        let config = Config { fresh_bytes: 8_000, compaction_threads: 1, ..tiny() };
        let disk = Arc::new(SilentDisk(Mutex::new(receiver)));
        let store = ShardStore::open_probed(config, dir.path(), Executor::Thread, disk).unwrap();
        let mut journal = Journal::default();
        for shard in [SHARD, OTHER] {
            journal.append(&store, shard, batch(shard, 1, &[cell(2, 1, 0, 1)]));
        }
        store.start();
        sleep(HANG_TIMEOUT - CHECK_INTERVAL).await;
        assert!(store.stalled().is_empty(), "a slow fold is no stall");

        // The fold runs on a real thread, which the paused clock does not wait for.
        let wait_for_stalls = async |count: usize| {
            for _ in 0..30_000 {
                if store.stalled().len() == count {
                    return;
                }
                std::thread::sleep(Duration::from_millis(1));
                sleep(CHECK_INTERVAL).await;
            }
            panic!("expected {count} stalls: {:?}", store.stalled());
        };
        // The second shard waits for the only thread.
        wait_for_stalls(2).await;
        assert!(store.stalled()[0].cause.contains("no progress"), "{:?}", store.stalled());
        assert!(store.admit(SHARD, 200).is_ok(), "writes go on while memory lasts");
        for shard in [SHARD, OTHER] {
            let refusal = AdmitError::Stalled { shard, is_full: false };
            assert_eq!(store.admit(shard, 7_000).unwrap_err(), refusal);
        }

        drop(silence);
        store.flush(SHARD).await.unwrap();
        store.flush(OTHER).await.unwrap();
        wait_for_stalls(0).await;
        assert_eq!(store.stats().fresh_bytes, 0);
        assert_content(&scan(&store, SHARD), &journal.content(SHARD));
        store.close().await;
    }

    #[test]
    fn the_time_that_a_shard_has_waited_for_its_turn_does_not_count() {
        let dir = scratch();
        let store = open(tiny(), dir.path());
        let mut journal = Journal::default();
        for shard in [SHARD, OTHER] {
            journal.append(&store, shard, batch(shard, 1, &[cell(2, 1, 0, 1)]));
        }
        let mut watchdog = Watchdog::default();
        let checks = HANG_TIMEOUT.as_secs() / CHECK_INTERVAL.as_secs();
        for _ in 0..2 * checks {
            store.inner.slot(SHARD).unwrap().note_progress();
            watchdog.check(&store.inner, &BTreeSet::from([SHARD]));
        }
        for _ in 0..checks {
            watchdog.check(&store.inner, &BTreeSet::from([OTHER]));
            assert!(store.stalled().is_empty(), "its job has only just begun");
        }
        watchdog.check(&store.inner, &BTreeSet::from([OTHER]));
        assert!(store.stalled().iter().any(|stall| stall.shard == OTHER), "now its job hangs");
    }

    #[test]
    fn a_long_job_that_makes_progress_does_not_count_as_hung() {
        let dir = scratch();
        let store = open(tiny(), dir.path());
        Journal::default().append(&store, SHARD, batch(SHARD, 1, &[cell(2, 1, 0, 1)]));
        let mut watchdog = Watchdog::default();
        let running = BTreeSet::from([SHARD]);
        let checks = HANG_TIMEOUT.as_secs() / CHECK_INTERVAL.as_secs();
        for _ in 0..3 {
            (0..checks).for_each(|_| watchdog.check(&store.inner, &running));
            assert!(store.stalled().is_empty());
            store.inner.slot(SHARD).unwrap().note_progress();
        }
        (0..=checks).for_each(|_| watchdog.check(&store.inner, &running));
        assert_eq!(store.stalled().len(), 1);
        watchdog.check(&store.inner, &BTreeSet::new());
        assert!(store.stalled().is_empty(), "the job has ended");
    }
}
