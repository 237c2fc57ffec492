//! Keeps slow queries from taking all the streams of a connection, by a separate limit for each
//! kind (a bulkhead).
//!
//! Invariant: slow and very slow queries each have slots, called places, for at most a third of the
//! streams that queries may use. A slow query without a place keeps its stream only while other
//! streams are free. A quick query therefore never waits for a slow one to end, and a slow one
//! never waits for a very slow one.

use std::{sync::Arc, time::Duration};

use tokio::{
    sync::{OwnedSemaphorePermit, Semaphore},
    time::sleep,
};

use super::Connection;

/// How often a slow query without a place looks whether its stream is needed.
const LOOK_EVERY: Duration = Duration::from_millis(50);

/// How long the answer to a query has taken so far.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Slowness {
    /// The node has said once that it is still working.
    Slow,
    /// The node has said so more than once.
    VerySlow,
}

/// The right of a slow query to keep its stream.
#[derive(Debug)]
pub struct SlowPlace {
    _permit: Option<OwnedSemaphorePermit>,
}

/// The places of slow queries, by [`Slowness`].
pub(super) fn slow_query_semaphores(query_streams: usize) -> [Arc<Semaphore>; 2] {
    [(); 2].map(|()| Arc::new(Semaphore::new((query_streams / 3).max(1))))
}

impl Connection {
    /// Waits for a place among the slow queries. The caller should have no stream open meanwhile.
    pub async fn slow_place(&self, slowness: Slowness) -> SlowPlace {
        // The semaphores are never closed.
        SlowPlace {
            _permit: Arc::clone(&self.slow_query_slots[slowness as usize])
                .acquire_owned()
                .await
                .ok(),
        }
    }

    /// Like [`Self::slow_place`], for a query with an open stream. Returns `None` once no other
    /// query can get a stream. The caller must then close its stream, wait for a place, and ask
    /// again.
    pub async fn slow_place_unless_crowded(&self, slowness: Slowness) -> Option<SlowPlace> {
        let crowded = async {
            while self.query_slots.available_permits() > 0 {
                sleep(LOOK_EVERY).await;
            }
        };
        tokio::select! {
            biased;
            place = self.slow_place(slowness) => Some(place),
            () = crowded => None,
        }
    }
}
