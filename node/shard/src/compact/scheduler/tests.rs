//! The order in which the pool takes its jobs.

use quorate_protocol::{
    batch::{Batch, EncodedBatch, PartHeader, Selection, encode_part},
    id::{DatabaseId, FieldId},
    point::Point,
    select::{Listed, Matcher},
};

use super::*;
use crate::{
    Config, ScanFilter, ShardStore, fault::Step, healing, read::list::Listing,
    request::time_slice::TimeSlice, tests::support::*,
};

fn pool(store: &ShardStore, idle: u32) -> CompactionPool {
    CompactionPool {
        store: Arc::clone(&store.inner),
        max_merges: 1,
        max_compactions: 1,
        idle_after_ticks: idle,
        schedule: Mutex::default(),
    }
}

#[test]
fn merges_continue_beside_a_dense_pass() {
    let dir = scratch();
    let store = open(tiny(), dir.path());
    let mut journal = Journal::default();
    let pool = CompactionPool { max_compactions: 2, ..pool(&store, 0) };
    let mut write = |shard| {
        journal.append(&store, shard, batch(shard, 1, &[cell(1, 1, 0, 1)]));
        fold(&store, shard).unwrap();
    };
    for shard in [1, 2].map(ShardId) {
        write(shard);
        store.set_over(shard);
        store.inner.slot(shard).unwrap().backlog.take_unmerged();
    }
    pool.tick();
    assert!(matches!(pool.next(), Some(ShardJob::Dense(_))));
    assert!(pool.next().is_none(), "a second pass would take the thread of the merges");
    write(ShardId(3));
    write(ShardId(4));
    assert!(matches!(pool.next(), Some(ShardJob::Merge(_))));
    assert!(pool.next().is_none());
}

#[test]
fn a_shard_with_too_many_runs_is_merged_before_it_is_folded_unless_that_fails() {
    let dir = scratch();
    let config = Config { max_runs: 2, fold_bytes: 1, ..tiny() };
    let store = open(config, dir.path());
    let mut journal = Journal::default();
    let inner = &store.inner;

    let pool = pool(&store, 0);

    let mut write = |version| {
        let batch = batch(SHARD, version, &[cell(1, version as i64, 0, 1)]);
        journal.append(&store, SHARD, batch);
    };
    let mut fold = |version| {
        write(version);
        let job = pool.next().unwrap();
        assert!(matches!(job, ShardJob::Fold(_)));
        pool.run(inner, job);
    };

    fold(1);
    fold(2);
    write(3);

    let job = pool.next().unwrap();
    assert!(matches!(job, ShardJob::Merge(_)));
    // The shard is not folded during the merge either.
    assert!(pool.next().is_none());
    pool.run(inner, job);

    let job = pool.next().unwrap();
    assert!(matches!(job, ShardJob::Fold(_)));
    pool.run(inner, job);

    pool.schedule.locked().unmergeable.insert(SHARD);
    write(4);
    assert!(matches!(pool.next(), Some(ShardJob::Fold(_))));
}

#[test]
fn shards_that_are_quiet_wait_for_their_dense_passes_however_long_others_take() {
    let dir = scratch();
    let store = open(tiny(), dir.path());
    let mut journal = Journal::default();
    let pool = pool(&store, 1);

    let shards = [1, 2, 3].map(ShardId);
    let mut write = |shard, time| {
        journal.append(&store, shard, batch(shard, 1, &[cell(1, time, 0, 1)]));
        fold(&store, shard).unwrap();
    };

    for shard in shards {
        write(shard, 1);
        store.set_over(shard);
        store.inner.slot(shard).unwrap().backlog.take_unmerged();
    }
    // Each shard is idle at the second tick. The other ticks stand for the time that the first pass
    // takes.
    for _ in 0..5 {
        pool.tick();
    }
    write(ShardId(2), 2);
    store.inner.slot(ShardId(2)).unwrap().backlog.take_unmerged();

    let next = || match pool.next() {
        Some(ShardJob::Dense(slot)) => Some(slot.id),
        Some(_) => panic!("nothing else is to be done"),
        None => None,
    };
    let end_pass = || {
        let mut schedule = pool.schedule.locked();
        schedule.merging.clear();
        schedule.running_rewrites = 0;
    };

    for shard in [1, 3].map(ShardId) {
        assert_eq!(next(), Some(shard));
        end_pass();
    }
    assert_eq!(next(), None, "it was folded");

    pool.tick();
    assert_eq!(next(), None, "not quiet yet");
    pool.tick();
    assert_eq!(next(), Some(ShardId(2)));

    end_pass();
    pool.tick();
    assert_eq!(next(), None, "once");
}

#[test]
fn after_a_fold_healing_has_the_shard_for_as_long_unless_it_ends_first() {
    const FOLD_DURATION: Duration = Duration::from_millis(100);
    let dir = scratch();
    let (store, visitor) =
        Visitor::open(Config { fold_bytes: 1, ..tiny() }, dir.path(), |_, step| {
            if step == Step::FoldBegins {
                std::thread::sleep(FOLD_DURATION);
            }
        });
    let mut journal = Journal::default();
    let pool = pool(&store, 0);
    let mut write = || journal.append(&store, SHARD, batch(SHARD, 1, &[cell(1, 1, 0, 1)]));
    write();
    let claim = now(healing::scope(true, async { store.claim(SHARD) }));

    let began = Instant::now();
    pool.run(&store.inner, pool.next().unwrap());
    assert!(pool.schedule.locked().resting_folds[&SHARD].until >= began + 2 * FOLD_DURATION);
    write();
    drop(claim);
    assert!(matches!(pool.next(), Some(ShardJob::Fold(_))));
    visitor.detach();
}

#[tokio::test(start_paused = true)]
async fn a_rest_holds_up_no_other_shard_and_ends_by_itself() {
    let dir = scratch();
    let store = open(Config { fold_bytes: 1, ..tiny() }, dir.path());
    let mut journal = Journal::default();
    let pool = Arc::new(pool(&store, 0));
    let shards = [1, 2].map(ShardId);
    for shard in shards {
        journal.append(&store, shard, batch(shard, 1, &[cell(1, 1, 0, 1)]));
    }
    let pause = FoldPause { until: Instant::now() + Duration::from_secs(1), is_for_claim: false };
    pool.schedule.locked().resting_folds.insert(ShardId(1), pause);
    store.inner.slot(ShardId(1)).unwrap().backlog.is_overdue.store(true, Ordering::Relaxed);
    store.inner.work_wanted.notify_one();
    let folded = || shards.map(|id| store.inner.slot(id).unwrap().fresh().first().is_none());
    tokio::spawn(work(pool));
    sleep(Duration::from_millis(990)).await;
    assert_eq!(folded(), [false, true]);
    sleep(Duration::from_millis(20)).await;
    assert_eq!(folded(), [true, true]);
}

#[test]
fn a_rest_for_pruning_ends_when_that_has_caught_up() {
    let dir = scratch();
    let store = open(Config { fold_bytes: 1, ..tiny() }, dir.path());
    Journal::default().append(&store, SHARD, batch(SHARD, 1, &[cell(1, 1, 0, 1)]));
    let slot = store.inner.slot(SHARD).unwrap();
    slot.backlog.take_unmerged();
    let pool = pool(&store, 0);
    let until = Instant::now() + Duration::from_secs(3600);
    pool.schedule.locked().resting_folds.insert(SHARD, FoldPause { until, is_for_claim: false });

    slot.backlog.is_overdue.store(true, Ordering::Relaxed);
    assert!(pool.next().is_none());
    slot.backlog.is_overdue.store(false, Ordering::Relaxed);
    assert!(matches!(pool.next(), Some(ShardJob::Fold(_))));
}

#[test]
fn a_backlog_of_one_shard_hurries_the_merges_of_all_until_it_is_gone() {
    let dir = scratch();
    let store = open(Config { max_runs: 2, ..tiny() }, dir.path());
    let mut journal = Journal::default();
    let pool = pool(&store, 0);
    for time in 0..2 {
        journal.append(&store, SHARD, batch(SHARD, 1, &[cell(1, time, 0, 1)]));
        fold(&store, SHARD).unwrap();
    }
    let has_backlog = || store.inner.has_merge_backlog.load(Ordering::Relaxed);

    let merge = pool.next().unwrap();
    assert!(has_backlog());
    pool.run(&store.inner, merge);
    pool.next();
    assert!(!has_backlog());
}

#[test]
fn no_fold_waits_for_a_dense_pass_to_give_up() {
    let dir = scratch();
    let store = open(Config { max_runs: 1, fold_bytes: 1, ..tiny() }, dir.path());
    let mut journal = Journal::default();
    let pool = pool(&store, 0);
    journal.append(&store, SHARD, batch(SHARD, 1, &[cell(1, 1, 0, 1)]));
    fold(&store, SHARD).unwrap();
    store.set_over(SHARD);
    store.inner.slot(SHARD).unwrap().backlog.take_unmerged();
    pool.tick();
    assert!(matches!(pool.next(), Some(ShardJob::Dense(_))));

    journal.append(&store, SHARD, batch(SHARD, 2, &[cell(1, 2, 0, 1)]));
    assert!(matches!(pool.next(), Some(ShardJob::Fold(_))));
}

/// Records the nice value of the thread at each step.
#[cfg(target_os = "linux")]
#[derive(Default)]
struct Priorities(Mutex<Vec<(Step, i32)>>);

#[cfg(target_os = "linux")]
impl crate::fault::Probe for Priorities {
    fn at(&self, step: Step) -> Result<(), crate::fault::Fault> {
        self.0.locked().push((step, rustix::process::getpriority_process(None).unwrap()));
        Ok(())
    }
}

#[cfg(target_os = "linux")]
#[tokio::test]
async fn only_the_draft_of_a_dense_pass_is_written_at_a_low_priority() {
    let dir = scratch();
    let priorities = Arc::new(Priorities::default());
    let config = Config { fold_bytes: 1, merge_nice: 2, ..tiny() };
    let probe = Arc::clone(&priorities);
    let store = ShardStore::open_probed(config, dir.path(), Executor::Thread, probe).unwrap();
    assert_eq!(pool(&store, 0).dense_nice(), 0, "merges would wait for its thread");
    let pool = Arc::new(CompactionPool { max_compactions: 2, ..pool(&store, 0) });
    let worker = tokio::spawn(work(Arc::clone(&pool)));

    let normal = rustix::process::getpriority_process(None).unwrap();
    let low_steps_until = async |last: Step| {
        store.inner.work_wanted.notify_one();
        let is_over = || {
            let schedule = pool.schedule.locked();
            let is_idle = schedule.folding.is_empty() && schedule.merging.is_empty();
            is_idle && priorities.0.locked().iter().any(|(step, _)| *step == last)
        };
        let deadline = Instant::now() + Duration::from_secs(120);
        while !is_over() {
            assert!(Instant::now() < deadline, "{last:?} is not reached");
            sleep(Duration::from_millis(2)).await;
        }
        let steps = std::mem::take(&mut *priorities.0.locked());
        steps.into_iter().filter(|(_, nice)| *nice != normal).collect::<Vec<_>>()
    };

    // A fold, a repair that adds a second run, and the merge of both.
    Journal::default().append(&store, SHARD, batch(SHARD, 1, &[cell(1, 1, 0, 1)]));
    assert_eq!(low_steps_until(Step::FoldBegins).await, []);
    let rows = store.scan(SHARD, ScanFilter::default()).unwrap().map(Result::unwrap).collect();
    store.ingest(SHARD, rows).await.unwrap();
    assert_eq!(low_steps_until(Step::Deleted).await, []);

    store.set_over(SHARD);
    pool.tick();
    let low = low_steps_until(Step::Replaced).await;
    assert!(!low.is_empty() || normal == 19);
    assert!(low.iter().all(|(step, _)| [Step::Commit, Step::Committed].contains(step)), "{low:?}");

    store.close().await;
    worker.await.unwrap();
}

/// The ticks at which a shard is folded that gets a row in `every` so many of its first 130 ticks.
/// `each_tick` is the rest of the node.
fn folds_of_a_trickle(every: i64, each_tick: impl Fn(&ShardStore)) -> Vec<i64> {
    let dir = scratch();
    let store = open(Config::default(), dir.path());
    let mut journal = Journal::default();
    let pool = pool(&store, u32::MAX);
    let mut folded_at = Vec::new();
    for tick in 0..200 {
        if tick < 130 && tick % every == 0 {
            journal.append(&store, SHARD, batch(SHARD, 1, &[cell(1, tick, 0, 1)]));
        }
        each_tick(&store);
        pool.tick();
        while let Some(job) = pool.next() {
            if matches!(job, ShardJob::Fold(_)) {
                folded_at.push(tick);
            }
            pool.run(&store.inner, job);
        }
    }
    folded_at
}

#[test]
fn a_trickle_is_folded_seldom_however_seldom_it_is_written() {
    assert_eq!(folds_of_a_trickle(1, |_| {}), [1, 61, 121, 181]);
    assert_eq!(folds_of_a_trickle(6, |_| {}), [1, 65, 125, 185]);
}

#[test]
fn a_trickle_holds_up_neither_the_journal_of_a_busy_node_nor_a_dense_pass() {
    let busy = |store: &ShardStore| {
        let budget = &store.inner.budget;
        std::mem::forget(budget.admit(32 << 20, 100).unwrap());
        budget.fold(32 << 20);
    };
    for each_tick in [busy, |store: &ShardStore| store.set_over(SHARD)] {
        let steady: Vec<_> = (1..130).step_by(6).chain([130]).collect();
        assert_eq!(folds_of_a_trickle(1, each_tick), steady);
        assert_eq!(folds_of_a_trickle(50, each_tick), [1, 51, 101]);
    }
}

#[tokio::test(start_paused = true)]
async fn much_is_folded_when_its_writes_pause_and_little_waits_for_its_age() {
    let dir = scratch();
    let store = open(Config { fold_bytes: 64 << 10, ..Config::default() }, dir.path());
    let mut journal = Journal::default();
    tokio::spawn(work(Arc::new(pool(&store, 0))));
    let shards = [1, 2].map(ShardId);
    let folded = || shards.map(|id| store.inner.slot(id).unwrap().fresh().first().is_none());
    for time in 0..10 {
        for (shard, rows) in shards.into_iter().zip([100, 1]) {
            let cells: Vec<_> = (0..rows).map(|row| cell(1, 100 * time + row, 0, 1)).collect();
            journal.append(&store, shard, batch(shard, 1, &cells));
        }
        sleep(Duration::from_millis(100)).await;
    }
    sleep(Duration::from_millis(390)).await;
    assert_eq!(folded(), [false, false]);
    sleep(Duration::from_millis(20)).await;
    assert_eq!(folded(), [true, false]);
}

/// A shard that gets scrapes of 1,000 series, under a paused clock.
struct ScrapedShard {
    store: ShardStore,
    pool: CompactionPool,
    journal: Journal,
    second: i64,
    /// The seconds at which the shard was folded.
    folded_at: Vec<i64>,
}

impl ScrapedShard {
    fn new(config: Config, dir: &std::path::Path) -> Self {
        let store = open(config, dir);
        let pool = pool(&store, u32::MAX);
        Self { store, pool, journal: Journal::default(), second: 0, folded_at: Vec::new() }
    }

    /// Writes a scrape of about 300 KiB.
    fn scrape(&mut self) {
        self.scrape_into(PartHeader { shard: SHARD, ..PartHeader::default() });
    }

    fn scrape_into(&mut self, header: PartHeader) {
        let mut scrape = Batch::new();
        for host in 0..1_000 {
            let point = Point::builder("up").tag("host", format!("{host:0300}")).field("v", 1);
            scrape.push(&point.at(self.second).unwrap());
        }

        let id = |_: &[u8], _: &[u8], _| Some(FieldId(1));
        let part = encode_part(&scrape, &header, Selection::All, &id).unwrap();
        self.journal.append(&self.store, header.shard, EncodedBatch::parse(part).unwrap());
    }

    fn list_series(&self, measurement: Option<&'static str>) {
        let access = self.store.access(SHARD).unwrap();
        let scope = (measurement.map(Into::into), Matcher::All(Vec::new()), None);
        let mut listing = Listing::begin(access, scope, Listed::Series, None, 1 << 20);

        let mut names = 0;
        while !listing.is_over() {
            names += listing.page(TimeSlice::default()).into_iter().map(Result::unwrap).count();
        }
        assert_eq!(names, 1_000);
    }

    /// Lets the scheduler work for some seconds.
    async fn wait(&mut self, seconds: i64) {
        for _ in 0..seconds {
            tokio::time::advance(Duration::from_secs(1)).await;
            self.second += 1;
            if self.second % 10 == 0 {
                self.pool.tick();
            }

            while let Some(job) = self.pool.next() {
                if matches!(job, ShardJob::Fold(_)) {
                    self.folded_at.push(self.second);
                }
                self.pool.run(&self.store.inner, job);
            }
        }
    }

    /// Writes a scrape every 15 seconds.
    async fn scrape_regularly(&mut self, scrapes: usize) {
        for _ in 0..scrapes {
            self.scrape();
            self.wait(15).await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn scrapes_are_folded_after_ten_minutes_or_by_size_and_soon_after_the_last() {
    let dir = scratch();
    let mut shard = ScrapedShard::new(Config::default(), dir.path());
    shard.scrape_regularly(52).await;
    assert_eq!(shard.folded_at, [20, 630], "the first fold stores the series");
    shard.wait(60).await;
    assert_eq!(shard.folded_at[2..], [825], "four gaps after the last scrape");

    let dir = scratch();
    let mut shard =
        ScrapedShard::new(Config { fold_bytes: 4 << 20, ..Config::default() }, dir.path());
    shard.scrape_regularly(31).await;
    assert_eq!(shard.folded_at, [20, 226, 436], "14 scrapes are enough");

    // The last scrape is too small for a fold of its own, but it ends a large load.
    shard.wait(60).await;
    assert_eq!(shard.folded_at[3..], [510]);
}

#[tokio::test(start_paused = true)]
async fn a_chosen_age_and_a_near_limit_of_series_end_the_delay() {
    let chosen_age = Config { fold_age_ms: 10_000, ..Config::default() };
    let near_limit = Config { max_series_per_database: 1_500, ..Config::default() };
    for config in [chosen_age, near_limit] {
        let dir = scratch();
        let mut shard = ScrapedShard::new(config, dir.path());
        shard.scrape_regularly(6).await;
        assert_eq!(shard.folded_at, [20, 50, 80]);
    }
}

#[tokio::test(start_paused = true)]
async fn shards_of_one_database_approach_the_limit_of_series_together() {
    for (other_database, folded_at) in [(0, &[20, 20, 50, 50][..]), (1, &[20, 20])] {
        let dir = scratch();
        // One shard alone stays below the limit, even if each of its fresh rows is a new series.
        let config = Config { max_series_per_database: 4_500, ..Config::default() };
        let mut shard = ScrapedShard::new(config, dir.path());
        let database = DatabaseId(other_database);
        let other = PartHeader { database, shard: ShardId(SHARD.0 + 1), ..PartHeader::default() };

        for _ in 0..4 {
            shard.scrape_into(other);
            shard.scrape_regularly(1).await;
        }
        assert_eq!(shard.folded_at, folded_at);
    }
}

#[tokio::test(start_paused = true)]
async fn the_batches_of_many_small_senders_end_the_delay() {
    for (senders, folded_at) in [(200, &[20][..]), (300, &[20, 50])] {
        let dir = scratch();
        let mut shard = ScrapedShard::new(Config::default(), dir.path());
        shard.scrape_regularly(3).await;
        for sender in 0..senders {
            shard.journal.append(&shard.store, SHARD, batch(SHARD, 1, &[cell(sender, 1, 0, 1)]));
        }
        shard.wait(15).await;
        assert_eq!(shard.folded_at, folded_at);
    }
}

#[tokio::test(start_paused = true)]
async fn a_list_of_all_measurements_ends_the_delay_of_one_fold_and_a_panel_does_not() {
    let dir = scratch();
    let mut shard = ScrapedShard::new(Config::default(), dir.path());
    shard.scrape_regularly(5).await;
    assert_eq!(shard.folded_at, [20]);

    let filter = ScanFilter { measurement: Some("up".into()), ..ScanFilter::default() };
    let scan = shard.store.scan_begin(SHARD, filter).await.unwrap();
    assert_eq!(scan.map(|series| series.unwrap().rows.len()).sum::<usize>(), 5_000);

    shard.list_series(Some("up"));
    shard.scrape_regularly(5).await;
    assert_eq!(shard.folded_at, [20]);

    shard.list_series(None);
    shard.scrape_regularly(5).await;
    assert_eq!(shard.folded_at, [20, 160]);
}

#[tokio::test(start_paused = true)]
async fn a_merge_that_has_made_an_unreadable_block_rests_while_folds_go_on() {
    let dir = scratch();
    let store =
        open(Config { max_runs: 2, fold_bytes: 1, merge_runs: 2, ..Config::default() }, dir.path());
    let mut journal = Journal::default();
    let pool = pool(&store, 0);
    let mut write = |time| {
        let cells = [cell(1, time, 0, 1), cell(1, time + 1, 0, 1)];
        journal.append(&store, SHARD, batch(SHARD, 1, &cells));
    };
    store.inner.max_block_cells.store(2, Ordering::Relaxed);
    let run_all = || {
        pool.tick();
        let jobs = std::iter::from_fn(|| pool.next()).map(|job| {
            let is_merge = matches!(job, ShardJob::Merge(_));
            pool.run(&store.inner, job);
            is_merge
        });
        jobs.filter(|is_merge| *is_merge).count()
    };
    for (time, merges) in [(0, 1), (10, 1), (20, 0), (30, 0)] {
        write(time);
        assert_eq!(run_all(), merges, "{time}");
    }
    assert_eq!((runs(&store, SHARD), store.failed_compactions().len()), (4, 1));
    store.inner.max_block_cells.store(100, Ordering::Relaxed);
    tokio::time::advance(Duration::from_secs(61)).await;
    assert!(run_all() > 0 && store.failed_compactions().is_empty());
}
