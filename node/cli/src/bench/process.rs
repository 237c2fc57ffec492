//! Reads the processor time, memory and disk space that a process uses, as Linux counts them.
//!
//! Invariant: nothing is estimated. There is no answer for a process that has ended or that belongs
//! to another user. `bench write` measures itself and its nodes with these functions.

use std::{fs, os::unix::fs::MetadataExt, path::Path};

use procfs_core::{
    FromRead,
    process::{Stat, Status},
};

/// Processor time of a process so far, in seconds, its threads included.
pub(super) fn cpu_seconds(pid: u32) -> Option<f64> {
    let stat = Stat::from_file(format!("/proc/{pid}/stat")).ok()?;
    Some((stat.utime + stat.stime) as f64 / rustix::param::clock_ticks_per_second() as f64)
}

/// The anonymous resident memory of a process, in MB. Mapped files do not count.
pub(super) fn rss_anon_mb(pid: u32) -> Option<f64> {
    let kib = Status::from_file(format!("/proc/{pid}/status")).ok()?.rssanon?;
    Some(kib as f64 * 1024.0 / 1e6)
}

/// The disk space that a directory takes, in bytes. Files that vanish during the scan do not count.
pub(super) fn disk_bytes(path: &Path) -> u64 {
    let Ok(about) = path.symlink_metadata() else { return 0 };
    let inside = if about.is_dir() { fs::read_dir(path).ok() } else { None };
    let inside = inside.into_iter().flatten().flatten().map(|entry| disk_bytes(&entry.path()));
    about.blocks() * 512 + inside.sum::<u64>()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn this_process_has_time_and_memory_and_others_do_not() {
        let own = std::process::id();
        let before = cpu_seconds(own).unwrap();
        let mut turns = 0_u64;
        while cpu_seconds(own).unwrap() < before + 0.03 {
            turns = std::hint::black_box(turns + 1);
        }
        let held = vec![1_u8; 64 << 20];
        assert!(rss_anon_mb(own).unwrap() > 64.0, "{}", held.len());
        assert_eq!((cpu_seconds(0), rss_anon_mb(0)), (None, None));
    }

    #[test]
    fn a_directory_takes_what_is_in_it() {
        let directory = tempfile::tempdir().unwrap();
        let empty = disk_bytes(directory.path());
        fs::create_dir(directory.path().join("in")).unwrap();
        fs::write(directory.path().join("in/file"), vec![1; 100_000]).unwrap();
        fs::File::create(directory.path().join("hole")).unwrap().set_len(1 << 30).unwrap();
        let full = disk_bytes(directory.path());
        assert!((100_000..1 << 20).contains(&(full - empty)), "{empty} {full}");
        assert_eq!(disk_bytes(&directory.path().join("none")), 0);
    }
}
