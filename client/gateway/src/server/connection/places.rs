//! Bounds the number of connections. Each connection holds a slot. When all slots are taken, the
//! connection that has been idle longest is evicted (LRU).
//!
//! Invariants: at most `max_connections` connections have a slot. An evicted connection is closed
//! gracefully, so a request that has just arrived on it is still answered. A new connection waits
//! for a fraction of a second at most.

use std::{
    collections::HashMap,
    sync::{Arc, Mutex},
    time::Duration,
};

use quorate_memory::MutexExt;
use tokio::{
    sync::{OwnedSemaphorePermit, Semaphore},
    time::{Instant, timeout_at},
};
use tokio_util::sync::CancellationToken;

use crate::http::timeouts::PhaseTracker;

/// How long a connection must have been idle before it may be evicted. Before that, its first or
/// next request is probably on the way.
const MIN_IDLE_TIME: Duration = Duration::from_millis(100);
/// How long a new connection waits for an evicted one to close.
const EVICTION_TIMEOUT: Duration = Duration::from_millis(250);
/// After a failed wait for an idle connection, new connections do not wait for this long. Busy
/// senders would otherwise keep new connections in the kernel's accept queue.
const NO_WAIT_PERIOD: Duration = Duration::from_secs(1);

/// The phase of each open connection and the token that closes it, by the id of its slot.
type TakenSlots = Mutex<HashMap<u64, (PhaseTracker, CancellationToken)>>;

/// The slots of a gateway's connections.
pub(crate) struct ConnectionSlots {
    free_slots: Arc<Semaphore>,
    taken_slots: Arc<TakenSlots>,
    /// Cancelled when the gateway stops accepting requests.
    stop: CancellationToken,
    last_id: u64,
    no_wait_until: Instant,
}

/// The slot of one connection. Dropping it frees the slot.
pub(crate) struct HttpConnectionSlot {
    pub(crate) phase_tracker: PhaseTracker,
    /// Cancelled when the connection must take no further request.
    pub(crate) stop: CancellationToken,
    id: u64,
    taken_slots: Arc<TakenSlots>,
    _permit: OwnedSemaphorePermit,
}

impl ConnectionSlots {
    pub(crate) fn new(count: usize, stop: CancellationToken) -> Self {
        let free_slots = Arc::new(Semaphore::new(count));
        Self {
            free_slots,
            taken_slots: Arc::default(),
            stop,
            last_id: 0,
            no_wait_until: Instant::now(),
        }
    }

    /// Returns a slot for a new connection, or `None` if all connections are in use.
    pub(crate) async fn take(&mut self) -> Option<HttpConnectionSlot> {
        let permit = match Arc::clone(&self.free_slots).try_acquire_owned() {
            Ok(permit) => permit,
            Err(_) => self.evict_idle().await?,
        };
        self.last_id += 1;
        let id = self.last_id;
        let phase_tracker = PhaseTracker::new();
        let stop = self.stop.child_token();
        self.taken_slots.locked().insert(id, (phase_tracker.clone(), stop.clone()));
        Some(HttpConnectionSlot {
            phase_tracker,
            stop,
            id,
            taken_slots: Arc::clone(&self.taken_slots),
            _permit: permit,
        })
    }

    /// Closes the connection that has been idle longest, and returns its permit. If that connection
    /// has only just become idle, this first waits briefly.
    async fn evict_idle(&mut self) -> Option<OwnedSemaphorePermit> {
        let (since, mut stop) = self.idle_longest()?;
        if since.elapsed() < MIN_IDLE_TIME {
            if Instant::now() < self.no_wait_until {
                return None;
            }
            if let Some(permit) = self.freed_by(since + MIN_IDLE_TIME).await {
                return Some(permit);
            }
            let settled = self.idle_longest().filter(|(since, _)| since.elapsed() >= MIN_IDLE_TIME);
            let Some((_, settled_stop)) = settled else {
                self.no_wait_until = Instant::now() + NO_WAIT_PERIOD;
                return None;
            };
            stop = settled_stop;
        }

        stop.cancel();
        metrics::counter!("quorate_gateway_connections_displaced_total").increment(1);
        self.freed_by(Instant::now() + EVICTION_TIMEOUT).await
    }

    /// Finds the connection that has been idle longest. Returns since when it has been idle, and
    /// the token that closes it.
    fn idle_longest(&self) -> Option<(Instant, CancellationToken)> {
        let taken_slots = self.taken_slots.locked();
        let open = taken_slots.iter().filter(|(_, (_, stop))| !stop.is_cancelled());
        let idle = open.filter_map(|(id, (phase_tracker, stop))| {
            Some((phase_tracker.idle_since()?, id, stop))
        });
        idle.min_by_key(|(since, id, _)| (*since, **id))
            .map(|(since, _, stop)| (since, stop.clone()))
    }

    /// Waits until `deadline` for any connection to free its slot.
    async fn freed_by(&self, deadline: Instant) -> Option<OwnedSemaphorePermit> {
        timeout_at(deadline, Arc::clone(&self.free_slots).acquire_owned()).await.ok()?.ok()
    }
}

impl Drop for HttpConnectionSlot {
    fn drop(&mut self) {
        self.taken_slots.locked().remove(&self.id);
    }
}
