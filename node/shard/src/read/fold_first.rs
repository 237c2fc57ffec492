//! Decides when a read first has the shard's *fresh* (in-memory) batches *folded*, that is, flushed
//! to its file, because that is cheaper than decoding them repeatedly.
//!
//! A repair waits for a fold if the batches are large. Other reads fold only if their rows do not
//! fit into memory, or if reads keep decoding batches that the index has no capacity for; see
//! [`super::fresh_rows`].
//!
//! A repair reads all measurements, which the index of fresh batches does not cover, and it comes
//! back to the same batches for each range that it compares.
//!
//! Invariants: folding changes no answer. Batches that arrive after the request are not folded, so
//! a full write load cannot keep a repair waiting. If a fold fails, or merges stay behind for
//! [`MAX_POLLS`] pauses, the repair reads the fresh batches.

use std::{
    ops::Range,
    sync::{Arc, mpsc},
    thread,
    time::Duration,
};

use quorate_protocol::id::{Sequence, ShardId};
use tokio::time::sleep;

use super::{access::Access, scanner::ReadStart};
use crate::{
    ShardStore, StoreState,
    build::work::log_failure,
    disk_watch::Call,
    error::ShardError,
    executor::Executor,
    memtable::{FreshBatch, is_worth_a_fold},
    request::scope::ScanScope,
    store::slot::ShardStateSlot,
};

/// How long a repair pauses while merges are behind, and how many times. The total stays well below
/// the minute that callers wait.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
const MAX_POLLS: u32 = 1_000;

impl ShardStore {
    /// Begins a scan on the thread of a repair. If the fresh batches in its time range are large,
    /// it folds them first.
    pub(crate) async fn begin_folded(
        &self,
        shard: ShardId,
        scope: ScanScope,
    ) -> Result<ReadStart, ShardError> {
        let start = ReadStart::new(&self.inner, shard, scope)?;
        let times = &start.scope.times;
        let last = start.last;
        let is_large = |slot: &Arc<ShardStateSlot>| {
            is_worth_folding(&self.inner, &slot.fresh().within(times.start, times.end, last))
        };

        if let Some(slot) = self.inner.slot(shard).filter(is_large) {
            let _claim = self.claim(shard);
            let mut pauses = 0;
            while pauses < MAX_POLLS && is_fresh(&slot, times, last) {
                // Merges are behind, and each fold would add another run for them.
                if !self.has_room(shard) {
                    pauses += 1;
                    sleep(POLL_INTERVAL).await;
                    continue;
                }

                // Each fold is a job of its own, because the priority of a job cannot change.
                let store = self.clone();
                let slot = Arc::clone(&slot);
                let times = times.clone();
                if !self
                    .run_as_fold(move || fold_towards(&store.inner, &slot, &times, last))
                    .await?
                {
                    break;
                }
            }
        }

        self.read_for_repair(move || start.collect()).await?
    }
}

/// Whether these batches are large enough that a fold is cheaper than reading them repeatedly.
fn is_worth_folding(store: &StoreState, entries: &[Arc<FreshBatch>]) -> bool {
    is_worth_a_fold(&store.config, entries.iter().map(|entry| entry.weight()).sum())
}

/// Whether reads have together decoded as much of these unindexed batches as one read of all their
/// rows would, and the batches are worth a fold. The next read then folds them. Otherwise every
/// page of a large query would decode them again, at a cost that is quadratic in their size.
pub(super) fn is_decoded_too_often(store: &StoreState, others: &[Arc<FreshBatch>]) -> bool {
    let sum = |count: fn(&FreshBatch) -> u64| others.iter().map(|entry| count(entry)).sum::<u64>();
    sum(FreshBatch::decoded) >= sum(FreshBatch::rows) && is_worth_folding(store, others)
}

/// Whether a batch that overlaps `times`, up to the journal record `last`, is still fresh.
fn is_fresh(slot: &ShardStateSlot, times: &Range<i64>, last: Sequence) -> bool {
    !slot.fresh().within(times.start, times.end, last).is_empty()
}

/// Like [`fold_for_read`], but only if the batches are worth a fold and the shard has fewer than
/// `max_runs` runs to merge. Under a flood of writes, a read would otherwise decode the whole
/// backlog again for each small range of its series.
pub(super) fn fold_overdue(access: &Access, times: &Range<i64>, last: Sequence) -> bool {
    let Access { store, slot: Some(slot), .. } = access else { return false };
    let entries = slot.fresh().within(times.start, times.end, last);
    is_worth_folding(store, &entries)
        && slot.backlog.mergeable() < store.config.max_runs
        && fold_for_read(access, times, last)
}

/// Like [`fold_towards`], unless the shard's folds fail or hang. The fold runs on another thread,
/// so that the read can stop waiting for it. A shard has at most one such thread.
pub(super) fn fold_for_read(access: &Access, times: &Range<i64>, last: Sequence) -> bool {
    let Access { store, slot: Some(slot), time_slice, .. } = access else { return false };

    let _waiting = store.disk.begin(Call::BehindFold);
    let may_wait = || !time_slice.is_abandoned() && !store.stalls.has(slot.id);
    let only_thread = loop {
        match Arc::clone(&slot.read_fold).try_lock_owned() {
            _ if !may_wait() => return false,
            Ok(guard) => break guard,
            // The disk watchdog would mistake a plain sleep for a call that hangs.
            Err(_) => thread::park_timeout(POLL_INTERVAL),
        }
    };

    if store.executor == Executor::Inline {
        return fold_towards(store, slot, times, last);
    }

    let store = Arc::clone(store);
    let slot = Arc::clone(slot);
    let times = times.clone();
    let (done, outcome) = mpsc::channel();
    // If the thread cannot start, the channel closes.
    let _ = thread::Builder::new().name("fold".to_owned()).spawn(move || {
        let has_folded = fold_towards(&store, &slot, &times, last);
        drop((store, slot, only_thread));
        done.send(has_folded)
    });

    loop {
        match outcome.recv_timeout(POLL_INTERVAL) {
            Err(mpsc::RecvTimeoutError::Timeout) if may_wait() => {}
            has_folded => return has_folded == Ok(true),
        }
    }
}

/// Folds the oldest batches, if a batch that overlaps `times`, up to the journal record `last`, is
/// still fresh. Returns whether it has folded.
fn fold_towards(
    store: &StoreState,
    slot: &ShardStateSlot,
    times: &Range<i64>,
    last: Sequence,
) -> bool {
    let _waiting = slot.wait();
    let has_folded = is_fresh(slot, times, last) && log_failure(slot.id, store.fold(slot));
    // Wake the scheduler, because the new run may need a merge.
    store.work_wanted.notify_one();
    has_folded
}

#[cfg(test)]
mod tests {
    use std::{path::Path, pin::pin};

    use quorate_protocol::select::{Listed, Matcher};
    use tokio::time::{Instant, timeout};

    use super::*;
    use crate::{
        Config, Scan, ScanFilter, SeriesRows, fault::NoProbe, read::list::Listing,
        request::time_slice::TimeSlice, tests::support::*,
    };

    /// Returns a store, and a function that writes a row of each of 40 series, with a later time at
    /// each call.
    fn store(config: Config, dir: &Path) -> (ShardStore, impl FnMut()) {
        let store = open(config, dir);
        let mut journal = Journal::default();
        let mut time = 0;
        (store.clone(), move || {
            time += 1;
            let cells: Vec<_> = (0..40).map(|series| cell(series, time, 0, 1)).collect();
            journal.append(&store, SHARD, batch(SHARD, time as u64, &cells));
        })
    }

    fn rows(scan: Scan) -> usize {
        scan.map(|item| item.map(|SeriesRows { rows, .. }| rows.len()).unwrap()).sum()
    }

    fn read(store: &ShardStore, filter: ScanFilter) -> usize {
        rows(now(store.scan_begin(SHARD, filter)).unwrap())
    }

    #[test]
    fn a_read_folds_much_that_the_index_does_not_hold_once_reads_have_decoded_all_of_it() {
        let cases = [
            (None, 1 << 30, 8, true),
            (None, 1 << 30, 1 << 20, false),
            (Some("cpu"), 0, 8, true),
            (Some("cpu"), 1 << 30, 8, false),
        ];
        for (measurement, fresh_bytes, fold_bytes, folds) in cases {
            let dir = scratch();
            let (store, mut write) =
                store(Config { fresh_bytes, fold_bytes, ..tiny() }, dir.path());
            write();
            let filter =
                ScanFilter { measurement: measurement.map(Into::into), ..ScanFilter::default() };
            let all = read(&store, filter.clone());
            assert_eq!(read(&store, ScanFilter { from: 2, ..filter.clone() }), 0);
            assert!(all > 0 && store.stats().fresh_bytes > 0, "a first read, and other times");
            assert_eq!((read(&store, filter), store.stats().fresh_bytes == 0), (all, folds));
        }
    }

    #[test]
    fn a_list_folds_what_an_earlier_one_has_decoded_and_has_the_same_names() {
        let dir = scratch();
        let (store, mut write) = store(Config { fold_bytes: 8, ..Config::default() }, dir.path());
        write();
        let list = || {
            let access = store.access(SHARD).unwrap();
            let all = Matcher::All(Vec::new());
            let mut listing =
                Listing::begin(access, (None, all, None), Listed::Series, None, 1 << 20);
            let mut names = 0;
            while !listing.is_over() {
                names += listing.page(TimeSlice::default()).into_iter().map(Result::unwrap).count();
            }
            (names, store.stats().fresh_bytes == 0)
        };
        assert_eq!([list(), list()], [(40, false), (40, true)]);
    }

    #[test]
    fn a_read_takes_too_many_fresh_rows_in_rounds_and_folds_only_for_one_large_series() {
        for (scan_fresh_bytes, folds) in [(5_000, false), (500, true)] {
            let dir = scratch();
            let (store, mut write) = store(Config { scan_fresh_bytes, ..tiny() }, dir.path());
            (0..20).for_each(|_| write());
            assert_eq!(read(&store, ScanFilter::default()), 800);
            assert_eq!(store.stats().fresh_bytes == 0, folds);
        }
    }

    #[test]
    fn a_read_of_too_many_fresh_rows_performs_overdue_folds_unless_merges_are_behind() {
        for (max_runs, runs) in [(64, 20), (3, 3)] {
            let dir = scratch();
            let sizes =
                Config { fold_bytes: 8, fold_limit_bytes: 8, scan_fresh_bytes: 5_000, ..tiny() };
            let (store, mut write) = store(Config { max_runs, ..sizes }, dir.path());
            (0..20).for_each(|_| write());
            assert_eq!(read(&store, ScanFilter::default()), 800);
            assert_eq!(store.inner.slot(SHARD).unwrap().backlog.mergeable(), runs);
        }
    }

    #[test]
    fn a_second_round_folds_what_the_index_does_not_hold() {
        // Only even series are read, and the second batch has no others. The index has room for the
        // first batch only, or for both.
        for (fresh_bytes, folds) in [(4 << 20, true), (64 << 20, false)] {
            let dir = scratch();
            let store =
                open(Config { fresh_bytes, fold_bytes: 8, ..Config::default() }, dir.path());
            let mut journal = Journal::default();
            for series in [(0..6_000).step_by(1), (6_000..18_000).step_by(2)] {
                let cells: Vec<_> = series.map(|series| cell(series, 1, 0, 1)).collect();
                journal.append(&store, SHARD, batch(SHARD, 1, &cells));
            }
            let all = read(
                &store,
                ScanFilter { measurement: Some("cpu".into()), ..ScanFilter::default() },
            );
            assert_eq!((all, store.stats().fresh_bytes == 0), (9_000, folds));
        }
    }

    #[test]
    fn a_read_stops_waiting_for_a_fold_when_its_caller_goes_or_the_fold_hangs() {
        let dir = scratch();
        let config = Config { scan_fresh_bytes: 500, ..tiny() };
        let store =
            ShardStore::open_probed(config, dir.path(), Executor::Thread, Arc::new(NoProbe))
                .unwrap();
        let mut journal = Journal::default();
        for time in 0..20 {
            journal.append(&store, SHARD, batch(SHARD, 1, &[cell(1, time, 0, 1)]));
        }
        let slot = store.inner.slot(SHARD).unwrap();
        let hanging = slot.lock_writes().unwrap();
        let mut access = store.access(SHARD).unwrap();
        let (time_slice, caller) = TimeSlice::until_dropped();
        access.time_slice = time_slice;
        thread::scope(|threads| {
            let last = slot.fresh().last();
            let abandoned = threads.spawn(move || fold_for_read(&access, &(0..20), last));
            while !slot.is_waited_for() {
                thread::yield_now();
            }
            drop(caller);
            assert!(!abandoned.join().unwrap());

            let reading = threads.spawn(|| rows(store.scan(SHARD, ScanFilter::default()).unwrap()));
            store.inner.stalls.set_hung(&[SHARD], "the disk is silent");
            assert_eq!(reading.join().unwrap(), 20);
        });
        drop(hanging);
        drop(slot.read_fold.blocking_lock());
        assert_eq!(
            slot.backlog.mergeable(),
            1,
            "the first fold has gone on, and no other has begun"
        );
    }

    #[test]
    fn a_fold_between_two_rounds_loses_no_series() {
        let dir = scratch();
        let (store, mut write) = store(Config { scan_fresh_bytes: 5_000, ..tiny() }, dir.path());
        (0..20).for_each(|_| write());
        let mut scan = store.scan(SHARD, ScanFilter::default()).unwrap();
        let first = scan.next().unwrap().unwrap().rows.len();
        while fold(&store, SHARD).is_ok() && store.stats().fresh_bytes > 0 {}
        assert_eq!(first + rows(scan), 800);
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_repair_waits_for_merges_and_not_for_later_parts() {
        let dir = scratch();
        let config = Config { fold_bytes: 8, max_runs: 2, ..tiny() };
        let (store, mut write) = store(config, dir.path());
        let mut fall_behind = || {
            while store.has_room(SHARD) {
                write();
                fold(&store, SHARD).unwrap();
            }
            write();
        };
        let repair = async || {
            let scope = ScanFilter::default().into();
            rows(Scan::new(store.begin_folded(SHARD, scope).await.unwrap()))
        };
        fall_behind();
        assert_eq!(
            read(&store, ScanFilter { after: Some("a".into()), ..ScanFilter::default() }),
            120
        );
        let begun = Instant::now();
        assert_eq!(repair().await, 120);
        assert_eq!(begun.elapsed(), POLL_INTERVAL * MAX_POLLS, "no merge came");

        let mut reading = pin!(repair());
        assert!(timeout(POLL_INTERVAL * 10, &mut reading).await.is_err());
        settle(&store, SHARD).unwrap();
        fall_behind();
        let begun = Instant::now();
        let fresh = store.stats().fresh_bytes;
        // The scan ignores the last rows, which came after the request.
        assert_eq!(reading.await, 160);
        assert!(begun.elapsed() <= POLL_INTERVAL && store.stats().fresh_bytes == fresh);
    }
}
