//! The requests that all subscriptions of a client share: pings, and fetches of the map.
//!
//! Invariant: the number of these requests does not grow with the number of subscriptions.

use std::{
    collections::BTreeMap,
    sync::{
        Arc, Mutex, Weak,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use futures_util::FutureExt;
use quorate_memory::MutexExt;
use quorate_protocol::message::Ping;
use tokio::time::{Instant, sleep, timeout_at};
use tokio_util::sync::DropGuard;

use super::ClientCore;

/// The least time between two pings.
const MIN_PING_INTERVAL: Duration = Duration::from_millis(10);

#[derive(Default)]
pub(crate) struct SubscriptionUpkeep {
    /// The tasks that send pings, keyed by their interval.
    pingers: Mutex<BTreeMap<Duration, Weak<DropGuard>>>,
    /// The number of map fetches that have begun.
    fetches_started: AtomicU64,
    /// The number of the last map fetch that has ended. A running fetch holds this lock.
    last_finished_fetch: tokio::sync::Mutex<u64>,
}

impl SubscriptionUpkeep {
    /// Runs `fetch`, which fetches the cluster map, so that concurrent callers share the work. The
    /// fetch is skipped if another caller's fetch has both started and finished since this call
    /// began.
    pub(crate) async fn coalesced(&self, fetch: impl Future<Output = ()>, deadline: Instant) {
        let before = self.fetches_started.load(Ordering::SeqCst);
        let Ok(mut ended) = timeout_at(deadline, self.last_finished_fetch.lock()).await else {
            return;
        };
        if *ended <= before {
            let number = self.fetches_started.fetch_add(1, Ordering::SeqCst) + 1;
            fetch.await;
            *ended = number;
        }
    }
}

impl ClientCore {
    /// Pings all live nodes until the guard is dropped. The transport closes the connection to a
    /// node that does not answer. Nodes that own no subscribed shard are pinged too, because the
    /// client may get its map updates from one of them.
    pub(crate) fn keep_pinging(self: &Arc<Self>, pause: Duration) -> Arc<DropGuard> {
        let mut pingers = self.subscribers.pingers.locked();
        if let Some(running) = pingers.get(&pause).and_then(Weak::upgrade) {
            return running;
        }
        let stop = self.cancel.child_token();
        let guard = Arc::new(stop.clone().drop_guard());
        pingers.retain(|_, pinger| pinger.strong_count() > 0);
        pingers.insert(pause, Arc::downgrade(&guard));
        let core = Arc::clone(self);
        let pinging = stop.run_until_cancelled_owned(async move {
            loop {
                core.ping_all();
                sleep(pause.max(MIN_PING_INTERVAL)).await;
            }
        });
        self.spawn_cold(pinging.map(drop));
        guard
    }

    fn ping_all(&self) {
        // A client with a subscription is not idle.
        self.pool.wake();
        let deadline =
            Instant::now() + 2 * self.scaled_to_round_trip(self.config.transport.mute_after);
        for connection in self.live().into_iter().filter_map(|node| self.connection(node)) {
            self.spawn_cold(async move {
                let _ = connection.request(&Ping {}, Bytes::new(), deadline).await;
            });
        }
    }
}
