//! Makes the allocator return free memory to the system.
//!
//! mimalloc keeps freed memory for a second, and returns it only during later calls. That keeps a busy process fast, but
//! it would let a full process pass its limit, and an idle one stay large.

use std::{
    thread,
    time::{Duration, Instant},
};

/// How often a process with plenty of room returns its free memory.
const TIDY_EVERY: Duration = Duration::from_secs(10);
/// The bytes per microsecond by which a process can grow. They decide how soon it must be measured again.
const FASTEST_GROWTH: u64 = 1_000;
/// The shortest and the longest pause between two measurements, in microseconds.
const PAUSES: (u64, u64) = (20_000, 2_000_000);

/// Returns the free memory now.
pub(super) fn release() {
    // SAFETY: any thread may call this function at any time. It touches only memory that is not allocated.
    #[allow(unsafe_code)]
    unsafe {
        libmimalloc_sys::mi_collect(true);
    }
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
