//! What the stores ask of Linux, and the substitutes with which they run elsewhere for development.
//!
//! Invariant: a substitute may do less than the call on Linux, but never changes the length or the
//! content of a file.

pub(crate) mod page_cache;

#[cfg(target_os = "linux")]
pub use self::linux::{
    HAS_SHARED_MEMORY, OPEN_WITHOUT_ACCESS_TIME, OPEN_WITHOUT_CACHE, allocate, user_address_space,
};
#[cfg(not(target_os = "linux"))]
pub use self::portable::{
    HAS_SHARED_MEMORY, OPEN_WITHOUT_ACCESS_TIME, OPEN_WITHOUT_CACHE, allocate, user_address_space,
};

#[cfg(target_os = "linux")]
mod linux {
    use std::{fs::File, io};

    use rustix::{
        fs::{FallocateFlags, OFlags},
        io::Errno,
    };

    /// Whether the system is expected to have a file system in memory at `/dev/shm`.
    pub const HAS_SHARED_MEMORY: bool = true;

    /// The flag that keeps a read from updating a file's access time.
    pub const OPEN_WITHOUT_ACCESS_TIME: OFlags = OFlags::NOATIME;

    /// The flag that makes reads go to the disk, even if the page cache has their bytes.
    pub const OPEN_WITHOUT_CACHE: OFlags = OFlags::DIRECT;

    /// Allocates disk space for a range of a file, also after its end, without changing its length
    /// or content. It does nothing on file systems that do not support this.
    pub fn allocate(file: &File, from: u64, bytes: u64) -> io::Result<()> {
        match rustix::fs::fallocate(file, FallocateFlags::KEEP_SIZE, from, bytes) {
            Err(Errno::OPNOTSUPP | Errno::NOSYS) => Ok(()),
            done => Ok(done?),
        }
    }

    /// The bytes of address space that the kernel gives a process, or `None` if they exceed
    /// `usize`.
    pub fn user_address_space() -> Option<usize> {
        // Linux puts the stacks into the upper half of the address space.
        let local = 0_u8;
        std::ptr::from_ref(std::hint::black_box(&local)).addr().checked_next_power_of_two()
    }
}

#[cfg(not(target_os = "linux"))]
mod portable {
    use std::{fs::File, io};

    use rustix::fs::OFlags;

    /// macOS has no `/dev/shm`.
    pub const HAS_SHARED_MEMORY: bool = false;

    /// Only Linux has such a flag.
    pub const OPEN_WITHOUT_ACCESS_TIME: OFlags = OFlags::empty();

    /// macOS has no such flag, so a read may come from the page cache.
    pub const OPEN_WITHOUT_CACHE: OFlags = OFlags::empty();

    /// Allocates nothing, so the stores have no reserve for a full disk. On Apple's systems,
    /// rustix's `fallocate` ends with `ftruncate`, which would change the length of LMDB's files.
    pub fn allocate(_file: &File, _from: u64, _bytes: u64) -> io::Result<()> {
        Ok(())
    }

    /// 64 TiB, which is half of what macOS gives a process. Its stacks lie low in the address
    /// space, so their addresses say nothing about its size.
    pub fn user_address_space() -> Option<usize> {
        usize::try_from(1_u64 << 46).ok()
    }
}
