//! Measures how long the disk takes for one request, by reading a page past the page cache.
//!
//! The figure therefore does not depend on what a node has cached, or on how many pages a query
//! needs. The page is a random one of a random shard, so that the drive's own cache rarely has it.
//!
//! Invariants: the request is not registered as a call, so it never makes the disk count as
//! stalled. The time for which its thread waits for a processor does not count.

use std::{
    fs::{self, File},
    hash::{BuildHasher, RandomState},
    os::unix::fs::FileExt,
    path::{Path, PathBuf},
    time::{Duration, Instant},
};

use quorate_protocol::boxed;
use rustix::fs::{Mode, OFlags};

use super::{
    DiskWatch,
    threads::{ProcessReads, ThreadProcDir},
};
use crate::{executor::Executor, platform::OPEN_WITHOUT_CACHE};

/// The file in a shard's directory that has its points.
const DATA_FILE: &str = "data.mdb";
const PAGE_BYTES: usize = 4_096;

/// A direct read needs an aligned buffer.
#[repr(align(4_096))]
struct AlignedPage([u8; PAGE_BYTES]);

/// The time that one request has taken.
#[derive(Clone, Copy, Debug)]
pub struct LatencySample {
    /// The whole time, including the wait in the disk's queue.
    pub took: Duration,
    /// The other requests of this process that the disk has served meanwhile.
    pub other_requests: u32,
}

impl LatencySample {
    /// A lower bound of the time that the request would have taken on the idle disk. It assumes
    /// that the request has waited for all the others.
    pub fn without_queue(self) -> Duration {
        self.took / self.other_requests.saturating_add(1)
    }
}

impl DiskWatch {
    /// Times one request for a shard in the directory `shards`. Returns `None` if no shard can be
    /// read past the page cache.
    #[boxed]
    pub async fn sample_latency(
        &self,
        executor: Executor,
        shards: PathBuf,
    ) -> Option<LatencySample> {
        if executor == Executor::Inline {
            return Some(self.simulate_request().await);
        }
        executor.run(move || time_random_page(&open_random_shard(&shards)?)).await.ok()?
    }
}

fn open_random_shard(shards: &Path) -> Option<File> {
    let mut directories: Vec<_> = fs::read_dir(shards).ok()?.flatten().collect();
    let first = random_below(directories.len() as u64)?;
    directories.rotate_left(first as usize);

    // A shard has no file before its first fold.
    let flags = OFlags::RDONLY | OFlags::CLOEXEC | OPEN_WITHOUT_CACHE;
    let mut paths = directories.iter().map(|directory| directory.path().join(DATA_FILE));
    paths.find_map(|path| rustix::fs::open(path, flags, Mode::empty()).ok()).map(File::from)
}

fn time_random_page(file: &File) -> Option<LatencySample> {
    let pages = file.metadata().ok()?.len() / PAGE_BYTES as u64;
    let offset = random_below(pages)? * PAGE_BYTES as u64;
    let mut page = AlignedPage([0; PAGE_BYTES]);

    let thread = ThreadProcDir::current();
    let reads_before = ProcessReads::now();
    let queued_before = thread.time_in_run_queue();
    let begun = Instant::now();
    file.read_exact_at(&mut page.0, offset).ok()?;
    let elapsed = begun.elapsed();

    let queued = thread.time_in_run_queue().saturating_sub(queued_before);
    let other_requests = ProcessReads::now().requests_since(reads_before);
    Some(LatencySample { took: elapsed.saturating_sub(queued), other_requests })
}

fn random_below(limit: u64) -> Option<u64> {
    RandomState::new().hash_one(()).checked_rem(limit)
}
