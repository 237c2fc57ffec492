//! Shards that are not in the page cache: each kind of work reads about what it needs. The tests
//! count bytes and page faults of their own thread, on the disk that holds the test program.

use std::{
    collections::HashSet,
    fs::{self, File},
    io,
    ops::Range,
    path::Path,
    sync::{Arc, Mutex, Once},
    thread::{self, ThreadId},
    time::{Duration, Instant},
};

use bytes::Bytes;
use quorate_protocol::{
    id::ShardId,
    select::{Evaluator, Selection},
};
use rustix::fs::{Advice, fadvise};
use tempfile::TempDir;
use xxhash_rust::xxh3::xxh3_64;

use super::{rules::host, support::*};
use crate::{
    Config, FirstPages, Selecting, ShardStore, TimeSlice, Wanted,
    executor::Executor,
    fault::{Fault, Probe, Step},
    format::run::BlockKey,
    store::page_cache::PageCacheEstimate,
};

/// A series with this many rows has a block of its own, of three pages.
const ROWS: i64 = 1100;
const SERIES: u16 = 100;

/// What some work has needed from the disk.
#[derive(Debug)]
struct DiskCost {
    bytes: u64,
    faults: u64,
}

fn cost(work: impl FnOnce()) -> DiskCost {
    let so_far = || {
        let counters = fs::read_to_string("/proc/thread-self/io").unwrap_or_default();
        let bytes = counters.lines().find_map(|line| line.strip_prefix("read_bytes: "));
        let stat = fs::read_to_string("/proc/thread-self/stat").unwrap();
        let faults = stat.rsplit_once(") ").unwrap().1.split(' ').nth(9).unwrap();
        DiskCost { bytes: bytes.unwrap_or("0").parse().unwrap(), faults: faults.parse().unwrap() }
    };

    let before = so_far();
    work();
    let after = so_far();
    DiskCost { bytes: after.bytes - before.bytes, faults: after.faults - before.faults }
}

/// Takes a file out of the page cache, also if this process has mapped it.
#[allow(unsafe_code)]
fn evict_file(path: &Path) {
    let maps = fs::read_to_string("/proc/self/maps").unwrap();
    for line in maps.lines().filter(|line| line.ends_with(path.to_str().unwrap())) {
        let (start, end) = line.split_once(' ').unwrap().0.split_once('-').unwrap();
        let [start, end] = [start, end].map(|hex| usize::from_str_radix(hex, 16).unwrap());
        let address = std::ptr::without_provenance_mut(start);
        // SAFETY: the map is shared, so its pages come back from the file unchanged. It belongs to
        // this test, which does not close it meanwhile.
        assert_eq!(unsafe { libc::madvise(address, end - start, libc::MADV_DONTNEED) }, 0);
    }

    // Reading it first ends the reads that are under way, whose pages would stay.
    fs::read(path).unwrap();
    let file = File::open(path).unwrap();
    file.sync_all().unwrap();
    fadvise(&file, 0, None, Advice::DontNeed).unwrap();
}

/// A directory on a disk whose reads can be counted.
struct ColdDirectory(TempDir);

impl ColdDirectory {
    fn new() -> Option<Self> {
        let program = std::env::current_exe().unwrap();
        // The program's own pages must not come from the disk during a count.
        static CACHE_PROGRAM: Once = Once::new();
        CACHE_PROGRAM.call_once(|| {
            io::copy(&mut File::open(&program).unwrap(), &mut io::sink()).unwrap();
        });

        let directory = tempfile::tempdir_in(program.parent().unwrap()).unwrap();
        let probe = directory.path().join("probe");
        fs::write(&probe, [1; 8192]).unwrap();
        evict_file(&probe);

        let is_counted = cost(|| drop(fs::read(&probe))).bytes == 8192;
        fs::remove_file(probe).unwrap();
        if !is_counted || rustix::param::page_size() != 4096 {
            println!("SKIPPED: the reads of the build's disk cannot be counted in pages of 4 KiB");
            return None;
        }
        Some(Self(directory))
    }

    fn path(&self) -> &Path {
        self.0.path()
    }

    fn evict(&self, shard: ShardId) {
        evict_file(&self.path().join(format!("{shard}/data.mdb")));
    }

    fn file_bytes(&self) -> u64 {
        fs::metadata(self.path().join("7/data.mdb")).unwrap().len()
    }

    /// A store with one finished shard, which is closed and cold.
    fn finished_store(&self) -> ShardStore {
        let store = open(Config::default(), self.path());
        Journal::default().append(&store, SHARD, batch(SHARD, 1, &noise(0..SERIES, 0..ROWS)));
        now(store.densify(SHARD)).unwrap();
        now(store.close());

        self.evict(SHARD);
        open(Config::default(), self.path())
    }
}

/// Values that do not compress. Only even series belong to the measurement `cpu`.
fn noise(series: Range<u16>, times: Range<i64>) -> Vec<Cell> {
    let row = |series: u16, time: i64| {
        let value = xxh3_64(&(time << 16 | i64::from(series)).to_le_bytes());
        cell(2 + 10 * series, time, 0, value.cast_signed())
    };
    series.flat_map(|series| times.clone().map(move |time| row(series, time))).collect()
}

/// Selects these series of [`noise`], or all if there are none.
fn evaluator(series: impl IntoIterator<Item = u16>) -> Evaluator {
    let key = |series: u16| {
        let host = Bytes::from(host(2 + 10 * series));
        Bytes::from([&b"cpu,host="[..], &host].concat())
    };
    let series = series.into_iter().map(key).collect();
    Evaluator::new(Selection { series, ..Selection::default() }).unwrap()
}

/// Reads as a query does, and returns whether that has succeeded.
fn select(store: &ShardStore, series: impl IntoIterator<Item = u16>) -> bool {
    let access = store.access(SHARD).unwrap();
    let mut selecting = Selecting::begin(access, (evaluator(series), None), None, 1 << 20);
    let mut answers = Vec::new();
    while !selecting.is_over() {
        answers.append(&mut selecting.page(TimeSlice::default().timed()));
    }
    !answers.is_empty() && answers.iter().all(Result::is_ok)
}

/// Makes the store believe that its shards outgrow a page cache of this size.
fn outgrow_cache(store: &ShardStore, bytes: u64) {
    let valid_until = Instant::now() + Duration::from_secs(3600);
    let estimate = PageCacheEstimate { valid_until, outgrown_bytes: Some(bytes) };
    *store.inner.page_cache.lock().unwrap() = Some(estimate);
}

#[test]
fn a_start_and_a_lookup_read_few_pages_and_a_scan_waits_for_few() {
    let Some(directory) = ColdDirectory::new() else { return };
    let store = directory.finished_store();

    let start = cost(|| assert!(select(&store, Some(7))));
    assert!(start.bytes < 200 << 10, "{start:?}, and a page of each block is 400 KiB");

    directory.evict(SHARD);
    let lookup = cost(|| assert!(select(&store, Some(57))));
    assert!(lookup.bytes < 100 << 10, "{lookup:?}");

    directory.evict(SHARD);
    let scan = cost(|| assert!(select(&store, None)));
    assert!(scan.bytes >= u64::from(SERIES) * 8 * ROWS as u64, "{scan:?}");
    assert!(scan.faults < 32, "{scan:?}");
}

#[test]
fn small_reads_that_walk_a_shard_together_share_their_read_ahead() {
    let Some(directory) = ColdDirectory::new() else { return };
    let store = directory.finished_store();
    assert!(select(&store, Some(7)));
    let mut in_order: Vec<u16> = (0..SERIES).collect();
    in_order.sort_by_key(|series| host(2 + 10 * series));

    // A busy machine may take longer than reads are remembered, but not between all of them.
    directory.evict(SHARD);
    let costs = in_order.into_iter().map(|series| cost(|| assert!(select(&store, Some(series)))));
    let with_requests = costs.filter(|cost| cost.bytes > 0).count();
    assert!(with_requests < usize::from(SERIES) / 2, "{with_requests}");
}

#[test]
fn a_lookup_of_many_keys_does_not_wait_for_each_page_of_the_hashes() {
    let Some(directory) = ColdDirectory::new() else { return };
    let store = open(Config::default(), directory.path());
    Journal::default().append(&store, SHARD, batch(SHARD, 1, &noise(0..6000, 0..1)));
    now(store.densify(SHARD)).unwrap();
    assert!(select(&store, Some(7)));

    // The hashes fill about 20 pages.
    directory.evict(SHARD);
    let lookup = cost(|| assert!(select(&store, 1000..1200)));
    assert!(lookup.faults < 14, "{lookup:?}");
}

#[test]
fn a_start_does_not_read_the_blocks_that_an_interrupted_merge_has_left() {
    let Some(directory) = ColdDirectory::new() else { return };
    let store = open(Config::default(), directory.path());
    Journal::default().append(&store, SHARD, batch(SHARD, 1, &noise(0..1, 0..1)));
    fold(&store, SHARD).unwrap();
    let shard = store.inner.open.pin(SHARD).unwrap().unwrap();
    let leave_blocks = shard.env.write(|txn, tables| {
        let mut keys = (1..=32).map(|series| BlockKey { run: 9, series, start: 0 }.encode());
        keys.try_for_each(|key| tables.runs.put(txn, &key, &[1; 100 << 10]))
    });
    leave_blocks.unwrap();
    drop(shard);
    drop(store);

    directory.evict(SHARD);
    let start = cost(|| assert_eq!(runs(&open(Config::default(), directory.path()), SHARD), 1));
    assert!(start.bytes < directory.file_bytes() / 4, "{start:?}");
    assert_eq!(open(Config::default(), directory.path()).verify(SHARD).unwrap().garbage_blocks, 0);
}

#[test]
fn a_late_sender_does_not_make_the_search_for_overwrites_read_the_shard() {
    let Some(directory) = ColdDirectory::new() else { return };
    // Every run is too large to merge.
    let store = open(Config { merge_limit_bytes: 1 << 10, ..Config::default() }, directory.path());
    let mut journal = Journal::default();
    for run in 0..8 {
        let mut cells = noise(0..32, run * ROWS..(run + 1) * ROWS);
        cells.push(cell(4, run - 100, 0, 1));
        journal.append(&store, SHARD, batch(SHARD, 1 + run as u64, &cells));
        fold(&store, SHARD).unwrap();
    }

    directory.evict(SHARD);
    let search = cost(|| settle(&store, SHARD).unwrap());
    assert_eq!(runs(&store, SHARD), 8);
    assert!(search.bytes < directory.file_bytes() / 3 * 2, "{search:?}");
}

#[test]
fn a_verification_and_a_backup_read_once_for_each_pass_and_keep_only_the_pages_of_queries() {
    let Some(directory) = ColdDirectory::new() else { return };
    let store = directory.finished_store();
    let file_bytes = directory.file_bytes();
    let verify = || assert!(store.verify(SHARD).unwrap().is_good());
    let back_up = || {
        let image = now(store.describe_image(SHARD)).unwrap().unwrap();
        for offset in (0..image.bytes).step_by(1 << 20) {
            let length = (image.bytes - offset).min(1 << 20) as u32;
            now(store.read_image(SHARD, image.stamp, (offset, length))).unwrap();
        }
    };

    // Nothing is evicted while the shards fit into the cache.
    assert!(cost(verify).bytes <= file_bytes);
    assert_eq!(cost(verify).bytes + cost(back_up).bytes, 0);

    let cases: [(&dyn Fn(), u64, u64); 3] =
        [(&verify, file_bytes, 1), (&back_up, file_bytes, 2), (&back_up, 100 * file_bytes, 1)];
    for (work, cache_bytes, passes) in cases {
        outgrow_cache(&store, cache_bytes);
        directory.evict(SHARD);
        assert!(select(&store, Some(57)));

        let first = cost(work);
        assert!(first.bytes <= passes * file_bytes, "{first:?}, {passes} times {file_bytes}");
        assert_eq!(cost(|| assert!(select(&store, Some(57)))).bytes, 0);
        let again = cost(work);
        assert!(again.bytes > passes * file_bytes / 2, "{again:?}, {passes} times {file_bytes}");
    }
}

/// Collects the threads on which scans read.
#[derive(Default)]
struct ScanThreads(Mutex<HashSet<ThreadId>>);

impl Probe for ScanThreads {
    fn at(&self, step: Step) -> Result<(), Fault> {
        if step == Step::ScanPage {
            let is_helper = thread::current().name().is_some_and(|name| name.ends_with("-helper"));
            self.0.lock().unwrap().extend(is_helper.then(|| thread::current().id()));
            // A cold read is noticed only once it has taken some time.
            thread::sleep(Duration::from_millis(1));
        }
        Ok(())
    }
}

#[tokio::test]
async fn the_first_pages_of_cold_shards_end_with_the_one_that_reaches_their_limit() {
    const PAGE_BYTES: usize = 1024;
    let Some(directory) = ColdDirectory::new() else { return };
    let shards: Vec<_> = (1..=24).map(ShardId).collect();
    let store = open(Config::default(), directory.path());
    let mut journal = Journal::default();
    for shard in &shards {
        // The first shards only show that the read is cold. The others overfill their pages.
        let rows = if shard.0 <= 4 { 1 } else { ROWS };
        journal.append(&store, *shard, batch(*shard, 1, &noise(0..1, 0..rows)));
        fold(&store, *shard).unwrap();
    }
    store.close().await;

    let threads = Arc::new(ScanThreads::default());
    let probe = Arc::clone(&threads);
    let store =
        ShardStore::open_probed(Config::default(), directory.path(), Executor::Thread, probe);
    let store = store.unwrap();
    for shard in &shards {
        directory.evict(*shard);
    }
    let request = Arc::new(FirstPages {
        wanted: Wanted::Answers(evaluator(None)),
        encoded_condition: Bytes::new(),
        page_bytes: PAGE_BYTES,
        answer_bytes: 64 << 10,
        time_slices: 0.into(),
    });
    let (pages, _lease) = store.first_pages(&shards, &request).await;
    assert!(!threads.0.lock().unwrap().is_empty(), "the shards were read in turn");
    assert_eq!(pages.len(), shards.len());

    let pages = pages.iter().flatten();
    let sizes: Vec<usize> = pages.map(|page| page.entries.iter().map(Bytes::len).sum()).collect();
    let before_last: usize = sizes.iter().rev().skip(1).sum();
    assert!(before_last < shards.len() * PAGE_BYTES, "{sizes:?}");
    store.close().await;
}

#[tokio::test]
async fn cold_shards_are_read_together_within_the_memory_of_reads() {
    let Some(directory) = ColdDirectory::new() else { return };
    let shards: Vec<_> = (1..=20).map(ShardId).collect();
    let store = open(Config::default(), directory.path());
    let mut journal = Journal::default();
    for shard in &shards {
        let cells = noise(0..1, 0..shard.0 as i64);
        journal.append(&store, *shard, batch(*shard, 1, &cells));
        fold(&store, *shard).unwrap();
    }
    store.close().await;

    let mut all_answers = Vec::new();
    for (memory, has_helpers) in [(1 << 30, true), (4 << 20, false)] {
        let threads = Arc::new(ScanThreads::default());
        let probe = Arc::clone(&threads);
        let store =
            ShardStore::open_probed(Config::default(), directory.path(), Executor::Thread, probe);
        let store = store.unwrap();
        store.limit_reads(memory);
        for shard in &shards {
            directory.evict(*shard);
        }

        let request = Arc::new(FirstPages {
            wanted: Wanted::Answers(evaluator(None)),
            encoded_condition: Bytes::new(),
            page_bytes: 4096,
            answer_bytes: 4096,
            time_slices: 0.into(),
        });
        let (pages, _lease) = store.first_pages(&shards, &request).await;
        let answers: Vec<_> = pages.into_iter().map(|page| Some(page?.entries)).collect();
        assert_eq!(!threads.0.lock().unwrap().is_empty(), has_helpers, "with {memory} bytes");
        all_answers.push(answers);
        store.close().await;
    }

    // On a busy machine, a shard may use up its time slice, and then gets no page.
    let pairs = all_answers[0].iter().zip(&all_answers[1]);
    let pairs: Vec<_> = pairs.filter_map(|(one, other)| one.as_ref().zip(other.as_ref())).collect();
    assert!(!pairs.is_empty() && pairs.iter().all(|(one, other)| one == other), "{pairs:?}");
}
