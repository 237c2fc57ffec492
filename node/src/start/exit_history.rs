//! Records how earlier processes of the node have ended.
//!
//! LMDB reads through a memory map, so an unreadable sector kills the process without a message, at
//! every start.
//!
//! Invariant: the file `running` exists while a node has the data directory open, and lists the
//! starts that found it left behind. Two such starts within ten minutes suggest an unreadable file,
//! so the node first reads its files with ordinary reads, which can fail safely, before it maps
//! them.

use std::time::Duration;

use crate::data::{DataDir, DataError};

const HISTORY_FILE: &str = "running";
/// The file that records when the node last stopped in order to be restarted.
const RESTARTED_FILE: &str = "restarted";
/// Crashes within this time count together.
const CRASH_WINDOW: Duration = Duration::from_secs(600);

/// Records a start at `now`, in ns since the Unix epoch. Returns whether earlier processes may have
/// crashed on an unreadable file.
pub(crate) fn begin(data: &DataDir, now: u64) -> bool {
    let before = match data.read(&data.join(HISTORY_FILE)) {
        Ok(before) => before,
        Err(error) => {
            tracing::warn!(
                %error,
                "cannot tell whether the last process of this node stopped cleanly"
            );
            return true;
        }
    };
    if before.is_some() {
        tracing::info!("the last process of this node crashed, or its shutdown was interrupted");
    }
    let starts_after_crash = starts_after_crash(before.as_deref(), now);
    let lines: String = starts_after_crash.iter().map(|at| format!("{at}\n")).collect();
    if let Err(error) = data.replace(&data.join(HISTORY_FILE), lines.as_bytes()) {
        tracing::warn!(%error, "cannot record this start in the data directory");
    }
    starts_after_crash.len() > 1
}

/// Records a clean stop.
pub(crate) fn end(data: &DataDir) -> Result<(), DataError> {
    data.remove(HISTORY_FILE)
}

/// Whether the node may stop at `now` in order to be restarted. It may do so once in ten minutes,
/// and only if it can record that.
pub(crate) fn may_restart(data: &DataDir, now: u64) -> bool {
    let path = data.join(RESTARTED_FILE);
    let Ok(last) = data.read(&path) else { return false };
    let last = String::from_utf8_lossy(&last.unwrap_or_default()).trim().parse::<u64>();
    let is_recent = last.is_ok_and(|last| u128::from(now.abs_diff(last)) < CRASH_WINDOW.as_nanos());
    !is_recent && data.replace(&path, format!("{now}\n").as_bytes()).is_ok()
}

/// The recent starts, including this one, that followed a crash.
fn starts_after_crash(before: Option<&[u8]>, now: u64) -> Vec<u64> {
    let Some(before) = before else { return Vec::new() };
    let times = String::from_utf8_lossy(before);
    let times = times.lines().filter_map(|line| line.parse::<u64>().ok());
    let is_recent = |at: &u64| u128::from(now.abs_diff(*at)) < CRASH_WINDOW.as_nanos();
    times.filter(is_recent).chain([now]).collect()
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::disk::{FaultDisk, SystemDisk};

    const MINUTE: u64 = 60_000_000_000;

    #[test]
    fn two_ends_without_a_stop_within_ten_minutes_are_suspicious() {
        let dir = tempfile::tempdir().unwrap();
        let data = DataDir::open(dir.path(), Arc::new(SystemDisk)).unwrap();
        assert!(!begin(&data, 0), "the first start");
        assert!(!begin(&data, 5 * MINUTE), "one end");
        assert!(!begin(&data, 16 * MINUTE), "the other was long ago");
        assert!(begin(&data, 20 * MINUTE));
        assert!(begin(&data, 21 * MINUTE));
        end(&data).unwrap();
        assert!(!begin(&data, 22 * MINUTE), "it was stopped");
        assert!(!begin(&data, 23 * MINUTE));
    }

    #[test]
    fn a_node_ends_itself_once_in_ten_minutes_at_most() {
        let dir = tempfile::tempdir().unwrap();
        let disk = FaultDisk::new(Arc::new(SystemDisk));
        let data = DataDir::open(dir.path(), Arc::new(disk.clone())).unwrap();
        let may = |minute| may_restart(&data, minute * MINUTE);
        assert!(may(100));
        assert!(!may(101) && !may(109));
        assert!(may(110));
        disk.set_room(Some(0));
        assert!(!may(130), "it would do so again and again");
        disk.set_room(None);
        assert!(may(131));
    }
}
