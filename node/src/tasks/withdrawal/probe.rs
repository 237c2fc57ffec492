//! Syncs a small file, to measure the latency of a disk that may get no other writes.
//!
//! Invariants: a probe runs only while this node's disk or another member's is suspected of being
//! slow or faulty, so an idle cluster writes nothing. One probe runs at a time.

use std::{
    sync::{Arc, Mutex},
    time::Duration,
};

use quorate_memory::MutexExt;
use tokio::{
    sync::Notify,
    time::{Instant, sleep},
};

use super::DiskHealthMonitor;
use crate::disk::Open;

/// The name of the file in the data directory that a probe writes and syncs. It exists only during
/// the probe.
const PROBE_FILE: &str = "probe";
/// The least pause between two probes.
const MIN_PROBE_INTERVAL: Duration = Duration::from_secs(1);
/// A member that compares its disk with this node's sends `ReadVitals` repeatedly. A request
/// triggers a probe only if no member has asked for this long, so that a series of requests causes
/// only one probe.
const COMPARISON_GAP: Duration = Duration::from_secs(10);

#[derive(Default)]
pub(super) struct DiskSyncProbe {
    probe_requested: Notify,
    compared: Mutex<Option<Instant>>,
}

impl DiskSyncProbe {
    pub(super) fn request(&self) {
        self.probe_requested.notify_one();
    }

    /// Requests a probe when another member begins to compare its disk's latency with this node's.
    /// Without a probe, a disk that gets no writes would look healthy, even if both nodes are on
    /// the same slow storage.
    pub(super) fn request_for_peer(&self) {
        let mut compared = self.compared.locked();
        if compared.replace(Instant::now()).is_none_or(|last| last.elapsed() >= COMPARISON_GAP) {
            self.request();
        }
    }
}

/// Probes on request, for as long as the node runs.
pub(crate) async fn run(disk_health: Arc<DiskHealthMonitor>) {
    loop {
        disk_health.probe.probe_requested.notified().await;
        disk_health.cx.disk.simulate_sync().await;
        let disk = disk_health.replicas.data.disk();
        let path = disk_health.replicas.data.join(PROBE_FILE);
        let probe = move || {
            let file = disk.open(&path, Open::Create)?;
            let synced = file.write_at(0, b"\n").and_then(|()| file.sync_data());
            disk.remove(&path).and(synced)
        };
        // The disk watchdog times the sync, so the result is not needed here. An error is only
        // logged, because the stores report a full or failing disk when they use it.
        if let Ok(Err(error)) = disk_health.replicas.executor.run(probe).await {
            tracing::debug!(%error, "the disk health probe failed");
        }
        sleep(MIN_PROBE_INTERVAL).await;
    }
}
