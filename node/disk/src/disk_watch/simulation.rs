//! Makes the disk of a simulated node slow, hung or failing.
//!
//! A simulated node does its disk work in the calling task, where no time can pass. So the task
//! waits here first, as a call that the watchdog times.
//!
//! Invariant: without a fault, nothing here waits or yields.

use std::{io, time::Duration};

use quorate_memory::MutexExt;
use tokio::time::{Instant, sleep, timeout};

use super::{Call, DiskWatch, LatencySample};

/// What is wrong with a simulated disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DiskFault {
    /// Each sync takes this long.
    SlowSyncs(Duration),
    /// No sync returns.
    HungSyncs,
    /// Each sync fails.
    FailedSyncs,
    /// No read of a shard returns.
    HungReads,
    /// The disk serves the requests of reads one at a time, and syncs wait behind them.
    SlowReads {
        /// The time of each request.
        latency: Duration,
        /// The requests that a read of a shard makes in turn. Cached data needs none.
        requests: u32,
    },
}

/// The number under which a hung call is registered. Like a blocked thread, it stays registered
/// when its caller goes away.
const HUNG_CALL_NUMBER: u64 = 0;
/// How often a sync joins the queue of a disk with slow reads.
const WRITES_PER_SYNC: u32 = 4;

impl DiskWatch {
    /// Begins or ends a fault. The calls that are waiting because of the previous fault continue.
    pub fn set_fault(&self, fault: Option<DiskFault>) {
        let mut state = self.0.state.locked();
        state.fault = fault;
        state.running_calls.retain(|(_, number), _| *number != HUNG_CALL_NUMBER);
        self.0.fault_changed.notify_waiters();
    }

    /// Waits for the time that the fault adds to a small sync.
    pub async fn simulate_sync(&self) {
        self.simulate(Call::Sync).await;
    }

    /// Waits for the time that the fault adds to a call.
    pub async fn simulate(&self, call: Call) {
        let fault = self.0.state.locked().fault;
        if let Some(fault) = fault {
            // The box keeps the futures of real nodes small.
            Box::pin(self.apply_injected_fault(fault, call)).await;
        }
    }

    async fn apply_injected_fault(&self, fault: DiskFault, call: Call) {
        let changed = self.0.fault_changed.notified();
        match (fault, call == Call::Read) {
            (DiskFault::SlowSyncs(time), false) => {
                let _running = self.begin_on(call, None);
                let _ = timeout(time, changed).await;
            }
            (DiskFault::HungSyncs, false) | (DiskFault::HungReads, true) => {
                self.insert(&mut self.0.state.locked(), (call, HUNG_CALL_NUMBER), None);
                changed.await;
            }
            (DiskFault::SlowReads { requests, .. }, true) => {
                for _ in 0..requests {
                    // Like a real read, this one is blocked only since its last page.
                    let _running = self.begin_on(call, None);
                    self.simulate_request().await;
                }
            }
            (DiskFault::SlowReads { .. }, false) => {
                let _running = self.begin_on(call, None);
                for _ in 0..WRITES_PER_SYNC {
                    drop(self.0.simulated_queue.lock().await);
                }
            }
            _ => {}
        }
    }

    /// Waits until a disk with slow reads has served one request.
    pub(super) async fn simulate_request(&self) -> LatencySample {
        let begun = Instant::now();
        let served_before = self.0.state.locked().simulated_requests;
        let _turn = self.0.simulated_queue.lock().await;
        let other_requests = self.0.state.locked().simulated_requests - served_before;

        let fault = self.0.state.locked().fault;
        if let Some(DiskFault::SlowReads { latency, .. }) = fault {
            sleep(latency).await;
            self.0.state.locked().simulated_requests += 1;
        }
        LatencySample { took: begun.elapsed(), other_requests }
    }

    /// Fails if the fault lets syncs fail.
    pub fn simulate_failure(&self) -> io::Result<()> {
        match self.0.state.locked().fault {
            Some(DiskFault::FailedSyncs) => Err(io::Error::other("a simulated sync has failed")),
            _ => Ok(()),
        }
    }
}
