//! Makes the allocator return free memory to the system.
//!
//! mimalloc keeps freed memory for a second, and returns it only during later calls. That keeps a busy process fast, but
//! it would let a full process pass its limit, and an idle one stay large. It also keeps pages for each thread, which
//! only that thread can give up.

use std::{
    cell::Cell,
    sync::atomic::{AtomicU64, Ordering::Relaxed},
    thread,
    time::{Duration, Instant},
};

/// How often a process with plenty of room returns its free memory.
const TIDY_EVERY: Duration = Duration::from_secs(10);
/// The bytes per microsecond by which a process can grow. They decide how soon it must be measured again.
const FASTEST_GROWTH: u64 = 1_000;
/// The shortest and the longest pause between two measurements, in microseconds.
const PAUSES: (u64, u64) = (20_000, 2_000_000);

/// The number of releases so far.
static RELEASES: AtomicU64 = AtomicU64::new(0);

/// Returns the free memory now, and asks the runtime's threads to give up their free pages.
pub(super) fn release() {
    RELEASES.fetch_add(1, Relaxed);
    collect(true);
}

/// Gives up the free pages of this thread if there was a release since its last call. The runtime's threads call this
/// before they sleep.
pub(crate) fn before_sleep() {
    thread_local!(static SEEN: Cell<u64> = const { Cell::new(0) });
    let releases = RELEASES.load(Relaxed);
    if SEEN.replace(releases) != releases {
        collect(false);
    }
}

/// Gives up the free pages of this thread. With `now`, all free pages go back to the system at once.
#[allow(unsafe_code)]
fn collect(now: bool) {
    // SAFETY: any thread may call this function at any time. It touches only memory that is not allocated.
    unsafe { libmimalloc_sys::mi_collect(now) }
}

/// Starts a thread that returns free memory whenever the process uses more than two thirds of its limit. It is not a task,
/// because a busy runtime must not delay it.
pub(super) fn watch(limit: u64) {
    let watch = move || {
        let mut released = Instant::now();
        while let Some(used) = quorate_memory::used() {
            let room = (limit / 3 * 2).saturating_sub(used);
            if room == 0 || released.elapsed() >= TIDY_EVERY {
                release();
                released = Instant::now();
            }
            thread::sleep(Duration::from_micros((room / FASTEST_GROWTH).clamp(PAUSES.0, PAUSES.1)));
        }
    };
    if let Err(error) = thread::Builder::new().name("memory".to_owned()).spawn(watch) {
        tracing::warn!(%error, "no thread returns free memory to the system");
    }
}
