//! Stored digests equal computed ones, avoid reading values, and are never used for changed data.

use std::sync::{
    Arc,
    atomic::{AtomicUsize, Ordering},
};

use proptest::prelude::*;
use quorate_protocol::aggregate::Windows;
use tempfile::TempDir;

use super::*;
use crate::{
    Config, ShardStore,
    executor::Executor,
    fault::{Fault, Probe, Step},
    losses::Owner,
    tests::{naive, support::*},
};

/// A store with a dense shard of the times 0 to 639, which counts the pages that scans read.
struct FinishedRun {
    store: ShardStore,
    journal: Journal,
    pages: Arc<AtomicUsize>,
    _dir: TempDir,
}

impl FinishedRun {
    fn new() -> Self {
        let dir = scratch();
        let pages = Arc::new(AtomicUsize::new(0));
        let probe = Arc::new(Pages(Arc::clone(&pages)));
        let config = Config { merge_runs: 2, ..Config::default() };
        let store = ShardStore::open_probed(config, dir.path(), Executor::Inline, probe).unwrap();
        let mut finished = Self { store, journal: Journal::default(), pages, _dir: dir };
        let cells: Vec<Cell> = (0..640).map(|time| cell(time as u16 % 3, time, 0, time)).collect();
        finished.write(5, &cells);
        now(finished.store.densify(SHARD)).unwrap();
        finished
    }

    fn write(&mut self, version: u64, cells: &[Cell]) {
        self.journal.append(&self.store, SHARD, batch(SHARD, version, cells));
    }

    /// Whether the digest reads values. It must be right in any case.
    fn reads(&self, filter: DigestFilter) -> bool {
        let expected = computed(&self.store, filter);
        self.pages.store(0, Ordering::Relaxed);
        assert_eq!(total(&self.store, filter), expected);
        self.pages.load(Ordering::Relaxed) > 0
    }
}

struct Pages(Arc<AtomicUsize>);

impl Probe for Pages {
    fn at(&self, step: Step) -> Result<(), Fault> {
        let is_page = step == Step::ScanPage;
        self.0.fetch_add(usize::from(is_page), Ordering::Relaxed);
        Ok(())
    }
}

/// The sum of all buckets. The blocking and the asynchronous form must agree on it.
fn total(store: &ShardStore, filter: DigestFilter) -> Sum {
    let buckets = store.digest(SHARD, filter).unwrap();
    let mut digesting = now(store.digest_begin(SHARD, filter)).unwrap();
    let paged = loop {
        match now(store.digest_page(digesting)).unwrap() {
            (_, Some(done)) => break done,
            (rest, None) => digesting = rest,
        }
    };
    assert_eq!(paged, buckets);
    assert!(buckets.iter().all(|bucket| bucket.cells > 0 && filter.buckets.bounds(bucket.start).0 == bucket.start));
    let sums = buckets.iter().map(|bucket| Sum { values: bucket.cells, digest: bucket.digest });
    sums.fold(Sum::default(), Sum::plus)
}

fn computed(store: &ShardStore, filter: DigestFilter) -> Sum {
    total(store, DigestFilter { buckets: Windows::new(u64::MAX), ..filter })
}

fn between(from: i64, to: i64) -> DigestFilter {
    DigestFilter { from, to, ..DigestFilter::default() }
}

#[test]
fn a_finished_shard_answers_without_reading_if_the_filter_allows_it() {
    let shard = FinishedRun::new();
    let all = DigestFilter::default();
    assert_eq!(total(&shard.store, all).values, 640);
    for filter in [all, between(0, 640), between(16, 64), DigestFilter { up_to: Version(5), ..all }]
    {
        assert!(!shard.reads(filter), "{filter:?}");
    }
    for filter in [
        between(1, 640),
        DigestFilter { up_to: Version(4), ..all },
        DigestFilter { parts: 2, ..all },
        DigestFilter { slice: Slice::ALL.part(0, 2).unwrap(), ..all },
        DigestFilter { buckets: Windows::new(u64::MAX), ..all },
    ] {
        assert!(shard.reads(filter), "{filter:?}");
    }
    assert_eq!(shard.store.take_finished(), [SHARD]);
    assert_eq!(shard.store.take_finished(), []);
}

#[test]
fn a_late_row_costs_its_bucket_and_a_merge_ends_the_record() {
    let mut shard = FinishedRun::new();
    shard.write(6, &[cell(0, 300, 0, -1)]);
    for _ in ["fresh", "folded"] {
        let plan = shard.store.inner.plan_digest(SHARD, &DigestFilter::default());
        assert_eq!(
            (plan.stored_sum.values, plan.unread.len(), &plan.unread[0]),
            (624, 1, &(288..304))
        );
        assert!(shard.reads(DigestFilter::default()) && !shard.reads(between(304, 640)));
        fold(&shard.store, SHARD).unwrap();
    }
    settle(&shard.store, SHARD).unwrap();
    assert!(shard.reads(between(304, 640)), "the dense run was merged away");
    now(shard.store.densify(SHARD)).unwrap();
    assert!(!shard.reads(DigestFilter::default()));
}

#[test]
fn a_dense_pass_of_an_earlier_release_leaves_no_record() {
    let mut shard = FinishedRun::new();
    shard.write(5, &[cell(0, 300, 0, 301)]);
    now(shard.store.densify_without_digests(SHARD)).unwrap();
    assert!(shard.reads(DigestFilter::default()));
}

#[test]
fn a_shard_with_known_damage_is_read() {
    let shard = FinishedRun::new();
    shard.store.losses().note(Owner::Here, Some(SHARD), None);
    assert!(shard.reads(DigestFilter::default()));
}

#[test]
fn a_record_that_is_damaged_or_describes_another_run_does_not_count() {
    let min_time = i64::MIN;
    let max_time = i64::MAX - 1;
    let run = SortedRun {
        id: 1,
        damaged: false,
        dense: true,
        is_format_2: true,
        blocks: 2,
        rows: 3,
        bytes: 4,
        min_time,
        max_time,
    };
    let buckets = DigestBuckets::over(&StateRecord { runs: vec![run], ..StateRecord::default() });
    assert_eq!((buckets.index(min_time), buckets.index(max_time)), (0, 63));
    let record = buckets.encode(&run);
    assert_eq!(DigestBuckets::decode(&record, &run), Some(buckets));
    assert_eq!(DigestBuckets::decode(&record, &SortedRun { rows: 4, ..run }), None);
    for at in 0..record.len() {
        let mut damaged = record.clone();
        damaged[at] ^= 16;
        assert_eq!(DigestBuckets::decode(&damaged, &run), None);
        assert_eq!(DigestBuckets::decode(&record[..at], &run), None);
    }
}

fn writes(batches: Range<usize>) -> impl Strategy<Value = Vec<(u64, Vec<Cell>, bool)>> {
    let one = (0_u16..4, -20_i64..20, 0_u8..5, -3_i64..3);
    let one = one.prop_map(|(series, time, field, value)| cell(series, time * 7, field, value));
    prop::collection::vec((1_u64..5, prop::collection::vec(one, 1..60), any::<bool>()), batches)
}

proptest! {
    #![proptest_config(naive::cases(48))]
    #[test]
    fn stored_digests_equal_computed_ones_whatever_comes_later(
        early in writes(1..6), late in writes(0..3),
        from in -150_i64..50, len in 0_i64..300, up_to in 3_u64..6,
    ) {
        let dir = scratch();
        let mut journal = Journal::default();
        let store = open(tiny(), dir.path());
        let mut write = |writes: &[(u64, Vec<Cell>, bool)], most: usize| {
            for (version, cells, folds) in writes {
                let cells = &cells[..cells.len().min(most)];
                journal.append(&store, SHARD, batch(SHARD, *version, cells));
                if *folds {
                    fold(&store, SHARD).unwrap();
                }
            }
        };
        write(&early, usize::MAX);
        now(store.densify(SHARD)).unwrap();
        prop_assert!(store.inner.plan_digest(SHARD, &DigestFilter::default()).unread.is_empty());
        write(&late, 2);
        let part = DigestFilter { up_to: Version(up_to), ..between(from, from + len) };
        for filter in [DigestFilter::default(), part] {
            prop_assert_eq!(total(&store, filter), computed(&store, filter));
        }
    }
}
