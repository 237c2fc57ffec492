//! Records how earlier processes of the node have ended.
//!
//! Invariant: the file `running` exists while a node has the data directory open.

use std::time::Duration;

use crate::data::{DataDir, DataError};

const HISTORY_FILE: &str = "running";
/// The file that records when the node last stopped in order to be restarted.
const RESTARTED_FILE: &str = "restarted";
/// The node stops in order to be restarted at most once in this time.
const RESTART_INTERVAL: Duration = Duration::from_mins(10);

/// Records a start, and logs if the last process has not stopped cleanly.
pub(crate) fn begin(data: &DataDir) {
    let path = data.join(HISTORY_FILE);
    if matches!(data.read(&path), Ok(Some(_))) {
        tracing::info!("the last process of this node crashed, or its shutdown was interrupted");
    } else if let Err(error) = data.replace(&path, b"") {
        tracing::warn!(%error, "cannot record this start in the data directory");
    }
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
    let is_recent =
        last.is_ok_and(|last| u128::from(now.abs_diff(last)) < RESTART_INTERVAL.as_nanos());
    !is_recent && data.replace(&path, format!("{now}\n").as_bytes()).is_ok()
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::disk::{FaultDisk, SystemDisk};

    const MINUTE: u64 = 60_000_000_000;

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
