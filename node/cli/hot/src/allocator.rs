//! The command's allocator, and the thread that makes it return free memory to the system.
//!
//! Small blocks come from mimalloc, with which single points are written about a tenth faster.
//! Larger ones come from the system's allocator, because mimalloc keeps pages of each size for each
//! thread, and only that thread can give them up. With all sizes, that is several MiB for each of
//! some dozen threads.
//!
//! Both allocators keep freed memory for later calls. That keeps a busy process fast, but it would
//! let a full process pass its limit, and an idle one stay large.

use std::{
    alloc::{GlobalAlloc, Layout, System},
    cell::Cell,
    sync::atomic::{AtomicU64, Ordering::Relaxed},
    thread,
    time::{Duration, Instant},
};

use mimalloc::MiMalloc;

/// The largest block that comes from mimalloc.
const SMALL_BYTES: usize = 1 << 10;
/// How long a thread for blocking work waits for more. Tokio gives jobs to these threads in turn,
/// so with a longer wait the few jobs of an idle node would keep all threads of the last burst, and
/// their memory.
pub(crate) const THREAD_KEEP_ALIVE: Duration = Duration::from_millis(500);
/// How often a process that is far below its limit returns its free memory.
const TIDY_EVERY: Duration = Duration::from_secs(10);
/// The bytes per microsecond by which a process can grow. They decide how soon it must be measured
/// again.
const FASTEST_GROWTH: u64 = 1_000;
/// The shortest and the longest pause between two measurements, in microseconds.
const PAUSE_RANGE_MICROS: (u64, u64) = (20_000, 2_000_000);

/// The number of releases so far.
static RELEASES: AtomicU64 = AtomicU64::new(0);

/// The global allocator of the command.
#[derive(Clone, Copy, Debug)]
pub struct Allocator;

// SAFETY: the size alone chooses the allocator, and callers name the size of a block whenever they
// resize or free it. So each block returns to the allocator that it came from, with the caller's
// own guarantees.
#[allow(unsafe_code)]
unsafe impl GlobalAlloc for Allocator {
    #[inline]
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        unsafe { if is_small(layout) { MiMalloc.alloc(layout) } else { System.alloc(layout) } }
    }

    #[inline]
    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        unsafe {
            if is_small(layout) {
                MiMalloc.alloc_zeroed(layout)
            } else {
                System.alloc_zeroed(layout)
            }
        }
    }

    #[inline]
    unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
        unsafe {
            if is_small(layout) {
                MiMalloc.dealloc(block, layout)
            } else {
                System.dealloc(block, layout)
            }
        }
    }

    #[inline]
    unsafe fn realloc(&self, block: *mut u8, layout: Layout, size: usize) -> *mut u8 {
        unsafe {
            let wanted = Layout::from_size_align_unchecked(size, layout.align());
            match (is_small(layout), is_small(wanted)) {
                (true, true) => MiMalloc.realloc(block, layout, size),
                (false, false) => System.realloc(block, layout, size),
                _ => {
                    let moved = self.alloc(wanted);
                    if !moved.is_null() {
                        moved.copy_from_nonoverlapping(block, size.min(layout.size()));
                        self.dealloc(block, layout);
                    }
                    moved
                }
            }
        }
    }
}

#[inline]
const fn is_small(layout: Layout) -> bool {
    layout.size() <= SMALL_BYTES
}

/// Prepares the system's allocator. This must be called before a second thread allocates.
pub fn prepare() {
    // Each arena keeps its own free memory, and only the first one returns all of it on request.
    glibc::set_arenas(thread::available_parallelism().map_or(1, |cores| cores.get().div_ceil(4)));
}

/// Returns the free memory now, and asks the runtime's threads to give up their free pages.
pub fn release() {
    RELEASES.fetch_add(1, Relaxed);
    collect(true);
    glibc::trim();
}

/// Gives up the free pages of this thread if there was a release since its last call. The runtime's
/// threads call this before they sleep.
pub(crate) fn before_sleep() {
    thread_local!(static SEEN: Cell<u64> = const { Cell::new(0) });
    let releases = RELEASES.load(Relaxed);
    if SEEN.replace(releases) != releases {
        collect(false);
    }
}

/// Gives up the free pages of this thread. With `now`, all free pages go back to the system at
/// once.
#[allow(unsafe_code)]
fn collect(now: bool) {
    // SAFETY: any thread may call this function at any time. It touches only memory that is not
    // allocated.
    unsafe { mimalloc::sys::mi_collect(now) }
}

/// Starts a thread that returns free memory whenever the process uses more than two thirds of its
/// limit. It is not a task, because a busy runtime must not delay it.
pub fn watch(limit: u64) {
    glibc::set_kept_bytes(limit / 64);
    let watch = move || {
        let mut released = Instant::now();
        while let Some(used) = quorate_memory::used() {
            let headroom = (limit / 3 * 2).saturating_sub(used);
            if headroom == 0 || released.elapsed() >= TIDY_EVERY {
                release();
                released = Instant::now();
            }
            thread::sleep(Duration::from_micros(
                (headroom / FASTEST_GROWTH).clamp(PAUSE_RANGE_MICROS.0, PAUSE_RANGE_MICROS.1),
            ));
        }
    };
    if let Err(error) = thread::Builder::new().name("memory".to_owned()).spawn(watch) {
        tracing::warn!(target: "quorate::memory::allocator", %error, "cannot start the thread that returns free memory to the system");
    }
}

/// The controls of the GNU C library's allocator. With another library, they do nothing.
#[allow(unsafe_code)]
#[cfg_attr(not(all(target_os = "linux", target_env = "gnu")), allow(unused_variables))]
mod glibc {
    pub(crate) fn set_arenas(count: usize) {
        // SAFETY: the call takes no pointer, and ignores a value that it cannot use.
        #[cfg(all(target_os = "linux", target_env = "gnu"))]
        unsafe {
            libc::mallopt(libc::M_ARENA_MAX, count.try_into().unwrap_or(1));
        }
    }

    /// Sets how much free memory an arena keeps at its end. A larger block is mapped alone, and
    /// unmapped when it is freed.
    pub(crate) fn set_kept_bytes(bytes: u64) {
        // SAFETY: as above. The library takes at most 32 MiB.
        #[cfg(all(target_os = "linux", target_env = "gnu"))]
        unsafe {
            let bytes = bytes.min(32 << 20) as i32;
            libc::mallopt(libc::M_MMAP_THRESHOLD, bytes);
            libc::mallopt(libc::M_TRIM_THRESHOLD, 2 * bytes);
        }
    }

    pub(super) fn trim() {
        // SAFETY: any thread may call this function at any time. It touches only memory that is not
        // allocated.
        #[cfg(all(target_os = "linux", target_env = "gnu"))]
        unsafe {
            libc::malloc_trim(0);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[allow(unsafe_code)]
    fn blocks_of_every_small_size_are_aligned() {
        for align in [1, 2, 4, 8, 16, 32, 128] {
            let layouts =
                (1..=SMALL_BYTES).map(|size| Layout::from_size_align(size, align).unwrap());
            // SAFETY: no size is zero, and each block is freed once, with its layout.
            unsafe {
                let blocks: Vec<_> =
                    layouts.map(|layout| (Allocator.alloc(layout), layout)).collect();
                for (block, layout) in blocks {
                    assert_eq!((block.is_null(), block.addr() % align), (false, 0), "{layout:?}");
                    Allocator.dealloc(block, layout);
                }
            }
        }
    }

    #[test]
    #[allow(unsafe_code)]
    fn a_block_keeps_its_content_when_it_passes_between_the_allocators() {
        let layout = |size| Layout::from_size_align(size, 64).unwrap();
        let sizes = [100, SMALL_BYTES, SMALL_BYTES + 1, 1 << 20, 200, 100];
        // SAFETY: each call names the present size of the block, and only its first 100 bytes are
        // used.
        unsafe {
            let mut block = Allocator.alloc_zeroed(layout(100));
            block.write_bytes(7, 50);
            for pair in sizes.windows(2) {
                block = Allocator.realloc(block, layout(pair[0]), pair[1]);
                assert_eq!(block.addr() % 64, 0);
                assert_eq!(std::slice::from_raw_parts(block, 100), [[7; 50], [0; 50]].concat());
            }
            Allocator.dealloc(block, layout(100));
        }
    }
}
