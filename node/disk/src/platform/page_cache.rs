//! Advice to Linux about its page cache, and what it tells about that cache. Other systems get no
//! advice, and every page counts as cached there.
//!
//! Invariant: no call here changes what a file or a map holds, whatever its arguments are. Advice
//! may be ignored, so its errors are too.

#[cfg(target_os = "linux")]
pub(crate) use self::linux::*;
#[cfg(not(target_os = "linux"))]
pub(crate) use self::portable::*;

/// What the calling thread has needed from the disk since it began.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct ThreadDiskUse {
    /// The page faults that have waited for the disk.
    pub(crate) faults: u64,
    /// The sectors that it has asked for, also by `read(2)` and by advice.
    pub(crate) sectors: u64,
}

#[cfg(target_os = "linux")]
#[allow(unsafe_code)]
mod linux {
    use std::{fs::File, num::NonZeroU64, ops::Range, ptr};

    use rustix::fs::{Advice, fadvise};

    use super::ThreadDiskUse;

    /// Whether the system follows advice. Without it, a map needs the system's own read-ahead.
    pub(crate) const TAKES_ADVICE: bool = true;

    /// Sets whether a page fault in these addresses also reads the pages around it.
    pub(crate) fn set_read_around(addresses: Range<usize>, is_on: bool) {
        advise_map(addresses, if is_on { libc::MADV_NORMAL } else { libc::MADV_RANDOM });
    }

    /// Begins to read the pages at these addresses, and does not wait for them.
    pub(crate) fn prefetch_mapped(addresses: Range<usize>) {
        advise_map(addresses, libc::MADV_WILLNEED);
    }

    /// Counts the pages at these addresses as used, as `read(2)` would, also while read-around is
    /// off. It waits for those that are not cached.
    pub(crate) fn mark_used(addresses: Range<usize>) {
        advise_map(addresses, libc::MADV_POPULATE_READ);
    }

    fn advise_map(addresses: Range<usize>, advice: libc::c_int) {
        let start = ptr::without_provenance_mut(addresses.start);
        // SAFETY: the four kinds of advice that this file gives change no memory, and the kernel
        // checks the addresses.
        unsafe { libc::madvise(start, addresses.len(), advice) };
    }

    /// Whether the page that begins at this address is in the page cache, or `None` if the kernel
    /// does not tell.
    pub(crate) fn is_cached(address: usize) -> Option<bool> {
        let mut state = 0_u8;
        // SAFETY: the kernel checks the address, and writes one byte for the one page.
        let status =
            unsafe { libc::mincore(ptr::without_provenance_mut(address), 1, &raw mut state) };
        (status == 0).then_some(state & 1 == 1)
    }

    /// Begins to read these bytes of a file, and does not wait for them.
    pub(crate) fn prefetch(file: &File, offsets: Range<u64>) {
        advise_file(file, offsets, Advice::WillNeed);
    }

    /// Removes these bytes of a file from the page cache. Pages that a process has mapped stay.
    pub(crate) fn evict(file: &File, offsets: Range<u64>) {
        advise_file(file, offsets, Advice::DontNeed);
    }

    fn advise_file(file: &File, offsets: Range<u64>, advice: Advice) {
        // A missing length would mean the rest of the file.
        if let Some(length) = NonZeroU64::new(offsets.end.saturating_sub(offsets.start)) {
            let _ = fadvise(file, offsets.start, Some(length), advice);
        }
    }

    pub(crate) fn thread_disk_use() -> ThreadDiskUse {
        // SAFETY: `rusage` consists of integers, so zeros are a valid value, and the kernel writes
        // only within it.
        let usage = unsafe {
            let mut usage: libc::rusage = std::mem::zeroed();
            libc::getrusage(libc::RUSAGE_THREAD, &raw mut usage);
            usage
        };
        ThreadDiskUse { faults: usage.ru_majflt as u64, sectors: usage.ru_inblock as u64 }
    }
}

#[cfg(not(target_os = "linux"))]
mod portable {
    use std::{fs::File, ops::Range};

    use super::ThreadDiskUse;

    pub(crate) const TAKES_ADVICE: bool = false;

    pub(crate) const fn set_read_around(_addresses: Range<usize>, _is_on: bool) {}

    pub(crate) const fn prefetch_mapped(_addresses: Range<usize>) {}

    pub(crate) const fn mark_used(_addresses: Range<usize>) {}

    pub(crate) const fn is_cached(_address: usize) -> Option<bool> {
        Some(true)
    }

    pub(crate) const fn prefetch(_file: &File, _offsets: Range<u64>) {}

    pub(crate) const fn evict(_file: &File, _offsets: Range<u64>) {}

    pub(crate) fn thread_disk_use() -> ThreadDiskUse {
        ThreadDiskUse::default()
    }
}
