//! Admission control for the hints that other nodes deliver to this node.
//!
//! Invariants: hints that have arrived and are not answered yet take at most `hint_receive_bytes`,
//! from all holders together. So any number of nodes may deliver to a node that comes back. At most
//! `hint_store_bytes` of them are in the journal's queue, so the sync of a live write waits for no
//! more than that. While clients write, the node also pauses after each message. Together these
//! keep the 99th percentile of live writes low during a delivery. A message that is larger than a
//! limit takes that whole limit.

use std::{
    collections::BTreeMap,
    sync::{
        Arc, Mutex,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use futures_util::FutureExt;
use quorate_memory::MutexExt;
use quorate_protocol::id::NodeId;
use tokio::{
    sync::{OwnedSemaphorePermit, Semaphore},
    time::{Instant, sleep},
};

use crate::config::NodeConfig;

/// Clients count as writing for this long after a live write.
const LIVE_WRITE_WINDOW: Duration = Duration::from_secs(1);
/// The longest pause after a message.
const MAX_PAUSE: Duration = Duration::from_millis(500);

const BYTES_GAUGE: &str = "quorate_deliveries_bytes";

/// The state of admission control: the two limits, and whether clients are writing.
pub(crate) struct HintAdmission {
    received: ByteSemaphore,
    stored: ByteSemaphore,
    pause_percent: u32,
    start: Instant,
    /// Milliseconds from `start` to the end of the time for which clients count as writing.
    live_until: AtomicU64,
    /// When hints of each holder were last stored, and the bytes of that message.
    deliveries: Mutex<BTreeMap<NodeId, (Instant, u32)>>,
}

struct ByteSemaphore {
    max_bytes: u32,
    available: Arc<Semaphore>,
}

impl ByteSemaphore {
    fn new(max_bytes: u32) -> Self {
        let max_bytes = max_bytes.max(1);
        Self { max_bytes, available: Arc::new(Semaphore::new(max_bytes as usize)) }
    }
}

/// The share of `hint_receive_bytes` that one message holds until it is dropped.
pub(crate) struct HintReceivePermit {
    bytes: u32,
    _permit: OwnedSemaphorePermit,
}

impl Drop for HintReceivePermit {
    fn drop(&mut self) {
        metrics::gauge!(BYTES_GAUGE).decrement(self.bytes);
    }
}

impl HintAdmission {
    pub(crate) fn new(config: &NodeConfig) -> Self {
        metrics::gauge!(BYTES_GAUGE).set(0);
        Self {
            received: ByteSemaphore::new(config.hint_receive_bytes),
            stored: ByteSemaphore::new(config.hint_store_bytes),
            pause_percent: config.hint_pause_percent,
            start: Instant::now(),
            live_until: AtomicU64::new(0),
            deliveries: Mutex::default(),
        }
    }

    /// The moment `after` from now, in ms since `start`.
    fn at(&self, after: Duration) -> u64 {
        (self.start.elapsed() + after).as_millis() as u64
    }

    /// Records a live write.
    pub(crate) fn live(&self) {
        self.live_until.store(self.at(LIVE_WRITE_WINDOW), Ordering::Relaxed);
    }

    /// Whether clients are writing.
    pub(crate) fn is_live(&self) -> bool {
        self.at(Duration::ZERO) < self.live_until.load(Ordering::Relaxed)
    }

    /// Records a message of which some hints were stored.
    pub(crate) fn note_delivery(&self, holder: NodeId, bytes: u32) {
        let mut deliveries = self.deliveries.locked();
        deliveries.insert(holder, (Instant::now(), bytes));
    }

    /// When hints of a holder were last stored, and the bytes of that message.
    pub(crate) fn last_delivery(&self, holder: NodeId) -> Option<(Instant, u32)> {
        self.deliveries.locked().get(&holder).copied()
    }

    /// Reserves memory for hints that have arrived. Returns `None` at the limit.
    pub(crate) fn receive(&self, bytes: u32) -> Option<HintReceivePermit> {
        let limit = &self.received;
        let permit =
            Arc::clone(&limit.available).try_acquire_many_owned(bytes.min(limit.max_bytes)).ok()?;
        metrics::gauge!(BYTES_GAUGE).increment(bytes);
        Some(HintReceivePermit { bytes, _permit: permit })
    }

    /// Waits for capacity in the journal's queue, in the order of arrival.
    pub(crate) async fn store(&self, bytes: u32) -> Option<HintStorePermit> {
        let limit = &self.stored;
        // The semaphore is never closed.
        let permit = Arc::clone(&limit.available)
            .acquire_many_owned(bytes.min(limit.max_bytes))
            .await
            .ok()?;
        Some(HintStorePermit { permit, since: Instant::now() })
    }

    /// The pause after a message that took `used` to store. There is none unless clients are
    /// writing.
    fn pause(&self, used: Duration) -> Duration {
        if !self.is_live() {
            return Duration::ZERO;
        }
        (used.saturating_mul(self.pause_percent) / 100).min(MAX_PAUSE)
    }

    /// Releases the capacity for the next message, at once or after a pause.
    pub(crate) fn done(&self, stored: HintStorePermit) {
        let pause = self.pause(stored.since.elapsed());
        if !pause.is_zero() {
            tokio::spawn(
                async move {
                    sleep(pause).await;
                    drop(stored.permit);
                }
                .boxed(),
            );
        }
    }
}

/// A share of `hint_store_bytes`, which is returned when it is dropped, or by
/// [`HintAdmission::done`].
pub(crate) struct HintStorePermit {
    permit: OwnedSemaphorePermit,
    since: Instant,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn what_is_received_is_limited_in_total_and_what_is_stored_takes_turns() {
        let config =
            NodeConfig { hint_receive_bytes: 100, hint_store_bytes: 40, ..NodeConfig::default() };
        let hint_admission = HintAdmission::new(&config);
        let first = hint_admission.receive(60).unwrap();
        assert!(hint_admission.receive(41).is_none());
        let second = hint_admission.receive(40).unwrap();
        assert!(hint_admission.receive(1).is_none());
        drop(first);
        assert!(hint_admission.receive(60).is_some());
        drop(second);
        // As large as it may be: alone.
        let large = hint_admission.receive(4_000).unwrap();
        assert!(hint_admission.receive(1).is_none());
        drop(large);
        let permit = hint_admission.store(30).await.unwrap();
        let wait = Duration::from_secs(1);
        assert!(tokio::time::timeout(wait, hint_admission.store(11)).await.is_err());
        let small = hint_admission.store(10).await.unwrap();
        drop((permit, small));
        assert!(hint_admission.store(4_000).await.is_some());
    }

    #[tokio::test(start_paused = true)]
    async fn hints_rest_while_clients_write_and_only_then() {
        let config =
            NodeConfig { hint_store_bytes: 40, hint_pause_percent: 200, ..NodeConfig::default() };
        let hint_admission = HintAdmission::new(&config);
        let waited = async || {
            let stored = hint_admission.store(40).await.unwrap();
            sleep(Duration::from_millis(10)).await;
            hint_admission.done(stored);
            let begun = Instant::now();
            drop(hint_admission.store(40).await.unwrap());
            begun.elapsed()
        };
        assert_eq!(waited().await, Duration::ZERO);
        hint_admission.live();
        assert_eq!(waited().await, Duration::from_millis(20));
        sleep(LIVE_WRITE_WINDOW).await;
        assert_eq!(waited().await, Duration::ZERO);
    }
}
