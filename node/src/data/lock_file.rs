//! Takes the lock of a data directory, and writes the lines of `LOCK`.
//!
//! The first line is the id of the process. The second names the last commit of the metadata, and
//! the third the start of a node ([`super::place`]). Releases up to 0.1.12 empty the file when they
//! take the lock, and do not update the second copy of the metadata.
//!
//! Invariant: while the file names a commit, no such release has used the directory since that
//! commit. So a process carries the line over, and never empties the file.

use std::{
    fs::{self, File},
    io,
    os::unix::fs::FileExt,
    path::Path,
};

use quorate_segment::lock::{Lock, Sharing};

use super::{DataDir, DataError, LOCK};
use crate::meta::CommitWitness;

const COMMIT_PREFIX: &str = "commit ";
/// The digits of a commit's id. Their number is fixed, so that the line can be overwritten.
const COMMIT_DIGITS: usize = 20;

/// The first two lines of the file.
fn head(commit: Option<u64>) -> String {
    let digits =
        commit.map_or_else(|| "-".repeat(COMMIT_DIGITS), |id| format!("{id:0COMMIT_DIGITS$}"));
    format!("{}\n{COMMIT_PREFIX}{digits}\n", std::process::id())
}

fn witnessed_commit(data: &Path) -> Option<u64> {
    let text = fs::read_to_string(data.join(LOCK)).ok()?;
    let digits = text.lines().find_map(|line| line.strip_prefix(COMMIT_PREFIX))?;
    digits.parse().ok().filter(|_| digits.len() == COMMIT_DIGITS)
}

/// Locks the directory `data`, and leaves the id of this process in the file.
pub(super) fn take(data: &Path) -> Result<Lock, DataError> {
    let path = data.join(LOCK);
    let file = File::options().write(true).create(true).truncate(false).open(&path);
    let lock = file.and_then(|file| Lock::of(file, Sharing::Exclusive));
    let lock = lock.map_err(|source| DataError::Io { path, source })?;
    let lock = lock.ok_or_else(|| DataError::Locked(data.to_owned()))?;

    // Errors are ignored, because a full disk must not stop the start.
    let head = head(witnessed_commit(data));
    let _ = lock.file().write_all_at(head.as_bytes(), 0);
    let _ = lock.file().set_len(head.len() as u64);
    Ok(lock)
}

impl DataDir {
    /// Writes the third line of `LOCK`.
    pub(super) fn write_start_line(&self, line: &str) -> io::Result<()> {
        self.lock.file().write_all_at(line.as_bytes(), head(None).len() as u64)
    }

    /// The last commit of the metadata that `LOCK` names. A power cut can leave an earlier one.
    pub(crate) fn witnessed_commit(&self) -> Option<u64> {
        witnessed_commit(&self.path)
    }

    /// The function with which the metadata store names its commits in `LOCK`.
    pub(crate) fn commit_witness(&self) -> Result<CommitWitness, DataError> {
        let file = self.lock.file().try_clone().map_err(|error| self.failed(error))?;
        let mut is_durable = false;
        Ok(Box::new(move |commit| {
            file.write_all_at(head(Some(commit)).as_bytes(), 0)?;
            // A later power cut may lose the newest id, but must not lose the line.
            if !is_durable {
                file.sync_data()?;
                is_durable = true;
            }
            Ok(())
        }))
    }
}
