//! Finds out whether an InfluxDB is using a directory. It takes no lock, but it keeps some files
//! open for writing, also while it is idle.
//!
//! Only proof counts as "running". A server that escapes both tests is noticed later, when its
//! files have changed.

use std::{
    fs,
    path::{Path, PathBuf},
};

use crate::{Directories, platform};

/// Returns a file of the directories that a process has open for writing.
pub(crate) fn find_open_file(
    directories: &Directories,
    newest_segments: &[&Path],
) -> Option<PathBuf> {
    let series_files =
        entries(&directories.data).filter_map(|database| newest_series_file(&database));
    let probes: Vec<_> = series_files.chain(newest_segments.iter().map(PathBuf::from)).collect();

    let mut is_certain = !probes.is_empty();
    for probe in probes {
        match platform::is_open_for_writing(&probe) {
            Some(true) => return Some(probe),
            Some(false) => {}
            None => is_certain = false,
        }
    }

    if is_certain { None } else { search_processes(directories) }
}

/// Whether a lease or `/proc` can show this user that InfluxDB has the files open. `probe` is any
/// one of those files.
pub(crate) fn is_visible(probe: Option<&Path>) -> bool {
    // Only root may look at the descriptors of all processes.
    let sees_all_processes =
        entries(Path::new("/proc/1/fd")).any(|link| fs::read_link(link).is_ok());
    sees_all_processes || probe.and_then(platform::is_open_for_writing).is_some()
}

fn newest_series_file(database: &Path) -> Option<PathBuf> {
    // The segments have four hexadecimal digits as their names, and an index lies beside them.
    let is_segment = |path: &PathBuf| path.file_name().is_some_and(|name| name.len() == 4);
    entries(&database.join("_series/00")).filter(is_segment).filter(|path| path.is_file()).max()
}

/// Looks through the open files of the processes that `/proc` shows to this user.
pub(crate) fn search_processes(directories: &Directories) -> Option<PathBuf> {
    let roots: Vec<_> = [&directories.data, &directories.wal]
        .into_iter()
        .filter_map(|root| root.canonicalize().ok())
        .collect();

    for process in entries(Path::new("/proc")) {
        for descriptor in entries(&process.join("fd")) {
            let Ok(target) = fs::read_link(&descriptor) else { continue };
            if !roots.iter().any(|root| target.starts_with(root)) {
                continue;
            }

            // The link's own mode tells how the file was opened.
            let is_writable =
                fs::symlink_metadata(&descriptor).is_ok_and(|link| !link.permissions().readonly());
            // A process in another container may mean another file by the same path.
            if is_writable && platform::is_same_file(&descriptor, &target) {
                return Some(target);
            }
        }
    }

    None
}

fn entries(directory: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    fs::read_dir(directory).into_iter().flatten().map_while(Result::ok).map(|entry| entry.path())
}
